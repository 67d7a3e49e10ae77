"""For each kind of refusal and of endpoint, what `why`, the dashboard or `learn` proposes is what helps.

Containers and pods come from a source of this test. Their labels and policies go through the readers of the
real sources. test_exec.py has the same for `exec`.
"""

import asyncio
import select
import shlex
import socket
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from ipaddress import ip_network
from typing import NamedTuple
from urllib.parse import urlencode

import dns.message
import dns.query
import pytest
import yaml
from helpers.commands.answers import evidence_lines
from helpers.engine.tls_hello import hello
from helpers.patience import PATIENCE, wait_for
from helpers.policies.editor import errors_in
from helpers.router.firewall_world import control_group
from helpers.router.sites import ask_admin, open_connection, site

from dnsproxy.daemon import app
from dnsproxy.kubernetes.agent import reader
from dnsproxy.kubernetes.agent.peers import NEVER, Groups
from dnsproxy.kubernetes.agent.policies import groups_of
from dnsproxy.kubernetes.agent.selectors import Nodes, Part
from dnsproxy.rules import containers
from dnsproxy.rules.endpoints import Endpoint
from dnsproxy.sources import inputs
from dnsproxy.sources.docker.labels import PolicyLabels, policy_of
from dnsproxy.sources.documents import documents
from dnsproxy.sources.documents.readers import statements
from dnsproxy.sources.source import Contribution, FixedSource
from dnsproxy.wire.addresses import from_text

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]

NODE, OTHER_POD = "203.0.113.77", "203.0.113.78"
LONG = "z" * 63
ZONES = {  # The settings permit 198.51.100.0/22. Addresses in 203.0.113.0/24 are private.
    "open.test": f"""port A 198.51.100.1\nping A 198.51.100.2\ninside A 203.0.113.1
alias CNAME cdn.shut.test.
{LONG} A 198.51.100.3
both A 203.0.113.3\nbarred A 198.51.101.1\nbarred-inside A 203.0.113.129
ads A 198.51.100.31\ncloaked CNAME ads\nlisted A 198.51.102.1
node A {NODE}\npod A {OTHER_POD}""",
    "shut.test": """www A 198.51.100.11\nssh A 198.51.100.12\n-x A 198.51.100.13\ncdn A 198.51.100.14
eu.ads A 198.51.100.32\nlookup A 198.51.100.15\ninside A 203.0.113.2\ntwin A 198.51.100.1
update A 198.51.100.16""",
    "search.test": "* A 198.51.100.41",
    "corp.test": "wiki.eu A 198.51.100.42\nnas A 198.51.100.43",
    "lan": "",
    "eu": "",
    "100.51.198.in-addr.arpa": "49 PTR www.search.test.",
}
ALLOW = ["*.open.test:443/TCP", "{name: lookup.shut.test, ports: []}"]
POLICY = """apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: test, namespace: NAMESPACE}
spec:
  mode: MODE
  endpointSelector: {matchLabels: {app: test}}
  allow:
"""
DENIAL = """apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: denial, namespace: NAMESPACE}
spec:
  endpointSelector: {matchLabels: {app: test}}
  egressDeny: [{toCIDR: [198.51.101.0/24, 203.0.113.128/25]}]
---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: blocklist, namespace: NAMESPACE}
spec:
  endpointSelector: {matchLabels: {app: test}}
  deny: [ads.open.test, "**.ads.shut.test", 198.51.102.0/24]
"""
EVERY_NAME = """---
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata:
  name: every-name
  namespace: NAMESPACE
  annotations:
    ANNOTATION
spec:
  endpointSelector: {matchLabels: {app: test}}
  egress: [{toPorts: [{ports: [{port: "53"}], rules: {dns: [{matchPattern: "*"}]}}]}]
"""


class Use(NamedTuple):
    """What a client does. It asks for `alias` too, as some resolvers do for the target of a CNAME."""

    host: str
    port: int | str = 443
    alias: str = ""
    may_need_two: bool = False  # proposals

    @property
    def is_name(self):
        return self.host.endswith(".test")

    @property
    def target(self):
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


