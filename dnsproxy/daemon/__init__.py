"""Builds and connects the objects: start, reload, handover, stop. Read `app.py` first.

- Starting: `app.py`, with `build.py`, `opening.py`, `sources.py`, `listening.py` and `interception.py`.
- Running: `eventloop.py`, `tasks.py` and `clock.py`.
- Reloading: `reload.py`, `moves.py` and `resolvconf.py`; `last_rules.py` and `last_servers.py` are fallbacks.
- Restarting and leaving: `handover.py`, `restart.py` and `uninstall.py`.
- The firewall: `plane/` while the daemon runs, and `closing/` while it does not. `user_rules.py` sees the
  connections under the user's own rules.
- Work on names without a query: `renewal.py`, `follower.py`, `hosts.py` and `ageing.py`.
- Telling the operator: `logs.py`, `reporting.py`, `notices.py` and `service_status.py`.
- Other ways to run: `dyndns.py`, `dyndns_once.py`, `controller.py` and `embedding.py`.
"""
