"""The checks of `dnsproxy doctor`. Each yields findings, with a fix where there is something to do.

A fault is a failure. A check that cannot be made, because settings are faulty or a right or a tool is
missing, is a warning.
"""

from __future__ import annotations

import errno
import os
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from dnsproxy.daemon.firewall import switch
from dnsproxy.errors import DnsproxyError, DocumentError, Finding, RightsError, WrongError
from dnsproxy.explain.status import findings, multicast_dns
from dnsproxy.explain.status.enforcement import SOUND
from dnsproxy.install import set_conflicts, sets_setup
from dnsproxy.install.doctor import clock, hooks, probes
from dnsproxy.install.doctor.reported import findings_in, headline_in
from dnsproxy.install.doctor.results import failure, passed, warning
from dnsproxy.install.doctor.settings import checked_files
from dnsproxy.linux import avahi, version
from dnsproxy.proxy.upstream.servers import is_only_for_containers
from dnsproxy.rules.endpoints import Caveat
from dnsproxy.rules.own_sets import clients_fill_user_sets, lacks_sets_mode
from dnsproxy.rules.units import UNKNOWN_USER
from dnsproxy.sources import inputs, set_limits
from dnsproxy.util import resolver_file, tls
from dnsproxy.util.words import counted
from dnsproxy.wire import addresses
from dnsproxy.wire.addresses import DNS_PORT

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Mapping

    from dnsproxy.config import Config, SocketAddress
    from dnsproxy.errors import Problem
    from dnsproxy.rules.endpoints import EndpointTable
    from dnsproxy.rules.policy import Policy
    from dnsproxy.rules.statements import Statement
    from dnsproxy.wire.addresses import ServerAddress

# The checks here make these findings too, since they have to work without a daemon.
_OF_ROUTING = {"forwarding-blocked", "saved-ruleset"}
_PROBED = {"unit-uncovered", *_OF_ROUTING}
ROOT = Path("/")
NOBODY = addresses.ABSENT_SERVER
_SET_CLOCK = "if that date is wrong, set the clock: date --set 'YYYY-MM-DD HH:MM'"
_SWITCH_ON = "run `dnsproxy firewall on`"
STUBS = {"127.0.0.53": "the stub of systemd-resolved", "127.0.0.11": "Docker's resolver"}


class Admin(Protocol):
    """The client of the admin API, which the command passes in."""

    @property
    def path(self) -> Path:
        """The admin socket."""

    def get(self, *parts: str, **query: object) -> Any:  # noqa: ANN401 - any JSON value
        """Return the answer of a route."""

    def post(self, *parts: str, **query: object) -> Any:  # noqa: ANN401 - any JSON value
        """Have the daemon do something, and return its answer."""


@dataclass
class Case:
    """The installation under examination; the first checks fill it for the later ones."""

    config: Path
    admin: Callable[[], Admin]
    client: probes.ClientNetwork | None = None
    settings: Config | None = None
    endpoints: EndpointTable | None = None
    policy: Policy | None = None
    status: dict[str, Any] | None = None
    is_dyndns_alone: bool = False
    tries_exec: bool = True


def settings(case: Case) -> Iterator[Finding]:
    """Check settings and policies."""
    try:
        case.settings = inputs.settings(case.config)
        texts, case.endpoints, case.policy, faults, _ = checked_files(case.config, case.settings)
    except DocumentError as error:
        yield from map(_fault, error.problems)
        return
    faults = [fault for fault in faults if fault.code != UNKNOWN_USER]  # `services` reports those.
    yield from map(_fault, faults)
    yield from (warning(str(note)) for note in hooks.notes(case.settings))
    on_ports = set_limits.notes(case.settings, case.endpoints, case.policy)
    yield from (warning(str(note)) for note in on_ports)
    if not faults:
        files, there = len(texts), len(case.endpoints.endpoints)
        yield passed(
            f"{counted(files, 'file', 'files')} of policies for {counted(there, 'endpoint', 'endpoints')}"
        )


def _fault(problem: Problem) -> Finding:
    return failure(str(problem), "fix the errors, and run `dnsproxy check`")


def secrets(case: Case) -> Iterator[Finding]:
    """Check that the other users cannot read a token or a password of the service."""
    if case.settings and case.policy and _has_service(case):
        from dnsproxy.install.doctor import open_secrets

        yield from open_secrets.problems(ROOT, case.settings, inputs.policies(case.settings))


