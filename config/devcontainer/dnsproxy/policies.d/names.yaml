# The names that `app` may reach. A change applies when you save this file on the host.
clients: [host]    # all programs that share the sidecar's network
allow:
  - matchName: example.com
  - matchPattern: "*.wikipedia.org"
  - matchName: db    # another service of compose.yaml
