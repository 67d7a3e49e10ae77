"""Adds the set-up of one use to an installation that exists, so that one daemon serves all uses.

The user's files stay as they are, apart from the settings that the new use needs. A use that is there
already gets no first policy again: the user may have deleted it on purpose.
"""

from __future__ import annotations

import hashlib
import re
import shlex
import stat
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dnsproxy import config
from dnsproxy.dyndns import documents
from dnsproxy.errors import DocumentError
from dnsproxy.install import guest_dns, host_dns, installed, service, sets_setup, setups
from dnsproxy.install.errors import ChoiceError
from dnsproxy.install.setups import (
    DYNDNS_UNIT,
    FIRST_POLICY,
    PASSWORD,
    PROXY_UNIT,
    QUADLET_DROP_INS,
    RECORD,
    SETTINGS,
    UNITS,
    Setup,
)
from dnsproxy.util.yaml import yamledit
from dnsproxy.wire.addresses import DNS_PORT

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from dnsproxy.install.installed import Installation
    from dnsproxy.install.machine import Machine
    from dnsproxy.util.yaml.yamledit import KeyPath

# SHA-256 of the units of earlier releases. Such a file has no edits, so it is brought up to date.
RELEASED_UNITS: Final = (
    "b517876fada56d086b71eb98051ed6bb79475e93701b86b67f8684ee5c792aa5",  # 0.2.0, dnsproxy.service
    "8c033e0d026c9b908e703a5bc69563bfef284b025b1712703ae11a9e7297e481",  # 0.2.0, dnsproxy-boot.service
    "c37397f93c27fb23b95c5dc6924e8f163f25e43ee36baa71e380aa4d2ef32aea",  # 0.2.0, dnsproxy-dyndns.service
    "e901255150d36e017b1bfb746b3814bba7bd9bc128f770a5df6940c9b7095096",  # 0.3.0, dnsproxy.service
    "30646879d2a5cd14b0b1bb284f8c87862c8daaf60d1953fba68766c12e5fa9ed",  # 0.3.0, dnsproxy-boot.service
    "f5ef9d004fd8537ad7b42db4d18a3ec6fa99b5fe61dbdd216dbd025d01847e40",  # 0.3.0, dnsproxy-dyndns.service
    "266c99be40a6429e48f88f558dfdc5f6e6cfb75dbd39e48bb70ea320ef998001",  # 0.4.0, dnsproxy.service
    "427d00115bcc0fa3493eb50e1919ba898c16d8547210070cc7b8794a10574883",  # 0.4.0, dnsproxy-boot.service
    "b7e0abf947b8d07cfb8de4ca55e9e160cf0dd03bdd28e8a9bfe05340413ab9e7",  # 0.4.0, dnsproxy-hold.service
    "305309c746cd1a9a32320c9f8ed08bab247ef84e643d24c644c38d5c7a8f3f50",  # 0.4.0, dnsproxy-gate@.service
    "3eb63a52fc44883c215ce6a37015ea3134519680fbf21bf5d8c00b7ea8656cbc",  # 0.5.0, dnsproxy.service
    "102cb5b54f014a3c83aef063a22a8f8e41c80a88ce7dc96a8ab4c8175db36acd",  # 0.12.0, dnsproxy.service
    "183a1f65172cb286fa7c7df7b213c8696a0f910d9e3696967fd85720862cb3f9",  # 0.12.0, dnsproxy-fallback.service
    "75de2ef6451ede3b2f93ebf16cd6b4f948cff28eb33280524d6d75f354965474",  # 0.12.0, dnsproxy-boot.service
    "579f43153167aaadf7d190d962b26c286ff5383a3868c5a13bed93225450ffcd",  # 0.12.0, dnsproxy-gate@.service
    "49a1919c15b3e025bbd2f100622997db1335ab0bcb79961257bb8652e1fa8308",  # 0.12.0, dnsproxy-rules.service
    "c2d70bc87d3856628fdf9b5cfd949bea8e202b38843bf578e29f86255b96099d",  # 0.13.0, dnsproxy-rules.service
    "b34d29616848c739295b9ab0da3baeed8394d9763ffd193de47498b9a63063e4",  # 0.13.0, sets.conf
    "5521d6ccd513d8ac2340732596db817ba569015ae5a2c2b2f3dc6ca811ca4382",  # 0.13.0, dnsproxy.service
    "d57e7351da9df09a993527b5f73e624fa486cc13cb72525eda6e6de40e00ea51",  # 0.13.0, dnsproxy-boot.service
    "a34693988d93b93faeca4739c360fb57d97a30f20dab9a783219d1e41dacfffd",  # 0.13.0, dnsproxy-gate@.service
)
# The sections of a proxy's settings that belong to no single use.
SHARED_SECTIONS: Final = "listen", "upstream", "dns", "policy", "log"
SERVERS: Final = "upstream", "servers"


