"""Real programs give the same results with and without dnsproxy, however and whenever they resolved."""
