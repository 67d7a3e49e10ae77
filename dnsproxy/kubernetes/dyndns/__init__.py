"""DynDNS for the Domain objects of a Kubernetes cluster. Read `controller.py` first."""