def combine(setup: Setup, installation: Installation, machine: Machine, program: Sequence[str]) -> Setup:
    """Return what to write and to run for one more use."""
    combined = replace(deepcopy(setup), files={})
    units = {path: text for path, text in setup.files.items() if path.startswith((UNITS, *QUADLET_DROP_INS))}
    if setup.serves_dns:
        _add_settings(combined, setup, installation, machine)
        _add_first_policy(combined, setup, installation)
    else:
        _add_record(combined, setup, installation, program)
        if installation.has_proxy:
            drop_in = units[f"{DYNDNS_UNIT}.d/password.conf"]
            units = {**setups.proxy_units(program), f"{PROXY_UNIT}.d/password.conf": drop_in}
            combined.notes.append("the proxy's service updates the record")
    has_proxy = setup.serves_dns or installation.has_proxy
    if has_proxy:
        units |= _drop_ins_of_dyndns(combined, installation)
    for path, text in units.items():
        _add_unit(combined, installation, path, text, program)
    unit = "dnsproxy" if has_proxy else "dnsproxy-dyndns"
    retiring = _retire_dyndns_unit(combined, installation, program) if has_proxy else []
    is_unchanged = setup.serves_dns and not retiring and _has_settings_and_units(combined, installation)
    if is_unchanged and (setup.use == "unit" or _is_in_effect(installation)):
        # One more service, or the same command again, needs no restart, during which nobody has DNS.
        starting = [
            "systemctl daemon-reload",
            f"systemctl enable {unit}",
            f"systemctl reload-or-restart {unit}",
        ]
    elif setup.serves_dns or retiring or not _has_password_and_units(combined, installation):
        # These commands fit whether the service ran before or not.
        starting = ["systemctl daemon-reload", f"systemctl enable {unit}", f"systemctl restart {unit}"]
    else:
        # A running daemon sends a new record at once. A restart could cut that update off, and the next
        # one would have to wait for five minutes.
        starting = [f"systemctl enable --now {unit}", f"systemctl reload {unit}"]
        combined.steps = [step for step in combined.steps if PASSWORD not in step]
    start = combined.steps.index(setups.START_PROXY if setup.serves_dns else setups.START_DYNDNS)
    combined.steps[start : start + 1] = retiring + starting
    return combined


def _retire_dyndns_unit(combined: Setup, installation: Installation, program: Sequence[str]) -> list[str]:
    if not installation.has(DYNDNS_UNIT):
        return []
    steps = [
        "systemctl disable --now dnsproxy-dyndns   # the proxy's service updates the records from now on"
    ]
    present = installation.read(DYNDNS_UNIT)
    if present == setups.dyndns(program, None).files[DYNDNS_UNIT] or is_released(present, program):
        return [*steps, f"rm -r /{DYNDNS_UNIT}*"]
    combined.notes.append(
        f"/{DYNDNS_UNIT} has local changes that the proxy's service lacks: copy those that the records need, "
        f"such as passwords, to a file in /{PROXY_UNIT}.d, and delete the old unit after the steps below"
    )
    return steps


def _has_settings_and_units(combined: Setup, installation: Installation) -> bool:
    """Tell whether the settings and the unit of the daemon stay as they are."""
    paths = (path for path in combined.files if path == SETTINGS or path.startswith(PROXY_UNIT))
    return all(installation.read(path) == combined.files[path] for path in paths)


def _is_in_effect(installation: Installation) -> bool:
    """Tell whether the daemon runs with the present settings, units and program."""
    root = installation.root
    units = root / PROXY_UNIT, *root.glob(f"{PROXY_UNIT}.d/*")
    return root == root.parent and service.runs_with([root / SETTINGS, *units, Path(__file__)])


def _has_password_and_units(combined: Setup, installation: Installation) -> bool:
    """Tell whether the service gets a DynDNS password already, through units that stay as they are."""
    password = installation.root / PASSWORD
    units = (path for path in combined.files if path.startswith(UNITS))
    are_current = all(installation.read(path) == combined.files[path] for path in units)
    return are_current and password.is_file() and password.stat().st_size > 0


# -- settings


