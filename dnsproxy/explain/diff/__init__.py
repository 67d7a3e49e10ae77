"""What other policies would change for the traffic that the daemon remembers. Read `comparison.py` first."""
