"""`dnsproxy demo`: the product at work, step by step, in network namespaces of its own.

Every command that is shown has run, with the output that is shown. Every sentence with a tick has been
checked; the first that is not true ends the demonstration with exit code 1.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import dnsproxy
from dnsproxy.demo.lab import Lab, as_root, require, wait_for, wait_until_local
from dnsproxy.errors import DnsproxyError

if TYPE_CHECKING:
    import subprocess

    from dnsproxy.demo.lab import Namespace

INTRODUCTION = """\
This demo runs in an isolated, temporary network. Nothing outside it is changed.

   tv     10.1.0.20, fd00:1::20 --+
                                  +-- lan  router: dnsproxy -- internet: a name server and web servers
   phone  10.1.0.30, fd00:1::30 --+"""

TV, TV_MAC = "10.1.0.20", "02:00:00:00:00:20"
VIDEO, ADS = "198.51.100.10", "203.0.113.66"
ADS6, ANOTHER = "2001:db8:2::66", "fd00:1::99"

ZONE = f"""\
$ORIGIN demo.test.
$TTL 60
@         SOA   ns.demo.test. hostmaster.demo.test. ( 1 3600 600 86400 30 )
video     A     {VIDEO}
pictures  A     198.51.100.11
login     A     198.51.100.12
update    A     198.51.100.13
ads       A     {ADS}
"""

SETTINGS = """\
listen: ["10.1.0.1:53"]               # the address of this router
upstream: {servers: [192.0.2.53]}     # the server that answers
firewall: {inside: [lan]}             # the interface of the clients

# Only for this demo: documentation addresses are treated as public, and no state is saved.
policy: {private: [198.51.100.0/24, 203.0.113.0/24]}
state: {directory: null}
admin: {socket: admin.sock}
log: {format: text}
"""

POLICY = f"""\
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {{name: television, labels: {{app: television}}}}
spec: {{macs: ["{TV_MAC}"]}}
---
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {{name: everybody}}           # the others have no policy, so they are unrestricted
spec: {{addresses: [0.0.0.0/0, "::/0"]}}
---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {{name: television}}
spec:
  endpointSelector: {{matchLabels: {{app: television}}}}
  allow: [video.demo.test, pictures.demo.test, login.demo.test, update.demo.test]
