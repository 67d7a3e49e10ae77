# The names that `app` may reach. A change applies when you save this file on the host.
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: names}
spec:
  endpointSelector: {matchLabels: {"reserved:host": ""}}    # all programs that share the sidecar's network
  set: ["4#inet#allowlist#allowed4", "6#inet#allowlist#allowed6"]
  allow:
    - matchName: example.com
    - matchPattern: "*.wikipedia.org"
    # Another service of compose.yaml. It needs `cidrs`, since Docker gives it an address in these private ranges.
    - {matchName: db, cidrs: [10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16, "fd00::/8"]}
