"""A router whose daemon starts before its DNS server or its API server is there."""

import json
import socket

import dns.message
import pytest
from helpers.commands.program import Program
from helpers.patience import PATIENCE, wait_for
from helpers.router.gateway import WWW, ZONES, command
from helpers.router.sites import ask_admin, site

pytestmark = pytest.mark.kernel


@pytest.fixture
def gateway():
    with site() as made:
        yield made


def test_a_query_right_after_the_lease_is_answered(gateway):
    file = gateway.directory / "leased.conf"
    gateway.write(upstream={"resolv_conf": str(file)}, firewall={"inside": ["client"]})
    gateway.nsd(ZONES)
    gateway.start()
    with gateway.client.call(lambda: socket.socket(type=socket.SOCK_DGRAM)) as client:
        client.settimeout(PATIENCE)
        client.sendto(dns.message.make_query("www.open.test", "A").to_wire(), ("10.1.0.1", 53))
        file.write_text("nameserver 192.0.2.53\n")
        assert dns.message.from_wire(client.recv(512)).answer[0][0].address == WWW


def test_an_agent_says_which_lists_it_waits_for(gateway):
    kubeconfig = {
        "current-context": "test",
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "clusters": [{"name": "test", "cluster": {"server": "https://127.0.0.1:6443"}}],
        "users": [{"name": "test", "user": {}}],
    }
    file, admin = gateway.directory / "kubeconfig", gateway.directory / "waiting.sock"
    file.write_text(json.dumps(kubeconfig))
    gateway.write(kubernetes={"kubeconfig": str(file), "node": "one"}, admin={"socket": str(admin)})
    agent = Program(
        "run", "--take-over", "-c", gateway.config, error=gateway.log, namespace=gateway.router.pid
    )
    try:
        wait_for(admin.exists, "the admin socket")
        code, answer = ask_admin(admin, "GET", "/readyz")
        assert code == 503
        for words in "waiting for the API server to list", "pods", "127.0.0.1:6443":
            assert words in answer["failing"][0]["reason"]
        shown = command(gateway, "status", check=False)
        assert (shown.returncode, "waiting for the API server" in shown.stdout) == (1, True)
        assert "still starting" in command(gateway, "endpoints", "list", check=False).stderr
    finally:
        agent.terminate()
    assert agent.wait(PATIENCE) == 0
    assert not admin.exists()