def daemon(case: Case) -> Iterator[Finding]:
    """Check that a daemon answers at the admin socket, and has no problems."""
    try:
        admin = case.admin()
        case.status = found = admin.get("/v1/status")
    except WrongError:  # `dnsproxy dyndns` lacks that route.
        yield from _dyndns_alone(case)
        return
    except RightsError as error:
        yield failure(str(error), "run `dnsproxy doctor` as root")
        return
    except DocumentError:  # The check of the settings has reported it, and a daemon may well be running.
        message = "not checked, because admin.socket cannot be read from the settings"
        yield warning(message, "fix the settings, or name the socket with --socket")
        return
    except DnsproxyError as error:
        hint = "check `systemctl status dnsproxy`, or start the daemon"
        yield failure(str(error), hint if _has_service(case) else "start it with `dnsproxy run`")
        return
    yield passed(f"process {found['pid']} is listening at {admin.path}")
    for finding in findings_in(found):
        is_of_firewall = finding.subject == findings.FIREWALL or finding.code in findings.FAULTS_OF_OWN_RULES
        if not is_of_firewall and finding.code not in _PROBED:
            yield finding


def _dyndns_alone(case: Case) -> Iterator[Finding]:
    admin = case.admin()
    problems = admin.get("/readyz")["notes"]
    case.is_dyndns_alone = True
    yield passed(f"the DynDNS updater is listening at {admin.path}, and there is no proxy to check")
    yield from map(findings.failing_record, problems)


def firewall(case: Case) -> Iterator[Finding]:
    """Check that connections are blocked, too: by the daemon's firewall, or by rules that name its sets.

    Without a daemon, only the switch and the interfaces of the clients can be checked.
    """
    if case.status is None:
        from dnsproxy.linux import interfaces

        if switch.is_off():
            yield warning("all restrictions are switched off", _SWITCH_ON)
        inside = case.settings.firewall.inside if case.settings else ()
        yield from (failure(problem) for problem in (interfaces.problems(inside) if inside else ()))
        return
    headline = headline_in(case.status)
    message = f"{headline.word}: {headline.meaning}"
    reported = findings_in(case.status)
    faults = [finding for finding in reported if finding.code in findings.FAULTS_OF_OWN_RULES]
    is_sound = case.status["state"] in SOUND
    of_headline = [finding for finding in reported if finding.subject == findings.FIREWALL]
    if of_headline:
        yield replace(of_headline[0], message=message)
    elif not (is_sound and faults):  # The headline would repeat a fault, and call it ok.
        yield passed(message) if is_sound else failure(message)
    yield from faults


def _rerun_with(right: str) -> str:
    """Return how `doctor` gets a capability. If root lacks one, it is usually in a container."""
    return "run `dnsproxy doctor` as root" if os.geteuid() else f"give the container `--cap-add {right}`"


def _has_service(case: Case) -> bool:
    """Tell whether these are the settings that our unit reads, on a machine that runs systemd."""
    return case.config.absolute() == inputs.DEFAULT_CONFIG and (ROOT / "run/systemd/system").exists()


def _sets_of_host(case: Case) -> Collection[str]:
    """Return the user's sets through which this host is restricted, unless our own firewall restricts it."""
    if case.settings is None or case.endpoints is None or case.policy is None or case.settings.firewall.host:
        return ()
    return sets_setup.sets_of_host(case.policy, case.endpoints.host)


def _is_before_own_rules(case: Case) -> bool:
    """Tell whether the host is still audited for the user's sets, so that no rule has to refuse anything."""
    if case.client or case.endpoints is None or case.policy is None:
        return False
    return bool(_left_to_own_rules(case, of_host=True)) and case.policy.selection(case.endpoints.host).audited


def _left_to_own_rules(case: Case, *, of_host: bool) -> list[Statement]:
    """Return the statements of the host, or of all others, that our firewall is not meant to enforce."""
    found: list[Statement] = []
    if case.settings and case.endpoints and case.policy:
        for endpoint in case.endpoints.endpoints:
            if endpoint.is_host == of_host and not inputs.governs(case.settings.firewall, endpoint):
                found += set_conflicts.restricting_with_sets(case.policy, endpoint)
    return found


