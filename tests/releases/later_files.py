"""The formats that 0.5.0 has added outside `state.db`, each with a writer and a reader, as in formats.py."""

import asyncio
import os
import re
from contextlib import contextmanager
from ipaddress import ip_address
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import yaml
from releases import formats, init_files

import dnsproxy
from dnsproxy import config
from dnsproxy.daemon import last_rules
from dnsproxy.daemon.firewall import boot, switch
from dnsproxy.explain.entries import saving
from dnsproxy.install import setups
from dnsproxy.linux import subuid
from dnsproxy.namemanager import user_sets
from dnsproxy.sources import pod_settings
from dnsproxy.sources.files import load_documents
from dnsproxy.wire.names import from_text

ROOT = "/ROOT"  # In a sample, this stands for the temporary folder.
SETTINGS = "policy: {directory: policies.d}\nstate: {directory: .}\n"
POLICY = """\
{apiVersion: dnsproxy/v1, kind: Endpoint, metadata: {name: tv}, spec: {addresses: [10.1.0.20]}}
---
{apiVersion: dnsproxy/v1, kind: Endpoint, metadata: {name: radio}, spec: {addresses: [10.1.0.21]}}
---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: all}
spec:
  endpointSelector: {}
  allow:
  - www.test:443/TCP
"""
DEVICES = {"policies.d/all.yaml": POLICY}
USERS = {"policies.d/all.yaml": POLICY.replace("addresses: [10.1.0.20]", "users: [4321]")}


@contextmanager
def _folder(files):
    with TemporaryDirectory() as folder:
        for name, text in files.items():
            path = Path(folder, name)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text.replace(ROOT, folder))
        yield Path(folder)


def _files(root, pattern):
    paths = filter(Path.is_file, sorted(root.glob(pattern)))
    return {str(path.relative_to(root)): path.read_text().replace(str(root), ROOT) for path in paths}


def _settings(root, text=SETTINGS):
    return config.read(text, str(root / "dnsproxy.yaml"))


def _verdicts(loaded, *names):
    for key in "default/tv", "default/radio":
        for name in names:
            verdict = loaded.policy.view(loaded.endpoints.claims[key]).verdict(from_text(name))
            result = f"allowed by {Path(verdict.rule.file).name}" if verdict.allowed else "denied"
            yield f"{key} {name} {result}"


def write_last_rules():
    with _folder(DEVICES) as root:
        settings = _settings(root)
        asyncio.run(last_rules.RuleRecorder(settings, load_documents(settings)).flush())
        return _files(root, "*.jsonl")


def read_last_rules(stored):
    with _folder(stored | {"policies.d/all.yaml": "typo: ["}) as root:
        loaded, _ = last_rules.load_at_start(_settings(root))
    yield from _verdicts(loaded, "www.test", "other.test")
    for _, grant in loaded.policy.statements[0].grants:
        yield f"line {grant.rule.line} opens {sorted(grant.ports)}"


def _allow_and_save(root, entry):
    loaded = load_documents(_settings(root))
    folder, endpoint = root / "policies.d", loaded.endpoints.claims["default/tv"]
    texts = {str(path): path.read_text() for path in folder.iterdir()}
    proposal, _ = saving.read_entry(entry)
    change = saving.change_for([(proposal, saving.COMMENT)], texts, loaded.policy, endpoint, folder)
    change.path.write_text(change.after)


def write_allowed():
    with _folder(DEVICES) as root:
        _allow_and_save(root, "first.test:443")
        return _files(root, "policies.d/allowed_*")


def read_allowed(stored):
    with _folder(DEVICES | stored) as root:
        _allow_and_save(root, "second.test:443")
        return _verdicts(load_documents(_settings(root)), "first.test", "second.test")


def write_undone():
    with _folder({}) as root:
        init_files.run("unit nginx", root)
        init_files.run("unit nginx --undo", root)
        return _files(root / "etc/dnsproxy", "policies.d/*") | _files(root / "etc/dnsproxy", "undone/*")


