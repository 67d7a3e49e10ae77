"""What is closed at boot, and the files that say so when the settings cannot be read or Python does not run.

dnsproxy-boot.service loads the rules in `RULES` with `nft`. Root compiles them from the settings and the
policies, and the service cannot write there. A boot script can run `firewall close` instead, which falls back
on the daemon's own record in `FILE`.
"""

from __future__ import annotations

import hashlib
import json
import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

import structlog

from dnsproxy.config import FirewallSection, read
from dnsproxy.daemon import last_machines, last_rules, resolvconf
from dnsproxy.daemon.firewall import switch
from dnsproxy.errors import DnsproxyError, DocumentError, RightsError
from dnsproxy.firewall import closed, ruleset
from dnsproxy.firewall.chains import InSlice
from dnsproxy.firewall.settings import Settings
from dnsproxy.rules.endpoints import EndpointTable
from dnsproxy.rules.units import SLICES, instance_name
from dnsproxy.sources import folder
from dnsproxy.sources.clients.arrangement import with_all_sources
from dnsproxy.sources.clients.other_version import Exposure, with_additions
from dnsproxy.sources.clients.sightings import read_links
from dnsproxy.sources.clients.whereabouts import Whereabouts
from dnsproxy.sources.files import no_documents
from dnsproxy.sources.held_files import hold_at_start
from dnsproxy.sources.inputs import DEFAULT_CONFIG
from dnsproxy.sources.units import subordinate_ids
from dnsproxy.util.files import read_text
from dnsproxy.util.replacing import replace_file

if TYPE_CHECKING:
    from collections.abc import Iterable

    from dnsproxy.config import Config
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.peers import Connections
    from dnsproxy.sources.files import Loaded

FILE: Final = "boot.json"  # in `state.directory`; it has the form of the settings
VERSION: Final = 1  # A file without the key `version` has this one.
RULES: Final = Path("/var/lib/dnsproxy-boot")
# `init sets` writes this file. The host then has no DNS without the daemon, so its network waits too.
SETS_DROP_IN: Final = "etc/systemd/system/dnsproxy.service.d/sets.conf"
# The table for bridges has its own file, since a kernel without that family must still load the others.
_CONTAINERS_FILE, _BRIDGES_FILE = "10-closed.nft", "20-bridges.nft"
_USERS_FILE, _MACHINES_FILE = "30-users.nft", "40-machines.nft"
# This rule names a control group, so it loads only if the unit has started that slice. Older units skip it.
_SERVICES_FILE: Final = "services.rule"
# The gates of the services that are not enforced. They stay open if the files or Python are broken.
_OPEN_GATES_FILE: Final = "open-gates"
_POLICY_FILES: Final = _USERS_FILE, _OPEN_GATES_FILE, _MACHINES_FILE, _SERVICES_FILE
_RULE_FILES: Final = _CONTAINERS_FILE, _BRIDGES_FILE, *_POLICY_FILES
# By these files, the units of a boot know without Python whether they have anything to do.
_CLOSES_NOTHING, _NETWORK_WAITS = "closes-nothing", "network-waits"
_CONDITION_FILES: Final = _CLOSES_NOTHING, _NETWORK_WAITS
# The units name this script when they fail. It is here because a broken Python may take the package with it.
_SWITCH_OFF: Final = "switch-off"
_HEADER: Final = "# Written by `dnsproxy firewall save`, and loaded by dnsproxy-boot.service.\n"

log = structlog.get_logger("dnsproxy")


def record(config: Config) -> None:
    """Store the settings that `firewall close` needs."""
    if config.state.directory is None or not (config.firewall.has_clients or config.firewall.host):
        return
    firewall = {"inside": config.firewall.inside, "host": config.firewall.host}
    stored: dict[str, object] = {"firewall": firewall, "sets": {"table": str(config.sets.table)}}
    if config.docker is not None:
        stored["docker"] = {"unknown": config.docker.unknown, "interfaces": config.docker.interfaces}
    try:
        replace_file(config.state.directory / FILE, json.dumps(stored).encode(), 0o644)
    except OSError as error:
        log.warning("cannot save the interfaces for `firewall close`", error=str(error))