def _add_settings(combined: Setup, setup: Setup, installation: Installation, machine: Machine) -> None:
    source, text = setup.files[SETTINGS], installation.text
    if not installation.has_proxy:
        # The first line of the settings for DynDNS alone names a unit that goes away now.
        text = text.replace(setups.dyndns((), None).files[SETTINGS].splitlines()[0], source.splitlines()[0])
    for path in _leaves(yamledit.values(source)):
        value = _combined_value(path, setup, installation)
        if value is not None and value != yamledit.lookup(yamledit.values(text), path):
            text = _put(text, path, value, source)
    settings = config.read(text, f"/{SETTINGS}")
    if users := _users_to_exempt(combined, settings, machine):
        text = _put(text, ("firewall", "resolver_users"), users, setups.resolver_users_text())
    config.check_loops(settings, ())
    combined.notes += _notes_on_listeners(setup, installation, settings)
    combined.files[SETTINGS] = text
    combined.replaced.add(SETTINGS)


def _put(text: str, path: KeyPath, value: object, source: str) -> str:
    try:
        return yamledit.put(text, path, value, source)
    except yamledit.EditError as error:
        raise yamledit.EditError(f"/{SETTINGS}: {error}, and run this again; nothing was written") from None


def _leaves(mapping: dict[str, object], above: KeyPath = ()) -> Iterator[KeyPath]:
    for key, value in mapping.items():
        if isinstance(value, dict) and value:
            yield from _leaves(value, (*above, key))
        else:
            yield (*above, key)


def _combined_value(path: KeyPath, setup: Setup, installation: Installation) -> object:
    """Return the value that a setting of the set-up gets in the installation; None to leave it alone."""
    proposed = yamledit.lookup(yamledit.values(setup.files[SETTINGS]), path)
    present = yamledit.lookup(yamledit.values(installation.text), path)
    if path == SERVERS and proposed:
        return _servers(setup, installation) or None
    if path == ("listen",) and path in setup.required:
        return _listeners(proposed, present, installation)
    if path == ("docker", "host") and present:  # perhaps a filter before the socket
        return None
    if path in setup.required:
        if isinstance(proposed, list) and present:
            return present + [item for item in proposed if item not in present]
        return proposed
    # All else is a suggestion. A running proxy that lacks the key relies on its default.
    is_settled = installation.has_proxy if path[0] in SHARED_SECTIONS else installation.has_use(setup.use)
    return proposed if present is None and not is_settled else None


def _servers(setup: Setup, installation: Installation) -> list[str]:
    text, present = setup.files[SETTINGS], installation.settings.upstream.servers
    if not present:
        return list(yamledit.lookup(yamledit.values(text), SERVERS))
    if present != config.read(text, SETTINGS).upstream.servers:
        raise ChoiceError(
            f"--upstream: /{SETTINGS} already lists {', '.join(map(str, present))}, and all setups share "
            "these servers: omit the option, or change upstream.servers in that file"
        )
    return []


def _listeners(proposed: list[str], present: list[str] | None, installation: Installation) -> list[str]:
    listening = installation.settings.listen
    if present is None:
        if not installation.has_proxy:
            return proposed
        present = list(map(str, listening))  # the defaults
    if ("0.0.0.0", DNS_PORT) in listening:
        return present
    return present + [text for text in proposed if config.socket_address(text) not in listening]


def _users_to_exempt(combined: Setup, settings: config.Config, machine: Machine) -> list[str | int]:
    """Return `firewall.resolver_users` for a restricted host whose own DNS server works for others."""
    if not settings.firewall.host or settings.firewall.resolver_users:
        return []
    asked = [
        server.address for server in settings.upstream.servers if machine.is_local_resolver(server.address)
    ]
    ours = {address for address, port in settings.listen if port == DNS_PORT}
    serves_devices = any(
        machine.serves_dns(address) and address not in ours
        for name in settings.firewall.inside
        for address in machine.addresses.get(name, ())
    )
    if not (asked or serves_devices):
        return []
    host_dns.refuse_dnsmasq_that_asks_resolved(machine)
    users = machine.resolver_users
    if asked and not users:
        raise ChoiceError(
            f"the upstream {asked[0]} is a resolver on this host, so its queries would loop through the "
            f"proxy. In /{SETTINGS}, add its user to firewall.resolver_users, or set upstream.servers to the "
            "server that it forwards to. If it runs in a container, such as a Pi-hole, use the container's "
            "address there"
        )
    if users:
        # The set-up of the host alone would have left this step to the user.
        outdated = set(guest_dns.notes(machine))
        combined.notes[:] = [note for note in combined.notes if note not in outdated]
        combined.notes.append(setups.note_on_resolver_users(users))
    else:
        combined.notes.append(
            "the host's policy will also apply to the queries that its DNS server forwards for other "
            "devices: add that server's user to firewall.resolver_users"
        )
    if machine.resolved_servers:
        combined.notes.append(
            "that server must not forward to systemd-resolved, whose queries follow the host's policy"
        )
    return list(users)


