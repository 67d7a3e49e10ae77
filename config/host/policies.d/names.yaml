# The names that the programs of this machine may look up. A change applies when you save this file.
# yaml-language-server: $schema=../../schemas/documents.json
clients: [host]   # this machine; or addresses, networks and MAC addresses, such as 10.88.0.0/24
set: ["4#inet#allowlist#allowed4", "6#inet#allowlist#allowed6"]   # IP version, family, table and set
allow:
  - matchName: example.com
  - matchPattern: "*.wikipedia.org"
