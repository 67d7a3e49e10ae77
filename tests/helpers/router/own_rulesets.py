"""Rulesets as admins have them, right and wrong, for tests/e2e/test_own_rules.py.

They are for the router of `sites.Site`: `world` is its uplink, and `client` leads to the client 10.1.0.5.
Those of ufw, firewalld and Docker have the shape of what these programs load, with fewer chains.
"""

import re
from pathlib import Path
from typing import NamedTuple

from helpers.guides import sets_guide
from helpers.router.sites import SAMPLE_MAC, SAMPLE_RULES

OPEN, CLOSED, UPSTREAM = "rules-open", "rules-closed", "rules-block-upstream"
NO_DNS = "rules-block-dns"
BOTH = ("4#inet#filter#allowed4", "6#inet#filter#allowed6")
ALLOWLIST = ("4#inet#allowlist#allowed4", "6#inet#allowlist#allowed6")
JOBS = ("4#inet#jobs#allowed4", "6#inet#jobs#allowed6")
NETWORK = {"addresses": ["10.1.0.0/24", "fd00:1::/64"]}
DEVICE = {"addresses": ["10.1.0.5", "fd00:1::5"], "macs": [SAMPLE_MAC]}


class Ruleset(NamedTuple):
    """A shell script that loads rules for an endpoint, and what is wrong with them."""

    script: str
    faults: tuple[str, ...] = ()
    chain: str = ""  # that the finding has to name
    endpoint: str = "host"
    sets: tuple[str, ...] = BOTH
    port: int = 443  # that the admin means to open for the allowed names
    is_knowable: bool = True
    client: dict = NETWORK  # the `spec` of the client's Endpoint


def nft(text):
    return f"nft -f - <<'END'\n{text}\nEND\n"


def lines_for_file(fix):
    """Return what the comment of a fix tells the user to add to their file, or ""."""
    advice = re.search(r"to the table (\w+ \S+), .*: (chain dnsproxy_.*)", fix)
    return f"table {advice[1]} {{\n{advice[2]}\n}}\n" if advice else ""


def iptables(lines, tool="iptables"):
    """Load the same rules for both IP versions."""
    tools = tool, tool.replace("ip", "ip6", 1)
    return "".join(f"{each}-restore --noflush <<'END'\n{lines}\nEND\n" for each in tools)


def by_hand(rules, policy="drop", hook="output", more=""):
    return nft(f"""table inet filter {{
        set allowed4 {{ type ipv4_addr; }}
        set allowed6 {{ type ipv6_addr; }}
        {more}
        chain {hook} {{
            type filter hook {hook} priority filter; policy {policy};
            {rules}
        }}
    }}""")


FILE = Path(__file__).parents[3] / "dnsproxy/install/files/dnsproxy-rules.nft"
TEMPLATE = nft(FILE.read_text().replace("$mark", "53"))
CONTAINERS = nft(sets_guide.block(sets_guide.CONTAINER, "nft").replace("jobs0", "client"))
SAMPLE = nft(SAMPLE_RULES.read_text().replace("ci-runner", "client"))
RELEASED = {
    path.stem: path.read_text() for path in (Path(__file__).parents[2] / "releases/175fbb7d").glob("*.nft")
}

BASICS = 'ct state established,related accept; oifname "lo" accept; meta l4proto ipv6-icmp accept'
QUERIES = "meta mark 53 accept"
SETS = "ip daddr @allowed4 accept; ip6 daddr @allowed6 accept"


def ufw(outgoing="ACCEPT", routed="DROP", user=""):
    rules = ""
    for tool, name in (("iptables", "ufw"), ("ip6tables", "ufw6")):
        icmp = "icmp" if name == "ufw" else "ipv6-icmp"
        chains = "before-input", "before-output", "before-forward", "user-input", "user-output", "track"
        declared = "\n".join(f":{name}-{chain} - [0:0]" for chain in chains)
        rules += f"""{tool}-restore <<'END'
*filter
:INPUT DROP [0:0]
:FORWARD {routed} [0:0]
:OUTPUT {outgoing} [0:0]
{declared}
-A INPUT -j {name}-before-input
-A OUTPUT -j {name}-before-output
-A OUTPUT -m limit --limit 3/min -j LOG --log-prefix "[UFW] "
-A OUTPUT -j {name}-track
-A FORWARD -j {name}-before-forward
-A {name}-before-input -i lo -j ACCEPT
-A {name}-before-input -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A {name}-before-input -p {icmp} -j ACCEPT
-A {name}-before-input -j {name}-user-input
-A {name}-user-input -i client -p udp --dport 53 -j ACCEPT
-A {name}-before-output -o lo -j ACCEPT
-A {name}-before-output -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A {name}-before-output -p {icmp} -j ACCEPT
-A {name}-before-output -j {name}-user-output
-A {name}-before-forward -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
{user.replace("ufw-", f"{name}-")}
COMMIT
END
"""
    return rules


UFW_DNS = "-A ufw-user-output -p udp --dport 53 -j ACCEPT\n-A ufw-user-output -p tcp --dport 53 -j ACCEPT"
UFW_WEB = "-A ufw-user-output -p tcp -m multiport --dports 80,443 -j ACCEPT"