HELPED = {
    "a denied name": Use("www.shut.test"),
    "a denied name on another port": Use("ssh.shut.test", 22),
    "a name with a hyphen in front": Use("-x.shut.test"),
    "a name that may only be asked for": Use("lookup.shut.test"),
    "another port": Use("port.open.test", 22),
    "a private address": Use("inside.open.test"),
    "a private address on another port": Use("both.open.test", 22),
    # No query for a denied name leaves, so nobody knows its address before the first entry is there.
    "a denied name with a private address": Use("inside.shut.test", may_need_two=True),
    "the target of a CNAME": Use("alias.open.test", alias="cdn.shut.test"),
    "an address": Use("198.51.100.21"),
    "an IPv6 address": Use("2001:db8:1::21", 22),
    "a ping": Use("198.51.100.22", "ping"),
    "a ping to a name": Use("ping.open.test", "ping"),
}
DENIED = {  # with the entry that denies it
    Use("ads.open.test"): "blocklist spec.deny[0]",
    Use("cloaked.open.test"): "blocklist spec.deny[0]",
    Use("eu.ads.shut.test"): "blocklist spec.deny[1]",
    Use("listed.open.test"): "blocklist spec.deny[2]",
    Use("198.51.102.2"): "blocklist spec.deny[2]",
    Use("barred.open.test"): "denial spec.egressDeny[0]",
}
HOPELESS = {
    "a denied address": Use("198.51.101.2"),
    "a ping to a denied address": Use("198.51.101.3", "ping"),
    "a name with a denied address": Use("barred.open.test"),
    "a name with a denied private address": Use("barred-inside.open.test"),
    "a name that does not exist": Use("missing.open.test"),
    "a name with a star": Use("*.shut.test"),
}


class Device:
    """A machine behind the router, whose rules are in files."""

    key = "default/client"

    def __init__(self, gateway):
        self.gateway, self.machine = gateway, gateway.client
        self.namespace = self.key.partition("/")[0]
        self.denial = self.text = ""

    def reset(self, mode):
        for path in self.gateway.policies.glob("*ed_*"):  # learned, allowed and saved
            path.unlink()
        self.denial = DENIAL.replace("NAMESPACE", self.namespace) if mode == "enforce" else ""
        self.text = POLICY.replace("NAMESPACE", self.namespace).replace("MODE", mode)
        self.text += "".join(f"  - {entry if '{' in entry else repr(entry)}\n" for entry in ALLOW)
        self.save()

    def save(self):
        (self.gateway.policies / "policy.yaml").write_text(f"{self.denial}---\n{self.text}")
        self.gateway.admin("POST", "/v1/reload")

    def paste(self, advice):
        self.text += f"  {advice}\n"
        self.save()

    def accept(self, draft, route):
        assert (draft["home"], draft["writable"]) == ("file", True)
        other = ask_admin(self.gateway.directory / "admin.sock", "POST", f"{route}&entry=other.test")
        assert other[0] == 409, "only the entry that was shown is written"
        written = self.gateway.admin("POST", f"{route}&{urlencode({'entry': draft['entry']})}")
        # The texts may differ in the number of refusals, since the kernel reports them a little later.
        assert (written["file"], written["entry"]) == (draft["file"], draft["entry"])

    def learn(self):
        self.command("learn", self.key, "--apply")

    def command(self, *words):
        return self.gateway.dnsproxy(*words, "--config", self.gateway.config).stdout

    def route(self, path, use):
        return f"/v1/{path}?{urlencode({'endpoint': self.key, 'target': use.target})}"

    def why(self, use):
        return self.gateway.admin("GET", self.route("why", use))

    def addresses(self, name):
        query = dns.message.make_query(name, "A")
        reply = self.machine.call(lambda: dns.query.udp(query, "10.1.0.1", PATIENCE))
        return [record.address for records in reply.answer if records.rdtype == 1 for record in records]

    def can(self, use):
        found = self.addresses(use.host) if use.is_name else [use.host]
        if not found or (use.alias and not self.addresses(use.alias)):
            return False
        try:
            if use.port == "ping":
                self.machine.call(lambda: ping(found[0]))
            else:
                open_connection(self.machine, found[0], use.port, PATIENCE).close()
        except TimeoutError:
            raise
        except OSError:
            return False
        return True