def recorded(directory: Path) -> Config | None:
    """Return the settings of the last start, if they are known and close something."""
    path = directory / FILE
    if not os.path.exists(path):  # noqa: PTH110 - raises nothing
        return None
    try:
        config = _read(path)
    except (DocumentError, ValueError) as error:
        log.warning("cannot use the saved interfaces for `firewall close`", file=str(path), error=str(error))
        return None
    return config if config.firewall.governs else None


def has_clients(config: Config) -> bool:
    """Tell whether these settings have devices, containers or this host, which a boot may have to block."""
    return bool(config.firewall.inside or config.firewall.host or engine_bridges(config))


def _endpoints_of(config: Config, loaded: Loaded) -> tuple[EndpointTable, dict[Endpoint, Connections]]:
    """Return all endpoints, and the rules of those that are enforced. DocumentError for a faulty edit."""
    known = last_machines.load(config.state.directory)
    added, whereabouts = known.added_endpoints(), known.whereabouts
    if not whereabouts.links:  # No daemon has stored them yet.
        with suppress(OSError):
            links = read_links(config.firewall.inside).values()
            whereabouts = Whereabouts(tuple(link for link in links if link.prefixes))
    if versions := loaded.edit and loaded.edit.take():
        stored, present = versions
        loaded = hold_at_start(config, stored, present, lambda alone: _beside(alone, added, whereabouts))
    # The rules of a boot have no clock, so they could free an endpoint whose time is long over.
    counted = (
        each for each, is_timed in added.items() if not is_timed or closed.is_enforced(loaded.policy, each)
    )
    table = _beside(loaded, counted, whereabouts).endpoints
    if config.firewall.inside:
        # This host may have no addresses yet, so both IP versions count.
        exposure = Exposure(table, loaded.policy, (4, 6), whereabouts.links)
        additions = exposure.machines({}, remembered=known.macs, shared=known.shared).additions
        table = with_additions(table, {each: more.given_to(each) for each, more in additions.items()})
    subordinates = subordinate_ids(table.local)
    endpoints, enforced = [], {}
    for listed in table.endpoints:
        endpoint = replace(listed, subordinate_ids=subordinates[listed.key]) if listed.is_local else listed
        endpoints.append(endpoint)
        if closed.is_enforced(loaded.policy, listed):
            enforced[endpoint] = loaded.policy.connections(listed)
    return EndpointTable(endpoints, table.host), enforced


def _beside(loaded: Loaded, added: Iterable[Endpoint], whereabouts: Whereabouts) -> Loaded:
    """Return the documents together with some added endpoints, as the daemon combines them."""
    table = with_all_sources([*loaded.endpoints.endpoints, *added], loaded.policy.statements, whereabouts)
    return loaded._replace(endpoints=table)


def _for_machines(
    config: Config, endpoints: EndpointTable, enforced: dict[Endpoint, Connections]
) -> ruleset.Firewall:
    settings = Settings(
        table=config.sets.table,
        inside=tuple(config.firewall.inside),
        # An agent loads no rules before it has reached the API server, so it would wait for good.
        host=config.firewall.host and config.kubernetes is None,
        resolver_users=resolvconf.resolver_users(config),
    )
    return closed.for_machines(settings, endpoints, enforced)


def machines_firewall(config: Config) -> ruleset.Firewall:
    """Return the firewall for the enforced devices and this host. DocumentError for faulty policies."""
    return _for_machines(config, *_endpoints_of(config, last_rules.load_files(config)))


def blind_firewall(config: Config) -> ruleset.Firewall:
    """Return the firewall that blocks all devices and this host, for when their policies are not known."""
    endpoints = no_documents(config).endpoints
    return _for_machines(config, endpoints, {endpoints.host: closed.NOTHING})