def _notes_on_listeners(setup: Setup, installation: Installation, settings: config.Config) -> Iterator[str]:
    if settings.listen != installation.settings.listen and installation.has(f"{UNITS}/dnsproxy.socket"):
        yield f"if you use /{UNITS}/dnsproxy.socket, add the new addresses of `listen` there"
    if setup.use == "docker" and settings.listen == [("127.0.0.1", DNS_PORT)]:
        yield (
            f'the proxy uses port 53; to let a container publish that port, set `listen: ["{setups.ASIDE}"]`'
        )


# -- policies and records


def _add_first_policy(combined: Setup, setup: Setup, installation: Installation) -> None:
    if setup.use == "unit":  # It has looked at the installation itself, and has files for new endpoints only.
        folder = f"{installation.policy_folder}/"
        combined.files |= {path: text for path, text in setup.files.items() if path.startswith(folder)}
        return
    name = f"audit-{setup.use}"
    path = f"{installation.policy_folder}/{name}.yaml"
    policies = installation.policies()
    first = setup.files[FIRST_POLICY]
    if installation.has_use(setup.use) or installation.has(path) or first in policies.values():
        return
    if setup.use == "sets" and sets_setup.installed_sets(installation):
        return  # The host is restricted through these sets already.
    combined.files[path] = policies[path] = first.replace("{name: audit", f"{{name: {name}")
    # The user may have an endpoint with the name or the addresses of one of ours.
    installed.load(installation.root, policies)


def _add_record(combined: Setup, setup: Setup, installation: Installation, program: Sequence[str]) -> None:
    policies = installation.policies()
    present = documents.load((str(installation.root / file), text) for file, text in policies.items())
    if present.faults:
        raise DocumentError(list(present.faults))
    text = setup.files[RECORD]
    (new,) = documents.load([(RECORD, text)]).domains
    path = f"{installation.policy_folder}/domain.yaml"
    # Without --fqdn, the new record is a disabled example, which is of no use beside another record.
    is_wanted = not any(record.hostname == new.hostname or not new.enabled for record in present.domains)
    if policies.get(path) == setups.dyndns(program, None).files[RECORD]:
        combined.files[path] = text
        combined.replaced.add(path)
    elif is_wanted:
        if installation.has(path) or any(record.title == new.title for record in present.domains):
            path = f"{installation.policy_folder}/domain-{new.hostname}.yaml"
            text = text.replace("{name: home}", f"{{name: {new.hostname}}}")
            combined.notes.append(f"the new record also uses the password in /{PASSWORD}")
        combined.files[path] = text
    combined.files[PASSWORD] = ""
    combined.steps = [
        step.replace(RECORD, path) for step in combined.steps if RECORD not in step or path in combined.files
    ]


# -- units


def _drop_ins_of_dyndns(combined: Setup, installation: Installation) -> dict[str, str]:
    """Return the drop-ins of DynDNS's own unit as those of the proxy's, since they bring the passwords."""
    names = sorted(path.name for path in (installation.root / f"{DYNDNS_UNIT}.d").glob("*.conf"))
    drop_ins = {}
    for name in names:
        text = installation.read(f"{DYNDNS_UNIT}.d/{name}")
        if re.search(r"(?m)^\s*ExecStart\s*=", text):
            raise ChoiceError(
                f"/{DYNDNS_UNIT}.d/{name} has an ExecStart that does not work with the proxy's unit: remove "
                "that line, and run this again"
            )
        is_taken = installation.read(f"{PROXY_UNIT}.d/{name}") not in ("", text)
        path = f"{PROXY_UNIT}.d/{'dyndns-' if is_taken else ''}{name}"
        drop_ins[path] = text
        if text and not (installation.root / f"{DYNDNS_UNIT}.d/{name}").stat().st_mode & stat.S_IROTH:
            combined.private.add(path)
    return drop_ins


def _add_unit(
    combined: Setup, installation: Installation, path: str, text: str, program: Sequence[str]
) -> None:
    present = installation.read(path)
    if path in combined.replaced or is_released(present, program):
        combined.replaced.add(path)
    elif installation.has(path) and present != text:
        combined.notes.append(
            f"/{path} differs from the default and was not changed; use --root DIRECTORY to write a copy to "
            "compare"
        )
        return
    combined.files[path] = text


def is_released(unit: str, program: Sequence[str]) -> bool:
    """Tell whether a text is that of an earlier release's unit, without any edits."""
    as_packaged = unit.replace(shlex.join(program).replace("%", "%%"), setups.PROGRAM)
    return hashlib.sha256(as_packaged.encode()).hexdigest() in RELEASED_UNITS