def ping(address):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM, socket.IPPROTO_ICMP) as sock:
        sock.settimeout(PATIENCE)
        sock.connect((address, 0))
        sock.send(b"\x08" + bytes(7))
        sock.recv(100)


class Host(Device):
    """The router's own programs."""

    key = "default/host"

    def __init__(self, gateway):
        super().__init__(gateway)
        self.machine = gateway.router


class Container(Device):
    """A container whose rules are in its label. A denial comes from a file."""

    key = "docker/eager_turing"

    def reset(self, mode):
        self.denial = DENIAL.replace("NAMESPACE", self.namespace) if mode == "enforce" else ""
        self.labels = {containers.ALLOW: ", ".join(ALLOW), containers.MODE: mode}
        self.save()

    def save(self):
        policy = policy_of(PolicyLabels(tuple(sorted(self.labels.items())), ()))
        assert policy.errors == ()
        labels = self.labels | {
            "app": "test",
            containers.NAME: "eager_turing",
            containers.POLICY: policy.name,
        }
        denials, _ = statements(objects(self.denial))
        self.publish(Contribution((client(self.key, labels, "docker"),), (policy.statement, *denials)))

    def paste(self, advice):
        entry, _, where = advice.partition("   # ")
        assert where.startswith("add it to the label dnsproxy.allow")
        self.labels[containers.ALLOW] += f", {entry}"
        self.save()

    def accept(self, draft, route):
        assert (draft["home"], draft["writable"]) == ("label", False)
        assert ask_admin(self.gateway.directory / "admin.sock", "POST", route)[0] == 409
        self.labels |= yaml.safe_load(draft["text"])
        self.save()

    def learn(self):
        self.labels = yaml.safe_load(self.command("learn", self.key))
        self.save()


class Pod(Device):
    """A pod whose rules are objects of a cluster."""

    key = "shop/web-0"

    def reset(self, mode):
        self.applied = {}
        super().reset(mode)

    def save(self):
        groups = Groups(opens_node_backends=False)
        nodes, networks = groups.of(Nodes()), groups.of(Part.NETWORKS)
        networks.members = frozenset([(ip_network(OTHER_POD), ())])
        nodes.members = frozenset([from_text(NODE)])
        found = objects(self.text, *self.applied.values())
        policies = [each for item in found for each in reader.read(item, groups, "cluster.local")[0]]
        policies += statements(objects(self.denial))[0]
        labels = {"app": "test", "pod-template-hash": "5d4f"}
        peers = {group: group.members for group in (NEVER, *groups_of(policies)[0])}
        self.publish(Contribution((client(self.key, labels, "kubernetes"),), tuple(policies), peers=peers))

    def apply(self, text):
        document = yaml.safe_load(text)
        assert document["apiVersion"] == documents.CLUSTER_VERSION
        assert errors_in(text, "documents.json") == []
        assert document["spec"]["endpointSelector"] == {"matchLabels": {"app": "test"}}
        self.applied[document["metadata"]["name"]] = text
        self.save()

    def accept(self, draft, route):
        assert (draft["home"], draft["writable"]) == ("cluster", False)
        self.apply(draft["text"])

    def learn(self):
        self.apply(self.command("learn", self.key))


def objects(*texts):
    problems = []
    found = documents.read_all(((f"{at}.yaml", text) for at, text in enumerate(texts) if text), problems, [])
    assert problems == []
    return found


def client(key, labels, source):
    prefixes = ip_network("10.1.0.5"), ip_network("fd00:1::5")
    return Endpoint(*key.split("/"), labels, prefixes, source=source)


