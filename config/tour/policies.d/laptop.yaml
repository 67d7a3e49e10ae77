# yaml-language-server: $schema=../../schemas/documents.json
clients: [10.0.1.2]
set: ["4#inet#tour#laptop"]
allow:
  - matchName: video.test
  - matchPattern: "*.wiki.test"
