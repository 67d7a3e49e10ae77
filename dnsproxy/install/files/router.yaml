firewall:
  # The interfaces of the clients.
  inside: $inside
