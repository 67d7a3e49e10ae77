# A record at STRATO that follows the public address of this machine.
apiVersion: dyndns.contrib.strato.com/v1alpha1
kind: Domain
metadata: {name: home}
spec:
  fqdn: $fqdn
  enabled: $enabled
  # From /etc/dnsproxy/dyndns-password. Restart the service after a change of that file.
  password: {credential: dyndns-password}
