# The policy of "Restrict a container" in docs/sets-recipes.md. Its sets are in container.nft.
# Put in the network of your bridge, and your names. Commands know the containers by the name of this file.
# yaml-language-server: $schema=../schemas/documents.json
clients: [10.1.0.0/24]
set: ["4#inet#jobs#allowed4", "6#inet#jobs#allowed6"]
allow:
  - matchName: updates.example.com
