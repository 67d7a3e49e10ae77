"""Which endpoint each client of a file belongs to. Read `arrangement.py` first.

- The rule: `arrangement.py` builds on `surroundings.py`, and `singling.py` gives one machine an endpoint of
  its own.
- What no file says about a machine: `sightings.py` reads it from the kernel, as the values of
  `whereabouts.py`. `machines.py` keeps it up to date, with `shared_macs.py` and `server_machines.py`.
- The other IP version of a client: `other_version.py` finds it, and `version_gaps.py` reports the gaps.
"""
