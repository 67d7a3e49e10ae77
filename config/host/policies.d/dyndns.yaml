# A record at STRATO that follows the public IPv4 address of this machine. If you have none, delete this file.
# yaml-language-server: $schema=../../schemas/documents.json
apiVersion: dyndns.contrib.strato.com/v1alpha1
kind: Domain
metadata: {name: home}
spec:
  fqdn: home.example.de
  enabled: false
  password: {file: /etc/dyndns-password}
