# yaml-language-server: $schema=../../schemas/documents.json
apiVersion: dyndns.contrib.strato.com/v1alpha1
kind: Domain
metadata: {name: home}
spec:
  fqdn: home.example.de
  enabled: true
  password: {env: STRATO_PASSWORD}

  # The rest is for the tour alone. Without it, the daemon detects the public address, and sends it to STRATO.
  sources: {ipv4: ["file:/run/tour/public-address"]}
  allowRanges: [203.0.113.0/24]
  endpoint: https://192.0.2.2/nic/update
  checkDns: false              # The stand-in serves no DNS.
