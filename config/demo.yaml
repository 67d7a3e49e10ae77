# yaml-language-server: $schema=schemas/settings.json
# The settings of `make run`: it needs no network and no root. demo.zone has the names, demo.d the policy. All
# other settings have their defaults (dnsproxy.yaml).
listen: ["127.0.0.1:5300"]     # not 5353: Avahi and systemd-resolved use that
upstream:
  zone: demo.zone
  mark: 0                      # a mark would need CAP_NET_ADMIN
policy:
  directory: demo.d
  # The zone has addresses reserved for documentation. Here they are treated as public.
  private: [192.0.2.0/24, 198.51.100.0/24, "2001:db8::/32"]
sets:
  backend: auto                # real sets with CAP_NET_ADMIN, otherwise they are printed
  table: inet dnsproxy_demo
state:
  directory: null              # no state is saved
admin:
  socket: demo.sock            # for `dnsproxy status` and the other commands
events:
  file: "-"                    # print every query with its decision, and every answer