def rule_files(config: Config) -> dict[Path, str]:
    """Return the texts that `nft` should load at boot under these settings, by their paths."""
    if switch.is_off():
        return {}
    texts = _files_of_policies(config)
    bridges = engine_bridges(config)
    containers = closed.for_containers(config.sets.table, bridges)
    if bridges:  # Any unit can start a container before the daemon, and an unknown container has to wait.
        texts[RULES / _CONTAINERS_FILE] = _file_text(containers)
    if bridges or (config.firewall.inside and RULES / _MACHINES_FILE in texts):
        texts[RULES / _BRIDGES_FILE] = _file_text(ruleset.bridged(containers))
    return texts


def _file_text(firewall: ruleset.Firewall) -> str:
    # nftables.service may have loaded an old copy. A table can only be deleted if it exists.
    table = " ".join(firewall.table)
    rules = ruleset.table_text(firewall).replace("with icmpx ", "with icmpx type ")  # nft 0.9 needs the word
    return f"{_HEADER}table {table}\ndelete table {table}\n{rules}"


def _files_of_policies(config: Config) -> dict[Path, str]:
    """Return the files for the enforced devices, host and users. After an error, none of them goes."""
    if not config.firewall.governs:
        return {}
    has_machines = bool(config.firewall.inside or config.firewall.host)
    try:
        if not has_machines:
            policies = folder.configured(config.policy, optional=config.has_sources, lenient=True).texts
            if not any("users" in text or "units" in text for _, text in policies):
                return {}  # Compiling would only delay the boot.
        endpoints, enforced = _endpoints_of(config, last_rules.load_files(config))
    except DocumentError:
        return _beside_faulty_files(config) if has_machines else _present(_USERS_FILE, _OPEN_GATES_FILE)

    texts = {}
    if users := {ids: rules for endpoint, rules in enforced.items() for ids in closed.user_ids(endpoint)}:
        texts[RULES / _USERS_FILE] = _file_text(closed.for_users(config.sets.table, users))
    if services := [each for each in endpoints.local if each.units and each not in enforced]:
        texts[RULES / _OPEN_GATES_FILE] = "".join(f"{instance_name(each.key)}\n" for each in services)
    return texts | _files_of_machines(_for_machines(config, endpoints, enforced))


def _beside_faulty_files(config: Config) -> dict[Path, str]:
    """Return the present files, with the machines that a start would restrict in spite of the error."""
    texts = _present(*_POLICY_FILES)
    with suppress(DocumentError):
        loaded, _ = last_rules.load_at_start(config)
        if loaded.inputs is not None:  # Otherwise a start would apply none of the files.
            texts |= _files_of_machines(_for_machines(config, *_endpoints_of(config, loaded)))
    return texts


def _files_of_machines(machines: ruleset.Firewall) -> dict[Path, str]:
    texts = {}
    if machines.chains:
        texts[RULES / _MACHINES_FILE] = _file_text(machines)
    # Services with an endpoint do not follow the host's policy. Their gates close those that are enforced.
    if closed.OUTPUT in machines.chains:
        chain = f"{' '.join(machines.table)} {closed.OUTPUT}"
        texts[RULES / _SERVICES_FILE] = f"insert rule {chain} {InSlice(SLICES, 0)} accept\n"
    return texts


def closed_clients() -> list[str]:
    """Return in words whom the saved rules close."""
    words = {
        _MACHINES_FILE: "enforced machines",
        _USERS_FILE: "enforced users",
        _CONTAINERS_FILE: "containers",
    }
    return [words[name] for name in words if (RULES / name).exists()]


def closes_machines() -> bool:
    """Tell whether the saved rules close devices or this host."""
    return (RULES / _MACHINES_FILE).exists()


def was_left_open(key: str) -> bool:
    """Tell whether no policy was enforced for the services of an endpoint when the rules were saved."""
    return instance_name(key) in "".join(_present(_OPEN_GATES_FILE).values()).split()


def saved_files() -> dict[Path, str]:
    """Return the texts that `nft` will load at the next boot, by their paths."""
    return _present(*_RULE_FILES)


def _present(*names: str) -> dict[Path, str]:
    paths = (RULES / name for name in names)
    return {path: path.read_text(errors="replace") for path in paths if path.exists()}