@contextmanager
def daemon_with_source(gateway):
    """Run the daemon in a thread, and yield the function by which a source publishes."""
    started = Future()

    async def run():
        async with app.running(
            inputs.settings(gateway.config), [FixedSource("test", Contribution())]
        ) as proxy:
            stop = asyncio.Event()
            started.set_result((asyncio.get_running_loop(), proxy, stop))
            await stop.wait()

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(gateway.router.call, lambda: asyncio.run(run()))
        wait_for(lambda: started.done() or running.done(), "the daemon")
        assert started.done(), running.exception()
        loop, proxy, stop = started.result()
        try:
            yield lambda new: asyncio.run_coroutine_threadsafe(
                proxy.rules.publish("test", new), loop
            ).result()
        finally:
            loop.call_soon_threadsafe(stop.set)
            running.result()


@pytest.fixture(scope="module", params=[Device, Host, Container, Pod], ids=lambda kind: kind.__name__.lower())
def who(request, tmp_path_factory):
    own_group = control_group(tmp_path_factory.mktemp("group")) if request.param is Host else nullcontext()
    with own_group as group, site() as gateway, gateway.serve(), gateway.serve(22), gateway.serve(8022):
        endpoint = request.param(gateway)
        gateway.write(firewall={"inside": ["client"], "host": request.param is Host, "log_rate": 1000})
        gateway.amend(policy={"follow_cnames": False})  # so that the target of a CNAME needs advice
        gateway.router.route("203.0.113.0/24", "192.0.2.53")
        gateway.world.run("ip", "route", "add", "local", "203.0.113.0/24", "dev", "lo")
        endpoint.machine.sysctl("net.ipv4.ping_group_range", "0 0")
        gateway.router.sysctl("net.ipv4.icmp_ratemask", 0)
        gateway.nsd(ZONES)
        if request.param is Device:
            gateway.start()
            yield endpoint
        elif request.param is Host:
            host = "{apiVersion: dnsproxy/v1, kind: Endpoint, metadata: {name: host, labels: {app: test}}}"
            (gateway.policies / "endpoints.yaml").write_text(host)
            gateway.start(group)
            yield endpoint
        else:
            (gateway.policies / "endpoints.yaml").unlink()
            with daemon_with_source(gateway) as endpoint.publish:
                yield endpoint


def follow_why(who, use):
    explained = who.why(use)
    assert explained["entry"], explained
    who.paste(explained["advice"])


def make_a_rule(who, use):
    route = who.route("policy/draft", use) + "&advised=true"
    who.accept(who.gateway.admin("GET", route), route)


def allow_for_good(who, use):
    entry = who.why(use)["entry"].strip('"')
    options = "--config", who.gateway.config, "--endpoint", who.key, "--save"
    done = who.gateway.dnsproxy("allow", *options, "--", entry, check=False)
    assert done.stdout, done.stderr
    if isinstance(who, Pod):
        who.apply(done.stdout)
    elif isinstance(who, Container):
        who.labels |= yaml.safe_load(done.stdout)
        who.save()


@pytest.mark.parametrize("adviser", [follow_why, make_a_rule, allow_for_good])
@pytest.mark.parametrize("kind", HELPED)
def test_the_proposal_opens_the_connection(who, kind, adviser):
    use = HELPED[kind]
    who.reset("enforce")
    assert not who.can(use)
    adviser(who, use)
    if use.may_need_two and not who.can(use):
        adviser(who, use)
    assert who.can(use)
    assert who.why(use)["entry"] is None
    assert_nothing_else_is_open(who, use)


def assert_nothing_else_is_open(who, use):
    unrelated = [Use("twin.shut.test", 22), Use("198.51.100.99", use.port)]
    assert [other for other in (*unrelated, Use(use.host, 8022)) if who.can(other)] == []


@pytest.mark.parametrize("kind", HOPELESS)
def test_nothing_is_proposed_where_nothing_would_help(who, kind):
    who.reset("enforce")
    use = HOPELESS[kind]
    assert not who.can(use)
    explained = who.why(use)
    assert (explained["fine"], explained["entry"]) == (False, None)
    assert not [line for line in evidence_lines(explained) if line.startswith(("for now", "policy"))]
    route = who.route("policy/draft", use) + "&advised=true"
    status, body = ask_admin(who.gateway.directory / "admin.sock", "POST", route)
    assert (status, explained["answer"] in body["error"]) == (409, True)
    assert not list(who.gateway.policies.glob("saved_*"))


