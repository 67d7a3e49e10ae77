"""Installs the CNI plugin cni_gate.sh, which keeps pods from starting before the agent after a boot.

Network plugins write their configuration anew at each start, so an entry in their file would be gone just
when it is needed. The runtime takes the first file of the folder, so ours is a copy with an earlier name.

The plugin looks at two files. WANTED outlives a boot; without it, the plugin retires our copy. So whoever
has the agent's state directory can turn the gate off. OPENED is in /run, and goes with the rules.

Each line of WANTED is a namespace in which no enforced policy could select a pod. Such pods do not wait,
since the agent's own pod may need one of them, such as a registry. So an empty file holds all pods.

Multus puts its own file before ours, and chooses the next one as the pods' network, once at its start. If
that file went away, no pod would start. So beside Multus, our copy is not deleted, but becomes a link to its
source.

The agent may not change programs on the node. It only writes REPORT, which a container beside it follows.
A plugin that the runtime cannot run would keep all pods from starting, so in doubt none is installed.
"""

from __future__ import annotations

import json
import os
import re
import shlex
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.errors import DnsproxyError
from dnsproxy.util.replacing import replace_file

if TYPE_CHECKING:
    from collections.abc import Iterable

PLUGIN: Final = "dnsproxy-gate"
# Multus takes the first file after its own 00-multus.conf for the network of the pods.
NETWORK: Final = "00-z-dnsproxy.conflist"
WANTED: Final = Path("/var/lib/dnsproxy/cni-gate")
OPENED: Final = Path("/run/dnsproxy-gate/opened")
# It exists once the agent has loaded its rules, and says "hold" if the next boot has to hold the pods. If the
# agent has read the cluster, a line break and the text for WANTED follow.
REPORT: Final = Path("/run/dnsproxy-report/gate")
NODE: Final = Path("/node")  # The container has some folders of the node below this one.
_MULTUS: Final = "00-multus.conf", "00-multus.conflist"
_TOOLS: Final = "sh", "cat", "ln", "rm", "sleep"  # which the plugin runs
# Some systems without a shell have a stand-in of that name, which runs no scripts.
_SHELLS: Final = "sh", "ash", "bash", "busybox", "dash"


