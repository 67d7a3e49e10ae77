defaults: "0.12.0"
listen: ["127.0.0.1:53"]
upstream:
  servers: [127.0.0.11]    # Docker's resolver, which knows the other services and the host's DNS servers
cache:
  answers: 0    # Docker gives its answers a TTL of ten minutes, but a service can get a new address at each start.
policy:
  enforcement: always    # Otherwise a mistake in `endpointSelector` would let the queries for all names out.
admin:
  listen: null    # There is no dashboard, because `app` could reach its port.
log:
  format: text
