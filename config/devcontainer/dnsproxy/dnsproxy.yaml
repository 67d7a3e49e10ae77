listen: ["127.0.0.1:53"]
upstream:
  resolv_conf: /run/dnsproxy/resolv.conf    # start.sh lists Docker's resolver and its servers there.
cache:
  answers: 0    # Docker gives its answers a TTL of ten minutes, but a service can get a new address at each start.
policy:
  enforcement: always    # Otherwise the queries for all names would get out while no policy is for this host.
admin:
  listen: null    # There is no dashboard, because `app` could reach its port.
notices:
  log: true    # The log shows each new refusal, with the entry that would allow it.
log:
  format: text
