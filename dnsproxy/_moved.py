"""The module paths of earlier releases, which keep importing.

A moved module is one object under both paths, so patching and `isinstance` work. The old path of a module
that was cut has the names of all its new homes; a patch of it does not reach them. Nothing warns, since that
would break callers that run with `-W error`.
"""

import sys
from collections.abc import Callable
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

MOVED: dict[str, tuple[str, ...]] = {
    "added": ("sources.api",),
    "addresses": ("wire.addresses",),
    "admin.asking": ("explain.diagnosis.asking",),
    "admin.case": ("explain.diagnosis.case",),
    "admin.refusals": ("explain.diagnosis.refusals",),
    "aliases": ("cache.aliases",),
    "alone": ("daemon.dyndns", "state.storage"),
    "answers": ("cache.answers",),
    "app": ("daemon.app",),
    "asking": ("explain.diagnosis.probe",),
    "cache.journal": ("state.journal",),
    "cache.keeper": ("state.keeper",),
    "cache.store": ("state.store",),
    "causes": ("explain.diagnosis.causes",),
    "cli.checks": ("doctor.checks",),
    "cli.inputs": ("sources.inputs",),
    "cli.probes": ("doctor.probes",),
    "clients": ("proxy.clients",),
    "companions": ("daemon.tasks",),
    "daemon.arrivals": ("daemon.plane.arrivals",),
    "daemon.boot": ("daemon.closing.boot",),
    "daemon.check_queue": ("daemon.plane.check_queue",),
    "daemon.checks": ("daemon.plane.checks",),
    "daemon.disguise": ("daemon.plane.disguise",),
    "daemon.firewall": ("daemon.plane.firewall",),
    "daemon.flow_owners": ("daemon.plane.flow_owners",),
    "daemon.flowtables": ("daemon.plane.flowtables",),
    "daemon.gate": ("daemon.closing.gate",),
    "daemon.hold": ("daemon.closing.hold",),
    "daemon.logins": ("daemon.plane.logins",),
    "daemon.midstream": ("daemon.plane.midstream",),
    "daemon.revocation": ("daemon.plane.revocation",),
    "daemon.switch": ("daemon.closing.switch",),
    "domains": ("dyndns.service", "state.storage"),
    "dyndns.client": ("util.http_client",),
    "dyndns.hook": ("util.hook",),
    "endpoints": ("rules.endpoints", "wire.addresses"),
    "events": ("observe.querylog",),
    "exchange": ("proxy.exchange",),
    "explain.asking": ("explain.diagnosis.asking",),
    "explain.case": ("explain.diagnosis.case",),
    "explain.causes": ("explain.diagnosis.causes",),
    "explain.changed_answers": ("explain.learning.changed_answers",),
    "explain.changing_ports": ("explain.learning.changing_ports",),
    "explain.compose": ("explain.learning.compose",),
    "explain.detours": ("explain.diagnosis.detours",),
    "explain.ended_containers": ("explain.diagnosis.ended_containers",),
    "explain.facts": ("explain.diagnosis.facts",),
    "explain.firewall_commands": ("explain.diagnosis.firewall_commands",),
    "explain.guest_dns": ("explain.diagnosis.guest_dns",),
    "explain.homes": ("explain.entries.homes",),
    "explain.learn": ("explain.learning.learn",),
    "explain.learned": ("explain.learning.learned",),
    "explain.network_policies": ("explain.diagnosis.network_policies",),
    "explain.notices": ("explain.diagnosis.notices",),
    "explain.other_firewalls": ("explain.diagnosis.other_firewalls",),
    "explain.overrides": ("explain.entries.overrides",),
    "explain.probe": ("explain.diagnosis.probe",),
    "explain.proposal": ("explain.entries.proposal",),
    "explain.reach": ("explain.diagnosis.reach",),
    "explain.refusals": ("explain.diagnosis.refusals",),
    "explain.saving": ("explain.entries.saving",),
    "explain.senders": ("explain.learning.senders",),
    "explain.server_names": ("explain.entries.server_names",),
    "explain.surroundings": ("explain.diagnosis.surroundings",),
    "explain.variants": ("explain.diagnosis.variants",),
    "explain.why": ("explain.diagnosis.why",),
    "explain.working_units": ("explain.learning.working_units",),
    "explain.workloads": ("explain.entries.workloads",),
    "files": ("util.files",),
    "flights": ("proxy.flights",),
    "force": ("rules.snapshot",),
    "grants": ("sources.grants",),
    "handover": ("daemon.handover",),
    "histogram": ("util.histogram",),
    "host": ("linux.host",),
    "install.rule_lines": ("firewall.rule_lines",),
    "learn": ("explain.learning.learn",),
    "logs": ("daemon.logs",),
    "loops": ("daemon.eventloop",),
    "memory": ("linux.memory",),
    "message": ("wire.message",),
    "namemanager.chains": ("firewall.chains",),
    "namemanager.commands": ("firewall.elements",),
    "namemanager.connection": ("nftables.connection",),
    "namemanager.conntrack": ("linux.conntrack",),
    "namemanager.declared": ("nftables.declarations",),
    "namemanager.elements": ("firewall.elements",),
    "namemanager.expressions": ("nftables.expressions",),
    "namemanager.firewall": ("firewall.ruleset", "firewall.endpoint", "firewall.maps", "firewall.settings"),
    "namemanager.interfaces": ("linux.interfaces",),
    "namemanager.kernel": ("namemanager.applied",),
    "namemanager.netlink": ("nftables.messages", "linux.netlink"),
    "namemanager.nft": ("nftables.sets",),
    "namemanager.nftfirewall": ("nftables.ruleset",),
    "namemanager.packing": ("nftables.packing",),
    "namemanager.refusals": ("nftables.nflog",),
    "namemanager.requests": ("namemanager.manager",),
    "namemanager.show": ("nftables.show",),
    "names": ("wire.names",),
    "neighbours": ("linux.neighbours",),
    "observe.causes": ("explain.diagnosis.causes",),
    "observe.detours": ("explain.diagnosis.detours",),
    "observe.judge": ("explain.judge",),
    "observe.learn": ("explain.learning.learn",),
    "observe.names": ("explain.names",),
    "observe.probe": ("explain.diagnosis.probe",),
    "observe.reach": ("explain.diagnosis.reach",),
    "observe.surroundings": ("explain.diagnosis.surroundings",),
    "observe.workloads": ("explain.entries.workloads",),
    "once": ("daemon.dyndns_once",),
    "parts": ("daemon.build", "sources.files", "daemon.handover"),
    "plane": ("daemon.plane.firewall",),
    "proxy.activity": ("proxy.records.activity",),
    "proxy.audit": ("proxy.records.audit",),
    "proxy.first_answers": ("proxy.own_lookups.first_answers",),
    "proxy.guards": ("proxy.records.guards",),
    "proxy.lookup": ("proxy.own_lookups.lookup",),
    "proxy.pace": ("proxy.own_lookups.pace",),
    "proxy.renewer": ("proxy.own_lookups.renewer",),
    "proxy.seen": ("proxy.records.seen",),
    "proxy.seen_entries": ("proxy.records.seen_entries",),
    "proxy.seen_rows": ("proxy.records.seen_rows",),
    "proxy.senders": ("proxy.records.senders",),
    "proxy.used_entries": ("proxy.records.used_entries",),
    "proxy.used_servers": ("proxy.own_lookups.used_servers",),
    "proxy.warmup": ("proxy.own_lookups.warmup",),
    "proxy.workloads": ("proxy.records.workloads",),
    "queries": ("proxy.queries", "cache.answers"),
    "queryevents": ("proxy.events",),
    "reach": ("explain.diagnosis.reach",),
    "reader": ("proxy.reader",),
    "refused": ("observe.refused",),
    "reload": ("daemon.reload", "sources.files"),
    "rulebook": ("sources.rulebook",),
    "seen": ("proxy.records.seen",),
    "servers": ("proxy.servers", "wire.actions", "wire.addresses"),
    "succession": ("daemon.handover",),
    "systemd": ("linux.systemd",),
    "times": ("util.times",),
    "tls": ("util.tls",),
    "warmup": ("proxy.own_lookups.warmup",),
    "yamldoc": ("util.yamldoc",),
}


class MovedModules:
    """Finder and loader. It is the last of `sys.meta_path`, so it is asked only for missing modules."""

    def find_spec(self, name: str, _path: object = None, _target: object = None) -> ModuleSpec | None:
        """Return the spec of an old path; None for any other."""
        package, _, path = name.partition(".")
        if package != "dnsproxy" or path not in MOVED:
            return None
        return ModuleSpec(name, self)  # type: ignore[arg-type]  # importlib.abc would slow every start

    def create_module(self, _spec: ModuleSpec) -> None:
        """Let Python make an empty module."""

    def exec_module(self, module: ModuleType) -> None:
        """Replace the empty module by its new home, or fill it from several."""
        homes = [import_module(f"dnsproxy.{path}") for path in MOVED[module.__name__.partition(".")[2]]]
        if len(homes) == 1:
            sys.modules[module.__name__] = homes[0]
            return
        for home in homes:
            for name, value in vars(home).items():
                vars(module).setdefault(name, value)


def moved_names(module: str, home: str, *names: str) -> Callable[[str], object]:
    """Return the `__getattr__` for a module that has given names to `home` and cannot import it."""

    def find(name: str) -> object:
        if name not in names:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        return getattr(import_module(f"dnsproxy.{home}"), name)

    return find
