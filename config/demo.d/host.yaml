# The only client is this machine itself: the endpoint `host`, with all its addresses.
# yaml-language-server: $schema=../schemas/documents.json
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: demo}
spec:
  endpointSelector: {matchLabels: {"reserved:host": ""}}
  allow:
  - www.demo.test:443
  - cdn.demo.test:443            # two CNAMEs away from its address
  - rotate.demo.test:443         # edit demo.zone to see its address change
  - "*.pool.demo.test:80"
  - internal.demo.test:443       # answered, but the private 10.0.0.10 stays closed without `cidrs`
  - big.demo.test:443            # too big for UDP, so the client retries over TCP
  resolve:                       # may be resolved, but opens no address
  - _http._tcp.demo.test
