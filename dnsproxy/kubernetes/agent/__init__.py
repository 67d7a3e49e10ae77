"""The node agent: pods of this node as endpoints, and policies from the API server. Read `agent.py` first."""
