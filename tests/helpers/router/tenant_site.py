"""A site with a tenant and a bystander, and the checks that a huge policy of the tenant has to pass."""

from contextlib import contextmanager
from itertools import count

from helpers.policies.huge_policies import PORTS, add_routes, write_policy
from helpers.router.probes import connects, long_connection, repeating, resolve, serving
from helpers.router.sites import site

WWW, FORBIDDEN = "198.51.100.1", "198.51.100.2"
NEW_ADDRESSES = [f"198.51.{third}.{last}" for third in (101, 102, 103) for last in range(1, 255)]
RECORDS = [f"www A {WWW}", *(f"*.n{number} A {address}" for number, address in enumerate(NEW_ADDRESSES))]


@contextmanager
def tenant_site():
    """A site whose `client` is the tenant, and whose `other` is the bystander."""
    with site() as made, serving(made, PORTS):
        add_routes(made)
        made.nsd({"open.test": "\n".join(RECORDS)})
        made.write(firewall={"inside": ["client", "other"]})
        (made.policies / "endpoints.yaml").unlink()
        write_policy(made, "bystander", ["**.open.test"], addresses=["10.2.0.5"])
        write_tenant(made, [])
        yield made


def write_tenant(gateway, entries):
    write_policy(gateway, "tenant", entries, addresses=["10.1.0.5", "fd00:1::5"])


@contextmanager
def bystander_connecting(gateway):
    assert resolve(gateway.other, "10.2.0.1", "www.open.test") == WWW
    with long_connection(gateway, gateway.other, WWW, 22) as exchange:

        def check():
            exchange()
            assert connects(gateway.other, WWW)
            assert not connects(gateway.other, FORBIDDEN)

        with repeating(check):
            yield
        check()


def bystander_asking_for_new_names(gateway):
    serials = count()

    def check():
        lap, number = divmod(next(serials), len(NEW_ADDRESSES))
        name = f"lap{lap}.n{number}.open.test"
        answer = resolve(gateway.other, "10.2.0.1", name, give_up=lambda: gateway.proxy.poll() is not None)
        assert answer == NEW_ADDRESSES[number], gateway.log.read_text()
        assert connects(gateway.other, answer)

    return repeating(check)


def reached(namespace, policy):
    return [destination for destination in policy.opened + policy.closed if connects(namespace, *destination)]


def assert_enforced(gateway, policy):
    assert reached(gateway.client, policy) == policy.opened, gateway.log.read_text()
    assert not connects(gateway.other, *policy.opened[0])
    assert gateway.dnsproxy("status", "--config", gateway.config).stdout.split()[1] == "ENFORCING:"


def assert_comes_and_goes_by_reloads(gateway, policy):
    gateway.start()
    with bystander_connecting(gateway), bystander_asking_for_new_names(gateway):
        write_tenant(gateway, policy.entries)
        gateway.admin("POST", "/v1/reload")
        assert_enforced(gateway, policy)
        write_tenant(gateway, [])
        gateway.admin("POST", "/v1/reload")
        assert reached(gateway.client, policy) == []


def assert_enforced_from_the_start_and_over_a_restart(gateway, policy):
    write_tenant(gateway, policy.entries)
    assert reached(gateway.client, policy) == policy.opened + policy.closed
    gateway.start()
    assert_enforced(gateway, policy)
    with bystander_connecting(gateway):
        assert gateway.stop() == 0
        gateway.start()
        with bystander_asking_for_new_names(gateway):
            assert_enforced(gateway, policy)