"""

_BOOT_FILES = "/var/lib/dnsproxy-boot"
_WAIT = 60.0  # seconds until a step has failed; a small or busy machine is slow
CURL_REFUSED = 7  # curl: could not connect


class Walk:
    """The network, and the commands that run in it. They run in the lab's directory."""

    def __init__(self, lab: Lab) -> None:
        self.directory = lab.directory
        self.tv, self.phone, self.router, self.internet = map(
            lab.namespace, ("tv", "phone", "router", "internet")
        )
        self._steps = 0
        self._link(lab)
        self._write()

    def _link(self, lab: Lab) -> None:
        self.router.batch(["link add lan type bridge", "link set lan up"])
        self.router.address("lan", "10.1.0.1/24", "fd00:1::1/64")
        for client, last in ((self.tv, 20), (self.phone, 30)):
            lab.link(client, self.router, [f"10.1.0.{last}/24", f"fd00:1::{last}/64"], [])
            client.run("ip", "link", "set", "router", "address", f"02:00:00:00:00:{last}")
            self.router.run("ip", "link", "set", client.name, "master", "lan")
            client.route("default", "10.1.0.1")
            client.route("default", "fd00:1::1")
            client.resolver("10.1.0.1")
        servers = ["192.0.2.53/24", "2001:db8:2::53/64", f"{ADS6}/64"]
        lab.link(self.internet, self.router, servers, ["192.0.2.1/24", "2001:db8:2::1/64"])
        for network in ("198.51.100.0/24", "203.0.113.0/24"):
            self.internet.run("ip", "route", "add", "local", network, "dev", "lo")
            self.router.route(network, "192.0.2.53")
        self.internet.route("default", "192.0.2.1")
        self.internet.route("default", "2001:db8:2::1")
        self.router.forward()

    def _write(self) -> None:
        package = shlex.quote(str(Path(dnsproxy.__file__).parent.parent))
        command = f'PYTHONPATH={package} exec {shlex.quote(sys.executable)} -m dnsproxy "$@"'
        for name, text in {
            "bin/dnsproxy": f"#!/bin/sh\n{command}\n",
            "demo.zone": ZONE,
            "dnsproxy.yaml": SETTINGS,
            "policies.d/television.yaml": POLICY,
            "web/index.html": "hello\n",
            "web/film": "",
        }.items():
            path = self.directory / name
            path.parent.mkdir(exist_ok=True)
            path.write_text(text)
        (self.directory / "bin/dnsproxy").chmod(0o755)
        os.truncate(self.directory / "web/film", 1 << 30)  # takes no place on the disk

    def step(self, title: str) -> None:
        """Begin a step."""
        self._steps += 1
        _say("", bold(f"{self._steps}. {title}"))

    def run(self, ns: Namespace, line: str) -> subprocess.CompletedProcess[str]:
        """Run a line of shell in a namespace, and show it with its output."""
        _say(f"   {ns.name}$ {bold(line)}")
        done = ns.run(*self._shell(line), check=False)
        printed = (done.stdout + done.stderr).expandtabs(4)
        _say(*(f"   {each}" for each in printed.splitlines() if each.strip()))
        return done

    def field(self, line: str, key: str) -> object:
        """Run a command of dnsproxy on the router without showing it, and return a field of its JSON."""
        done = self.router.run(*self._shell(f"{line} -o json"), check=False)
        return json.loads(done.stdout or "{}").get(key)

    def start(self, ns: Namespace, line: str, log: str) -> subprocess.Popen[str]:
        """Run a line of shell in the background, and show it."""
        _say(f"   {ns.name}$ {bold(line)} &")
        return ns.popen(*self._shell(f"exec {line}"), log=self.directory / log)

    def _shell(self, line: str) -> tuple[str, ...]:
        place = f"cd {shlex.quote(str(self.directory))} && export DNSPROXY_CONFIG=dnsproxy.yaml"
        return "sh", "-c", f'{place} PATH="$PWD/bin:$PATH" && {line}'

    def expect(self, holds: object, sentence: str) -> None:
        """Show a sentence if it is true; DnsproxyError otherwise."""
        if not holds:
            raise DnsproxyError(f"the demo failed at step {self._steps}; expected: {sentence}")
        _say(_green(f"   \N{CHECK MARK} {sentence}"))


def main() -> int:
    """Show everything and return the exit code. Needs root, or a kernel that lets users make namespaces."""
    as_root([sys.executable, "-m", "dnsproxy", "demo"])
    require("unshare", "nsenter", "ip", "nft", "dig", "curl")
    before = signal.signal(signal.SIGTERM, _stop)
    try:
        _say(INTRODUCTION)
        with Lab() as lab:
            _walk(Walk(lab))
    except KeyboardInterrupt:
        _say("", "Stopped. The demo network has been removed.")
        return 128 + signal.SIGINT
    finally:
        signal.signal(signal.SIGTERM, before)
    _say("", "Done. The demo network has been removed.")
    return 0


def _stop(number: int, frame: object) -> None:  # noqa: ARG001 - a signal handler's arguments
    sys.exit(128 + number)


def _walk(walk: Walk) -> None:
    _start_servers(walk)
    for step in (_start, _phone, _allowed, _denied, _another_address, _flushed, _revoked):
        step(walk)


def _start_servers(walk: Walk) -> None:
    """Start a name server and a web server, and wait until they answer."""
    name_server = sys.executable, "-m", "dnsproxy.proxy.transport.zone", str(walk.directory / "demo.zone")
    walk.internet.popen(*name_server, "--listen", "192.0.2.53:53", log=walk.directory / "queries.log")
    pages = str(walk.directory / "web")
    walk.internet.popen(sys.executable, "-m", "http.server", "--bind", "::", "--directory", pages, "80")
    for line in (f"curl -s {VIDEO}", f"curl -s [{ADS6}]", "dig @192.0.2.53 video.demo.test"):
        command = line.split()
        wait_for(lambda: walk.router.run(*command, check=False).returncode == 0, _WAIT, line)  # noqa: B023 - called here


