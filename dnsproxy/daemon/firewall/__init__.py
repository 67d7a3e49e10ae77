"""Runs the firewall: its tasks in the daemon, and what is blocked while no daemon runs.

Read `firewall.py` first, and `boot.py` for the time without a daemon.
"""
