"""Patterns, statements and endpoints, and the verdict for each name. Read `policy.py` first.

This folder only judges. It gets statements that are parsed already, from `sources/documents/`.

- Endpoints: `endpoints.py`, `clients.py`, `containers.py` and `units.py`; `successions.py` follows clients
  through an edit.
- Compiling: `statements.py` gives all policies one shape, with `grants.py`, `peers.py` and `ports.py`.
  `selection.py` joins those of an endpoint, and `compiled.py` makes the clauses for the firewall.
- Matching names: `pattern.py`, `matcher.py` and `name_index.py`. `entries.py` has the syntax of an entry.
- The names of a list: `list_table.py` stores them, and `listed.py` makes their entries.
- Verdicts: `policy.py`, narrowed by `denials.py`, `private_addresses.py`, `checks.py` and `query_limits.py`.
  `destinations.py` and `resolvers.py` decide about other DNS servers. `snapshot.py` has the rules in force.
- The user's sets: `own_sets.py` and `default_sets.py`.
"""