@pytest.mark.parametrize("kind", ["a denied address", "a name with a denied address", "a name with a star"])
def test_a_draft_without_advice_is_refused_too_if_no_entry_can_open_the_target(who, kind):
    who.reset("enforce")
    route = who.route("policy/draft", HOPELESS[kind])
    assert ask_admin(who.gateway.directory / "admin.sock", "GET", route)[0] == 409


@pytest.mark.parametrize(
    ("use", "entry"),
    [
        (Use("port.open.test"), '"port.open.test:443/TCP"'),  # it is allowed already
        (Use("missing.open.test", 22), '"missing.open.test:22/TCP"'),
        (Use("198.51.100.1", 22), '"198.51.100.1:22/TCP"'),  # the address of port.open.test
        (Use("inside.open.test"), '{name: "inside.open.test", ports: [443/TCP], cidrs: ["203.0.113.1"]}'),
    ],
)
def test_a_draft_without_advice_is_a_policy_for_the_target_as_it_was_given(who, use, entry):
    who.reset("enforce")
    assert who.can(Use("port.open.test"))
    draft = who.gateway.admin("GET", who.route("policy/draft", use))
    assert draft["entry"] == entry
    assert yaml.safe_load(draft["text"])["spec"]["allow"] == [yaml.safe_load(entry)]


@pytest.mark.parametrize("use", DENIED, ids=lambda use: use.host)
def test_everybody_names_the_deny_entry_instead_of_an_allow(who, use):
    who.reset("enforce")
    assert not who.can(use)
    explained = who.why(use)
    assert (explained["fine"], explained["entry"]) == (False, None)
    assert DENIED[use] in explained["advice"]
    requests = [("GET", who.route("policy/draft", use) + option) for option in ("", "&advised=true")]
    if use.is_name:
        requests.append(("POST", f"/v1/grants?endpoint={who.key}&name={use.host}&seconds=3600"))
    for request in requests:
        status, body = ask_admin(who.gateway.directory / "admin.sock", *request)
        assert (status, DENIED[use] in body.get("error", "")) == (409, True), (request, body)
    assert who.gateway.admin("GET", "/v1/grants") == []


def test_a_policy_with_only_deny_leaves_the_rest_open(who):
    who.reset("enforce")
    who.denial, who.text, who.labels = who.denial.partition("---")[2], "", {containers.DENY: ""}
    who.save()
    assert [who.can(use) for use in (Use("www.shut.test", 22), Use("198.51.100.21"))] == [True, True]
    for name in "ads.open.test", "cloaked.open.test", "listed.open.test":
        assert not who.can(Use(name))
        assert DENIED[Use(name)] in who.why(Use(name))["advice"]
        route = f"/v1/grants?endpoint={who.key}&name={name}&seconds=3600"
        status, body = ask_admin(who.gateway.directory / "admin.sock", "POST", route)
        assert (status, DENIED[Use(name)] in body.get("error", "")) == (409, True), body


def test_a_new_deny_entry_ends_the_connections_of_its_name(who):
    who.reset("enforce")
    (address,) = who.addresses("port.open.test")
    with open_connection(who.machine, address, 443, PATIENCE) as connection:
        who.denial = who.denial.replace("deny: [", "deny: [port.open.test, ")
        who.save()
        wait_for(lambda: not who.can(Use(address)), "the address to close")
        with pytest.raises(ConnectionError):
            talk(connection)
    assert not who.addresses("port.open.test")


def talk(connection):
    connection.sendall(b"hello")
    return connection.recv(100)


def test_a_grant_for_a_pattern_names_what_stays_denied(who):
    who.reset("enforce")
    grant = who.gateway.admin("POST", f"/v1/grants?endpoint={who.key}&name=**.shut.test&seconds=3600")
    try:
        assert (who.can(Use("www.shut.test")), who.can(Use("eu.ads.shut.test"))) == (True, False)
    finally:
        who.gateway.admin("DELETE", f"/v1/grants/{grant['number']}")
    assert grant["notes"][0].startswith("**.ads.shut.test stays denied, by EgressPolicy")


