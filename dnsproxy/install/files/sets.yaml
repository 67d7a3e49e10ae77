# The firewall rules for this machine's own programs are yours.
