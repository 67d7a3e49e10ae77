"""Endpoints with `macs` on a bridge, while devices join and addresses change hands."""

import pytest
from home import BY_RED, BY_UPSTREAM, PROXY, ask, connects, document, home, native

pytestmark = pytest.mark.kernel

MACS = {"app": "02:00:00:00:00:11", "guest": "02:00:00:00:00:12"}


@pytest.fixture
def network():
    with home() as made:
        made.configure(native("app", "*.app.test:443") + native("guest", "*.guest.test:443"))
        for name, mac in MACS.items():
            getattr(made, name).batch([f"link set router address {mac}"])
        endpoints = [document("Endpoint", name, macs=[mac]) for name, mac in MACS.items()]
        endpoints.append(document("Endpoint", "everybody", addresses=["0.0.0.0/0", "::/0"]))
        (made.policies / "endpoints.yaml").write_text("".join(endpoints))
        made.start()
        yield made


def test_a_device_that_joins_the_bridge_disturbs_nobody(network):
    for number in range(3):
        network.pihole.batch([f"link set router address 02:00:00:00:01:0{number}"])
        assert ask(network.pihole, "any.test", PROXY) == BY_UPSTREAM
        network.admin("POST", "/v1/sets/resync")

        assert ask(network.app, f"www{number}.app.test", PROXY) == BY_UPSTREAM
        assert connects(network.app, BY_UPSTREAM)
        assert not connects(network.app, BY_RED)
    assert network.admin("GET", "/v1/status")["state"] == "enforcing"
    assert "Traceback" not in network.log.read_text()
