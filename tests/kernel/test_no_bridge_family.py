"""A kernel without CONFIG_NF_TABLES_BRIDGE. This one refuses the family AF_DECnet in the same way."""

import sys

import pytest
from helpers.patience import wait_for
from helpers.router.home import BY_BLUE, BY_UPSTREAM, PROXY, ask, connects, home, native

pytestmark = pytest.mark.kernel

DAEMON = """
from dnsproxy.nftables import messages
messages.FAMILIES["bridge"] = 12
from dnsproxy.cli.root import main
main()
"""


@pytest.mark.parametrize("has_bridge", [False, True])
def test_only_clients_behind_a_bridge_need_the_family(has_bridge):
    with home() as network:
        link = "br0" if has_bridge else network.app.name
        if not has_bridge:
            network.router.batch(["link delete br0"])
            network.router.address(link, f"{PROXY}/24")
        network.configure(native("app", "*.good.test:443"), firewall={"inside": [link]})
        command = sys.executable, "-c", DAEMON, "run", "-c", str(network.config)
        network.proxy = network.router.popen(*command, log=network.log)
        network.await_log("ready")
        if has_bridge:
            wait_for(
                lambda: "CONFIG_NF_TABLES_BRIDGE" in str(network.admin("GET", "/v1/status")), "the reason"
            )
            assert network.admin("GET", "/v1/status")["sets"]["state"] == "not enforcing"
        else:
            assert ask(network.app, "www.good.test", PROXY) == BY_UPSTREAM
            assert (connects(network.app, BY_UPSTREAM), connects(network.app, BY_BLUE)) == (True, False)
            assert network.admin("GET", "/v1/status")["sets"]["state"] == "enforcing"
        assert "bridge" not in network.router.run("nft", "list", "tables").stdout