def read_undone(stored):
    with _folder(stored) as root:
        for path in list(root.glob("undone/*")):
            path.rename(root / "policies.d" / path.name)
        loaded = load_documents(_settings(root, SETTINGS + "firewall: {units: true}"))
    yield f"{len(loaded.policy.statements)} policies"
    for endpoint in loaded.endpoints.local:
        yield f"{endpoint.key} is selected by {len(list(loaded.policy.selecting(endpoint)))}"


@contextmanager
def _boot_folder(files):
    with (
        _folder(files) as root,
        patch.object(boot, "RULES", root / "boot"),
        patch.object(boot, "DEFAULT_CONFIG", root / "dnsproxy.yaml"),
        patch.object(switch, "FILE", root / "boot" / switch.FILE.name),
        patch.object(subuid, "ranges_of", return_value=(range(100_000, 165_536),)),
    ):
        yield root


def write_closed_users():
    with _boot_folder(USERS) as root:
        boot.save(_settings(root, SETTINGS + "firewall: {units: true}"))
        return _files(root, "boot/*.nft")


def read_closed_users(stored):
    with _boot_folder(USERS | stored) as root:
        boot.save_users(_settings(root, "policy: {directory: policies.d}"))
        return set(re.findall(r"skuid [\d-]+", "".join(boot.saved_files().values())))


def write_boot_conditions():
    paths = {switch.FILE}
    for text in "policy: {directory: policies.d}", SETTINGS + "firewall: {host: true}":
        with _boot_folder(DEVICES | {"dnsproxy.yaml": text}) as root:
            boot.save(_settings(root, text))
            names = [path.name for path in root.glob("boot/*") if path.suffix != ".nft"]
        paths.update(boot.RULES / name for name in names)
    return sorted(map(str, paths))


def read_boot_conditions(stored):
    units = "".join(setups.proxy_units([setups.PROGRAM]).values())
    return [f"a unit tests {path}" for path in stored if path in units]


def write_marks():
    addresses = map(ip_address, ("192.0.2.1", "2001:db8::1"))
    return {str(each): user_sets.with_mark("www.test", "dnsproxy", each.packed) for each in addresses}


def read_marks(stored):
    for address, comment in stored.items():
        for owner in "dnsproxy", "another":
            is_owned = user_sets.has_mark(comment, owner, ip_address(address).packed)
            yield f"{address} for {user_sets.without_mark(comment)} belongs to {owner}: {is_owned}"


def write_pod_settings():
    manifest = Path(dnsproxy.__file__).parents[1] / "config/kubernetes/install.yaml"
    objects = {each["kind"]: each for each in yaml.safe_load_all(manifest.read_text()) if each}
    files = objects["ConfigMap"]["data"]
    agent = objects["DaemonSet"]["spec"]["template"]["spec"]["containers"][0]
    settings = files["dnsproxy.yaml"].removesuffix("\n")
    (variable,) = (each["name"] for each in agent["env"] if each.get("value") == settings)
    return {"files": files, "variable": variable}


def read_pod_settings(stored):
    with _folder(stored["files"]) as root, patch.dict(os.environ, {stored["variable"]: "the pod's copy"}):
        path = root / "dnsproxy.yaml"
        return [pod_settings.in_effect(path, text) for text in (path.read_text(), "an edit")]


FORMATS = {
    "last-rules.jsonl": (write_last_rules, read_last_rules),
    "allowed_": (write_allowed, read_allowed),
    "undone": (write_undone, read_undone),
    "30-users.nft": (write_closed_users, read_closed_users),
    "boot conditions": (write_boot_conditions, read_boot_conditions),
    "set marks": (write_marks, read_marks),
    "pod settings": (write_pod_settings, read_pod_settings),
}

if __name__ == "__main__":
    formats.print_samples(FORMATS)
