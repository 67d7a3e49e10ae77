"""What `learn` and `why` make of ordinary programs on a host. All tests share one daemon."""

import pytest
from firewall_world import again, ask, connected
from patience import wait_for
from unit_site import ADDRESS, ALICE, WEB, change, command, look_up, start, udp_socket, unit_site

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]

AUDIT = {"allow": [], "mode": "audit"}
FREE = {"allow": None}


@pytest.fixture(scope="module")
def shared_site(tmp_path_factory):
    with unit_site(tmp_path_factory.mktemp("groups"), host=True, started=False, defaults="0.5.0") as made:
        start(made)
        made.await_refusal_log()
        yield made


@pytest.fixture
def place(shared_site):
    yield shared_site
    for path in shared_site.policies.glob("learned*"):
        path.unlink()
    change(shared_site)


def await_connections(place, endpoint, address, count=1):
    def rows():
        found = [
            row
            for row in place.admin("GET", f"/v1/seen?endpoint={endpoint}")
            if row.get("address") == address
        ]
        return found if len(found) >= count else None

    return wait_for(rows, f"the connections to {address}")


def test_a_service_with_a_fixed_port_keeps_its_flow_from_before_it_was_a_unit(place):
    def exchange(program):
        with udp_socket(program) as sock:
            sock.settimeout(5)
            sock.bind(("", 5060))
            sock.connect((look_up(program, "nobody.test"), 443))
            return {again(sock) for _ in range(10)}

    change(place, host=AUDIT, web=AUDIT)
    assert [exchange(place.router), exchange(place.web)] == [{"world"}, {"world"}]
    (row,) = await_connections(place, WEB, ADDRESS["nobody"][4])
    assert row["count"] == 1
    assert '"nobody.test:443/UDP"' in command(place, "learn", WEB, "--apply").stdout
    assert exchange(place.web) == {"world"}
    assert ask(place.web, ADDRESS["job"][4], "udp", 443) == "refused"
    # The flow has no label, so only this note keeps its address open after the lease.
    assert ADDRESS["nobody"][4] in place.elements("dnsproxy/used4")


@pytest.mark.parametrize(("endpoint", "program"), [(ALICE, "alice"), ("host", "router")])
def test_a_connection_from_before_the_audit_is_learned_and_goes_on(place, endpoint, program):
    program, address = getattr(place, program), "198.51.100.77"
    change(place, **{endpoint: FREE})
    with connected(program, address, port=443) as connection:
        change(place, **{endpoint: AUDIT})
        assert again(connection) == "world"
        await_connections(place, endpoint, address)
        command(place, "learn", endpoint, "--apply")
        assert (again(connection), ask(program, "198.51.100.78", port=443)) == ("world", "refused")
