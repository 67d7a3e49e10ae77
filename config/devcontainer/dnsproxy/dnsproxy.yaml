defaults: "0.12.0"
listen: ["127.0.0.1:53"]
upstream:
  servers: [127.0.0.11]    # Docker's resolver, which knows the other services and the host's DNS servers
admin:
  listen: null    # There is no dashboard, because `app` could reach its port.
log:
  format: text
