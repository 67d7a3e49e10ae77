"""Each client looks its names up at one server directly, and through the proxy. The results are compared."""

import http.client
import json
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import product

import dns.rcode
from dns.flags import AD, RD
from helpers.patience import PATIENCE, wait_for
from system.matrix import servers
from system.matrix.cases import (
    EARLIER_QUERIES,
    HARDEST_PATHS,
    LINK_LOCAL,
    LOOPBACK,
    PATHS,
    REVERSE,
    SEARCH_LIST,
    SHAPES,
    SIGNED,
    ZONE,
    Case,
    Record,
)
from system.matrix.clients import CLIENTS
from system.matrix.network import PROXY, RESOLVER, ROOT, SERVER, query

REMOVED = {LOOPBACK, LINK_LOCAL}
METRICS = "127.0.0.1:9153"
SIGN_OF_LIFE = Record(f"wide.{ZONE}", "A", "10.64.0.0", ttl=0)
LEFT_OUT = [
    "(SmartDNS|resolved)/delv",  # They pass on no signatures.
    "SmartDNS/musl/8 SRV",  # It sends over 512 bytes to a client without EDNS.
    "(SRV|MX|search).*/narrow",  # These need more than one allowed name.
]


def cases_for(server, clients):
    """Yield a case for each client and shape. They take turns with the paths, so that all pairs occur."""
    first_turn = list(servers.SERVERS).index(server)
    for (row, client), (column, shape) in product(enumerate(clients), enumerate(SHAPES)):
        if shape not in CLIENTS[client].shapes or any(
            word in shape for word in servers.SERVERS[server].lacks
        ):
            continue
        turn = PATHS[(first_turn + row + column) % len(PATHS)]
        for path in sorted({turn, HARDEST_PATHS.get(shape, turn)}):
            case = Case(client, shape, path, can_search=CLIENTS[client].can_search)
            if not re.search("|".join(LEFT_OUT), f"{server}/{case}"):
                yield case


def start_servers(network, server, records):
    records = [*records, SIGN_OF_LIFE]
    servers.write_zones(network, records)
    _start(network, ROOT, servers.nsd(network))
    _start(network, RESOLVER, servers.unbound(network, RESOLVER))
    _start(network, SERVER, servers.SERVERS[server].command(network, records))


def start_proxy(network, names, **more_settings):
    """Allow these names, and those with "wide". Return the file with the settings."""
    sets = "set allowed4 { type ipv4_addr; }; set allowed6 { type ipv6_addr; };"
    network.box.run("nft", f"table inet mine {{ {sets} }}")
    zones = *SEARCH_LIST, SIGNED
    patterns = [f"{below}*wide*.{zone}" for below, zone in product(("", "*.", "*.*."), zones)]
    spec = {
        "endpointSelector": {"matchLabels": {"reserved:host": ""}},
        "set": ["4#inet#mine#allowed4", "6#inet#mine#allowed6"],
        "allow": [*names, *patterns, f"**.{REVERSE}"],
    }
    policy = {"apiVersion": "dnsproxy/v1", "kind": "EgressPolicy", "metadata": {"name": "all"}, "spec": spec}
    settings = {
        "listen": [f"{PROXY}:53"],
        "upstream": {"servers": [SERVER]},
        "policy": {"private": ["10.64.0.0/10", "fd64::/64"]},
        "metrics": {"listen": METRICS},
        **more_settings,
    }
    network.file(json.dumps(policy), name="policies.d/names.yaml")
    path = network.file(json.dumps(settings), name="dnsproxy.yaml")
    _start(network, PROXY, ["dnsproxy", "run", "--config", path])
    return path


def _start(network, address, command):
    def answers():
        reply = query(address, SIGN_OF_LIFE.name, timeout=1)
        return reply and reply.answer

    network.serve(address, command)
    wait_for(answers, f"an answer of {command[0]}")


