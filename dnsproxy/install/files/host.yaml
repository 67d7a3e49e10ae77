firewall:
  # The programs of this machine follow the policies of the endpoint `host`.
  host: true
  # With true and `systemctl enable dnsproxy-boot`, nothing passes until the daemon has started.
  closed_at_boot: false
