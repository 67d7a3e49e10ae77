"""Linux apart from nftables: addresses, neighbours, conntrack, systemd. Read `netlink.py` first.

- Netlink itself: `netlink.py`, `netfilter.py`, `event_sockets.py` and `pyroute.py`.
- Links and addresses: `rtnetlink.py` reads them, and `links.py` creates them. `host.py`, `neighbours.py`,
  `routes.py`, `uplinks.py`, `interfaces.py` and `veths.py` each answer one question about them.
- Connections and packets: `conntrack.py`, `flows.py`, `labels.py`, `nat.py` and `nfqueue.py`.
- Who has sent something: `sock_diag.py`, `sockets.py`, `cgroups.py`, `unit_names.py` and `user_names.py`.
- Services and users: `systemd.py`, `unit_commands.py`, `ip_filter.py`, `sessions.py` and `subuid.py`.
- Other ways to resolve a name: `hosts_file.py`, `nss.py`, `avahi.py` and `resolved_copy.py`.
- Other programs: `processes.py`, `chrony.py`, `ipvs.py` and `ruleset_files.py`.
- System calls and time: `libc.py`, `netns.py`, `mounts.py`, `suspend.py` and `timesync.py`.
"""
