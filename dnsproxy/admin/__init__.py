"""The HTTP API, the metrics and the page of the running proxy. Read `api.py` first.

- Serving: `server.py`, `connections.py` and `http.py`. `api.py` lists the calls, `parameters.py` checks them,
  and `openapi.py` describes them. `state.py` has what is kept between requests.
- Health: `status.py` and `metrics.py`; `finders.py` collects the findings.
- Policies, caches and sets: `endpoints.py`, `rules.py`, `names.py`, `lookups.py`, `address.py` and `sets.py`.
- What clients did: `seen.py`, `answers.py`, `askers.py`, `clients.py`, `workloads.py` and `uses.py`.
- Answers that `explain/` works out: `why.py`, `variants.py` and `policy_diff.py`.
- Changes: `grants.py` for a time; `drafts.py`, `reviews.py` and `entry_table.py` in policy files.
- The dashboard: `page.py` serves the files in `dashboard/`, and `history.py` feeds its charts.
- DynDNS: `domains.py`; `records.py` is the API without a proxy.
"""
