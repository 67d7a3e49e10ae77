"""dnsproxy as a system service. Start at setups.py: what `dnsproxy init` writes, from the files in files/."""
