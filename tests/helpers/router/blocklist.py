"""The daemon of the README's first screen, beside another program that reloads a large set."""

import shutil
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from ipaddress import ip_address
from pathlib import Path

import dns.message
import dns.query

from dnsproxy.namemanager.elements import SetSpec
from dnsproxy.nftables import messages, packing
from dnsproxy.nftables.connection import Connection
from helpers.patience import PATIENCE

SAMPLE = Path(__file__).parents[3] / "config/host"
ALLOWED = SetSpec("inet", "allowlist", "allowed4", 4, ports=False, ours=False)
NAMES = {f"n{number}.wikipedia.org": ip_address("93.184.0.1") + 2 * number for number in range(2000)}


def blocklist(size):
    """Return the input of `nft -f` that flushes a set and fills it again."""
    addresses = ",\n".join(str(ip_address("30.0.0.0") + 8 * number) for number in range(size))
    return (
        "table inet block { set bad { type ipv4_addr; }; }\n"
        f"flush set inet block bad\nadd element inet block bad {{ {addresses} }}\n"
    )


def load(site, rules):
    file = site.directory / "loaded.nft"
    file.write_text(rules)
    site.router.run("nft", "-f", str(file), timeout=10 * PATIENCE)


def install_sample(site):
    """Put config/host on a site's router, with the site's server and folders."""
    site.nsd({"wikipedia.org": "\n".join(f"{name}. 3600 A {address}" for name, address in NAMES.items())})
    shutil.copytree(SAMPLE, site.directory, dirs_exist_ok=True)
    site.amend(
        upstream={"servers": ["192.0.2.53"]},
        state={"directory": "state"},
        admin={"socket": "admin.sock"},
        log={"format": "json"},
    )
    load(site, (SAMPLE / "sets.nft").read_text())


def is_allowed(connection, address):
    """Ask the kernel whether the set matches an address. Unlike `nft`, this waits for no transaction."""
    return bool(connection.find([packing.get_element(ALLOWED, address.packed)], messages.read_boundaries))


def look_up(site, connection, name):
    """Return the seconds that a lookup took. It has to succeed, and its address has to be in the set."""
    with site.router.call(lambda: socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)) as sock:
        reply = dns.query.udp(dns.message.make_query(name, "A"), "127.0.0.1", PATIENCE, sock=sock)
    assert is_allowed(connection, NAMES[name]), reply
    assert [record.address for records in reply.answer for record in records] == [str(NAMES[name])], reply
    return reply.time


def waits_during(site, action, names):
    """Look up about twenty new names a second while `action` runs. Return the seconds that each took."""
    waits = []
    with closing(site.router.call(Connection)) as connection, ThreadPoolExecutor() as pool:
        running = pool.submit(action)
        while not running.done():
            waits.append(look_up(site, connection, next(names)))
            time.sleep(0.05)
        running.result()
    return waits
