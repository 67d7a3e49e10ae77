# The records are in policies.d. After a change here: systemctl restart dnsproxy-dyndns
# yaml-language-server: $$schema=/etc/dnsproxy/schemas/settings.json

log:
  format: text
