"""What happened: the query log, refused connections and lost queries. Read `querylog.py` first.

`search_list.py` tells the reports which refused names a resolver has made from its search list.
"""
