# yaml-language-server: $schema=../../schemas/documents.json
clients: [10.0.2.2]
set: ["4#inet#tour#runner"]
allow:
  - matchName: en.wiki.test
  - matchPattern: "*.mirror.test"