def rights(case: Case) -> Iterator[Finding]:
    """Check that the daemon, or else this user, may change sets and bind the ports."""
    pid = case.status["pid"] if case.status else "self"
    has = probes.capabilities(pid)
    who = f"process {pid}" if case.status else f"user {os.geteuid()}"
    if has is None:
        yield warning(f"cannot read the capabilities of {who}", _rerun_with("SYS_PTRACE"))
        return
    lacking = [right for right in probes.CAPABILITIES if right not in has and _needed(case, right)]
    report = failure if case.status else warning  # A daemon may yet be started with more rights than ours.
    for right in lacking:
        hint = f"use sudo, `--cap-add {right}` for a container, or `AmbientCapabilities={right}` in the unit"
        yield report(f"{who} lacks {right}", hint)
    if not lacking:
        yield passed(f"{who} has the capabilities that the settings need")


def _needed(case: Case, right: str) -> bool:
    if case.settings is None:
        return True
    if right == "CAP_NET_ADMIN":
        return case.settings.sets.backend == "nft"
    return any(listener.port < probes.first_free_port() for listener in case.settings.listen)


def ports(case: Case) -> Iterator[Finding]:
    """Check that the addresses to listen on are free, or held by the daemon."""
    if case.settings is None:
        return
    wanted = [
        (f"{protocol} {listener}", "listen", listener, stream)
        for listener in case.settings.listen
        for stream, protocol in probes.TRANSPORTS.items()
    ]
    admin, metrics = case.settings.admin, case.settings.metrics
    others = {"admin.listen": admin.listen, "metrics.listen": metrics.listen}
    if admin.token_file is None:
        del others["admin.listen"]  # it opens with the first link to the page
    wanted += [
        (f"TCP {listener} ({key})", key, listener, True) for key, listener in others.items() if listener
    ]
    for where, setting, listener, stream in wanted:
        yield _port(case, where, setting, listener, stream=stream)


def _port(case: Case, where: str, setting: str, listener: SocketAddress, *, stream: bool) -> Finding:
    error = probes.bind_error(*listener, stream=stream)
    if error is None and case.status:
        hint = f"restart dnsproxy after a change of `{setting}`"
        if setting == "listen":
            hint += (
                ". If you use dnsproxy.socket, write the addresses there too; then stop both units, and "
                "start them again"
            )
        return failure(f"nothing listens on {where}, although the daemon is running", hint)
    if error is None:
        return passed(f"{where} is free")
    if error.errno == errno.EADDRINUSE:
        return _taken(case, where, probes.holders(listener.port, stream=stream))
    if error.errno in (errno.EACCES, errno.EPERM):
        return warning(
            f"user {os.geteuid()} is not permitted to bind {where}", _rerun_with("NET_BIND_SERVICE")
        )
    hint = f"`ip address` lists this host's addresses; see `{setting}` in the settings"
    return failure(f"cannot bind {where}: {error.strerror}", hint)


def _taken(case: Case, where: str, held: Mapping[int, str]) -> Finding:
    who = ", ".join(f"{command} ({pid})" for pid, command in held.items())
    if case.status and (case.status["pid"] in held or not held):
        return passed(f"{where} is held by the daemon")
    if not held:
        return warning(f"{where} is in use by a process that this user cannot see", _rerun_with("SYS_PTRACE"))
    return failure(f"{where} is in use by {who}", "stop that process, or listen on another address or port")


def routing(case: Case) -> Iterator[Finding]:
    """Check that nothing else on this host stops the packets that the firewall allows."""
    probed = list(_probe_routing(case))
    # The daemon judges with the same functions, but it also knows the bridges of containers, and it may have
    # more rights than this user.
    messages = {finding.message for finding in probed}
    reported = findings_in(case.status) if case.status else []
    missed = [each for each in reported if each.code in _OF_ROUTING and each.message not in messages]
    for finding in probed:
        if finding.severity != "note" or not missed:
            yield finding
    yield from missed