def resolve_everything(who, annotation):
    who.reset("enforce")
    who.denial += EVERY_NAME.replace("NAMESPACE", who.namespace).replace("ANNOTATION", annotation)
    who.save()


@pytest.mark.parametrize("adviser", [follow_why, make_a_rule])
def test_the_proposal_opens_a_name_that_strict_denies(who, adviser):
    use = HELPED["a denied name"]
    resolve_everything(who, 'dnsproxy/dns-strict: "false"')
    assert who.addresses(use.host)
    resolve_everything(who, 'dnsproxy/dns-strict: "true"')
    assert not who.addresses(use.host)
    assert "dns.strict" in who.why(use)["answer"]
    adviser(who, use)
    assert who.can(use)


def test_the_larger_budget_lets_the_name_through(who):
    use = Use(f"{LONG}.open.test")  # the budget needs minutes to refill for it
    resolve_everything(who, 'dnsproxy/dns-budget: "512"')
    for letter in "abcdefgh":
        who.addresses(f"{letter * len(LONG)}.open.test")
    assert not who.can(use)
    explained = who.why(use)
    assert "used up its DNS budget of 512 bytes" in explained["answer"]
    resolve_everything(who, explained["advice"])
    assert who.can(use)
    assert who.why(use)["fine"]


def test_make_a_rule_makes_a_grant_permanent(who):
    use = HELPED["a denied name"]
    who.reset("enforce")
    grant = who.gateway.admin("POST", f"/v1/grants?endpoint={who.key}&name={use.host}&seconds=3600")
    try:
        assert who.can(use)
        make_a_rule(who, use)
    finally:
        who.gateway.admin("DELETE", f"/v1/grants/{grant['number']}")
    assert who.can(use)


@pytest.mark.parametrize("name", ["node.open.test", "pod.open.test"])
def test_a_name_that_leads_into_the_cluster_gets_an_entry_only_if_that_helps(who, name):
    who.reset("enforce")
    use = Use(name)
    assert not who.can(use)
    if who.why(use)["entry"]:
        follow_why(who, use)
        assert who.can(use)
    else:
        assert isinstance(who, Pod)
        who.paste(f"- {{name: {name}, cidrs: [203.0.113.0/24]}}")
        assert not who.can(use)


@pytest.mark.parametrize("kind", ["a name with a hyphen in front", "another port"])
def test_the_command_for_now_opens_the_connection(who, kind):
    use = HELPED[kind]
    who.reset("enforce")
    assert not who.can(use)
    allow_for_now(who, use)
    try:
        assert who.can(use)
        assert_nothing_else_is_open(who, use)
    finally:
        for grant in who.gateway.admin("GET", "/v1/grants"):
            who.gateway.admin("DELETE", f"/v1/grants/{grant['number']}")


@pytest.mark.parametrize("port", ["ping", "9000/SCTP"])
def test_no_command_for_now_is_offered_that_would_open_every_port(who, port):
    who.reset("enforce")
    explained = who.why(Use("ping.open.test", port))
    assert explained["entry"] == f'"ping.open.test:{port}"'
    assert not [line for line in evidence_lines(explained) if line.startswith("for now")]


def test_what_was_learned_passes_and_the_rest_is_refused(who):
    uses = sorted(HELPED.values(), key=lambda use: not use.is_name)  # the last one is an address
    who.reset("audit")
    assert [use for use in uses if not who.can(use)] == []

    def has_seen_the_last_one():
        rows = who.gateway.admin("GET", f"/v1/seen?endpoint={who.key}")
        return any(row.get("address") == uses[-1].host and row["verdict"] == "audited" for row in rows)

    wait_for(has_seen_the_last_one, "the reports of the firewall")
    who.learn()
    assert [use for use in uses if not who.can(use)] == []
    assert not who.can(Use("198.51.100.99"))
    assert not who.can(Use(HELPED["a ping"].host, 8022))


