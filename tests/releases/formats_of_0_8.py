"""The formats that 0.8.0 has added, each with a writer and a reader, as in formats.py."""

import asyncio
import json
from dataclasses import asdict, replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

from releases import formats, init_files
from releases.formats import CLOCK
from releases.formats_of_0_6 import RESOLVERS
from releases.later_files import POLICY, SETTINGS, _files, _folder, _settings, _verdicts

import dnsproxy
from dnsproxy.daemon import last_rules
from dnsproxy.dyndns import notices, plan, verification
from dnsproxy.firewall import ruleset
from dnsproxy.install import engines, sets_setup, setups
from dnsproxy.kubernetes.dyndns import notes
from dnsproxy.sources.files import load_documents

HOST, OURS, OURS6, OTHER = "home.example.de", "93.184.216.34", "2a01:238:1::1", "93.184.216.35"
TOLERANT = SETTINGS.replace("0.5.0", "0.8.0")
NAMES = "".join(f"name{number}.test\n" for number in range(200))
SERVERS = "10.0.0.1", "fd00::1"


def _checked_records():
    """Yield a record for each stage of the repair. No field has its default in both families."""
    target = plan.Target("https://dyndns.example/nic/update", HOST, "user", (OURS, OURS6))
    families = (
        verification.FamilyCheck(OURS, (OTHER,), was_right=True, wrong_for=900.0, ttl=62.0, has_lasted=True),
        verification.FamilyCheck(OURS6, problem="no DNS server has answered", was_mismatch=True),
    )
    for stage in verification.RepairStage:
        check = verification.DnsCheck(4900.0, families, stage, right_for=7200.0)
        yield (
            stage.value,
            plan.RecordState(target, accepted_at=1000.0, told={notices.MISMATCH: OURS}, dns=check),
        )


def _describe_check(stage, state):
    check = state.dns
    yield f"{stage}: {check.repair}, looked up at {check.looked_up_at}, right for {check.right_for}"
    yield f"{stage}: mismatches {[family.ours for family in check.mismatches]}"
    yield f"{stage}: wants a repair: {verification.wants_repair(check, CLOCK.now)}"
    yield f"{stage}: has announced {state.told[notices.MISMATCH]}"
    for family in check.families:
        yield from (f"{stage}: {family.ours} {key} {value}" for key, value in asdict(family).items())


def write_check_in_row():
    return {stage: plan.to_row(state, CLOCK).decode() for stage, state in _checked_records()}


def read_check_in_row(stored):
    for stage, row in stored.items():
        yield from _describe_check(stage, plan.parse_row(row.encode(), CLOCK))


def write_check_in_annotation():
    client = SimpleNamespace(request=AsyncMock(return_value={"metadata": {"resourceVersion": "1"}}))
    storage = notes.Notes(client, lambda: True)
    storage.owners[HOST] = SimpleNamespace(path="/domain")
    storage.adopt(HOST, "", b"")
    asyncio.run(storage.remember(f"dyndns/{HOST}", write_check_in_row()["sent"].encode()))
    return client.request.call_args.args[2]["metadata"]["annotations"]["dnsproxy/state"]


def read_check_in_annotation(stored):
    return _describe_check("sent", notes.state_in(stored, CLOCK))


def write_held_list():
    """Store a list with an exception and an invalid line, after its file has lost most of its names."""
    policy = POLICY + "  - {file: names.txt, subdomains: true, except: [name1.test]}\n"
    with _folder({"policies.d/all.yaml": policy, "policies.d/names.txt": f"in..valid\n{NAMES}"}) as root:
        settings = _settings(root, TOLERANT)
        whole = load_documents(settings)
        (root / "policies.d/names.txt").write_text("name0.test\n")
        held = load_documents(settings, whole, holds_cut_lists=True)
        assert held.cut_lists
        asyncio.run(last_rules.RuleRecorder(settings, held).flush())
        return _files(root, "*.jsonl")


def read_held_list(stored):
    with _folder(stored | {"policies.d/all.yaml": "typo: ["}) as root:
        loaded, _ = last_rules.load_at_start(_settings(root, TOLERANT))
    return _verdicts(loaded, "name0.test", "name1.test", "www.name1.test", "name199.test", "other.test")


def write_redirect():
    with _folder(RESOLVERS) as root:
        init_files.run("sets", root)
        return (root / sets_setup.REDIRECT_DROP_IN).read_text()


def read_redirect(stored):
    with _folder(RESOLVERS) as root:
        init_files.run("sets", root)
        drop_in = root / sets_setup.REDIRECT_DROP_IN
        drop_in.write_text(stored)
        init_files.run("sets", root)
        yield f"has the zone: {'dns_from_proxy' in stored}"
        yield f"is up to date after a further init: {drop_in.read_text() == write_redirect()}"


def write_foreground():
    return _files(Path(dnsproxy.__file__).parents[1] / "config/host", "**/*")


def read_foreground(stored):
    with _folder(stored) as root:
        settings = _settings(root, stored["dnsproxy.yaml"])
        loaded = load_documents(settings)
    yield f"state in {settings.state.directory}"
    yield f"the rules admit our mark: {f'meta mark {settings.upstream.mark} ' in stored['rules.nft']}"
    yield from (f"record {domain.hostname}" for domain in loaded.records.domains)
    for statement in loaded.policy.statements:
        yield from (f"allows {pattern.text}" for pattern, _ in statement.grants)


def write_former_chain():
    return f"ep.default/tv{ruleset.FORMER}"


def read_former_chain(stored):
    return [f"is known as a copy: {stored.endswith(ruleset.FORMER)}"]


def _init_docker(root):
    docker = engines.DockerDaemon(has_settings=True, dns=SERVERS, unit="snap.docker.dockerd.service")
    init_files.run("docker", root, replace(init_files.ROUTER, docker=docker))


def write_docker_with_ipv6():
    with _folder({}) as root:
        _init_docker(root)
        return _files(root, setups.SETTINGS) | _files(root, "**/engine.conf")


def read_docker_with_ipv6(stored):
    with _folder(stored) as root:
        _init_docker(root)
        settings = _settings(root, (root / setups.SETTINGS).read_text())
        (drop_in,) = _files(root, "**/engine.conf").values()
    yield f"docker.dns {json.dumps(list(settings.docker.dns))}"
    yield from (line for line in drop_in.splitlines() if line.startswith("Before="))


FORMATS = {
    "dns-check in a row": (write_check_in_row, read_check_in_row),
    "dns-check in an annotation": (write_check_in_annotation, read_check_in_annotation),
    "a held list with except and an invalid line": (write_held_list, read_held_list),
    "sets-redirect.conf with a zone": (write_redirect, read_redirect),
    "config/host": (write_foreground, read_foreground),
    "the former chain of an endpoint": (write_former_chain, read_former_chain),
    "init docker with an IPv6 server": (write_docker_with_ipv6, read_docker_with_ipv6),
}

if __name__ == "__main__":
    formats.print_samples(FORMATS)
