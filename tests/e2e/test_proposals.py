"""What `why` proposes for a file works when it is pasted there."""

import pytest
from helpers.router.sites import POLICY, open_connection, site

pytestmark = pytest.mark.kernel

WWW, PRIVATE = "198.51.100.1", "10.9.9.9"
BLOCK_LIST = POLICY.partition("  allow")[0] + '  allow:\n  - "*.open.test:443/TCP"\n'


@pytest.fixture(scope="module")
def gateway():
    with site() as made:
        made.write(BLOCK_LIST, firewall={"inside": ["client", "other"]})
        made.amend(policy={"follow_cnames": False})  # so that the target of a CNAME needs a proposal
        made.world.address("router", f"{PRIVATE}/32")
        made.router.route(f"{PRIVATE}/32", "192.0.2.53")
        made.nsd({"open.test": f"inside A {PRIVATE}\nalias CNAME cdn.far.test.", "far.test": f"* A {WWW}"})
        options = "-kRhz", "--pid-file", "--conf-file=/dev/null", "--listen-address=192.0.2.53", "--port=5353"
        made.world.popen("dnsmasq", *options, f"--address=/corp.open.test/{WWW}")
        with made.serve():
            made.start()
            yield made


def reaches(gateway, name):
    answer = gateway.client.run("dig", "@10.1.0.1", "+short", "+time=10", name).stdout.split()
    try:
        open_connection(gateway.client, answer[-1]).close()
    except (IndexError, OSError):
        return False
    return True


def proposal(gateway, name):
    return gateway.admin("GET", f"/v1/why?endpoint=client&target={name}")["advice"]


def save(gateway, path, text):
    path.write_text(text)
    gateway.admin("POST", "/v1/reload")


@pytest.mark.parametrize(
    ("key", "asked"), [("cidrs", ["inside.open.test"]), ("cnames", ["alias.open.test", "cdn.far.test"])]
)
def test_an_entry(gateway, key, asked):
    assert not all(reaches(gateway, name) for name in asked)
    line = proposal(gateway, asked[0])
    assert key in line
    save(gateway, gateway.policies / "policy.yaml", f"{BLOCK_LIST}  {line}\n")
    assert all(reaches(gateway, name) for name in asked)


def test_a_namespace(gateway):
    stray = BLOCK_LIST.replace(" {name: test}", "\n  name: stray\n  namespace: shop").replace(
        "*.open", "www.far"
    )
    save(gateway, gateway.policies / "stray.yaml", stray)
    assert not reaches(gateway, "www.far.test")
    save(
        gateway,
        gateway.policies / "stray.yaml",
        stray.replace("namespace: shop", proposal(gateway, "www.far.test")),
    )
    assert reaches(gateway, "www.far.test")


def test_a_route_to_another_server(gateway):
    assert not reaches(gateway, "corp.open.test")
    line = proposal(gateway, "corp.open.test").replace("SERVER", '"192.0.2.53:5353"')
    save(gateway, gateway.config, gateway.config.read_text().replace("upstream:\n", f"upstream:\n  {line}\n"))
    assert reaches(gateway, "corp.open.test")