class Gate(NamedTuple):
    """The node's folders for CNI configurations, CNI plugins and the agent's state, by its own names."""

    networks_on_node: Path
    programs_on_node: Path
    state_on_node: Path

    @property
    def networks(self) -> Path:
        """The folder of CNI configurations as the container sees it."""
        return NODE / self.networks_on_node.relative_to("/")

    @property
    def programs(self) -> Path:
        """The folder of CNI plugins as the container sees it."""
        return NODE / self.programs_on_node.relative_to("/")

    def _script(self, source: Path) -> bytes:
        script = Path(__file__).with_suffix(".sh").read_text()
        wanted = self.state_on_node / WANTED.name
        refusal = {
            "cniVersion": "1.0.0",
            "code": 11,  # "try again later"
            "msg": "the dnsproxy agent of this node has not loaded its rules since the boot",
            "details": f"to start pods without restrictions, delete the file {wanted} on the node",
        }
        values = {
            "@NETWORKS@": self.networks_on_node,
            "@COPY@": NETWORK,
            "@SOURCE@": source.name,
            "@WANTED@": wanted,
            "@OPENED@": OPENED,
            "@REFUSAL@": json.dumps(refusal),
        }
        for placeholder, value in values.items():
            script = script.replace(placeholder, shlex.quote(str(value)))
        return script.encode()

    def follow_network(self) -> None:
        """Copy the network plugin's configuration, if it has one and that has changed.

        DnsproxyError says why this node cannot have the gate.
        """
        source = self._first_network()
        # The name of our file promises a list of plugins, so it cannot be a link to a single plugin's file.
        needs_copy = self._stays_for_multus() and source is not None and source.suffix != ".conflist"
        if not (WANTED.exists() or needs_copy):
            self.remove_copy()
            return
        if source is None:
            if (self.networks / NETWORK).exists():  # Some plugins delete their file when the node shuts down.
                return
            raise DnsproxyError(f"{self.networks_on_node} has no network: set agent.cniConfigDirectory")
        try:
            text = source.read_text()
            network = json.loads(text)
        except (FileNotFoundError, ValueError):  # its owner is writing it
            return
        if source.name < NETWORK:
            raise DnsproxyError(
                f"the container runtime reads {source.name} before {NETWORK}: rename it so that it sorts "
                "later"
            )
        if network.get("cniVersion", "0.1.0") in ("0.1.0", "0.2.0"):
            raise DnsproxyError(
                f"{source.name} does not support chained plugins: set cniVersion to 0.3.1 or later"
            )
        if source.suffix != ".conflist":
            network = {"cniVersion": network["cniVersion"], "name": network["name"], "plugins": [network]}
        # A service mesh may add its own plugin to our copy, so only a change of the source replaces that.
        checksum, copy = sha256(text.encode()).hexdigest(), self.networks / NETWORK
        if not copy.exists() or checksum not in copy.read_text() or not self._is_installed(source):
            self._check_node([plugin["type"] for plugin in network.get("plugins", ())])
            replace_file(self.programs / PLUGIN, self._script(source), 0o755)
            network["plugins"] = [*network.get("plugins", ()), {"type": PLUGIN, "copyOf": checksum}]
            replace_file(copy, json.dumps(network, indent=2).encode(), 0o600)

    def remove_copy(self) -> None:
        """Take the plugin out of the network."""
        copy = self.networks / NETWORK
        with suppress(OSError):  # It is missing, or this node has no such folder.
            if not self._stays_for_multus():
                copy.unlink()
                return
            source = self._first_network()
            if source and source.suffix == ".conflist" and copy.resolve() != source.resolve():
                draft = copy.with_name(".dnsproxy-link")
                draft.unlink(missing_ok=True)
                draft.symlink_to(source.name)  # Multus sees this folder under another path.
                draft.replace(copy)

    def check_multus(self) -> None:
        """Raise DnsproxyError if pods have to be held, but Multus does not run our plugin for them."""
        # One kind of Multus names the file that it has chosen, and the other includes its content.
        text = self._multus_settings()
        if WANTED.exists() and text and NETWORK not in text and PLUGIN not in text:
            raise DnsproxyError(
                f"Multus does not use {self.networks_on_node / NETWORK} as the network of the pods. Restart "
                "the pod of Multus on this node. If its settings name another file, remove that name first, "
                "or set agent.taintNodes=true instead"
            )

    def _multus_settings(self) -> str:
        for name in _MULTUS:
            with suppress(FileNotFoundError):
                return (self.networks / name).read_text(errors="replace")
        return ""

    def _stays_for_multus(self) -> bool:
        """Tell whether Multus may have chosen our file, even if that has been deleted since."""
        has_multus = any((self.networks / name).exists() for name in _MULTUS)
        return has_multus and (os.path.lexists(self.networks / NETWORK) or NETWORK in self._multus_settings())

    def _is_installed(self, source: Path) -> bool:
        plugin = self.programs / PLUGIN
        return plugin.exists() and plugin.read_bytes() == self._script(source)

    def _check_node(self, plugins: list[str]) -> None:
        """Raise DnsproxyError unless the runtime will find our plugin beside these, and can run it."""
        # A link may lead to a folder that the container lacks.
        has_tools = all(os.path.lexists(NODE / "bin" / tool) for tool in _TOOLS)
        if not has_tools or (NODE / "bin/sh").resolve().name not in _SHELLS:
            raise DnsproxyError("the node has no shell in /bin/sh")
        has_plugins = all(os.path.lexists(self.programs / plugin) for plugin in plugins)
        if not (has_plugins and self._is_used_by_containerd()):
            raise DnsproxyError(
                f"the CNI plugins are not in {self.programs_on_node}: set agent.cniBinDirectory"
            )
        if renamed := next(self.networks.glob(f"{NETWORK}.*"), None):
            raise DnsproxyError(
                f"the network plugin allows no other file, and has made {renamed.name} of ours"
            )

    def _is_used_by_containerd(self) -> bool:
        """Tell whether containerd may use our folder of plugins, which could also be an unused copy."""
        settings = NODE / "etc/containerd/config.toml"
        text = settings.read_text(errors="replace") if settings.exists() else ""
        values = re.findall(r"(?m)^[^#\n]*\bbin_dirs? *= *(\[[^]]*|.*)", text)
        named = re.findall(r"""["'](/[^"']*)""", " ".join(values))
        return not named or self.programs_on_node in map(Path, named)

    def _first_network(self) -> Path | None:
        for path in sorted(self.networks.glob("*")):
            is_network = path.suffix in (".conf", ".conflist", ".json")
            if is_network and path.name != NETWORK and not path.name.startswith("00-multus"):
                return path
        return None


def has_reported() -> bool:
    """Tell whether an agent has loaded its rules in this pod."""
    return os.path.exists(REPORT)  # noqa: PTH110 - raises nothing


def report(*, holds: bool, passing: Iterable[str] | None = None) -> None:
    """Say that the agent has loaded its rules, and whether a boot has to hold the pods.

    The pods in the namespaces `passing` need not wait. With None, the node keeps the list that it has.
    """
    text = "hold" if holds else "free"
    if holds and passing is not None:
        text += "\n" + "".join(f"{namespace}\n" for namespace in passing)
    if REPORT.parent.is_dir() and _reported() != text:  # Only a pod with the gate has that folder.
        replace_file(REPORT, text.encode(), 0o644)


def _reported() -> str:
    return REPORT.read_text() if REPORT.exists() else ""


def follow_agent(last_report: str) -> str:
    """Open the gate and decide on the next boot, if the agent has a new report. Return the one in effect."""
    # Only a change counts, because during an upgrade the former pod must not undo what the new one does.
    current = _reported()
    if current == last_report:
        return current
    OPENED.touch()
    order, has_list, namespaces = current.partition("\n")
    if order != "hold":
        withdraw()
    elif not has_list:
        WANTED.touch()
    else:
        try:
            replace_file(WANTED, namespaces.encode(), 0o644)
        except OSError:
            # The old list may have a namespace that has a policy now. An empty one fits on a full disk.
            WANTED.write_bytes(b"")
            return "hold\n"
    return current


def withdraw() -> None:
    """Have the plugin take itself out of the network when the next pod starts."""
    if WANTED.exists():
        WANTED.unlink(missing_ok=True)
