"""Sets dnsproxy up as a system service, examines that installation, and removes it.

Read `setups.py` first: it has what `dnsproxy init` writes, from the files in `files/`.
"""
