"""The formats that 0.9.0 has added, each with a writer and a reader, as in formats.py."""

from pathlib import Path

import yaml
from releases import formats
from releases.formats import CLOCK, Contribution, Groups, LocalPods, Policies, snapshot
from releases.formats_of_0_8 import HOST, OTHER, OURS
from releases.later_files import _folder, _settings

import dnsproxy
from dnsproxy.dyndns import plan, verification
from dnsproxy.sources.files import load_documents


def write_unconfirmed_check():
    target = plan.Target("https://dyndns.example/nic/update", HOST, "user", (OURS,))
    family = verification.FamilyCheck(OURS, (OTHER,), unconfirmed_for=3600.0)
    check = verification.DnsCheck(4900.0, (family,), further_addresses=(OTHER,))
    return plan.to_row(plan.RecordState(target, accepted_at=1000.0, dns=check), CLOCK).decode()


def read_unconfirmed_check(stored):
    check = plan.parse_row(stored.encode(), CLOCK).dns
    yield f"further addresses {check.further_addresses}"
    yield f"unconfirmed for {check.families[0].unconfirmed_for}"


def write_pod_interfaces():
    pods = LocalPods()
    pods.former_interfaces = ["unusual*"]
    return snapshot.dump(Contribution(), [], pods).decode()


def read_pod_interfaces(stored):
    pods = LocalPods()
    snapshot.restore(stored.encode(), Policies(Groups(), "cluster.local"), pods)
    return [f"pods are behind {name}" for name in pods.former_interfaces]


def write_sidecar():
    sample = Path(dnsproxy.__file__).parents[1] / "config/sidecar.yaml"
    return next(yaml.safe_load_all(sample.read_text()))["data"]


def read_sidecar(stored):
    with _folder({"policies.d/names.yaml": stored["names.yaml"]}) as root:
        settings = _settings(root, stored["dnsproxy.yaml"])
        loaded = load_documents(settings)
    yield f"state in {settings.state.directory}"
    yield f"the rules admit our mark: {f'meta mark {settings.upstream.mark} ' in stored['rules.nft']}"
    for statement in loaded.policy.statements:
        yield from (f"allows {pattern.text}" for pattern, _ in statement.grants)


FORMATS = {
    "dns-check with an unconfirmed mismatch": (write_unconfirmed_check, read_unconfirmed_check),
    "the interfaces of pods": (write_pod_interfaces, read_pod_interfaces),
    "config/sidecar.yaml": (write_sidecar, read_sidecar),
}

if __name__ == "__main__":
    formats.print_samples(FORMATS)