def test_nothing_is_learned_or_drafted_that_a_denial_in_audit_mode_covers(who):
    who.reset("audit")
    audit = f"{who.namespace}, annotations: {{dnsproxy/mode: audit}}"
    who.denial = DENIAL.replace("NAMESPACE", audit)
    who.save()
    last = Use("198.51.100.23")  # there is always something to learn
    assert [use for use in (*DENIED, last) if not who.can(use)] == []

    def has_seen_the_last_one():
        return any(row.get("address") == last.host for row in who.gateway.admin("GET", "/v1/seen"))

    wait_for(has_seen_the_last_one, "the reports of the firewall")
    printed = who.command("learn", who.key)
    entries = "".join(line for line in printed.splitlines() if not line.startswith("#"))
    assert last.host in entries
    for use, entry in DENIED.items():
        assert use.host not in entries
        assert entry in printed
        route = who.route("policy/draft", use) + "&advised=true"
        status, body = ask_admin(who.gateway.directory / "admin.sock", "GET", route)
        assert (status, entry in body.get("error", "")) == (409, True), (use, body)


CHECKED, TWIN = Use("port.open.test", 8443), Use("twin.shut.test", 8443)  # they share an address


@pytest.fixture
def shows(who):
    """Yield a function that tells whether a hello with a name reaches the address of CHECKED."""

    def shows(name):
        if name == TWIN.host:
            who.addresses(name)
        (address,) = who.addresses(CHECKED.host)
        with open_connection(who.machine, address, CHECKED.port, PATIENCE) as client:
            client.sendall(hello(name))
            with listener.accept()[0] as server, suppress(ConnectionError):
                assert select.select([client, server], [], [], PATIENCE)[0], "neither data nor a reset"
                return bool(select.select([server], [], [], 0)[0] and server.recv(100))
        return False

    with who.gateway.serve(CHECKED.port) as listener:
        listener.settimeout(PATIENCE)
        yield shows


def allow_with_check(who, mode):
    who.reset(mode)
    entry = f"{CHECKED.target}/TLS"
    who.paste(
        f"{entry}   # add it to the label dnsproxy.allow" if isinstance(who, Container) else f"- {entry}"
    )


def has_seen_twin(who, verdict):
    rows = who.gateway.admin("GET", f"/v1/seen?endpoint={who.key}")
    return any((row.get("server-name"), row["verdict"]) == (f"{TWIN.host}.", verdict) for row in rows)


def allow_for_now(who, use):
    (line,) = (line for line in evidence_lines(who.why(use)) if line.startswith("for now"))
    program, command, *arguments = shlex.split(line.removeprefix("for now:"))
    if program == "kubectl":  # do what the plugin does in the agent
        pod, command, *target = arguments
        arguments = ["--endpoint", pod, *target]
    who.gateway.dnsproxy(command, "--config", who.gateway.config, *arguments)


@pytest.mark.parametrize("adviser", [follow_why, make_a_rule, allow_for_now])
def test_the_proposal_for_a_refused_server_name_opens_that_site_alone(who, shows, adviser):
    allow_with_check(who, "enforce")
    assert (shows(CHECKED.host), shows(TWIN.host)) == (True, False)
    wait_for(lambda: has_seen_twin(who, "denied"), "the report of the check")
    try:
        adviser(who, TWIN)
        assert (shows(TWIN.host), shows("third.shut.test")) == (True, False)
        assert who.why(TWIN)["answer"].endswith("if it shows that server name")
    finally:
        for grant in who.gateway.admin("GET", "/v1/grants"):
            who.gateway.admin("DELETE", f"/v1/grants/{grant['number']}")


def test_a_server_name_is_learned_with_its_check(who, shows):
    allow_with_check(who, "audit")
    # In audit mode, nothing waits for the daemon to open its queue.
    wait_for(lambda: shows(TWIN.host) and has_seen_twin(who, "audited"), "the report of the check")
    (line,) = (line for line in who.command("learn", who.key).splitlines() if TWIN.host in line)
    # If an earlier test has opened port 443 at the shared address, the name may have used that unseen.
    unquoted = line.replace('"', "").replace("'", "")
    assert f"{TWIN.target}/TLS" in unquoted or f"{TWIN.host}, ports: [443/TCP, 8443/TLS]" in unquoted