class Trial:
    def __init__(self, network, server, clients, **settings):
        self.cases = list(cases_for(server, clients))
        self.asked_when_stale = []
        self._network, self._clients = network, clients
        start_servers(network, server, [record for case in self.cases for record in case.records])
        start_proxy(network, [case.name for case in self.cases if case.path == "narrow"], **settings)
        self._direct = {client: CLIENTS[client].start(network, SERVER) for client in clients}
        self._proxied = {client: CLIENTS[client].start(network, PROXY) for client in clients}

    def run(self):
        """Return the faults of all cases, as texts."""
        self._in_parallel(self._follow_path, self.cases)
        for case in self.cases:
            if case.path == "at once":
                self._ask_during_flight(case)
        self._network.kill(SERVER)
        stale = [case for case in self.cases if case.path == "stale" and not case.searches]
        self._in_parallel(self._ask_when_stale, stale)

        in_sets = set(re.findall(r"[\da-f.:]+", self._network.box.sh("nft list table inet mine")))
        return [f"{case}: {fault}" for case in self.cases for fault in _faults(case, in_sets)]

    def _in_parallel(self, step, cases):
        def work(client):
            for case in cases:
                if case.client == client:
                    step(case)

        with ThreadPoolExecutor(len(self._clients)) as pool:
            list(pool.map(work, self._clients))

    def _ask_proxy(self, case):
        case.proxied.append(self._proxied[case.client](case.kind, case.asked))

    def _follow_path(self, case):
        if case.shape == "one removed":  # Now systemd-resolved adds the A records to its answer for AAAA.
            query(SERVER, case.name)
        for _ in range(2):  # A server's second answer may differ from its first.
            case.direct.append(self._direct[case.client](case.kind, case.asked))
        if case.path == "narrow" and case.searches:  # The denial of a name below it must do no harm.
            self._proxied[case.client]("ip", f"api.{case.asked}")
        if case.path in EARLIER_QUERIES:
            for kind in case.types:
                query(PROXY, case.name, kind, **EARLIER_QUERIES[case.path])
        if case.path != "at once":
            for _ in ("forwarded", "cached", "ready"):
                self._ask_proxy(case)

    def _ask_during_flight(self, case):
        before_client = _queries_so_far() + len(case.types)
        with ThreadPoolExecutor(1) as pool, self._network.paused(SERVER):
            for kind in case.types:
                query(PROXY, case.name, kind, payload=1400, timeout=0.02)
            lookup = pool.submit(self._ask_proxy, case)
            wait_for(lambda: _queries_so_far() > before_client, f"the query of {case}")
        lookup.result()

    def _ask_when_stale(self, case):
        # Some answers must not be cached. The cache keeps those to queries with AD apart.
        for flags in (RD, RD | AD):
            if all(_outlasts_its_ttl(name, kind, flags) for name, kind in _questions(case, flags)):
                self._ask_proxy(case)
                self.asked_when_stale.append(case)
                return


def _queries_so_far():
    with closing(http.client.HTTPConnection(METRICS, timeout=PATIENCE)) as connection:
        connection.request("GET", "/metrics")
        metrics = connection.getresponse().read().decode()
    return sum(map(float, re.findall(r"(?m)^dnsproxy_queries_total\S* (\S+)", metrics)))


def _questions(case, flags):
    """Yield the names and types that the client of a case needs from the proxy."""
    yield from ((case.name, kind) for kind in case.types)
    if case.kind == "SRV" and CLIENTS[case.client].follows_targets:
        # A caching server may have sent these with a TTL of 0, although the SRV records had a second left.
        reply = query(PROXY, case.name, "SRV", flags=flags, tcp=True, timeout=PATIENCE)
        targets = {record.target for rrset in reply.answer for record in rrset}
        yield from ((target, "A") for target in targets - {rrset.name for rrset in reply.additional})


def _outlasts_its_ttl(name, kind, flags):
    """Wait for the end of a short TTL, and tell whether the proxy still has an answer."""

    def lasting_reply():
        reply = query(PROXY, name, kind, flags=flags, tcp=True)
        # A stale answer has 30 seconds. CoreDNS raises a short TTL to 5.
        return reply if reply and all(rrset.ttl > 5 for rrset in reply.answer) else None

    return wait_for(lasting_reply, f"the expiry of {name}").rcode() != dns.rcode.SERVFAIL


def _faults(case, in_sets):
    for number, result in enumerate(case.proxied, 1):
        differences = [_difference(case, direct, result) for direct in case.direct]
        addresses = result.address | result.additional
        if all(differences):
            yield f"lookup {number} has {differences[0]}"
        elif addresses & REMOVED:
            yield f"lookup {number} has an address that leads back"
        elif addresses - in_sets:
            yield f"lookup {number} has {len(addresses - in_sets)} addresses that are in no set"


def _difference(case, direct, proxied):
    """Tell how a result is worse than the direct one. A server that sends a part may choose any part."""
    wanted, found = ((result.address | result.data) - REMOVED for result in (direct, proxied))
    zone_words = set(re.findall(r"[\w.:]+", " ".join(map(str, case.records))))
    if wrong := {word for word in found - wanted if not zone_words & {word, f"{word}."}}:
        return f"the wrong data {wrong}"
    # musl gets what fits into 512 bytes, and some servers send it a little more.
    tolerance = 2 if case.client == "musl" and len(found) > 12 else 0
    if len(found) + tolerance < len(wanted):
        return f"{len(found)} of {len(wanted)} records"
    # A removed address, or a denied variant in the search list, can change the kind of an error.
    is_changed_on_purpose = "removed" in case.shape or (case.path == "narrow" and case.searches)
    if proxied.error - direct.error and len(found) == len(wanted) and not is_changed_on_purpose:
        return f"the errors {set(proxied.error)} in place of {set(direct.error)}"
    if direct.name and direct.name != proxied.name:
        return f"the canonical name {set(proxied.name)} in place of {set(direct.name)}"
    return None
