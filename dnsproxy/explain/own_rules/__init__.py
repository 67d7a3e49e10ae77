"""What the user's own firewall rules do with the endpoints left to them. Read inspection.py first."""