def _conditions(config: Config, *, closes: bool) -> dict[Path, str]:
    """Return the files that the conditions of the units test, by their paths."""
    texts = {}
    has_early_lookups = bool(config.firewall.inside or config.firewall.host) and not switch.is_off()
    if has_early_lookups or Path("/", SETS_DROP_IN).exists():
        texts[RULES / _NETWORK_WAITS] = ""
    # The unit looks for changes in the usual places only, and in the policies only for users.
    may_close = closes or has_early_lookups or switch.is_off()
    if not may_close and config.policy.directory == DEFAULT_CONFIG.with_name("policies.d"):
        with suppress(OSError, ValueError, DocumentError):
            content = DEFAULT_CONFIG.read_bytes()
            if dict(read(content.decode(), str(DEFAULT_CONFIG))) == dict(config):
                texts[RULES / _CLOSES_NOTHING] = f"{hashlib.sha256(content).hexdigest()}  {DEFAULT_CONFIG}\n"
    return texts


def save(config: Config) -> None:
    """Bring the rules for the next boot up to date. A file is replaced in one step, or stays as it was."""
    texts = rule_files(config)
    _update(_RULE_FILES, texts)
    with suppress(RightsError):  # Settings that close nothing need no root, and each start repeats this.
        _update(_CONDITION_FILES, _conditions(config, closes=bool(closed_clients())))
        _update((_SWITCH_OFF,), {RULES / _SWITCH_OFF: _switch_off_script(config)})


def _switch_off_script(config: Config) -> str:
    script = Path(__file__).with_name("switch_off.sh").read_text()
    family, name = config.sets.table
    # Without our firewall, `sets.table` may have the user's rules. So may its namesake of another family.
    is_ours = config.firewall.governs or name == "dnsproxy"
    pattern = f"({family}|bridge) {name}(-gate-.*|-ended){'?' if is_ours else ''}"
    return script.replace("dnsproxy(-gate-.*|-ended)?", pattern)


def save_users(config: Config) -> None:
    """Update only the users that a boot closes. Their policies decide that, so guessed settings will do."""
    path = RULES / _USERS_FILE
    if path.exists():
        with_users = config.model_copy(update={"firewall": FirewallSection(units=True)})
        text = _files_of_policies(with_users).get(path)
        _update((_USERS_FILE,), {path: text} if text else {})


def forget() -> None:
    """Delete the files by which the next boot would close traffic, or keep the network waiting."""
    for path in (*RULES.glob("*.nft"), RULES / _SERVICES_FILE, RULES / _NETWORK_WAITS):
        path.unlink(missing_ok=True)


def _update(names: tuple[str, ...], texts: dict[Path, str]) -> None:
    """Write the texts, and delete the other files with these names."""
    umask = os.umask(0o022)  # any user may run `doctor`
    try:
        present = _present(*names)
        for path, text in texts.items():
            if present.get(path) != text:
                RULES.mkdir(exist_ok=True)
                replace_file(path, text.encode(), 0o644)
        for path in present.keys() - texts.keys():
            path.unlink()
    except PermissionError:
        raise RightsError(f"cannot write to {RULES}: permission denied; run this as root") from None
    except OSError as error:
        raise DnsproxyError(f"cannot save the rules for the boot in {RULES}: {error.strerror}") from None
    finally:
        os.umask(umask)


def engine_bridges(config: Config) -> list[str]:
    """Return patterns for the bridges of containers, unless unknown containers are to be free."""
    if config.docker is None or config.docker.unknown != "hold":
        return []
    from dnsproxy.sources.docker import networks, unlisted  # noqa: PLC0415 - a source is imported on demand

    # No interface exists yet. This name keeps the patterns from closing a later bridge such as br-lan.
    return unlisted.usual_bridges(config.docker, networks.Host({0: "br-"}))


def _read(path: Path) -> Config:
    stored = json.loads(read_text(path))
    if isinstance(stored, dict) and (version := stored.pop("version", 1)) != VERSION:
        raise ValueError(f"unknown version {version}; this release reads version {VERSION}")
    return read(json.dumps(stored), FILE)
