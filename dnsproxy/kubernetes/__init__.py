"""What runs in a Kubernetes cluster: the node agent, the DynDNS controller and the jobs of the chart.

Read `agent/agent.py` first. All three talk to the API server through `api/`.
"""
