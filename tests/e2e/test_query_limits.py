"""`dns.strict` and `dns.budget` in the settings of a running daemon, and as options of `exec`."""

import json
import socket
from contextlib import ExitStack

import dns.edns
import dns.message
import pytest
import yaml
from helpers.patience import PATIENCE
from helpers.router.home import (
    BLUE,
    BY_UPSTREAM,
    PROXY,
    UPSTREAM,
    ask,
    cilium,
    connects,
    dns_rule,
    home,
    native,
)
from helpers.sandbox.exec_host import Host

from dnsproxy.demo.lab import Lab

pytestmark = pytest.mark.kernel

POLICY = cilium("app", dns_rule(names="*", toEntities=["world"]))
LONG_NAMES = [f"{letter * 63}.good.test" for letter in "abcdefgh"]  # 512 bytes pay for six


def test_a_reload_of_the_settings_limits_the_queries_and_the_advice_lifts_that():
    with home() as gateway:

        def metric(name):
            lines = gateway.admin("GET", "/metrics").splitlines()
            return next(float(line.split()[1]) for line in lines if line.startswith(f"dnsproxy_{name}"))

        def still_refused():
            rows = gateway.admin("GET", "/v1/seen?endpoint=default/app&allowed=false")
            return [row.get("name", "").removesuffix(".") for row in rows]

        def apply(**dns):
            upstream = {"servers": [UPSTREAM], "routes": {"corp.test": [UPSTREAM]}}
            gateway.apply(POLICY, dns=dns, upstream=upstream, metrics={"per_endpoint": True})

        apply()
        assert [ask(gateway.app, "a.tunnel.test", PROXY) for _ in range(3)] == [BY_UPSTREAM] * 3
        apply(strict=True, budget=512)
        for server in PROXY, BLUE:
            assert ask(gateway.app, "a.tunnel.test", server) == "NXDOMAIN"
            assert ask(gateway.app, "a.tunnel.test", server, tcp=True) == "NXDOMAIN"
        assert ask(gateway.guest, "a.tunnel.test", PROXY) == BY_UPSTREAM
        assert ask(gateway.app, "wiki.corp.test", PROXY) == BY_UPSTREAM
        by_files = gateway.dnsproxy(
            "why", "a.tunnel.test", "-e", "app", "--files", "--config", gateway.config, check=False
        )
        assert "dns.strict" in by_files.stdout

        replies = [ask(gateway.app, name, PROXY) for name in LONG_NAMES]
        assert (replies[0], replies[-1]) == (BY_UPSTREAM, "SERVFAIL")
        assert connects(gateway.app, BY_UPSTREAM)
        assert metric("queries_over_budget_total") == replies.count("SERVFAIL")
        assert metric("query_budget_spent_bytes_total") == 20 + 79 * replies.count(BY_UPSTREAM)
        assert metric('endpoint_query_budget_left_bytes{endpoint="default/app"}') < 79
        apply(strict=True, budget=512)
        assert ask(gateway.app, LONG_NAMES[-1], PROXY) == "SERVFAIL"

        assert LONG_NAMES[-1] in still_refused(), "the dashboard has this list"
        explained = gateway.admin("GET", "/v1/why?endpoint=default/app")
        assert explained["answer"].startswith(f"{LONG_NAMES[-1]} gets no answer: default/app has used up")
        apply(strict=True, **yaml.safe_load(explained["advice"]))
        assert ask(gateway.app, LONG_NAMES[-1], PROXY) == BY_UPSTREAM
        assert LONG_NAMES[-1] not in still_refused()


def test_the_server_gets_the_options_of_an_audited_client_but_not_those_of_a_restricted_one():
    def forwarded(server, machine, kind):
        options = [dns.edns.GenericOption(65_001, b"secret")]
        machine.sendto(dns.message.make_query("a.good.test", kind, options=options).to_wire(), (PROXY, 53))
        return next(query for query in iter(lambda: server.recv(2_000), b"") if b"good" in query.lower())

    with home() as gateway, ExitStack() as sockets:
        server, app, guest = (
            sockets.enter_context(machine.call(lambda: socket.socket(type=socket.SOCK_DGRAM)))
            for machine in (gateway.world, gateway.app, gateway.guest)
        )
        server.bind((UPSTREAM, 5353))
        server.settimeout(PATIENCE)
        audited = native("guest", "a.good.test").replace("spec:", "spec:\n  mode: audit")
        upstream = {"servers": [f"{UPSTREAM}:5353"], "attempt": 5.0, "timeout": 20.0}
        gateway.apply(native("app", "a.good.test") + audited, upstream=upstream)
        assert b"secret" not in forwarded(server, app, "A")
        assert b"secret" in forwarded(server, guest, "AAAA")


def test_exec_limits_the_queries_and_its_advice_works():
    with Lab() as lab:
        host = Host(lab)
        (host.home / "policy.yaml").write_text(
            POLICY.replace("*.good.test", "*.example.test").replace("443", "7000")
        )
        probes = {"tcp www.example.test 7000": "hello", "tcp other.test. 7000": "gaierror"}
        lines = host.probe("--policy policy.yaml --dns-strict", probes)
        assert lines[-2:] == ["dnsproxy: refused:", "name other.test --allow other.test"]
        assert "other.test" not in host.queries.read_text().lower()

        missing = {f"tcp {letter * 63}.example.test. 7000": "gaierror" for letter in "abcdefghij"}
        options = "--allow *.example.test --dns-budget 512 --report report.json"
        lines = host.probe(options, missing)
        last = f"{'j' * 63}.example.test"
        assert f"DNS budget {last} --allow {last} or a larger budget" in lines
        refused = json.loads((host.home / "report.json").read_text())["refused"]
        assert {row["reason"] for row in refused} == {"budget"}
        (host.home / "advice").write_text("\n".join(row["allow"] for row in refused))
        assert host.probe(f"{options} --allow-file advice", missing) == []
