"""The router of a site as a host whose own rules use our sets, with the files that `init sets` writes."""

from pathlib import Path

from dnsproxy.install import sets_setup, setups
from helpers.router import sites

NAMED, BARE, OTHER, BARE6 = "198.51.100.1", "198.51.100.2", "198.51.100.3", "2001:db8:53::53"
SERVER = "192.0.2.53"
RULES = setups.fill("dnsproxy-rules.nft", mark=53)
SETS = (Path(__file__).parents[3] / "config/host/sets.nft").read_text()
AUDIT = setups.fill("sets-policy.yaml", sets='["4#inet#allowlist#allowed4", "6#inet#allowlist#allowed6"]')
ENFORCED = AUDIT.replace("  mode: audit\n", "").replace("allow: []", "allow: [www.example.com]")


def start(host, policy, rules=SETS, inside=()):
    listen, upstream = ["127.0.0.1:53", "[::1]:53", "10.1.0.1:53"], sites.asking_the_proxy(host)
    host.write(policy, listen=listen, upstream=upstream, firewall={"inside": list(inside)})
    host.amend(sets={"with_ports": sorted(sets_setup.SETS)})
    load(host, rules)
    host.start()


def load(host, rules):
    host.router.run("nft", "-f", "-", stdin=rules)


def run(host, *words):
    return host.dnsproxy(*words, "--config", host.config, check=False).stdout
