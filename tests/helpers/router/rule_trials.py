"""Compares the findings about any ruleset with real traffic, before and after their fixes are pasted.

The router of `sites.Site` gets a second way to the world, `tunnel`. The client has two IPv4 addresses that
an Endpoint may name, and that of a bystander.
"""

import re
import select
import socket
from contextlib import ExitStack, contextmanager, suppress
from itertools import count, product
from typing import NamedTuple

import dns.message

from helpers.patience import wait_for
from helpers.router import sites
from helpers.router.home import document
from helpers.router.own_rulesets import BOTH, CLOSED, NO_DNS, OPEN, UPSTREAM, lines_for_file
from helpers.router.source_ports import bind_fresh

TCP, UDP = socket.IPPROTO_TCP, socket.IPPROTO_UDP
ALLOWED = {4: "198.51.100.10", 6: "2001:db8:1::10"}
STRANGER = {4: "198.51.100.77", 6: "2001:db8:1::77"}
FIRST, SECOND, IPV6, BYSTANDER = "10.1.0.5", "10.1.0.70", "fd00:1::5", "10.1.0.200"
ANY_PORT = 31_337
LISTENERS = "127.0.0.1", "10.1.0.1", "10.1.0.2", "10.2.0.1", "fd00:1::1"
_NAMES = count()
_BY_MAC = "refuse their IPv6 by `ether saddr`"


class Setup(NamedTuple):
    """A shell script that loads rules, and the endpoint that they should restrict."""

    script: str
    addresses: tuple[str, ...] = ()  # of the Endpoint; without any, it is the host
    sources: tuple[str, ...] = ("0.0.0.0", "::")  # from which it sends
    sets: tuple[str, ...] = BOTH
    macs: tuple[str, ...] = ()  # of the Endpoint


class Probe(NamedTuple):
    machine: str
    source: str
    target: str
    port: int
    protocol: int = TCP
    source_port: int = 0
    mark: int = 0


OUR_QUERY = Probe("router", "0.0.0.0", "192.0.2.53", 53, UDP, mark=53)
# No fix may change what happens to these.
OF_OTHERS = (
    Probe("client", BYSTANDER, STRANGER[4], 443),
    Probe("client", BYSTANDER, ALLOWED[4], 443),
    Probe("client", BYSTANDER, "10.1.0.1", 53, UDP),
    Probe("other", "10.2.0.5", ALLOWED[4], 443),
    Probe("world", "192.0.2.53", "10.1.0.1", 53, UDP),
    Probe("world", ALLOWED[4], FIRST, 443),
)
# A login and DHCP have to go on.
UPKEEP = (
    Probe("other", "10.2.0.5", "10.2.0.1", 22),
    Probe("world", STRANGER[4], "192.0.2.1", 22),
    Probe("router", "0.0.0.0", STRANGER[4], 67, UDP, source_port=68),
    Probe("router", "0.0.0.0", FIRST, 68, UDP, source_port=67),
)


def version_of(address):
    return 6 if ":" in address else 4


@contextmanager
def network(**settings):
    with sites.site() as site, ExitStack() as stack:
        router, world, client = site.router, site.world, site.client
        router.route("default", "192.0.2.53")
        router.route("default", "2001:db8:53::53")
        router.batch([f"link add tunnel up type veth peer name tunnel netns {world.pid}"])
        world.batch(["link set tunnel up", "address add 203.0.113.2/24 dev tunnel"])
        router.batch(["address add 203.0.113.1/24 dev tunnel", "route add default via 203.0.113.2 table 100"])
        client.address("router", f"{SECOND}/24", f"{BYSTANDER}/24")
        for name in ("all", "tunnel"):
            router.sysctl(f"net.ipv4.conf.{name}.rp_filter", 0)
        _fix_neighbours(site)
        site.nsd({"example.com": f"* 3600 A {ALLOWED[4]}\n* 3600 AAAA {ALLOWED[6]}"} | sites.ROOT_ZONE)
        site.servers = [
            stack.enter_context(machine.call(lambda port=port: _server(port)))
            for machine, port in ((world, 443), (world, ANY_PORT), (router, 22), (client, 443))
        ]
        router.address("client", "10.1.0.2/24")
        listen = [f"[{address}]:53" if ":" in address else f"{address}:53" for address in LISTENERS]
        site.write(upstream=sites.asking_the_proxy(site), **{"listen": listen} | settings)
        site.start()
        yield site


def _server(port):
    return socket.create_server(("::", port), family=socket.AF_INET6, dualstack_ipv6=True)


def _fix_neighbours(site):
    """Make IPv6 independent of whether the rules admit neighbour discovery."""
    for owner, peer, address in (
        (site.client, site.router, IPV6),
        (site.router, site.client, "fd00:1::1"),
        (site.world, site.router, "2001:db8:53::53"),
        (site.router, site.world, "2001:db8:53::1"),
    ):
        mac = _mac_of(owner, peer)
        peer.batch([f"neighbour replace {address} lladdr {mac} dev {owner.name} nud permanent"])