def _probe_routing(case: Case) -> Iterator[Finding]:
    if case.settings is None:
        return
    from dnsproxy.explain.why import surroundings

    table, inside = case.settings.sets.table, case.settings.firewall.inside
    for copy in surroundings.saved_table():
        yield warning(copy.message, copy.fix)
    if not case.settings.firewall.governs:
        return
    port = surroundings.query_port(case.settings.listen)
    has_user_sets = True  # Policies that cannot be read may name some.
    if case.policy is not None and case.endpoints is not None:
        has_user_sets = clients_fill_user_sets(case.policy, case.endpoints.endpoints)
    obstacles = dict.fromkeys(surroundings.of_interfaces(table, inside, port, has_user_sets=has_user_sets))
    for obstacle in obstacles:
        report = failure if obstacle.certain else warning
        yield report(obstacle.problem, obstacle.fix)
    if "CAP_NET_ADMIN" not in (probes.capabilities() or ()):
        yield warning("cannot read the firewall tables of other programs", _rerun_with("NET_ADMIN"))
    elif inside and not obstacles:
        yield passed("forwarding is on, and no other table is known to drop DNS or HTTPS of clients")


def _versions(given: Config) -> Iterator[Finding]:
    for setting in version.NEEDED:
        if getattr(given.firewall, setting) and (reason := version.too_old(setting)):
            yield failure(reason, "upgrade the kernel, or remove the setting")
    if given.firewall.governs and version.running() < version.OWNED_TABLES:
        message = "before Linux 6.9, `nft flush ruleset` opens the firewall for up to a second"
        yield warning(message, "have nftables.conf flush only its own tables")


def kernel(case: Case) -> Iterator[Finding]:
    """Check that the kernel is new enough for the settings, and can make sets of our types."""
    yield from _versions(case.settings) if case.settings else ()
    text = """
        table inet dnsproxy-doctor {
            set plain { type ipv6_addr; elements = { 2001:db8::1 comment "x.test." } }
            set ports { type ipv4_addr . inet_proto . inet_service; elements = { 192.0.2.1 . tcp . 53 } }
        }"""
    try:
        probes.nft("--check", "--file", "-", stdin=text)
    except DnsproxyError as error:
        if os.geteuid() or os.strerror(errno.EPERM) in str(error):
            # A daemon would have no more rights than root has here.
            report = warning if os.geteuid() else failure
            yield report(f"cannot test nftables: {error}", _rerun_with("NET_ADMIN"))
        else:
            hint = "install nftables, and a kernel from 5.10 on with nf_tables"
            yield failure(f"nftables lacks a required feature: {error}", hint)
    else:
        yield passed("nftables supports sets of addresses and ports, with comments")


def conntrack(case: Case) -> Iterator[Finding]:
    """Check that the kernel's connections can be read: live ones keep their addresses open."""
    if case.status and case.status["conntrack"]["observing"]:
        yield passed("the daemon can read the connection table")
        return
    import asyncio

    from dnsproxy.linux.conntrack import read

    hint = "without conntrack, an address can close an hour after its lease, even if it is in use"
    try:
        reading = asyncio.run(read(lambda _: None))
    except DnsproxyError as error:
        yield warning(str(error), hint)
        return
    hint += ": use the firewall of dnsproxy, or add a rule with `ct state` to your own"
    for octets in sorted(reading.untracked):
        yield warning(f"no rule makes the kernel track connections of IPv{4 if octets == 4 else 6}", hint)
    if not reading.untracked:
        yield passed(f"the connection table is readable; entries: {reading.entries}")


def resolver(case: Case) -> Iterator[Finding]:
    """Check that the resolv.conf of the client names this proxy."""
    if case.settings is None:
        return
    path = case.client.resolv_conf if case.client else probes.RESOLV_CONF
    whose = case.client.title if case.client else "this host"
    try:
        servers = resolver_file.parse(path.read_text(errors="replace")).nameservers
    except OSError as error:
        yield warning(f"{path} of {whose} cannot be read: {error.strerror}")
        return
    if not servers:
        yield warning(f"{path} of {whose} names no server, so 127.0.0.1 is asked")
    for server in servers:
        yield _server(case, f"{path} of {whose}", server)


