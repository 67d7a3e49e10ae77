"""`dnsproxy exec`: one command in namespaces of its own, behind the daemon's proxy and firewall.

    command --veth-- gateway --veth-- uplink ~~relay~~ the host's network

Read `run.py` first. `process.py`, `init.py`, `files/` and `git/` confine the command, `network.py` builds the
namespaces, `gateway.py` runs the daemon, and `relay.py` carries what the firewall has let through.
docs/design/exec.md has the reasons.
"""
