"""`dnsproxy demo`: a walk through the product, in private namespaces. Read `walk.py` first."""
