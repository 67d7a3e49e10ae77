"""Documents, endpoints and patterns, and the verdict for each name. Read `policy.py` first.

- Reading documents: `loading.py` and `parsing.py`, with the models in `documents.py`, `cilium.py` and
  `fields.py`. `entries.py` reads a short entry, and `lint.py` and `spelling.py` note likely mistakes.
- Lists in files: `lists.py`, `listed.py` and `list_*.py`.
- Endpoints: `endpoints.py`, `containers.py` and `units.py`; `successions.py` follows clients through an edit.
- Compiling: `statements.py` gives all policies one shape, with `grants.py`, `peers.py` and `ports.py`.
  `readers.py` makes statements: `native_reader.py` from our policies, and `cilium_reader.py` from Cilium's.
  `selection.py` joins those of an endpoint, and `compiled.py` makes the clauses for the firewall.
- The `clients` of the short form: `arrangement.py` has the rule, and builds on `surroundings.py`,
  `whereabouts.py` and `clients.py`.
- Matching names: `pattern.py`, `matcher.py` and `name_index.py`.
- Verdicts: `policy.py`, narrowed by `denials.py`, `private_addresses.py`, `checks.py` and `query_limits.py`.
  `destinations.py` and `resolvers.py` decide about other DNS servers. `snapshot.py` has the rules in force.
- The user's sets: `own_sets.py` and `default_sets.py`.
"""
