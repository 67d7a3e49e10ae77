# The short form: clients may resolve a name under `allow`, and connect to it on these ports.
# yaml-language-server: $schema=../schemas/documents.json
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: ci}
spec:
  endpointSelector: {matchLabels: {app: ci}}
  allow:
  - github.com:443
  - "**.githubusercontent.com:443"                       # names at any depth
  - {pattern: "*.files.example", ports: [443], set: files}  # also fills the sets files4 and files6
  - {name: git.corp.example, ports: [22, 443/TCP], cidrs: [10.0.0.0/8]}   # private addresses need `cidrs`
  resolve: ["*.corp.example"]                            # clients may resolve these names, but not connect to them
