# The records are in policies.d. After a change here: systemctl restart dnsproxy-dyndns
log:
  format: text
