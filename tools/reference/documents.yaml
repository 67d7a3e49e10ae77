# What each field of a document means, by the name of its model. A model inherits the descriptions of its bases.
# The fields of a Domain are described in dnsproxy/dyndns/models.py, because its CRD has the same texts.

KubernetesObject:
  apiVersion: Write `dnsproxy/v1` for an Endpoint or an EgressPolicy. In a cluster, an EgressPolicy has `policy.dnsproxy/v1`.
  kind: An `Endpoint` is a client, an `EgressPolicy` says what clients may reach, and a `Domain` is a DynDNS record.
  metadata: This section gives the object its name, namespace and labels.
Metadata:
  name: Commands and messages use this name. It may have lower-case letters, digits, `-` and `.`.
  namespace: The object belongs to this namespace, or else to `default`. A policy selects only endpoints of its namespace.
  labels: "Policies select an endpoint by these labels, such as `{app: web}`."
  annotations: Annotations are free text, except that those beginning with `dnsproxy/` change how a policy works.
annotations:
  dnsproxy/cname-targets: This has the effect of the key `cnames` on all names of the policy.
  dnsproxy/mode: With `audit`, the policy refuses nothing, and the daemon records what it would refuse.
  dnsproxy/check-names: With `"true"`, port 443 of the policy's names counts as `443/TLS`, and port 80 as `80/HTTP`.
  dnsproxy/dns-strict: With `"true"`, the setting `dns.strict` applies to the endpoints of this policy.
  dnsproxy/dns-budget: The queries of each endpoint of this policy may carry this many bytes per hour, such as `"65536"`.
  dnsproxy/set: This has the effect of `spec.set`, also in Cilium's policies. Separate several sets with commas.

EndpointDocument:
  spec: This section identifies the client by its addresses, or by units and users of this host.
EndpointSpec:
  addresses: The client sends from these IPv4 or IPv6 addresses and networks. Between endpoints, the longest prefix wins.
  macs: >-
    The client has one of these MAC addresses, and is on the same link as the proxy. They take precedence over
    `addresses`, and cover every address that the machine uses.
  units: >-
    These systemd services of this host belong to the endpoint, such as `nginx.service`. `job@.service` stands for all
    instances of a template.
  users: The processes of these users of this host belong to the endpoint. Give their names or numbers.
  denyReply: A denied query of this endpoint gets this answer, instead of that of the setting `policy.deny`.

EgressPolicy:
  spec: This section selects endpoints and lists what they may reach. It needs `allow`, `resolve` or `deny`.
EgressPolicySpec:
  endpointSelector: The policy applies to the endpoints of its namespace whose labels match. `{}` matches any labels.
  allow: >-
    The endpoints may resolve these names and connect to their addresses, and may connect to these networks. Write
    `example.com:443`, `"**.example.com:443/TLS"`, `10.2.0.0/16` or a mapping. An empty list allows nothing.
  resolve: The endpoints may resolve these names and patterns. That allows no connection to their addresses.
  deny: >-
    The endpoints may not resolve these names or connect to these networks, even if a policy or a grant allows them.
    A policy with only `deny` restricts nothing else.
  set: >-
    The daemon adds the addresses of all names under `allow` to this nftables set, or to a list of sets, such as
    `4#inet#fw4#mine`. The `set` of an entry adds to these.
  mode: >-
    With `audit`, the policy refuses nothing, and the daemon records what it would refuse for `dnsproxy learn`. With
    `sets`, the names under `allow` only fill their sets, and the policy neither restricts nor allows anything.
ShortSpec:
  clients: >-
    The policy applies to these clients: `host` for this machine, addresses, networks and MAC addresses. A file with
    this key is a whole policy in short form, without `apiVersion`, `kind`, `metadata` and `spec`.
Selector:
  matchLabels: An endpoint must have all of these labels, with these values.
  matchExpressions: The labels of an endpoint must meet all of these conditions.
Requirement:
  key: The condition tests the label with this key.
  operator: "`In` and `NotIn` compare the label with `values`. `Exists` and `DoesNotExist` test whether it is there."
  values: "`In` and `NotIn` need at least one value. The other operators take none."
_Entry:
  name: The entry matches exactly this name, and not the names below it.
  pattern: >-
    The entry matches the names that fit this pattern. `*` stands for any characters inside one label, and `**.` in
    front for one or more labels. `*` alone matches every name.
  file: >-
    The entry stands for each line of this list, such as `lists/video.txt`. The file must be below the directory of the policy.
  subdomains: If true, each name in the `file` also matches all names below it, unless its line says `full:` or `DOMAIN,`.
  except: These names and patterns are taken out of the `file`, for this entry only. That neither allows nor denies them.
Resolve:
  cnames: >-
    If true, a client may ask for the CNAME targets of these names, and the entry also matches a name that is itself
    such a target. Without this key, the setting `policy.follow_cnames` decides whether a client may ask for targets.
Allow:
  address: The endpoints may connect to this address or network without looking up a name.
  ports: >-
    Only these ports are allowed: `443` for TCP and UDP, `443/TCP`, `8000-8010/TCP` or `ping`. `443/TLS` and `80/HTTP`
    also check the server name. Without this key, every port is allowed.
  cidrs: The names may also open addresses in these private networks. Local names, such as `db` or `nas.lan`, need none.
  set: >-
    The daemon also adds the addresses to this nftables set, or to a list of sets. `files` creates the sets `files4` and
    `files6`, and `4#inet#fw4#mine` names a set of yours.
  follow: >-
    If true, the daemon itself looks the name up at each TTL, so that the set has just its present addresses. This needs
    `name`, and a `set` of the entry or the policy.
Deny:
  address: The endpoints may not connect to this address or network, whichever name leads there.
  ports: Only these ports of the address are denied, such as `22/TCP`. A denied name cannot have ports.

DomainDocument:
  apiVersion: Write `dyndns.contrib.strato.com/v1alpha1` for a Domain.
  spec: This section names the host, its password, and the sources of its addresses.
