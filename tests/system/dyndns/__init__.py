"""DynDNS against a real provider. Read `provider.py` first."""
