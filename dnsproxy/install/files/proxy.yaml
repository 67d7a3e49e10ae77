# After a change: dnsproxy check && systemctl restart dnsproxy
# yaml-language-server: $$schema=/etc/dnsproxy/schemas/settings.json

listen: $listen
upstream:
  # If this is empty, the servers in /etc/resolv.conf are used.
  servers: $servers
dns:
  # Clients without a policy keep the DNS server that they use.
  intercept: selected
policy:
  # The dashboard saves its rules here, since the service cannot write to /etc.
  saved: /var/lib/dnsproxy/saved.d
log:
  format: text
