"""`dnsproxy why` names each breakage in its first line: the whole program, a real firewall, one command."""

from __future__ import annotations

from contextlib import contextmanager, suppress

import pytest
from helpers.patience import wait_for
from helpers.router.sites import POLICY, open_connection, site

pytestmark = pytest.mark.kernel

WWW, OTHER, OLD = "198.51.100.1", "198.51.100.2", "198.51.100.3"
ZONES = {
    "open.test": f"www A {WWW}\nold 1 A {OLD}\nsecond A {OTHER}\ninside A 10.9.9.9\nfull A {WWW}\n"
    "alias CNAME cdn.other.test.",
    "other.test": f"cdn A {OTHER}",
}
ALLOW = 'allow: ["*.open.test:443/TCP"]'
FULL = """allow: [{pattern: "*.open.test", ports: [443/TCP], set: "4#inet#mine#small"}]"""
SMALL = "table inet mine { set small { type ipv4_addr; size 1; elements = { 192.0.2.9 }; }; }"


@pytest.fixture(scope="module")
def gateway():
    with site() as made:
        made.write(
            firewall={"inside": ["client", "other"]},
            # The defaults of these settings prevent some of the breakages.
            cache={"minimum_ttl": 1, "renew": False},
            zombies={"grace": 0},
        )
        made.amend(policy={"follow_cnames": False})
        made.names = made.nsd(ZONES)
        made.listener = made.serve()
        made.start()
        made.await_refusal_log()
        yield made
        made.listener.close()


def ask(gateway, name, *, client=None):
    gateway.client.run(
        "dig", "@10.1.0.1", "+tries=1", "+time=30", *(["-b", client] if client else []), name, check=False
    )


def connect(gateway, address, port=443):
    """Try to connect, and wait until the refusal is known."""
    with suppress(OSError):
        open_connection(gateway.client, address, port).close()
    wait_for(
        lambda: any(
            each.get("address") == address and each.get("port") in (port, f"{port}/tcp")
            for each in gateway.admin("GET", "/v1/seen?endpoint=client")
        ),
        "the refusal",
    )


@contextmanager
def policy(gateway, text):
    """Put another policy in force for a while."""
    enforce(gateway, text)
    try:
        yield
    finally:
        enforce(gateway, POLICY)


def enforce(gateway, text):
    (gateway.policies / "policy.yaml").write_text(text)
    gateway.admin("POST", "/v1/reload")


@contextmanager
def a_removed_rule(gateway):
    with policy(gateway, POLICY.replace("*.open.test", "*.else.test")):
        ask(gateway, "www.open.test")
        yield "www.open.test is denied to default/client: no rule allows this name"


@contextmanager
def a_policy_in_another_namespace(gateway):
    moved = POLICY.replace("{name: test}", "{name: moved, namespace: shop}")
    with policy(gateway, POLICY.replace("*.open.test", "*.else.test") + "---" + moved):
        ask(gateway, "www.open.test")
        yield "www.open.test is denied to default/client: the policy that allows it is in another namespace"


@contextmanager
def a_dead_upstream_server(gateway):
    gateway.names.terminate()
    gateway.names.wait()
    wait_for(lambda: not gateway.world.run("ss", "-Hlun", "sport = 53").stdout, "the end of nsd's children")
    ask(gateway, "second.open.test")
    try:
        yield "second.open.test gets no answer: no upstream server can be reached (192.0.2.53:53)"
    finally:
        gateway.names = gateway.nsd(ZONES)


@contextmanager
def a_name_that_does_not_exist(gateway):
    ask(gateway, "typo.open.test")
    yield "typo.open.test does not exist: the upstream server returns NXDOMAIN"


@contextmanager
def a_private_address(gateway):
    ask(gateway, "inside.open.test")
    yield "inside.open.test leads to the private address 10.9.9.9, which no rule permits"


@contextmanager
def a_full_set(gateway):
    gateway.router.run("nft", SMALL)
    with policy(gateway, POLICY.replace(ALLOW, FULL)):
        ask(gateway, "full.open.test")
        yield "full.open.test is closed to default/client: set inet mine small is full (size 1)"


@contextmanager
def an_old_address(gateway):
    ask(gateway, "old.open.test")
    gateway.wait_for_collected(lambda: gateway.zombies().get(OLD), "the end of the lease")
    gateway.look(2)
    gateway.wait_for_collected(lambda: OLD not in gateway.addresses(), "the address to leave")
    connect(gateway, OLD)
    yield f"{OLD}, an old address of old.open.test, was closed to default/client "


@contextmanager
def a_wrong_port(gateway):
    ask(gateway, "www.open.test")
    connect(gateway, WWW, 8443)
    yield "www.open.test is closed to default/client on port 8443/tcp: its rule opens 443/tcp only"


@contextmanager
def another_dns_server(gateway):
    connect(gateway, OTHER)
    yield f"default/client got {OTHER} elsewhere: it did not ask dnsproxy for second.open.test"


@contextmanager
def an_alias_that_leads_elsewhere(gateway):
    ask(gateway, "alias.open.test")
    ask(gateway, "cdn.other.test")
    yield "alias.open.test is an alias of cdn.other.test, which default/client also looks up, but is denied"


@contextmanager
def a_dead_server(gateway):
    ask(gateway, "www.open.test")
    gateway.listener.close()
    try:
        yield f"nothing here blocks www.open.test, but the server accepts no connection: {WWW} port 443: "
    finally:
        gateway.listener = gateway.serve()


@contextmanager
def an_unknown_client(gateway):
    gateway.client.address("router", "10.1.0.99/24")
    ask(gateway, "second.open.test", client="10.1.0.99")
    yield "10.1.0.99 is an unknown client: no endpoint has this address"


@contextmanager
def no_policy_at_all(gateway):
    with policy(gateway, "# no policy"):
        yield "nothing here blocks www.open.test for default/client: no policy restricts its connections"


BREAKAGES = {
    a_removed_rule: "www.open.test",
    a_policy_in_another_namespace: "www.open.test",
    a_dead_upstream_server: "second.open.test",
    a_name_that_does_not_exist: "typo.open.test",
    a_private_address: "inside.open.test",
    a_full_set: "full.open.test",
    an_old_address: "old.open.test",
    another_dns_server: "second.open.test",
    a_wrong_port: "www.open.test",
    an_alias_that_leads_elsewhere: "alias.open.test",
    a_dead_server: "www.open.test:443",
    no_policy_at_all: "www.open.test:443",
    an_unknown_client: "second.open.test",
}


@pytest.mark.parametrize("breakage", BREAKAGES, ids=lambda each: each.__name__)
def test_the_first_line_names_the_breakage(gateway, breakage):
    with breakage(gateway) as expected:
        done = gateway.dnsproxy("why", BREAKAGES[breakage], "--config", str(gateway.config), check=False)
        print(done.stdout, done.stderr)
        assert expected in done.stdout.partition("\n")[0]


@pytest.mark.parametrize(
    ("target", "answer"),
    [
        ("10.1.0.77", "nothing here blocks 10.1.0.77 for default/client: both are on client, and reach each"),
        (
            "10.1.0.77:80",
            "nothing here blocks 10.1.0.77, but the server accepts no connection: 10.1.0.77 port",
        ),
        (
            "10.2.0.77:80",
            "10.2.0.77 is closed to default/client: no name that it asked for is known to lead there",
        ),
    ],
)
def test_a_machine_on_the_link_of_the_client_needs_no_rule(gateway, target, answer):
    arguments = "why", target, "-e", "client", "--config", str(gateway.config)
    assert gateway.dnsproxy(*arguments, check=False).stdout.startswith(answer)
