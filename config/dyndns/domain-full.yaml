# Every field of a Domain. Most of them are additions that the original controller's CRD lacks.
# yaml-language-server: $schema=../schemas/documents.json
apiVersion: dyndns.contrib.strato.com/v1alpha1
kind: Domain
metadata:
  name: home-example-de
  namespace: default
spec:
  fqdn: home.example.de
  enabled: true
  interval: 10
  families: [ipv4, ipv6]          # default: those of the fixed addresses, or only ipv4
  username: example.de            # default: the fqdn
  password:
    credential: dyndns-password   # a systemd credential; see "Passwords" in docs/install.md
    # or one of:
    # name: strato-dyndns-password      a Secret, in `namespace` or in that of the Domain
    # env: STRATO_PASSWORD              an environment variable
    # file: /run/secrets/strato         a file that only the daemon's user can read
  sources:                        # default: built-in services of different operators
    ipv4: [fritzbox, dns:opendns, "https://api4.ipify.org"]
    ipv6: ["interface:eth0"]
  quorum: 1                       # sources that must agree on a change; default 2, or 1 with a single source
  suffix: "::1:2:3:4/64"          # host bits to append to the detected prefix; on a router, detect it inside
  allowRanges: []                 # non-public ranges that may be published
  endpoint: https://dyndns.strato.com/nic/update
  refreshDays: 30                 # resend an unchanged record after this many days; off by default
  afterAbuse: stop                # wait (an hour or longer) or stop (until `domains resume`)
  checkDns: true                  # false: do not look the record up, because DNS differs on purpose
---
# yaml-language-server: $schema=../schemas/documents.json
apiVersion: dyndns.contrib.strato.com/v1alpha1
kind: Domain
metadata:
  name: fixed-example-de
spec:
  fqdn: fixed.example.de
  ipAddress: 93.184.216.34        # a fixed address (Manual mode), so nothing is detected
  password:
    env: STRATO_PASSWORD
