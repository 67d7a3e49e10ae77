"""Linux apart from nftables: addresses, neighbours, conntrack, systemd. Read `netlink.py` first."""
