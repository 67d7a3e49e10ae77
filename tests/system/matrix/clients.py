"""The real clients. Starting one for a server gives a function of a kind and a name, which returns a Result.

Our small programs read lines such as `ip example.com` or `MX example.com`. They answer each with one line of
words such as `address=192.0.2.1`, whose keys are the fields of a Result.
"""

import http.client
import re
import socket
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import NamedTuple

from helpers.patience import PATIENCE, wait_for
from system.box import require, run
from system.cache import cached
from system.matrix.cases import SEARCH_LIST, SHAPES, SIGNED
from system.matrix.servers import dnsmasq, resolved

HERE = Path(__file__).parent


class Result(NamedTuple):
    address: frozenset = frozenset()
    additional: frozenset = frozenset()  # addresses in that section
    data: frozenset = frozenset()  # of other records
    name: frozenset = frozenset()  # the canonical one
    error: frozenset = frozenset()


def built(source, compiler, script):
    """Return the folder in which a script has compiled a source file, which is its `$0`."""
    require(compiler)
    inputs = (HERE / source).read_text(), script
    return cached("lookup", inputs, lambda folder: run("sh", "-c", script, HERE / source, cwd=folder))


def glibc():
    return [built("lookup.c", "gcc", 'gcc -o lookup "$0" -lresolv') / "lookup"]


def musl():
    return [built("lookup.c", "musl-gcc", 'musl-gcc -static -o lookup "$0"') / "lookup"]


def go():
    return [built("lookup.go", "go", 'CGO_ENABLED=0 GOCACHE="$PWD/cache" go build -o lookup "$0"') / "lookup"]


def c_ares():
    require("node")
    return ["node", HERE / "lookup.js"]


def jndi():
    classes = built("Lookup.java", "javac", 'javac -d . "$0"')
    return [
        "java",
        "-XX:TieredStopAtLevel=1",
        "-XX:+UseSerialGC",
        "-XX:-UsePerfData",
        "-cp",
        classes,
        "Lookup",
    ]


def stub(program, network, server, options="", cache=None):
    """Start a program that follows resolv.conf. `cache` is a forwarder between it and the server."""
    if cache:
        address = f"127.0.1.{next(network.numbers)}"
        network.serve(address, cache(network, address, server))
        server = address
    resolv_conf = network.file(f"""
        nameserver {server}
        search {" ".join(SEARCH_LIST)}
        options ndots:5 timeout:2 attempts:2 {options}
    """)
    process = network.converse(program(), resolv_conf)

    def look_up(kind, name):
        print(kind, name, file=process.stdin, flush=True)
        line = process.stdout.readline()
        assert line, f"{program.__name__} has ended"
        return Result(*(frozenset(re.findall(rf"{key}=(\S+)", line)) for key in Result._fields))

    return look_up


def nginx(network, server):
    """No address has a route, so nginx tries all of them at once, and lists them in a header."""
    address = f"127.0.1.{next(network.numbers)}"
    network.box.sh("mkdir -p /var/lib/nginx")
    settings = network.file(f"""
        daemon off; master_process off; pid /run/{address}; events {{}}
        http {{
          access_log off; resolver {server}; resolver_timeout 3s;
          server {{
            listen {address}:80;
            location / {{ proxy_pass http://$arg_name:9; add_header Tried $upstream_addr always; }}
          }}
        }}
    """)
    network.serve(address, ["nginx", "-e", "stderr", "-c", settings], port=80)

    def look_up(kind, name):
        with closing(http.client.HTTPConnection(address, timeout=PATIENCE)) as connection:
            connection.request("GET", f"/?name={name.rstrip('.')}")
            tried = connection.getresponse().getheader("Tried", "").replace(",", "").split()
        return Result(frozenset(peer.removesuffix(":9").strip("[]") for peer in tried))

    return look_up


