# After a change: dnsproxy check && systemctl restart dnsproxy
# yaml-language-server: $$schema=/etc/dnsproxy/schemas/settings.json

# The values that this release recommends. An upgrade does not change them.
defaults: "$defaults"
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
  # Where a Cilium policy lists serverNames, allow only TLS connections to those names.
  server_names: check
log:
  format: text
