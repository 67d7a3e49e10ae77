"""Mistakes that operators make. test_mistakes.py makes each on every installation that it fits."""

from __future__ import annotations

from typing import NamedTuple

KINDS = ("router", "host", "user", "unit", "containers", "own sets", "DNS only")
FIREWALLS = KINDS[:5]
WITH_ENDPOINT = ("router", "user", "unit", "own sets", "DNS only")


class Mistake(NamedTuple):
    """`script` makes it, in the folder of the settings. `restart` restarts the daemon.

    If the traffic then differs from what was meant, the headline or a finding has to contain `cause`, a
    regular expression. With `is_reported`, that holds in any case. Without a cause, nothing may be reported.
    `undo` is for what neither a pasted fix nor the former files bring back.
    """

    name: str
    script: str
    cause: str = ""
    kinds: tuple[str, ...] = KINDS
    is_reported: bool = True
    restart: bool = False
    undo: str = ""


def in_policy(old, new):
    return f"sed -i 's|{old}|{new}|' policies/policy.yaml; dnsproxy reload"


def in_endpoint(old, new):
    return f"sed -i 's|{old}|{new}|' policies/endpoint.yaml; dnsproxy reload"


def in_settings(old, new):
    return f"sed -i 's|{old}|{new}|' dnsproxy.yaml; dnsproxy reload"


def upstream(servers):
    return in_settings("servers: .[^]]*", f"servers: [{servers}")


def other_firewall(hook, rule):
    return f"nft 'table inet other {{ chain {hook} {{ type filter hook {hook} priority 0; {rule}; }}; }}'"


NO_OTHER = "nft add table inet other; nft delete table inet other"
LABELLED = "docker rm -f app; run-app"