def haproxy(network, server, scheme="", size=512):
    """Each lookup starts HAProxy, and lists the servers of its backend when all queries are answered."""

    def look_up(kind, name):
        address = f"127.0.1.{next(network.numbers)}"
        target = name.rstrip(".") + (":80" if kind == "ip" else "")
        settings = network.file(f"""
            global
              nbthread 1
              maxconn 9
              stats socket ipv4@{address}:80
            resolvers dns
              nameserver only {scheme}{server}:53
              accepted_payload_size {size}
              timeout resolve 200ms
              timeout retry 2s
            backend pods
              server-template slot 50 {target} resolvers dns resolve-prefer ipv4 init-addr none
        """)
        network.serve(address, ["haproxy", "-db", "-f", settings], port=80)
        state = wait_for(lambda: _settled_state(address), f"the lookups of HAProxy for {name}")
        network.kill(address)
        return Result(frozenset(re.findall(r" slot\d+ ([\da-f.:]{7,}) ", state)))

    return look_up


def _settled_state(address):
    with socket.create_connection((address, 80), PATIENCE) as link, link.makefile() as output:
        link.sendall(b"show resolvers dns; show servers state\n")
        state = output.read()
    counts = {key: int(value) for key, value in re.findall(r"(\w+): +(\d+)", state) if key != "update"}
    has_all_replies = 0 < counts.pop("sent") <= sum(counts.values())
    # It asks for the addresses of SRV targets in its next round.
    lacks_address = re.search(r" slot\d+ - .* [\w.]+example \d+ _", state)
    return state if has_all_replies and not lacks_address else None


def delv(network, server):
    require("delv")
    key = (network.folder / "anchor").read_text().split(maxsplit=6)[-1].strip()
    anchors = network.file(f'trust-anchors {{ {SIGNED} static-key 257 3 13 "{key}"; }};')

    def look_up(kind, name):
        output = network.box.sh(f"delv @{server} -a '{anchors}' +root={SIGNED} {name} 2>&1")
        return Result(
            address=frozenset(re.findall(r"IN\sA\s(\S+)", output)),
            data=frozenset(re.findall("fully validated", output)),
            error=frozenset(re.findall("failed: .*", output)),
        )

    return look_up


def shapes_of(*kinds):
    return [title for title, shape in SHAPES.items() if shape.kind in kinds]


class Client(NamedTuple):
    start: object  # a function of the network and a server's address
    shapes: object = tuple(SHAPES)
    can_search: bool = True
    follows_targets: bool = False  # It looks up the hosts of SRV records if the answer lacks their addresses.


CLIENTS = {
    "glibc": Client(partial(stub, glibc)),
    "glibc edns0": Client(partial(stub, glibc, options="edns0 trust-ad")),
    "glibc use-vc": Client(partial(stub, glibc, options="use-vc")),
    "musl": Client(partial(stub, musl), shapes_of("ip", "SRV", "MX", "PTR")),
    "Go": Client(partial(stub, go), shapes_of("ip", "SRV", "MX", "TXT")),
    "c-ares": Client(partial(stub, c_ares), shapes_of("ip", "SRV", "MX", "TXT", "PTR"), can_search=False),
    "JNDI": Client(partial(stub, jndi), shapes_of("ip", "SRV", "MX"), can_search=False),
    "nginx": Client(nginx, shapes_of("ip"), can_search=False),
    "glibc via resolved": Client(partial(stub, glibc, options="edns0 trust-ad", cache=resolved)),
    "glibc via dnsmasq": Client(partial(stub, glibc, cache=dnsmasq)),
    "musl via dnsmasq": Client(partial(stub, musl, cache=dnsmasq), shapes_of("ip")),
    # These need a process for each lookup, so they get only a few shapes.
    "HAProxy": Client(haproxy, ["12 A", "3 SRV"], can_search=False, follows_targets=True),
    "HAProxy TCP": Client(
        partial(haproxy, scheme="tcp@", size=65_535), ["30 SRV"], can_search=False, follows_targets=True
    ),
    "delv": Client(delv, ["signed chain", "signed NXDOMAIN"], can_search=False),
}
