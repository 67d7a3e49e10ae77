"""Routers and hosts in network namespaces, with real nftables and real traffic. These need root."""