def _server(case: Case, where: str, server: str) -> Finding:
    if _is_us(case, server):
        return passed(f"{where} names {server}, which is this proxy")
    if _redirected(case):
        return passed(f"{where} names {server}; the firewall brings its queries to this proxy")
    if _host_is_free(case):
        return passed(f"{where} names {server}, not this proxy; no policy restricts this host")
    if not case.client and case.policy is None:  # After an error in a policy, any advice would be a guess.
        return passed(f"{where} names {server}, not this proxy, which only a restricted host needs")
    known = f" ({STUBS[server]})" if server in STUBS else ""
    hint = _our_address(case)
    if not case.client and _sets_of_host(case) and _has_service(case):
        hint = "`dnsproxy init sets` prints the commands that point this host at the proxy"
    elif not _left_to_own_rules(case, of_host=not case.client):
        hint += f", or {_advice(case)}"
    report = failure if case.client else warning
    return report(f"{where} names {server}{known}, which is not this proxy", hint)


def _host_is_free(case: Case) -> bool:
    """Tell whether the client is this host, and no policy restricts it, as on a router for others."""
    if case.client or case.endpoints is None or case.policy is None:
        return False
    if _host_only_fills_sets(case):
        # A `set` for all names of such a policy shows that the user's rules do restrict the host.
        return not _sets_of_host(case)
    return not case.policy.restricts(case.endpoints.host)


def _host_only_fills_sets(case: Case) -> bool:
    """Tell whether the client is this host, and its policies fill sets but let it look up every name."""
    if case.client or case.endpoints is None or case.policy is None:
        return False
    only_filling = set(filter(lacks_sets_mode, _left_to_own_rules(case, of_host=True)))
    return bool(only_filling) and only_filling.issuperset(case.policy.selection(case.endpoints.host).deciding)


def _is_us(case: Case, server: str) -> bool:
    """Tell whether a nameserver line leads to a listener of ours; a client's own loopback does not."""
    from dnsproxy import config
    from dnsproxy.linux import host

    try:
        address = addresses.unmapped(addresses.from_text(server.partition("%")[0]))
    except ValueError:
        return False
    asked = addresses.ServerAddress(addresses.to_text(address), DNS_PORT)
    if case.client and (asked.address.startswith("127.") or asked.address == "::1"):
        return False
    return bool(case.settings and config.is_listener(asked, case.settings.listen, host.read()))


def _redirected(case: Case) -> bool:
    """Tell whether DNS of the client comes to this proxy: then a server answers that does not exist.

    Some networks answer for every server. So the reply has to be a refusal of ours, or the daemon has to have
    counted a query meanwhile.
    """
    from dnsproxy.wire.addresses import ServerAddress

    before = _queries(case)
    reply = probes.ask(ServerAddress(NOBODY), _probe_name(), stream=False, net=_net(case))
    return not isinstance(reply, str) and (reply.ours or _queries(case) > before)


def _probe_name() -> str:
    """Return a name that no cache has, and that `why` and `learn` do not take for a need of the client."""
    return f"dnsproxy-doctor-{os.urandom(4).hex()}.invalid"


def _queries(case: Case) -> int:
    """Return the number of queries that the daemon has got, 0 if none runs."""
    return int(case.admin().get("/v1/status")["queries"]["queries"]) if case.status else 0


def _advice(case: Case) -> str:
    if switch.is_off():
        return _SWITCH_ON
    is_host = case.client is None or case.client.is_host
    advice = _firewall_advice(case, is_host=is_host)
    if is_host or case.settings is None or not case.settings.has_sources:
        return advice
    # Containers and pods need no firewall setting, but a namespace does not tell us whether it is one.
    for_containers = (
        "give the container or pod a policy, so that `dnsproxy endpoints list` shows it as restricted"
    )
    return f"{for_containers}; for any other client, {advice}"


def _firewall_advice(case: Case, *, is_host: bool) -> str:
    key, setting = ("host", "firewall.host: true") if is_host else ("inside", "firewall.inside")
    if (
        not is_host
        and case.status
        and any(each.fix == findings.ROUTE_THEM for each in findings_in(case.status))
    ):
        return findings.ROUTE_THEM
    if case.settings and getattr(case.settings.firewall, key):
        return f"run `dnsproxy status` to see why `{setting}`, which is set, is not enforced"
    if is_host and sets_setup.uses_our_file(_sets_of_host(case)) and (ROOT / sets_setup.RULES_UNIT).exists():
        return f"load your rules with `{sets_setup.RELOAD_RULES}`; they must not admit port 53 of that server"
    if _left_to_own_rules(case, of_host=is_host):
        return "if it should be restricted, let your own rules refuse its queries to other servers"
    return f"set `{setting}`"


