firewall:
  # The programs of this machine follow the policies of the endpoint `host`.
  host: true
