"""The keys of our annotations of a policy. Those that limit queries are in query_limits.py."""

CHECK_ANNOTATION = "dnsproxy/check-names"
CNAME_ANNOTATION = "dnsproxy/cname-targets"
MODE_ANNOTATION = "dnsproxy/mode"
SET_ANNOTATION = "dnsproxy/set"
