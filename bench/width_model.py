"""The files and the stored state of wide sites.

A team has six overlapping policies, two lists of 500 lines and a DynDNS record. Each device has learned
aliases with a private address of each family, and one further policy selects all devices. The last device of
the first team is audited, so that `learn` has work. The records have no password, so nothing is ever sent.
"""

from __future__ import annotations

import json
import time
from contextlib import closing
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

from aged_model import HOUR, OWN_RULES, Model

from dnsproxy.state.journal import Batch
from dnsproxy.state.store import Store
from dnsproxy.wire.names import from_text

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

PRIVATE = ["172.16.0.0/12", "fd00::/8"]
POLICIES, LINES = 6, 500
SETS = ["4#inet#own#v4", "6#inet#own#v6"]
TWINS = """table inet own {
    set v4_ports { type ipv4_addr . inet_proto . inet_service; }
    set v6_ports { type ipv6_addr . inet_proto . inet_service; }
}
insert rule inet own forward ip daddr . meta l4proto . th dport @v4_ports accept
insert rule inet own forward ip6 daddr . meta l4proto . th dport @v6_ports accept
"""


@dataclass(frozen=True)
class WideModel(Model):
    """A site whose endpoints are divided into teams."""

    devices: int = 10  # of a team
    aliases: int = 50  # that a device has learned
    patterns: int = 5  # that are written in each policy of a team
    own_rules: ClassVar[str] = OWN_RULES
    own_settings: ClassVar[dict[str, object]] = {"firewall": {}}  # beside those rules

    @property
    def allows_timed_audits(self) -> bool:
        """Whether `audit` works. It takes no set of the user's that several Endpoints fill."""
        return not self.has_own_sets

    def documents(self) -> Iterator[dict[str, object]]:
        """Yield nothing, because `write` gives each team a file of its own."""
        yield from ()

    def write(self, directory: Path) -> None:
        """Write the policy directory."""
        shared = self._policy("all", {"kind": "device"}, ["*.sites.aged.test"])
        audit = _document("EgressPolicy", "new", endpointSelector=_selector({"kind": "new"}), mode="audit")
        audit["spec"]["allow"] = []
        (directory / "all.yaml").write_text(_yaml([shared, audit]))
        for team in range(self.endpoints // self.devices):
            (directory / f"t{team}.yaml").write_text(_yaml(list(self._team(team))))
            _write_lists(directory, team)

    def _team(self, team: int) -> Iterator[dict]:
        for number in range(team * self.devices, (team + 1) * self.devices):
            endpoint = _document("Endpoint", f"e{number}", addresses=[self.address(number)])
            labels = {"kind": "device", "team": f"t{team}", "half": f"h{number % 2}"}
            endpoint["metadata"]["labels"] = {"kind": "new"} if number == self.devices - 1 else labels
            yield endpoint
        for number in range(POLICIES):
            labels = {"team": f"t{team}"} | ({"half": f"h{number % 2}"} if number >= 4 else {})
            allowed: list[object] = [f"*.p{number + at}.t{team}.test" for at in range(self.patterns)]
            if number < 2:
                allowed.append({"file": f"t{team}{'ab'[number]}.txt"})
            yield self._policy(f"t{team}-{number}", labels, allowed)
        yield _domain(team)

    def _policy(self, name: str, labels: dict[str, str], allowed: list) -> dict:
        sets = {"set": SETS} if self.has_own_sets else {}
        return _document("EgressPolicy", name, endpointSelector=_selector(labels), **sets, allow=allowed)

    def store(self, directory: Path) -> None:
        """Write the learned names. Half of them match a list, and the others a written pattern."""
        batch, now = Batch(whole=True), time.time()
        for endpoint in range(self.endpoints):
            key, team = f"default/e{endpoint}", endpoint // self.devices
            for at in range(self.aliases):
                number = endpoint * self.aliases + at
                zone = f"a{10 * at + 1}" if at % 2 else f"p{at // 2 % 5}"
                name, target = from_text(f"n{number}.{zone}.t{team}.test"), from_text(f"n{number}.cdn.test")
                ipv4 = (0xAC10_0001 + number).to_bytes(4)
                addresses = ipv4, b"\xfd" + bytes(11) + ipv4
                batch.tables["aliases"].rows[key, target, name] = [(key, target, now + HOUR, name)]
                batch.tables["lookups"].rows[key, name] = [(key, name, now + HOUR, now, HOUR, addresses)]
        with closing(Store(directory)) as store:
            store.write(batch)


@dataclass(frozen=True)
class ShortFileModel(WideModel):
    """The same teams in short files, with ports. Four files list each device.

    These are its own, its team's, the inventory of all devices, and the block list of the network. Every
    second device is listed by its MAC address too.
    """

    own_rules: ClassVar[str] = OWN_RULES + TWINS
    own_settings: ClassVar[dict[str, object]] = {"firewall": {}, "sets": {"with_ports": SETS}}

    @property
    def allows_timed_audits(self) -> bool:
        """Whether `audit` works. It always does, since the clients of short files may share their sets."""
        return True

    def write(self, directory: Path) -> None:
        """Write the policy directory."""
        sets = {"set": SETS} if self.has_own_sets else {}

        def write_file(name: str, devices: Iterable[int], allowed: list, **rest: str) -> None:
            clients = [client for device in devices for client in self._clients(device)]
            content = {"clients": clients, **sets, "allow": allowed, **rest}
            (directory / f"{name}.yaml").write_text(json.dumps(content))

        audited = self.devices - 1
        restricted = [device for device in range(self.endpoints) if device != audited]
        write_file(f"e{audited}", [audited], [], mode="audit")
        write_file("all", restricted, ["*.sites.aged.test:443/TCP"])
        for device in restricted:
            write_file(f"e{device}", [device], [f"own.e{device}.test:8000-8003"])
        for team in range(self.endpoints // self.devices):
            zones = range(POLICIES + self.patterns)
            allowed: list[object] = [f"*.p{zone}.t{team}.test:443/TCP" for zone in zones]
            allowed += [{"file": f"t{team}{kind}.txt", "ports": ["443/TCP"]} for kind in "ab"]
            write_file(f"t{team}", [each for each in restricted if each // self.devices == team], allowed)
            _write_lists(directory, team)
            (directory / f"domain{team}.yaml").write_text(_yaml([_domain(team)]))
        (directory / "ads.txt").write_text("".join(f"ad{line}.test\n" for line in range(10 * LINES)))
        network = {"clients": ["10.0.0.0/16"], "deny": [{"file": "ads.txt"}]}
        (directory / "network.yaml").write_text(json.dumps(network))

    def _clients(self, device: int) -> list[str]:
        return [self.address(device), mac_of(device)] if device % 2 else [self.address(device)]


def mac_of(device: int) -> str:
    """Return the MAC address under which the short files list a device."""
    return f"02:00:00:01:{device >> 8:02x}:{device & 255:02x}"


def _write_lists(directory: Path, team: int) -> None:
    for kind in "ab":
        # A tenth of the lines are in the lists of all teams.
        zones = ("common" if line % 10 == 0 else f"t{team}" for line in range(LINES))
        lines = (f"*.{kind}{line}.{zone}.test\n" for line, zone in enumerate(zones))
        (directory / f"t{team}{kind}.txt").write_text("".join(lines))


def _domain(team: int) -> dict:
    record = {"fqdn": f"t{team}.home.test", "ipAddress": "20.0.0.1", "password": {"env": "NO_PASSWORD"}}
    domain = _document("Domain", f"t{team}", **record, endpoint="https://127.0.0.1:9/", checkDns=False)
    return domain | {"apiVersion": "dyndns.contrib.strato.com/v1alpha1"}


def _selector(labels: dict[str, str]) -> dict:
    return {"matchLabels": labels}


def _document(kind: str, name: str, **spec: object) -> dict:
    return {"apiVersion": "dnsproxy/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}


def _yaml(documents: list[dict]) -> str:
    return "\n---\n".join(map(json.dumps, documents)) + "\n"