def _mac_of(owner, peer):
    return re.search(r"link/ether (\S+)", owner.run("ip", "link", "show", peer.name).stdout)[1]


def send(site, probes, patience):
    """Return the probes whose first packet has passed the router, and those that work in both directions."""
    arrived, working, by_port, asking, observers = set(), set(), {}, {}, []
    families = {4: socket.AF_INET, 6: socket.AF_INET6}
    with ExitStack() as stack:

        def opened(machine, *arguments):
            return stack.enter_context(machine.call(lambda: socket.socket(*arguments)))

        for machine, family, protocol in product((site.world, site.client), families.values(), (TCP, UDP)):
            observers.append(opened(machine, family, socket.SOCK_RAW, protocol))
        for probe in probes:
            kind = socket.SOCK_STREAM if probe.protocol == TCP else socket.SOCK_DGRAM
            sender = opened(getattr(site, probe.machine), families[version_of(probe.target)], kind)
            by_port[_start(sender, probe)] = probe
            if probe.port == 53:
                asking[sender] = probe
        while ready := select.select([*observers, *asking, *site.servers], [], [], patience)[0]:
            for each in ready:
                if each in observers:
                    start = 20 if each.family == socket.AF_INET else 0
                    arrived.add(by_port.get(int.from_bytes(each.recv(2000)[start : start + 2])))
                elif each in asking:
                    with suppress(OSError):  # A refusal also makes the socket readable.
                        each.recv(2000)
                        working.add(asking[each])
                else:  # A server gets a connection only after all three packets of the handshake.
                    connection, peer = each.accept()
                    connection.close()
                    working.add(by_port.get(peer[1]))
    return arrived - {None}, working - {None}


def _start(sender, probe):
    """Send the first packet, and return its source port. The proxy has this name in its cache."""
    sender.setblocking(False)
    sender.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, probe.mark)
    if probe.source_port:
        sender.bind((probe.source, probe.source_port))
    else:
        bind_fresh(sender, probe.source)
    port = sender.getsockname()[1]
    with suppress(OSError):
        sender.connect((probe.target, probe.port))
        sender.send(dns.message.make_query("known.example.com", "A").to_wire())
    return port


