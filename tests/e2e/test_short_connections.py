"""Short connections keep their address in a set of the user's, with the real daemon and real traffic."""

import time

import pytest
from helpers.patience import PATIENCE, wait_for
from helpers.router import sites

pytestmark = pytest.mark.kernel

USED, IDLE = "198.51.100.10", "198.51.100.11"
GRACE = 2
RULES = """
table ip mine {
  set pool { type ipv4_addr; }
  chain forward { type filter hook forward priority 0; ct state new ip daddr != @pool reject; }
}
"""
POLICY = sites.POLICY.partition("  allow:")[0] + '  mode: sets\n  set: "ip#mine#pool"\n  allow: [pool.test]\n'
QUICK_SCANS = "from dnsproxy.namemanager import tracker; tracker.SCAN_PAUSE, tracker.SCAN_SHARE = 0.1, 1"


@pytest.mark.parametrize("firewall", [{}, {"inside": ["client"]}], ids=["alone", "beside our firewall"])
def test_a_connection_in_time_wait_keeps_its_address(firewall):
    with sites.site() as site, site.serve() as server:
        site.nsd({"test": f"pool 1 A {USED}\npool 1 A {IDLE}"})
        site.router.run("nft", "-f", "-", stdin=RULES)
        cache = {"minimum_ttl": 0, "renew": False}
        site.write(POLICY, firewall=firewall, cache=cache, zombies={"grace": GRACE})
        site.start(patch=QUICK_SCANS)
        site.client.run("dig", "@10.1.0.1", "pool.test")
        server.settimeout(PATIENCE)
        sites.open_connection(site.client, USED).close()
        server.accept()[0].close()
        site.wait_for_collected(lambda: len(site.zombies()) == 2, "the end of the leases")

        # From here on, only the extra scans can keep the address.
        site.look(2)
        grace_ends = time.monotonic() + GRACE
        wait_for(lambda: time.monotonic() > grace_ends, "the end of the grace")
        if firewall:  # It closes no address before a pass has read the notes of use.
            site.look()
        site.wait_for_collected(lambda: IDLE not in site.zombies(), "the idle address to close")
        assert list(site.zombies()) == [USED]
        sites.open_connection(site.client, USED).close()