def _net(case: Case) -> Path | None:
    return case.client.net if case.client else None


def _our_address(case: Case) -> str:
    there = [each for each in case.settings.listen if each.port == DNS_PORT] if case.settings else []
    if not there:
        return f"listen on port {DNS_PORT}, because resolv.conf cannot name another"
    found = next((each.address for each in there if not each.is_wildcard), "ADDRESS-OF-THIS-HOST")
    return f"write `nameserver {found}` there"


def lookup(case: Case) -> Iterator[Finding]:
    """Make a lookup as this host's programs do, if the firewall brings theirs to the proxy."""
    if case.settings is None or not case.settings.firewall.host or case.status is None:
        return
    from dnsproxy.install.doctor import host_lookup

    usual = host_lookup.usual_servers()
    silent = host_lookup.silent_servers([*usual, *case.settings.dns.servers], _probe_name())
    answering = [server for server in usual if server not in silent]
    if answering:
        yield passed(f"this host's programs get replies when they ask {', '.join(answering)}")
    for server, reason in silent.items():
        report = failure if server in usual and not answering else warning
        yield report(f"this host's programs get no reply from {server}: {reason}", host_lookup.HINT)


def upstream(case: Case) -> Iterator[Finding]:
    """Have the daemon ask every upstream server, and ask them from here too, over UDP and TCP.

    With `firewall.host`, the firewall would bring the questions of this program to the proxy.
    """
    if case.settings is None:
        return
    if case.status:
        probed = case.admin().post("/v1/upstreams/probe")["servers"]
        servers = [probe["server"] for probe in probed]
        yield from (
            _probed(probe) for probe in probed if not is_only_for_containers(probe["server"], servers)
        )
    elif case.settings.firewall.host:
        hint = "start the daemon: with `firewall.host`, only it can reach them"
        yield warning("cannot query the upstream servers from here", hint)
    if case.settings.firewall.host:
        return
    # The user's rules exempt the daemon's queries by their mark. Without the right to set it, ours would be
    # redirected to the proxy or refused, which says nothing about the server.
    lacks_mark = case.settings.upstream.mark and "CAP_NET_ADMIN" not in (probes.capabilities() or ())
    if lacks_mark and _host_has_policy(case):
        message = f"user {os.geteuid()} cannot query the upstream servers as the daemon does"
        yield warning(message, _rerun_with("NET_ADMIN"))
        return
    for server, stream, where in _ways(case.settings):
        if is_only_for_containers(server, _upstreams(case.settings)):
            continue
        reply = probes.ask(server, ".", stream=stream, mark=case.settings.upstream.mark)
        yield _answered(where, reply, stream=stream)


def _host_has_policy(case: Case) -> bool:
    if case.endpoints is None or case.policy is None:
        return True  # This user may be unable to read the policies.
    return any(case.policy.selecting(case.endpoints.host))


def _probed(probe: Mapping[str, Any]) -> Finding:
    where = f"upstream {probe['server']}"
    if probe["result"] == "answer":
        return passed(f"{where} works for the daemon")
    if probe["result"] == "error":
        hint = "check that its access rules allow this host"
        return warning(f"{where} replies to the daemon with an error", hint)
    if probe["result"] == "loop":
        return failure(f"{where} leads back to this proxy", "set `upstream.servers` to a real DNS server")
    reason = f": {probe['problem']}" if probe["problem"] else ""
    hint = "check that it is running, that this host has a route to it, and its spelling in the settings"
    if probe["clock-suspected"]:
        hint = _SET_CLOCK
    return failure(f"{where} has not answered the daemon{reason}", hint)


def _answered(where: str, reply: probes.DnsReply | str, *, stream: bool) -> Finding:
    if isinstance(reply, str):
        hint = (
            "check the name after `#`, and that this host can reach the port"
            if where.startswith("tls:")
            else "long answers need TCP; if UDP works, check whether a firewall blocks it"
            if stream
            else "check that it is running, and that this host has a route to it"
        )
        if where.startswith("https:"):
            hint = "check the path and the name after `#`, and that this host can reach the port"
        if isinstance(reply, tls.ClockReason):
            hint = _SET_CLOCK
        return failure(f"upstream {where}: {reply}", hint)
    if reply.ours:
        return failure(
            f"upstream {where} is this proxy itself", "set `upstream.servers` to a real DNS server"
        )
    if reply.rcode not in ("NOERROR", "NXDOMAIN"):
        return warning(
            f"upstream {where} answers {reply.rcode}", "check that its access rules allow this host"
        )
    return passed(f"upstream {where} answers in {reply.seconds * 1000:.0f} ms")