MISTAKES = [
    # Policies
    Mistake("a bracket is missing", in_policy("]$", ""), "policy.yaml"),
    Mistake("a field is misspelt", in_policy("endpointSelector", "endpointSelecter"), "endpointSelecter"),
    Mistake("the kind is misspelt", in_policy("EgressPolicy", "EgresPolicy"), "EgresPolicy"),
    Mistake("the API version is wrong", in_policy("dnsproxy/v1", "dnsproxy/v2"), "policy.yaml"),
    Mistake("a URL stands for a name", in_policy("good.example", "https://good.example/"), "policy.yaml"),
    Mistake("a tab indents a line", in_policy("^  endpoint", "\\tendpoint"), "policy.yaml"),
    Mistake("the selector is misspelt", in_policy("app: test", "app: tset"), "selects no endpoint"),
    Mistake(
        "the namespace is wrong", in_policy("namespace: [a-z]*", "namespace: prod"), "selects no endpoint"
    ),
    Mistake("audit mode is left on", in_policy("mode: enforce", "mode: audit"), "audit"),
    Mistake(
        "the suffix is wrong", "mv policies/policy.yaml policies/policy.txt; dnsproxy reload", "policy.txt"
    ),
    Mistake(
        "the policy is in a subfolder",
        "mkdir policies/new; mv policies/policy.yaml policies/new; dnsproxy reload",
        "new",
        is_reported=False,
    ),
    Mistake(
        "the policy is copied", "cp policies/policy.yaml policies/copy.yaml; dnsproxy reload", "copy.yaml"
    ),
    Mistake("the policy is emptied", ": >policies/policy.yaml; dnsproxy reload", "no policy|policy.yaml"),
    Mistake("a link leads nowhere", "ln -sf /nowhere policies/policy.yaml; dnsproxy reload", "policy.yaml"),
    Mistake("the file has DOS line ends", in_policy("$", "\\r")),
    # Settings
    Mistake("a setting is misspelt", in_settings("^upstream", "upstraem"), "upstraem"),
    Mistake("the folder is misspelt", in_settings("directory: policies", "directory: polices"), "polices"),
    Mistake(
        "a setting needs a restart",
        "echo 'limits: {queries: 999}' >>dnsproxy.yaml; dnsproxy reload",
        "limits.queries",
    ),
    Mistake("everything is audited", in_settings("enforcement: default", "enforcement: audit"), "audit"),
    Mistake("the upstream's port is wrong", upstream("192.0.2.53:54"), "192.0.2.53:54"),
    Mistake(
        "the upstream has no DoH",
        upstream('"https://192.0.2.53/dns-query#dns.example"'),
        "https://192.0.2.53",
    ),
    Mistake("the first upstream is dead", upstream("192.0.2.53:54, 192.0.2.53"), "192.0.2.53:54"),
    Mistake("the upstream refuses us", upstream("192.0.2.54"), "192.0.2.54"),
    Mistake(
        "the firewall is deleted without a restart",
        in_settings("^\\(firewall\\):.*", ""),
        "firewall\\.",
        KINDS[:4],
    ),
    # The kernel
    Mistake("the ruleset is saved", "nft list ruleset >/etc/nftables.conf", "nftables.conf", FIREWALLS),
    Mistake("the ruleset is flushed", "nft flush ruleset", kinds=(*KINDS[:4], "DNS only")),
    Mistake(
        "another firewall drops the daemon's queries",
        other_firewall("postrouting", "ip daddr 192.0.2.53 drop"),
        "192.0.2.53",
        undo=NO_OTHER,
    ),
    Mistake(
        "another firewall drops queries",
        other_firewall("input", "udp dport 53 drop"),
        "inet other",
        ("router",),
        undo=NO_OTHER,
    ),
    Mistake(
        "another firewall drops forwarding",
        other_firewall("forward", "policy drop"),
        "inet other",
        ("router",),
        undo=NO_OTHER,
    ),
    Mistake(
        "forwarding is off", "sysctl -w net.ipv4.ip_forward=0", "forwarding is off", ("router", "containers")
    ),
    # Routers
    Mistake(
        "the interface is not listed",
        in_settings("inside: .client, ", "inside: ["),
        "interface client",
        ("router",),
        restart=True,
    ),
    Mistake(
        "the uplink is listed instead",
        in_settings("inside: .client, other", "inside: [uplink"),
        "interface client",
        ("router",),
        restart=True,
    ),
    Mistake(
        "the interface is misspelt",
        in_settings("inside: .client", "inside: [cleint"),
        "cleint",
        ("router",),
        restart=True,
    ),
    Mistake(
        "a pattern matches nothing",
        in_settings("inside: .client", "inside: [vlan*"),
        "interface client",
        ("router",),
        restart=True,
    ),
    Mistake(
        "the device has another address",
        in_endpoint("10.1.0.5", "10.1.0.6"),
        "10.1.0.5",
        ("router", "own sets", "DNS only"),
    ),
    Mistake(
        "the endpoint's label is misspelt",
        in_endpoint("app: test", "ap: test"),
        "selects no endpoint",
        WITH_ENDPOINT,
    ),
    Mistake(
        "the firewall is left out",
        in_settings("^firewall:.*", ""),
        "uses the sets",
        ("router", "host"),
        restart=True,
    ),
    # Hosts, users and units
    Mistake(
        "only the clients are filtered",
        in_settings("host: true", "inside: [client]"),
        "firewall.host",
        ("host",),
        restart=True,
    ),
    Mistake(
        "the user does not exist", in_endpoint("users: .*]", "users: [nosuchuser]"), "nosuchuser", ("user",)
    ),
    # Containers
    Mistake(
        "a label has an error",
        f"{LABELLED} --label=dnsproxy.allow=good.example:http2",
        "http2",
        ("containers",),
        undo=f"{LABELLED} --label=app=test",
    ),
    Mistake(
        "a label is misspelt",
        f"{LABELLED} --label=dnsproxy.alow=good.example",
        "dnsproxy.alow",
        ("containers",),
        undo=f"{LABELLED} --label=app=test",
    ),
    Mistake(
        "the container has the host's network",
        f"{LABELLED} --label=app=test --network=host",
        "network",
        ("containers",),
        undo=f"{LABELLED} --label=app=test",
    ),
    Mistake("docker is deleted without a restart", in_settings("^docker:.*", ""), "docker", ("containers",)),
    # The user's own sets
    Mistake("the set is misspelt", in_policy("#allowed", "#alowed"), "alowed", ("own sets",)),
    Mistake(
        "the rules are not loaded",
        "nft delete table inet own",
        "inet own",
        ("own sets",),
        undo="nft -f own.nft",
    ),
    Mistake(
        "no rule uses the set",
        "nft flush chain inet own forward",
        "uses the sets",
        ("own sets",),
        undo="nft -f own.nft",
    ),
    Mistake("the set is flushed", "nft flush set inet own allowed", kinds=("own sets",)),
]
