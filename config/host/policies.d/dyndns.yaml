# A record at STRATO that follows the public IPv4 address of this machine. If you have none, delete this file.
# yaml-language-server: $schema=../../schemas/documents.json
apiVersion: dyndns.contrib.strato.com/v1alpha1
kind: Domain
metadata: {name: home}
spec:
  fqdn: home.example.de
  enabled: false
  password: {file: /etc/dyndns-password}
---
# Your rules restrict the daemon too, so the names that it needs for DynDNS have to be allowed.
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: dyndns}
spec:
  endpointSelector: {matchLabels: {"reserved:host": ""}}
  set: ["4#inet#allowlist#allowed4", "6#inet#allowlist#allowed6"]
  allow:
    - matchName: dyndns.strato.com
    # These services tell the public address.
    - matchName: api4.ipify.org
    - matchName: checkip.amazonaws.com
    - matchName: v4.ident.me
    - matchName: ip4.nnev.de