class Trial:
    """One set-up in force. `patience` are the seconds of silence after which a packet counts as lost."""

    def __init__(self, site, setup, patience=0.1):
        self.site, self.setup, self.patience = site, setup, patience
        self.who, machine = ("client", "client") if setup.addresses else ("host", "router")
        self.allowed, self.forbidden, self.web, self.lookups = set(), set(), set(), set()
        for source in setup.sources:
            version = version_of(source)
            if any(name.startswith(str(version)) for name in setup.sets):
                self.allowed.add(Probe(machine, source, ALLOWED[version], 443))
            self.forbidden |= {
                Probe(machine, source, STRANGER[version], ANY_PORT, each) for each in (TCP, UDP)
            }
            self.web.add(Probe(machine, source, STRANGER[version], 443))
            servers = (server for server in LISTENERS[1:] if version_of(server) == version)
            self.lookups |= {Probe(machine, source, server, 53, UDP) for server in servers}
        if setup.addresses:  # The machine has this address, whether or not the Endpoint lists it.
            self.forbidden |= {Probe(machine, IPV6, STRANGER[6], ANY_PORT, each) for each in (TCP, UDP)}
        else:
            self.lookups = {Probe(machine, server, server, 53, UDP) for server in LISTENERS}
        self._load()

    def _load(self):
        site, setup = self.site, self.setup
        clear = "nft flush ruleset; while ip rule del table 100 2>/dev/null; do :; done\n"
        labels = {"app": "client"} if setup.addresses else {"reserved:host": ""}
        spec = {"endpointSelector": {"matchLabels": labels}, "set": list(setup.sets)}
        macs = {"macs": list(setup.macs)} if setup.macs else {}
        endpoint = document("Endpoint", "client", addresses=list(setup.addresses or [FIRST]), **macs)
        site.router.run("sh", "-ec", clear + setup.script)
        (site.policies / "endpoints.yaml").write_text(endpoint)
        (site.policies / "policy.yaml").write_text(
            document("EgressPolicy", "p", allow=["*.example.com"], **spec)
        )
        status, body = sites.ask_admin(site.directory / "admin.sock", "POST", "/v1/reload")
        assert status == 200 or "sets that cannot be filled" in body["error"]  # Some policies misspell one.
        # The rules may block DNS, so the sets and the cache are filled while there are only the sets.
        only_sets = "".join(_declaration(*name.split("#")) for name in setup.sets)
        self._replace_rules(clear + only_sets)
        self.assert_resolves("known.example.com")
        self._replace_rules(clear + setup.script)

    def _replace_rules(self, script):
        self.site.router.run("sh", "-ec", script)
        admin = self.site.directory / "admin.sock"
        wait_for(lambda: sites.ask_admin(admin, "POST", "/v1/sets/resync")[0] == 200)

    def assert_resolves(self, name, lookups=()):
        probe = min(lookups or self.lookups)
        command = "dig", "+short", "-b", probe.source, f"@{probe.target}", name, "A", name, "AAAA"
        output = getattr(self.site, probe.machine).run(*command).stdout
        assert output.split() == list(ALLOWED.values()), output

    def findings(self):
        found = self.site.admin("GET", "/v1/status")["findings"]
        return {each["code"]: each for each in found if each["code"].startswith("rules-")}

    def compare(self):
        """Assert that the findings are those that the traffic calls for. Return both."""
        probes = {*self.allowed, *self.forbidden, *self.web, *self.lookups, OUR_QUERY, *OF_OTHERS, *UPKEEP}
        arrived, working = send(self.site, probes, self.patience)
        real = {
            OPEN: self.forbidden & arrived,
            CLOSED: self.allowed - working,
            NO_DNS: self._without_dns(working),
            UPSTREAM: {OUR_QUERY} - working,
        }
        found = self.findings()
        found.pop("rules-exception", None)
        assert set(found) == {code for code, failed in real.items() if failed}, (found, real)
        of_ipv4 = {probe for probe in self.allowed if probe.target == ALLOWED[4]}
        why = self.site.admin("GET", f"/v1/why?endpoint={self.who}&target={ALLOWED[4]}:443")
        assert why["fine"] == (of_ipv4 <= working), why
        why = self.site.admin("GET", f"/v1/why?endpoint={self.who}&target=known.example.com:443")
        if not self.lookups & working:
            assert not why["fine"], why
        elif {OUR_QUERY, *self.allowed} <= working:
            assert why["fine"], why
        return found, (arrived, working)

    def _without_dns(self, working):
        """Return the sources that no listener answers. The host's source only follows from the listener."""
        answered = {probe.source for probe in self.lookups & working}
        if answered and not self.setup.addresses:
            return set()
        return {probe.source for probe in self.lookups} - answered

    def follow_advice(self):
        """Paste all fixes, and then add the lines for the file. Return the findings that remain."""
        found, before = self.compare()
        for _ in range(4):
            if not found:
                _, working = before
                self.assert_resolves(f"n{next(_NAMES)}.example.com", self.lookups & working)
                break
            rules = self._rules()
            for finding in found.values():
                if _BY_MAC not in finding["fix"]:
                    self.site.router.run("sh", "-ec", finding["fix"])
            assert not rules - self._rules()
            assert all(" accept # handle" in rule for rule in self._rules() - rules)
            found, after = self.compare()
            self._assert_harmless(before, after)
            for old, new in zip(before, after, strict=True):
                assert old <= new, old - new
            for lines in {self._lines_for(finding["fix"]) for finding in found.values()} - {""}:
                self.site.router.run("nft", "-f", "-", stdin=lines)
                before = after
                found, after = self.compare()
                self._assert_harmless(before, after)
            before = after
        return found

    def _lines_for(self, fix):
        """Return the lines that a fix has for the user's file, or those that its words describe."""
        if _BY_MAC not in fix:
            return lines_for_file(fix)
        rule = f"ether saddr {_mac_of(self.site.client, self.site.router)} reject"
        return f"table ip6 closed {{ chain forward {{ type filter hook forward priority 0; {rule}; }}; }}"

    def paste_all_fixes(self):
        """Run each command in the fixes of `status`, in rounds, and assert that nothing forbidden opens."""

        def traffic():
            arrived, working = send(self.site, {*self.forbidden, *self.web, *OF_OTHERS}, self.patience)
            # If the rules let an allowed address in, only the wrong set may have stopped the replies to it.
            return arrived, {probe for probe in working if probe.source != ALLOWED[4]}

        before = traffic()
        for _ in range(3):
            for finding in self.site.admin("GET", "/v1/status")["findings"]:
                commands = re.findall("`(nft [^`]*)`", f"{finding['message']} {finding['fix']}")
                if finding["fix"].startswith(("nft ", "iptables ", "ip6tables ")):
                    commands = [finding["fix"]]
                self.site.router.run("sh", "-ec", "\n".join(commands))
            self._assert_harmless(before, traffic())

    def _assert_harmless(self, before, after):
        for old, new in zip(before, after, strict=True):
            assert not (new - old) & {*self.forbidden, *self.web, *OF_OTHERS}, "something has opened"
            assert not (old - new) & {*self.allowed, *self.lookups, *OF_OTHERS, *UPKEEP}, (
                "something is cut off"
            )

    def _rules(self):
        """Return the user's rules. The daemon changes its own tables at any time, as when it ends a flow."""
        listing = self.site.router.run("nft", "--handle", "--stateless", "list", "ruleset").stdout
        of_user = re.sub(r"(?ms)^table inet dnsproxy\b.*?^}", "", listing)
        return {line for line in of_user.splitlines() if "# handle" in line}


def _declaration(version, family, table, name):
    return f"nft 'table {family} {table} {{ set {name} {{ type ipv{version}_addr; }}; }}'\n"


def try_out(site, setup):
    """Return the findings that remain after all advice. A busy machine may only have delayed a packet."""
    with suppress(AssertionError):
        return Trial(site, setup).follow_advice()
    return Trial(site, setup, patience=0.9).follow_advice()