# -- programs that resolve through the C library, with a search list


def resolves(who, name, ndots=1, search="lan corp.test"):
    """Return the first word of what getent finds for a name or an address, or "" if it finds nothing."""
    who.machine.resolver("10.1.0.1")
    database = "hosts" if name[0].isdigit() else "ahosts"
    options = f"LOCALDOMAIN={search}", f"RES_OPTIONS=ndots:{ndots}"
    return who.machine.run("env", *options, "getent", database, name, check=False).stdout.partition(" ")[0]


def last_refusal(who):
    return who.gateway.admin("GET", f"/v1/why?target={who.key}")


@pytest.mark.parametrize("ndots", [1, 5])
def test_why_client_proposes_the_name_without_its_search_domain(who, ndots):
    name = f"why-{ndots}.search.test"
    who.reset("enforce")
    assert not resolves(who, name, ndots)
    rows = {row.get("name"): row for row in who.gateway.admin("GET", f"/v1/seen?endpoint={who.key}")}
    marks = [rows[f"{name}.{domain}"].get("wanted-name") for domain in ("", "lan.", "corp.test.")]
    assert marks == [None, f"{name}.", f"{name}."]
    explained = last_refusal(who)
    assert explained["entry"] == f'"{name}:443"'
    assert who.gateway.admin("GET", "/v1/why")["entry"] == explained["entry"]
    who.paste(explained["advice"])
    assert resolves(who, name, ndots) == "198.51.100.41"
    assert last_refusal(who)["answer"].startswith(f"{who.key} may connect to {name}")


def test_why_client_proposes_a_short_name_with_its_first_search_domain(who):
    who.reset("enforce")
    assert not resolves(who, "nas", search="corp.test lan")
    who.paste(last_refusal(who)["advice"])
    assert resolves(who, "nas", search="corp.test lan") == "198.51.100.43"


def test_a_reverse_lookup_is_proposed_without_a_port(who):
    who.reset("enforce")
    # No name has led it to this address, so this is not the lookup of a ping.
    assert not resolves(who, "198.51.100.49")
    explained = last_refusal(who)
    assert explained["entry"] == '{name: "49.100.51.198.in-addr.arpa", ports: []}'
    who.paste(explained["advice"])
    assert resolves(who, "198.51.100.49")
    assert (last_refusal(who)["fine"], last_refusal(who)["entry"]) == (True, None)


@pytest.mark.parametrize("ndots", [1, 5])
def test_under_its_learned_policy_a_program_with_a_search_list_finds_the_same(who, ndots):
    existing, missing = f"learn-{ndots}.search.test", f"missing-{ndots}.shut.test"
    # `wiki.eu` looks like a full name, but only its variant exists, and no connection shows that.
    expected = {existing: "198.51.100.41", missing: "", "wiki.eu": "198.51.100.42", "nas": "198.51.100.43"}
    who.reset("audit")
    assert {name: resolves(who, name, ndots) for name in expected} == expected
    printed = who.command("learn", who.key)
    policy = "\n".join(line for line in printed.splitlines() if not line.startswith("#"))
    assert (policy.count(existing), policy.count(missing)) == (1, 1), printed
    who.learn()
    assert {name: resolves(who, name, ndots) for name in expected} == expected
    assert not resolves(who, "forbidden.search.test", ndots)


def test_a_timed_audit_lets_a_name_pass_and_learn_keeps_it_open(who):
    use = Use("update.shut.test", 8022)
    who.reset("enforce")
    assert not who.can(use)
    who.command("audit", who.key)
    try:
        assert who.can(use)
        assert not who.can(HOPELESS["a denied address"])
        wait_for(lambda: f"{use.target}/TCP" in who.command("learn", who.key), "the record")
    finally:
        who.command("grants", "revoke", str(who.gateway.admin("GET", "/v1/grants")[-1]["number"]))
    assert not who.can(use)
    who.learn()
    assert who.can(use)
