"""Which upstream server gets a query, and when it is asked again. Read `flights.py` first."""
