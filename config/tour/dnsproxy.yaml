# yaml-language-server: $schema=../schemas/settings.json
# The settings of docs/tour.md. For a real machine, start from ../host instead.
listen: ["10.0.0.1:53"]
upstream:
  zone: tour.zone              # answers in place of real servers
policy:
  directory: policies.d
  private: [198.51.100.0/24]   # The ranges for documentation count as private, and would stay out of the sets.
state:
  directory: state
admin:
  socket: admin.sock
log:
  format: text

# For the tour alone: an address expires with its TTL. The defaults keep it for hours, because real programs
# use addresses long after their TTL.
cache: {minimum_ttl: 0, renew: false}
zombies: {grace: 0}
