"""A host with two units and a user, each an endpoint with one name, and the real daemon. See sites.py."""

from __future__ import annotations

import socket
from contextlib import ExitStack, contextmanager

import dns.message
import dns.query
import dns.rcode
import pytest

from dnsproxy.linux import cgroups
from dnsproxy.rules.units import instance_name
from helpers import needs
from helpers.patience import PATIENCE
from helpers.router.firewall_world import Server, control_group
from helpers.router.local_programs import SUFFIX, LocalProgram, documents, running, unit
from helpers.router.sites import site

WEB, JOB, ALICE, ALICE_ID = f"web{SUFFIX}", f"job{SUFFIX}", "alice", 54_321
OWNERS = ("web", "job", "alice", "host", "nobody")
ADDRESS = {
    owner: {4: f"198.51.100.{number}", 6: f"2001:db8:1::{number}"} for number, owner in enumerate(OWNERS, 11)
}
SERVER = "192.0.2.53"
# The daemon looks for services in all control groups of the machine, so their names have the suffix too.
WEB_UNIT = f"{WEB}.service"
SPECS = {WEB: {"units": [WEB_UNIT]}, JOB: {"units": [f"{JOB}@.service"]}, ALICE: {"users": [ALICE_ID]}}


def policies(**changes):
    """Return the documents. A keyword such as `web` has the changed arguments of `documents`."""
    texts = []
    for name, spec in (SPECS | {"host": {}}).items():
        owner = name.removesuffix(SUFFIX)
        arguments = {"allow": [f"{owner}.test:443"], **spec, **changes.get(owner, {})}
        texts.append(documents(name, **arguments))
    return "".join(texts)


@contextmanager
def unit_site(directory, *, host=False, started=True, **settings):
    """Yield a site whose router has the programs `web`, `job` and `alice`. `router` stands for the others."""
    needs.programs("nsd", "dig")
    with control_group(directory) as group, site() as made, ExitStack() as stack:
        if reason := cgroups.unsupported():
            pytest.skip(reason)
        made.group = group if host else None
        made.web = unit(made.router, directory, WEB, WEB_UNIT)
        made.job = unit(made.router, directory, JOB, f"{JOB}@1.service", uid=ALICE_ID)
        made.alice = LocalProgram(made.router, uid=ALICE_ID)
        records = (f"{owner} A {each[4]}\n{owner} AAAA {each[6]}" for owner, each in ADDRESS.items())
        made.nsd({"test": "\n".join(records)})
        made.server = stack.enter_context(Server(made.world, "world", 443))
        made.router.sysctl("net.ipv4.icmp_ratemask", 0)
        made.router.sysctl("net.ipv6.icmp.ratemask", 0)
        made.world.sysctl("net.ipv6.ip_nonlocal_bind", 1)  # Its server replies from every address.
        made.router.resolver(SERVER)
        firewall = {"host": host, "units": not host, "log_rate": 1000}
        made.write(policies(), listen=["127.0.0.1:337"], firewall=firewall, **settings)
        (made.policies / "endpoints.yaml").unlink()
        stack.enter_context(running(made.web, made.job, made.alice))
        if started:
            start(made)
        yield made


def start(place):
    place.log = place.directory / f"dnsproxy-{len(place.router.processes)}.log"
    place.start(place.group)


def change(place, **changes):
    """Put other documents in force."""
    (place.policies / "policy.yaml").write_text(policies(**changes))
    place.admin("POST", "/v1/reload")


def command(place, *words, check=True):
    return place.dnsproxy(*words, "--config", place.config, check=check)


def gate(place, name):
    return command(place, "gate", instance_name(f"default/{name}")).stdout


def look_up(program, name, server=SERVER, *, kind="A", tcp=False, timeout=PATIENCE, **options):
    """Return the address of a name, or the code of the error."""
    exchange = dns.query.tcp if tcp else dns.query.udp
    reply = program.call(lambda: exchange(dns.message.make_query(name, kind), server, timeout, **options))
    return reply.answer[0][0].address if reply.answer else dns.rcode.to_text(reply.rcode())


def udp_socket(program, family=socket.AF_INET):
    return program.call(lambda: socket.socket(family, socket.SOCK_DGRAM))
