# A record at STRATO that follows the public address of this machine.
# yaml-language-server: $$schema=/etc/dnsproxy/schemas/documents.json
apiVersion: dyndns.contrib.strato.com/v1alpha1
kind: Domain
metadata: {name: home}
spec:
  fqdn: $fqdn
  enabled: $enabled
  # Read from /etc/dnsproxy/dyndns-password. Restart the service after you change that file.
  password: {credential: dyndns-password}