def time_servers(case: Case) -> Iterator[Finding]:
    """Check that a wrong clock cannot keep this host from its time servers, and that no policy does."""
    if case.settings is None:
        return
    if case.policy and case.endpoints:
        yield from clock.blocked_keys(case.settings, case.policy, case.endpoints)
    for finding in clock.problems(case.settings.upstream, ROOT):
        if case.settings.firewall.host or _host_asks_us(case):
            yield finding


def multicast(case: Case) -> Iterator[Finding]:
    """Check that this host's Avahi may ask and answer."""
    if case.settings and case.policy and case.endpoints and avahi.is_running() and not switch.is_off():
        governs = partial(inputs.governs, case.settings.firewall)
        if command := multicast_dns.opening_command(case.policy, case.endpoints, governs):
            yield warning(multicast_dns.BLOCKED, command)


def _host_asks_us(case: Case) -> bool:
    """Tell whether this host asks the proxy, or a resolver of its own that may forward to the proxy."""
    from dnsproxy.install import machine

    facts = machine.inspect()
    return all(facts.is_local_resolver(server) or _is_us(case, server) for server in facts.asked_servers())


def _upstreams(given: Config) -> list[ServerAddress]:
    from dnsproxy.daemon.resolvconf import all_servers

    return all_servers(given, inputs.local_addresses(given))


def _ways(given: Config) -> Iterator[tuple[ServerAddress, bool, str]]:
    """Yield each way to ask an upstream server: the server, whether it is a stream, and its text."""
    for server in _upstreams(given):
        if server.certificate:
            yield server, True, str(server)
        else:
            yield from ((server, stream, f"{server} over {way}") for stream, way in probes.TRANSPORTS.items())


def bypass(case: Case) -> Iterator[Finding]:
    """Check that the client cannot ask the upstream servers itself."""
    if case.settings is None or case.endpoints is None or case.policy is None:
        return
    if _host_is_free(case) or _is_before_own_rules(case):
        hint = "name a client (--netns, --pid) to check whether it can bypass the proxy"
        yield passed("this host itself is not restricted, so it may ask any DNS server", hint)
        return
    if _host_only_fills_sets(case):
        yield passed("this host may ask for `*`, so its ways to other servers are not tested")
        return
    whose = case.client.title if case.client else "this host"
    name = _probe_name()
    for server, stream, where in _ways(case.settings):
        reply = probes.ask(server, name, stream=stream, net=_net(case))
        yield _bypassed(case, where, whose, reply)


def _bypassed(case: Case, where: str, whose: str, reply: probes.DnsReply | str) -> Finding:
    if isinstance(reply, str):
        return passed(f"{whose} cannot ask {where}: {reply}")
    if reply.ours or _redirected(case):
        return passed(f"{whose} is answered by this proxy when it asks {where}")
    return failure(f"{whose} can bypass the proxy and query {where} directly", _advice(case))


def split_dns(case: Case) -> Iterator[Finding]:
    """Check that the servers of a VPN, which may have come after `init`, still get this host's queries."""
    if case.settings is None or not case.settings.firewall.host:
        return
    from dnsproxy.install import host_dns, machine

    listed = {addresses.from_text(server) for server in case.settings.dns.servers}
    for routed in case.settings.upstream.routes.values():
        listed |= {addresses.from_text(server.address.partition("%")[0]) for server in routed}
    for server in host_dns.split_servers(machine.inspect()):
        if addresses.from_text(server) not in listed:
            yield warning(
                f"systemd-resolved asks {server} for some domains, but the proxy asks its upstream instead",
                "add it to `dns.servers`, or run `dnsproxy init host` again",
            )


def docker(case: Case) -> Iterator[Finding]:
    """Check that the queries of Docker's containers can be told from those of this host."""
    if case.settings is None:
        return
    judged = (case.settings.firewall.host or bool(_sets_of_host(case))) and not _host_is_free(case)
    if case.settings.docker is None and not judged:
        return
    from dnsproxy.install.doctor import docker_dns

    yield from docker_dns.problems(case.settings, host_is_judged=judged)


