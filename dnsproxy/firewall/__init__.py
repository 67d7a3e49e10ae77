"""Sets, chains and the ruleset as plain values, without a kernel. Read `ruleset.py` first.

- The vocabulary: `chains.py`, `maps.py`, `marks.py` and `settings.py`. Sets and their elements are in
  `namemanager/elements.py`, since they exist without our firewall too.
- The whole: `ruleset.py` has the value, and `assembly.py` makes it from the chains of `common.py` and each
  endpoint's part from `shares.py`. `transactions.py` leads from one firewall to the next.
- One endpoint: `endpoint.py` and `checks.py`; `compaction.py` and `capacity.py` deal with large policies.
- Bringing DNS to the proxy: `intercept.py`, `transparent.py`, `disguise.py`, `arrivals.py` and `floods.py`.
- Kinds of senders: `managed.py` and `ipvs.py` for pods and containers, and `units.py` for services and users.
  `upkeep.py` has the packets that every host needs.
- Reporting traffic: `audit.py`, `usage.py` and `senders.py`.
- During a boot: `closed.py`.
- Beside the user's own rules: `rule_lines.py` and `watch.py`.
- Reading the names in TLS and HTTP connections: `name_checks/`.
"""
