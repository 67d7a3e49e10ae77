"""Where endpoints, policies and grants come from, and how they are combined. Read `source.py` first.

`documents/` turns texts into statements, and `clients/` sorts the clients of files into endpoints.
"""
