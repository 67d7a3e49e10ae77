# A host whose address record at STRATO follows the public IPv4 address of this machine.
# The documents have the format of the original controller. They are for `kubectl apply`.
# The Secret comes first, since kubectl applies documents in their order.
apiVersion: v1
kind: Secret
metadata:
  name: strato-dyndns-password
type: Opaque
data:
  password: cGFzc3dvcmQ=          # base64; stringData takes plain text
---
# yaml-language-server: $schema=../schemas/documents.json
apiVersion: dyndns.contrib.strato.com/v1alpha1
kind: Domain
metadata:
  name: www-example-de
spec:
  fqdn: "www.example.de"
  enabled: true
  interval: 5                     # minutes between checks; at least 5
  password:
    name: strato-dyndns-password
