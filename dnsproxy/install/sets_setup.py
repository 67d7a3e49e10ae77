"""`dnsproxy init sets`: the host asks the proxy, and the user's own rules admit what is in the sets."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from typing import TYPE_CHECKING, Final

from dnsproxy.daemon.closing.boot import SETS_DROP_IN
from dnsproxy.install import host_dns, installed, resolver_steps, service, setups
from dnsproxy.install.errors import ChoiceError
from dnsproxy.install.resolver_steps import PROXY, text_of
from dnsproxy.install.resolvers import TAILSCALE

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from dnsproxy.install.machine import Machine
    from dnsproxy.install.setups import Setup

TABLE: Final = "inet allowlist"
SETS: Final = {"4#inet#allowlist#allowed4", "6#inet#allowlist#allowed6"}
RULES: Final = "etc/dnsproxy-rules.nft"  # not in /etc/dnsproxy, which a removal deletes
RULES_UNIT: Final = f"{setups.UNITS}/dnsproxy-rules.service"
LOAD_RULES: Final = "systemctl enable --now dnsproxy-rules"
# After a `flush ruleset` the unit is still active, so starting it would load nothing.
RELOAD_RULES: Final = "systemctl enable dnsproxy-rules && systemctl reload-or-restart dnsproxy-rules"
_MAIN_RULESETS: Final = "etc/nftables.conf", "etc/sysconfig/nftables.conf"
_INCLUDE: Final = f'include "/{RULES}"'
_EMPTY_SETS: Final = (
    f"table {TABLE} {{ set allowed4 {{ type ipv4_addr; }}; set allowed6 {{ type ipv6_addr; }}; }}"
)


def plan(machine: Machine, program: Sequence[str], upstream: Sequence[str], root: Path) -> Setup:
    """Return the set-up. ChoiceError if the machine would lose DNS, or some of its names, by the steps."""
    mark = (installed.find(root) or installed.empty(root)).settings.upstream.mark
    _check_machine(machine, root)
    if not mark:
        raise _refusal("the rules know the proxy's queries by upstream.mark, which is 0: remove that setting")
    if not (upstream or machine.has_upstream):
        upstream = _present_servers(machine)
    _refuse_local_servers(machine, [*upstream, *machine.upstream_servers])

    setup = setups.proxy("sets", machine, program, [f"{PROXY}:53"], upstream)
    setup.required.append(("listen",))
    setup.files[SETS_DROP_IN] = setups.fill("sets.conf", empty_sets=_EMPTY_SETS)
    setup.files[RULES_UNIT] = setups.fill("dnsproxy-rules.service", empty_sets=_EMPTY_SETS)
    if not os.path.lexists(root / RULES):
        setup.user_files[RULES] = setups.fill("dnsproxy-rules.nft", mark=mark)
    setup.steps.remove("dnsproxy check")  # `init` has read all files.
    setup.resolver_steps = resolver_steps.to_proxy(root, machine.lookup_helpers)
    setup.notes.append("if this machine moves to another network, change upstream.servers in the settings")
    if others := _other_resolvers(machine):
        setup.notes.append(
            f"the host's policy will also apply to the names that {others} looks up for others"
        )
    setups.propose_docker_dns(setup, machine, upstream)
    setup.examples += [
        "dnsproxy learn host --apply   # after the machine has done its usual work",
        f"{LOAD_RULES}   # loads /{RULES}, now and at each boot",
    ]
    setup.examples += [f"{command}   # it has `flush ruleset`" for command in missing_includes(root).values()]
    return setup


def missing_includes(root: Path) -> dict[str, str]:
    """Return the files whose `flush ruleset` deletes the rules, each with the command that includes them."""
    return {
        f"/{file}": f"printf '\\n{_INCLUDE}\\n' >>/{file}"
        for file in _MAIN_RULESETS
        if _has_line(root / file, "flush ruleset") and not _has_line(root / file, _INCLUDE)
    }


def are_rules_enabled(root: Path) -> bool:
    """Tell whether each boot loads the user's rules."""
    return os.path.lexists(root / setups.UNITS / "multi-user.target.wants/dnsproxy-rules.service")


