"""Builds and connects the objects: start, reload, handover, stop. Read `app.py` first.

- Starting: `app.py`, with `build.py`, `opening.py`, `sources.py` and `listening.py`.
- Running: `eventloop.py`, `tasks.py` and `clock.py`.
- Reloading: `reload.py`, `moves.py` and `resolvconf.py`; `last_rules.py` and `last_servers.py` are fallbacks.
- Restarting and leaving: `handover.py`, `restart.py` and `uninstall.py`.
- The firewall: `firewall/` runs ours, and `user_rules.py` sees the connections under the user's own rules.
- Work on names without a query: `renewal.py`, `follower.py`, `hosts.py` and `ageing.py`.
- Telling the operator: `logs.py`, `reporting.py`, `notices.py` and `service_status.py`.
- Other ways to run: `dyndns.py`, `dyndns_once.py`, `controller.py` and `embedding.py`.
"""
