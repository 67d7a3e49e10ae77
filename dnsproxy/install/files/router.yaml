firewall:
  # The interfaces of the clients.
  inside: $inside
  # With true and `systemctl enable dnsproxy-boot`, nothing passes until the daemon has started.
  closed_at_boot: false