DOCKER = iptables("""*filter
:FORWARD DROP [0:0]
:DOCKER - [0:0]
:DOCKER-USER - [0:0]
-A FORWARD -j DOCKER-USER
-A FORWARD -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A FORWARD -o docker0 -j DOCKER
-A FORWARD -i docker0 ! -o docker0 -j ACCEPT
-A DOCKER-USER -j RETURN
COMMIT
*nat
:DOCKER - [0:0]
-A PREROUTING -m addrtype --dst-type LOCAL -j DOCKER
-A OUTPUT -m addrtype --dst-type LOCAL -j DOCKER
-A POSTROUTING ! -o docker0 -j MASQUERADE
-A DOCKER -i docker0 -j RETURN
COMMIT""")

FIREWALLD = nft("""table inet firewalld {
    chain filter_PREROUTING {
        type filter hook prerouting priority filter + 10
        icmpv6 type { nd-router-advert, nd-neighbor-solicit } accept
        meta nfproto ipv6 fib saddr . mark . iif oif missing drop
    }
    chain filter_FWD_trusted { accept; }
    chain filter_FWD_public { reject with icmpx admin-prohibited; }
    chain filter_FORWARD_ZONES { iifname "client" goto filter_FWD_trusted; goto filter_FWD_public; }
    chain filter_FORWARD {
        type filter hook forward priority filter + 10
        ct state { established, related } accept
        ct status dnat accept
        iifname "lo" accept
        ct state invalid drop
        ip6 daddr { ::/96, ::ffff:0.0.0.0/96, 2002::/24 } reject with icmpv6 addr-unreachable
        jump filter_FORWARD_ZONES
    }
    chain filter_OUTPUT {
        type filter hook output priority filter + 10
        ct state { established, related } accept
        oifname "lo" accept
        ip6 daddr { ::/96, ::ffff:0.0.0.0/96, 2002::/24 } reject with icmpv6 addr-unreachable
    }
}""")

RIGHT = {
    "the template": Ruleset(TEMPLATE, sets=ALLOWLIST),
    "a default of drop": Ruleset(by_hand(f"{BASICS}; {QUERIES}; {SETS}")),
    "the recipe of 0.5.0": Ruleset(
        nft(sets_guide.block(sets_guide.RESTRICT, "nft", sets_guide.RELEASED)),
        sets=("4#inet#restrict#allowed4", "6#inet#restrict#allowed6"),
    ),
    "exceptions for addresses, ports and a user": Ruleset(
        by_hand(f"""{BASICS}; udp dport {{ 53, 123 }} accept; tcp dport 22 accept; meta skuid 4711 accept
            ip daddr {{ 1.0.0.0/24, 192.168.0.0/16 }} accept; {SETS}; limit rate 1/second log""")
    ),
    "narrowed to a database": Ruleset(
        by_hand(f"""{BASICS}; {QUERIES}
            ip daddr @allowed4 tcp dport 5432 accept; ip6 daddr @allowed6 tcp dport 5432 accept"""),
        port=5432,
    ),
    "verdict maps and a chain": Ruleset(
        by_hand(
            """ct state vmap { established : accept, related : accept, invalid : drop }
            meta l4proto ipv6-icmp accept; oifname vmap { "lo" : accept, "world" : jump internet }""",
            more=f"chain internet {{ ip daddr . udp dport {{ 192.0.2.53 . 53 }} accept; {SETS}; }}",
        )
    ),
    "negated sets": Ruleset(
        by_hand(f"{BASICS}; {QUERIES}; ip daddr != @allowed4 reject; ip6 daddr != @allowed6 reject", "accept")
    ),
    "a mark carries the verdict to iptables": Ruleset(
        by_hand("ip daddr @allowed4 meta mark set 7; ip6 daddr @allowed6 meta mark set 7", "accept").replace(
            "priority filter", "priority mangle"
        )
        + ufw("DROP", user=f"{UFW_DNS}\n-A ufw-user-output -m mark --mark 7 -j ACCEPT")
    ),
    "beside ufw": Ruleset(ufw() + TEMPLATE, sets=ALLOWLIST),
    "beside ufw that admits the web": Ruleset(
        ufw("DROP", user=f"{UFW_DNS}\n{UFW_WEB}") + TEMPLATE, sets=ALLOWLIST
    ),
    "beside firewalld": Ruleset(FIREWALLD + TEMPLATE, sets=ALLOWLIST),
    "beside Docker": Ruleset(DOCKER + TEMPLATE, sets=ALLOWLIST),
    "containers": Ruleset(CONTAINERS, endpoint="client", sets=JOBS),
    "containers of Docker": Ruleset(
        DOCKER.replace("docker0", "client") + CONTAINERS, endpoint="client", sets=JOBS
    ),
    "containers beside firewalld": Ruleset(FIREWALLD + CONTAINERS, endpoint="client", sets=JOBS),
    "the sample for a device": Ruleset(SAMPLE, endpoint="client", sets=(), client=DEVICE),
    "the template of 0.14.0": Ruleset(nft(RELEASED["rules"]), sets=ALLOWLIST),
    "the template over that of 0.14.0": Ruleset(nft(RELEASED["rules"]) + TEMPLATE, sets=ALLOWLIST),
    "a network of 0.14.0": Ruleset(
        nft(RELEASED["rules"] + RELEASED["network"].replace("lan0", "client")),
        endpoint="client",
        sets=ALLOWLIST,
    ),
    "containers of 0.14.0": Ruleset(
        nft(RELEASED["container"].replace("jobs0", "client").replace("inet jobs", "inet filter")),
        endpoint="client",
    ),
    "the sample of 0.14.0": Ruleset(
        nft(RELEASED["example"].replace("ci-runner", "client")), endpoint="client", sets=(), client=DEVICE
    ),
}

