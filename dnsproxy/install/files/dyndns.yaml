# The records are in policies.d. After a change here: systemctl restart dnsproxy-dyndns
# yaml-language-server: $$schema=/etc/dnsproxy/schemas/settings.json

# The values that this release recommends. An upgrade does not change them.
defaults: "$defaults"
log:
  format: text
