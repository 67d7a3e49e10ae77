# The policy of "Admit a DynDNS name" in docs/sets-recipes.md. Its sets are in admit.nft. Put in your name.
#
# Over IPv6, this admits the one address of the name, and no machine behind that router. A host with privacy extensions
# publishes its stable address but connects from a temporary one, so use `ssh -4` or `ssh -b STABLE_ADDRESS` there.
# yaml-language-server: $schema=../schemas/documents.json
clients: [host]
mode: sets
set: ["4#inet#admit#home4", "6#inet#admit#home6"]
allow:
  - {matchName: home.example.com, follow: true}