WRONG = {
    "an accept in front": Ruleset(
        TEMPLATE + "nft insert rule inet allowlist output accept",
        (OPEN,),
        "inet allowlist output",
        sets=ALLOWLIST,
    ),
    "new connections are accepted too": Ruleset(
        by_hand(f"ct state new,established,related accept; {BASICS}; {QUERIES}; {SETS}"),
        (OPEN,),
        "inet filter output",
    ),
    "nothing refuses the rest": Ruleset(
        by_hand(f"{BASICS}; {SETS}", "accept"), (OPEN,), "inet filter output"
    ),
    "only TCP is refused": Ruleset(
        by_hand(f"{BASICS}; {SETS}; meta l4proto tcp reject with tcp reset", "accept"),
        (OPEN,),
        "inet filter output",
    ),
    "IPv6 is forgotten": Ruleset(
        nft("""table ip filter4 {
            set allowed4 { type ipv4_addr; }
            chain output {
                type filter hook output priority filter; policy drop
                ct state established,related accept; oif lo accept; meta mark 53 accept
                ip daddr @allowed4 accept
            }
        }"""),
        (OPEN,),
        sets=("ip#filter4#allowed4",),
    ),
    "the rules are at the wrong hook": Ruleset(
        by_hand(f"{BASICS}; {QUERIES}; {SETS}", hook="forward"), (OPEN,)
    ),
    "the reject stands before the sets": Ruleset(
        by_hand(f"{BASICS}; {QUERIES}; tcp dport 22 accept; reject; {SETS}"), (CLOSED,), "inet filter output"
    ),
    "the sets are compared with the source": Ruleset(
        by_hand(f"{BASICS}; {QUERIES}; {SETS.replace('daddr', 'saddr')}"), (CLOSED,), "inet filter output"
    ),
    "the template beside a default of drop": Ruleset(
        by_hand(f"{BASICS}; udp dport 53 accept") + TEMPLATE, (CLOSED,), "inet filter output", sets=ALLOWLIST
    ),
    "an accept in one table is to overrule another": Ruleset(
        by_hand(SETS, "accept")
        + nft(f"""table inet main {{
            chain out {{ type filter hook output priority 10; policy drop; {BASICS}; {QUERIES}; }}
        }}"""),
        (CLOSED,),
        "inet main out",
    ),
    "the queries are forgotten": Ruleset(by_hand(f"{BASICS}; {SETS}"), (UPSTREAM,), "inet filter output"),
    "another mark": Ruleset(
        TEMPLATE.replace("mark 53", "mark 0x53"), (UPSTREAM,), "inet allowlist dns_to_proxy", sets=ALLOWLIST
    ),
    "ufw denies all but DNS": Ruleset(
        ufw("DROP", user=UFW_DNS) + TEMPLATE, (CLOSED,), "ip filter OUTPUT", sets=ALLOWLIST
    ),
    "ufw routes nothing": Ruleset(
        ufw() + CONTAINERS, (CLOSED,), "ip filter FORWARD", endpoint="client", sets=JOBS
    ),
    "Docker drops what is not its own": Ruleset(
        DOCKER + CONTAINERS, (CLOSED,), "ip filter FORWARD", endpoint="client", sets=JOBS, client=DEVICE
    ),
    "a misspelt interface": Ruleset(
        CONTAINERS.replace('"client"', '"clients"'),
        (OPEN,),
        "inet jobs forward",
        endpoint="client",
        sets=JOBS,
    ),
    "the sample with another MAC address": Ruleset(
        SAMPLE.replace(SAMPLE_MAC, "02:00:00:00:09:09"),
        (OPEN,),
        "inet dnsproxy forward",
        endpoint="client",
        sets=(),
        client=DEVICE,
    ),
    "iptables-legacy refuses everything": Ruleset(
        TEMPLATE + iptables("*filter\n-A OUTPUT -p tcp -j REJECT\nCOMMIT", "iptables-legacy"),
        (CLOSED,),
        sets=ALLOWLIST,
        is_knowable=False,
    ),
    "an accept that depends on the time": Ruleset(
        by_hand(f'{BASICS}; meta time > "2020-01-01 00:00:00" accept; {QUERIES}; {SETS}'),
        (OPEN,),
        is_knowable=False,
    ),
}
