"""`dnsproxy demo`: private namespaces, a zone server, a walk through the product. Read `walk.py` first."""