def is_set_up(root: Path) -> bool:
    """Tell whether `init sets` has run, and was not undone."""
    return (root / SETS_DROP_IN).exists()


def way_out(root: Path) -> list[str]:
    """Return the commands that are still needed until neither the rules nor the resolver need the proxy."""
    if not is_set_up(root):
        return []
    including = [file for file in _MAIN_RULESETS if _has_line(root / file, _INCLUDE)]
    commands = [f"sed -i --follow-symlinks '\\|{_INCLUDE}|d' /{file}" for file in including]
    if are_rules_enabled(root):
        commands.append("systemctl disable --now dnsproxy-rules")
    if " hook " in _nft(root, f"list table {TABLE}"):
        commands.append(f"nft delete table {TABLE}")
    return commands + resolver_steps.from_proxy(root)


def require_unused(root: Path) -> None:
    """Raise ChoiceError with the way out, if the machine would be cut off without the proxy."""
    if commands := way_out(root):
        reason = (
            "nothing was changed, because this machine's resolver or firewall rules still depend on "
            "dnsproxy. Run these commands as root, and try again:"
        )
        raise ChoiceError("\n  ".join([reason, *commands]))


def delete_table(root: Path) -> None:
    """Delete the sets, which no rule uses any more."""
    _nft(root, f"delete table {TABLE}")


def _check_machine(machine: Machine, root: Path) -> None:
    if machine.serves_dns(PROXY):
        raise _refusal(
            f"{_other_resolvers(machine) or 'another program'} has port 53 of {PROXY}, and resolv.conf "
            "cannot name another port. Free the port (for dnsmasq, set `port=0`), or use `dnsproxy init "
            "host`, which works beside another DNS server"
        )
    if root == root.parent and not service.finds_nft():
        raise _refusal("the program nft is missing: install the package nftables")
    if not (is_set_up(root) or os.path.lexists(root / RULES)) and _nft(root, f"list table {TABLE}"):
        raise _refusal(f"the new rules would replace those in your table {TABLE}: rename that table")


def _present_servers(machine: Machine) -> list[str]:
    """Return the servers that the host asks now, if plain queries to them give it the same DNS."""
    if machine.resolved_uses_tls:
        raise _refusal(
            "systemd-resolved encrypts this host's queries, and the proxy would not. Name the server with "
            "--upstream 'tls://ADDRESS#NAME'; `resolvectl dns` shows it"
        )
    servers = machine.asked_servers()
    if len(machine.resolved_groups) > 1 or any(server in TAILSCALE for server in servers):
        raise _refusal(
            "this host has split DNS: it asks different servers for different names. Name the usual server "
            "with --upstream, and then list the other domains under upstream.routes in the settings. Or use "
            "`dnsproxy init host`, which keeps split DNS"
        )
    if not servers:
        raise _refusal("this host has no DNS server at present: name one with --upstream")
    return servers


def _refuse_local_servers(machine: Machine, servers: Sequence[str]) -> None:
    for address in host_dns.addresses_of(servers):
        if address.startswith("127.") or address in TAILSCALE or machine.is_local_resolver(address):
            raise _refusal(
                f"the DNS server {address} runs on this host, so the rules would block its own queries. Name "
                "the server that it forwards to with --upstream (as 'tls://ADDRESS#NAME' if it encrypts), or "
                "in upstream.servers if that is set. Or use `dnsproxy init host`, which works beside it"
            )


def _other_resolvers(machine: Machine) -> str:
    return " or ".join(sorted({*machine.resolver_programs.values()} - {"systemd-resolved"}))


def _has_line(path: Path, statement: str) -> bool:
    return re.search(rf"(?m)^\s*{re.escape(statement)}", text_of(path)) is not None


def _nft(root: Path, command: str) -> str:
    """Return the output of a command. It is empty after an error, and for the files of another machine."""
    program = shutil.which("nft", path=service.UNIT_PATH)
    if program is None or root != root.parent:
        return ""
    return subprocess.run([program, "--terse", command], capture_output=True, text=True, check=False).stdout


def _refusal(reason: str) -> ChoiceError:
    return ChoiceError(f"nothing was written, because {reason}")