def _start(walk: Walk) -> None:
    walk.step("On the router: three settings, and a policy for the television")
    walk.run(walk.router, "head -3 dnsproxy.yaml; cat policies.d/television.yaml")
    if Path(_BOOT_FILES).is_dir():  # The demo must restrict, even after `dnsproxy firewall off --all`.
        walk.router.run("mount", "-t", "tmpfs", "tmpfs", _BOOT_FILES)
    proxy = walk.start(walk.router, "dnsproxy run", "dnsproxy.log")
    log = walk.directory / "dnsproxy.log"
    wait_for(lambda: re.search(r"\bready\b", log.read_text()) or proxy.poll() is not None, _WAIT, "the proxy")
    if proxy.poll() is not None:
        raise DnsproxyError(f"the proxy exited with code {proxy.returncode}:\n{log.read_text()}")
    walk.run(walk.router, "dnsproxy status | head -1")
    state = walk.field("dnsproxy status", "state")
    walk.expect(state == "enforcing", "dnsproxy has created all firewall rules itself")


def _phone(walk: Walk) -> None:
    walk.step("The phone is not affected")
    done = walk.run(walk.phone, "curl -sS http://ads.demo.test/")
    walk.expect(done.stdout == "hello\n", "a client without a policy reaches everything")


def _allowed(walk: Walk) -> None:
    walk.step("The television reaches its four names")
    done = walk.run(walk.tv, f"curl -sS http://{VIDEO}/")
    walk.expect(done.returncode == CURL_REFUSED, "blocked: it has not yet looked up a name with this address")
    done = walk.run(walk.tv, "curl -sS http://video.demo.test/")
    walk.expect(done.stdout == "hello\n", "allowed: the DNS answer opened the address")


def _denied(walk: Walk) -> None:
    walk.step("Every other name is denied, whichever DNS server it asks")
    for server in ("", "@192.0.2.53 "):
        done = walk.run(walk.tv, f"dig {server}ads.demo.test | grep status")
        walk.expect("status: NXDOMAIN" in done.stdout, "denied")
    done = walk.run(walk.tv, f"curl -sS http://{ADS}/")
    walk.expect(done.returncode == CURL_REFUSED, "connecting directly to the address is blocked too")
    walk.run(walk.router, "dnsproxy why ads.demo.test | head -2")
    entry = walk.field("dnsproxy why ads.demo.test", "entry")
    walk.expect(entry, "one command shows the reason, and the line that would allow it")


def _another_address(walk: Walk) -> None:
    walk.step("With another address it is still the television")
    walk.run(walk.tv, f"ip address add {ANOTHER}/64 dev router")
    walk.tv.call(lambda: wait_until_local(ANOTHER))
    done = walk.run(walk.tv, f"curl -sS --interface {ANOTHER} http://[{ADS6}]/")
    walk.expect(done.returncode == CURL_REFUSED, "its policy follows its MAC address")


def _flushed(walk: Walk) -> None:
    walk.step("Somebody removes all firewall rules")
    walk.run(walk.router, "nft flush ruleset")
    listed = ("nft", "list", "chain", "inet", "dnsproxy", "dnsproxy/forward")
    wait_for(lambda: walk.router.run(*listed, check=False).returncode == 0, _WAIT, "the rules")
    done = walk.run(walk.tv, f"curl -sS http://{ADS}/")
    walk.expect(done.returncode == CURL_REFUSED, "dnsproxy has restored its rules")


def _revoked(walk: Walk) -> None:
    walk.step("A name is removed from the policy while the television uses it")
    # After the reset, curl first reads all that has arrived. At a lower rate this takes many seconds.
    film = walk.start(walk.tv, "curl -sS --limit-rate 20M -o film http://video.demo.test/film", "film.log")
    wait_for((walk.directory / "film").exists, _WAIT, "the film")
    walk.run(walk.router, "sed -i s/video.demo.test,// policies.d/television.yaml && dnsproxy reload")
    wait_for(lambda: film.poll() is not None, _WAIT, "the end of the film")
    done = walk.run(walk.tv, "cat film.log")
    walk.expect("reset by peer" in done.stdout, "the running download was stopped too")


def _say(*lines: str) -> None:
    for line in lines:
        print(line, flush=True)


def bold(text: str) -> str:
    """Return the text in bold, where there is a terminal."""
    return _styled("1", text)


def _green(text: str) -> str:
    return _styled("32", text)


def _styled(code: str, text: str) -> str:
    """Return the text as it is where there is no terminal, or where it wants no colours (no-color.org)."""
    plain = not sys.stdout.isatty() or "NO_COLOR" in os.environ
    return text if plain else f"\033[{code}m{text}\033[0m"