def units(case: Case) -> Iterator[Finding]:
    """Check the systemd units of the proxy that `init` has set up."""
    from dnsproxy.install import installed, setups
    from dnsproxy.install.doctor.units import problems

    if sets_setup.are_rules_enabled(ROOT):
        with suppress(DocumentError):  # On some systems, only root may read these files.
            if sets_setup.are_rules_broken(ROOT):
                message = f"/{sets_setup.RULES} is empty or has an error, so it is not in force"
                yield warning(message, f"nft --check --file /{sets_setup.RULES}")
            for file, command in sets_setup.missing_includes(ROOT).items():
                message = f"{file} is loaded with `flush ruleset`, which deletes the rules of dnsproxy-rules"
                yield warning(message, command)
    if case.settings is None or not case.settings.firewall.governs:
        return
    installation = installed.find(ROOT) if case.config == ROOT / setups.SETTINGS else None
    if installation is None or not installation.has(setups.PROXY_UNIT):
        return
    yield from list(problems(installation)) or [passed("the systemd units are up to date")]


def services(case: Case) -> Iterator[Finding]:
    """Check that no unit or user with a policy can get around it. This needs no daemon."""
    if case.settings is None or case.endpoints is None or case.policy is None:
        return
    from dnsproxy.sources.unit_work import Coverage, users_with_policy
    from dnsproxy.sources.units import findings as unit_findings
    from dnsproxy.sources.units import unknown_users

    yield from map(_fault, unknown_users(case.endpoints))
    coverage = Coverage(
        users_with_policy(case.endpoints, case.policy),
        containers=case.settings.docker is not None,
    )
    for endpoint in case.endpoints.local:
        if not (case.policy.selection(endpoint).deciding or case.policy.restricts(endpoint)):
            continue
        found = unit_findings(endpoint, coverage)
        for each in found:
            if isinstance(each, Caveat) and each.code == UNKNOWN_USER:  # reported above
                continue
            message = f"{endpoint.key} {each.problem}"
            if isinstance(each, Caveat):
                yield failure(message, each.fix) if each.gap else warning(message, each.fix)
            elif each.is_warning:
                yield warning(message, each.fix)
            else:
                yield passed(f"{message}; {each.fix}")
        if not found and not switch.is_off():
            yield passed(f"{endpoint.key} has no known way around its policy")


def sandbox(_: Case) -> Iterator[Finding]:
    """Try `dnsproxy exec`. The daemon does not need it, so a failure is a warning."""
    if os.environ.get("DNSPROXY_IMAGE"):  # the daemon's container is confined on purpose
        return
    if error := probes.sandbox_error():
        reason, *remedy = map(str.strip, error.splitlines())
        yield warning(
            f"`dnsproxy exec` does not work: {reason} (the daemon does not need it)", " ".join(remedy)
        )
    else:
        yield passed("`dnsproxy exec` can start a command")


CHECKS: dict[str, Callable[[Case], Iterator[Finding]]] = {
    "settings": settings,
    "secrets": secrets,
    "daemon": daemon,
    "firewall": firewall,
    "routing": routing,
    "rights": rights,
    "ports": ports,
    "kernel": kernel,
    "conntrack": conntrack,
    "resolver": resolver,
    "lookup": lookup,
    "upstream": upstream,
    "clock": time_servers,
    "mdns": multicast,
    "vpn": split_dns,
    "bypass": bypass,
    "docker": docker,
    "units": units,
    "services": services,
    "exec": sandbox,
}


def examine(case: Case) -> Iterator[tuple[str, Finding]]:
    """Make all checks in their order; yield the name of the check with each finding."""
    for name in CHECKS:
        if name == "exec" and not case.tries_exec:
            continue
        for finding in _run_check(name, case):
            # Only the daemon's findings have a code and a subject of their own.
            yield name, finding if finding.code else replace(finding, code=name, subject=name)
        if case.is_dyndns_alone:
            return


def _run_check(name: str, case: Case) -> Iterator[Finding]:
    try:
        yield from CHECKS[name](case)
    except DnsproxyError as error:
        yield failure(str(error))
    if name == "settings" and case.settings is None:
        yield warning("the checks that need valid settings are skipped")
