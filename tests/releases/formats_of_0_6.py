"""The formats that 0.6.0 has added, each with a writer and a reader, as in formats.py."""

import asyncio
import re
import subprocess
from ipaddress import ip_address
from unittest.mock import patch

from releases import formats, init_files
from releases.later_files import DEVICES, POLICY, _files, _folder, _settings, _verdicts
from releases.records import ADDRESS, HOST, NAME, NOW, OFFSET

from dnsproxy.daemon import last_rules, last_servers
from dnsproxy.daemon.firewall import switch
from dnsproxy.dyndns import plan
from dnsproxy.explain.learn.learn import Observation
from dnsproxy.explain.learn.learned import learn_rules
from dnsproxy.install import resolver_steps, sets_setup
from dnsproxy.linux import nss
from dnsproxy.linux.uplinks import Gateway
from dnsproxy.proxy.records.audit import open_ports_key
from dnsproxy.proxy.records.seen import Seen
from dnsproxy.sources.files import load_documents
from dnsproxy.wire.names import to_text

LIST = "# a comment\nlisted.test\nCapital.test.\nport.test:22\nnftset=/masq.test/4#inet#a#b\n"
WITH_LIST = {
    "policies.d/all.yaml": POLICY + "  - {file: names.txt, subdomains: true}\n",
    "policies.d/names.txt": LIST,
}
REVIEWED = "policies.d/reviewed_default_tv.yaml"
RESOLVERS = {
    "etc/resolv.conf": "nameserver 192.0.2.53\n",
    "etc/NetworkManager/conf.d/other.conf": "",
    "etc/dhcp/dhclient-enter-hooks.d/other": "",
    "etc/dhcpcd.conf": "",
}


def write_open_ports():
    seen, rows = Seen(), {}
    seen.connection(open_ports_key(seen, HOST), (ADDRESS, 6, 22), [NAME], NOW, audited=True)
    list(seen.take(rows, NOW, OFFSET, whole=True))
    return {key: row.decode() for key, row in rows.items()}


def read_open_ports(stored):
    seen = Seen()
    seen.restore({key: text.encode() for key, text in stored.items()}, OFFSET, NOW + 600)
    for noted in seen.connections(open_ports_key(seen, HOST)):
        yield f"{ip_address(noted.address)}:{noted.port} for {list(map(to_text, noted.names))}"


def write_error_page():
    hold = plan.UpdateHold(plan.Code("http-4xx"), 4000.0, 5800.0)
    return plan.to_row(plan.RecordState(attempt_at=4000.0, hold=hold), formats.CLOCK).decode()


def read_error_page(stored):
    hold = plan.from_row(stored.encode(), formats.CLOCK).hold
    return [f"{hold.code.value} from {hold.since} until {hold.until}"]


def write_last_servers():
    gateway = Gateway("192.0.2.1", "02:00:00:00:00:01")
    with _folder({}) as root:
        last_servers.store(root, last_servers.LastServers(("192.0.2.53", "2001:db8::53"), gateway))
        return _files(root, "*")


def read_last_servers(stored):
    with _folder(stored) as root:
        found = last_servers.load(root)
    return [*found.addresses, f"behind {found.gateway.address} at {found.gateway.mac}"]


def write_lists():
    with _folder(WITH_LIST) as root:
        settings = _settings(root)
        asyncio.run(last_rules.RuleRecorder(settings, load_documents(settings)).flush())
        return _files(root, "*.jsonl")


def read_lists(stored):
    with _folder(stored | {"policies.d/all.yaml": "typo: ["}) as root:
        loaded, _ = last_rules.load_at_start(_settings(root))
    return _verdicts(
        loaded, "listed.test", "a.b.listed.test", "capital.test", "port.test", "a.masq.test", "no.test"
    )


def _review(root):
    settings = _settings(root)
    endpoint = load_documents(settings).endpoints.claims["default/tv"]
    seen = [Observation((name,), 1) for name in ("kept.test.", "unticked.test.")]
    return learn_rules(settings, endpoint, seen, is_audited=True, review_path=root / REVIEWED).review


def write_review():
    with _folder(DEVICES) as root:
        (root / REVIEWED).write_text(_review(root).change({0}).after)
        return _files(root, REVIEWED)


def read_review(stored):
    with _folder(DEVICES | stored) as root:
        yield from _verdicts(load_documents(_settings(root)), "kept.test", "unticked.test")
        review = _review(root)
    for proposal, _ in review.entries:
        yield f"{proposal.subject} is offered again, and was left out: {proposal.subject in review.unticked}"


def _run_below(root, commands):
    """Run shell commands with every absolute path moved below a folder."""
    for command in commands:
        if not command.startswith("systemctl"):
            subprocess.run(re.sub(r"(?<=[ >])/", f"{root}/", command), shell=True, check=True)


def write_own_rules():
    with _folder(RESOLVERS) as root:
        init_files.run("sets", root)
        _run_below(root, resolver_steps.to_proxy(root, nss.Helpers()))
        (root / "etc/nftables.conf").write_text("flush ruleset\n")
        _run_below(root, sets_setup.missing_includes(root).values())
        return _files(root, "etc/**/*")


def read_own_rules(stored):
    with _folder(stored) as root:
        rules = (root / "etc/dnsproxy-rules.nft").read_text()
        init_files.run("sets", root)
        yield f"a further init keeps the rules: {(root / 'etc/dnsproxy-rules.nft').read_text() == rules}"
        _run_below(root, sets_setup.way_out(root))
        yield f"after the way out, resolv.conf has {(root / 'etc/resolv.conf').read_text().strip()}"
        texts = _files(root, "etc/**/*")
        marked = [path for path, text in texts.items() if "# dnsproxy\n" in text]
        yield f"marks stay in {marked}"
        yield f"nftables.conf has {(root / 'etc/nftables.conf').read_text().strip()}"


def write_switch():
    return str(switch.UNTIL_BOOT)


def read_switch(stored):
    with patch("os.path.exists", lambda path: str(path) == stored):
        return [f"switched off: {switch.is_off()}"]


FORMATS = {
    "seen/…@ports": (write_open_ports, read_open_ports),
    "http-4xx": (write_error_page, read_error_page),
    "last-servers.json": (write_last_servers, read_last_servers),
    "stored lists": (write_lists, read_lists),
    "reviewed_": (write_review, read_review),
    "init sets": (write_own_rules, read_own_rules),
    "switched off until the boot": (write_switch, read_switch),
}

if __name__ == "__main__":
    formats.print_samples(FORMATS)
