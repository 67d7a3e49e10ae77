"""What `learn` and `why` make of ordinary programs on a host. All tests share one daemon."""

import re
import shlex

import pytest
import yaml
from helpers import needs
from helpers.patience import wait_for
from helpers.router.firewall_world import again, ask, connected
from helpers.router.unit_site import (
    ADDRESS,
    ALICE,
    JOB,
    SERVER,
    WEB,
    change,
    command,
    look_up,
    start,
    udp_socket,
    unit_site,
)

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]

AUDIT = {"allow": [], "mode": "audit"}
FREE = {"allow": None}
NAS, LISTED, MOVED = "10.77.0.9", "198.51.100.60", "198.51.100.61"
HOSTS = f"127.0.0.1 localhost\n{NAS} nas.home.test nas\n{LISTED} listed.test\n198.51.100.62 unwanted.test\n"
VSFTPD = """listen=YES
run_as_launching_user=YES
anonymous_enable=YES
write_enable=YES
anon_upload_enable=YES
seccomp_sandbox=NO
"""


@pytest.fixture(scope="module")
def shared_site(tmp_path_factory):
    with unit_site(tmp_path_factory.mktemp("groups"), host=True, started=False) as made:
        made.hosts = made.directory / "hosts"
        made.hosts.write_text(HOSTS)
        made.router.run("mount", "--bind", str(made.hosts), "/etc/hosts")
        made.world.run("ip", "address", "add", f"{NAS}/32", "dev", "lo")
        made.router.route(f"{NAS}/32", SERVER)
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


@pytest.mark.parametrize("owner", ["web", "job", "alice"])
def test_the_hosts_policy_does_not_revoke_a_flow_that_a_unit_or_user_has_taken_over(place, owner):
    def is_revoked(port):
        marked = place.router.run("conntrack", "-L", "--mark", "0x20000000/0x20000000").stdout
        return f"sport={port} " in marked

    address = "198.51.100.79"
    allowed = {owner: {"allow": [f"{address}:443"]}}
    change(place, host=FREE, **allowed)
    with connected(place.router, address, "udp", 443) as former:
        assert again(former) == "world"
        source = former.getsockname()
    with udp_socket(getattr(place, owner)) as flow, connected(place.router, address, "udp", 443) as of_host:
        flow.settimeout(5)
        flow.bind(source)
        flow.sendto(b"hello", (address, 443))
        assert flow.recv(100).decode() == again(of_host) == "world"
        change(place, **allowed)
        wait_for(lambda: is_revoked(of_host.getsockname()[1]), "the end of the host's flow")
        assert not is_revoked(source[1])
        change(place)
        wait_for(lambda: is_revoked(source[1]), "the end of the flow with its rule")


def reaches(program, name):
    """Connect as a real program does, which reads /etc/hosts."""
    return program.run("bash", "-c", f"exec 3<>/dev/tcp/{name}/443", check=False).returncode == 0


def why(place, *words):
    return " ".join(command(place, "why", *words, check=False).stdout.split())


def restart(place, **settings):
    place.stop()
    place.amend(**settings)
    start(place)


def test_passive_ftp_gets_a_warning_whose_command_lets_the_next_upload_pass(place, tmp_path):
    def uploads(name, data_port):
        options = f"anon_root={tmp_path}\npasv_min_port={data_port}\npasv_max_port={data_port}\n"
        (tmp_path / "vsftpd.conf").write_text(VSFTPD + options)
        server = place.world.popen("vsftpd", str(tmp_path / "vsftpd.conf"))
        wait_for(lambda: place.world.run("ss", "-Hltn", "sport = 21").stdout, "the FTP server")
        place.web.run(
            "curl", "-4sm10", "--noproxy", "*", "-T", "/etc/hosts", f"ftp://web.test/{name}", check=False
        )
        server.kill()
        server.wait()
        return (tmp_path / name).exists()

    needs.programs("vsftpd", "curl")
    change(place, web=AUDIT)
    assert uploads("first", 30100)
    await_connections(place, WEB, ADDRESS["web"][4], 2)
    said = command(place, "learn", WEB, "--apply").stdout
    assert "web.test seems to choose a new port each time, as in passive FTP (30100/TCP)" in said
    assert "would be allowed now" not in said
    assert not uploads("second", 30200)
    command(place, *shlex.split(re.search("after --apply: dnsproxy (.*)", said)[1]))
    assert uploads("third", 30300)
    assert not reaches(place.web, ADDRESS["job"][4])
    assert "Warning" not in command(place, "learn", WEB).stdout


def test_an_empty_record_gets_a_warning_with_the_working_units(place):
    change(place, job=AUDIT | {"units": ["unattended-upgrades.service", f"{JOB}@.service"]}, host=FREE)
    said = command(place, "learn", JOB, "--apply").stdout
    assert "Warning: the audit has seen nothing" in said
    assert "dnsproxy init unit apt-daily-upgrade.service apt-daily.service" in said
    assert "would be allowed now" not in said
    assert [reaches(program, "job.test") for program in (place.job, place.router)] == [False, True]


@pytest.mark.parametrize(
    ("owner", "endpoint"), [("web", WEB), ("alice", ALICE), ("host", "host")], ids=["unit", "user", "host"]
)
def test_a_name_from_the_hosts_file_opens_as_an_answer_would(place, owner, endpoint):
    program = getattr(place, owner, place.router)
    change(place, **{owner: {"allow": ["*.test:443", "na*:443"], "deny": ["unwanted.test"]}})
    assert [reaches(program, name) for name in ("listed.test", "unwanted.test", "nas")] == [
        True,
        False,
        False,
    ]
    said = why(place, "listed.test:443", "-e", endpoint)
    assert "may connect" in said
    assert f"/etc/hosts has {LISTED} for listed.test" in said
    assert f'cidrs: ["{NAS}"]' in why(place, "nas:443", "-e", endpoint)
    change(place, **{owner: {"allow": ["nas:443"]}})  # An exact name without a dot needs no `cidrs`.
    assert reaches(program, "nas")


def test_a_name_from_the_hosts_file_is_learned_and_followed(place):
    def is_closed(address):
        place.router.run("conntrack", "--flush")
        place.look()
        place.collect()
        return address not in place.addresses(f"ep.default.{ALICE}.port4")

    change(place, alice=AUDIT)
    assert reaches(place.alice, "nas")
    assert reaches(place.alice, "listed.test")
    await_connections(place, ALICE, LISTED)
    said = command(place, "learn", ALICE, "--apply").stdout
    assert re.search(r'"listed.test:443/TCP" +# listed in /etc/hosts', said)
    assert [reaches(program, "nas") for program in (place.alice, place.web)] == [True, False]
    try:
        place.hosts.write_text(HOSTS.replace(LISTED, MOVED))
        wait_for(lambda: reaches(place.alice, "listed.test"), "the new address")
        wait_for(lambda: is_closed(LISTED), "the end of the old address")
        assert not reaches(place.alice, LISTED)
    finally:
        place.hosts.write_text(HOSTS)
    wait_for(lambda: reaches(place.alice, "listed.test"), "the first address")


def test_a_blocklist_in_the_hosts_file_does_not_crowd_out_other_lines(place):
    sink, last = "198.51.100.90", "198.51.100.91"
    blocklist = "".join(f"{sink} ad{number}.test\r\n" for number in range(6000))
    change(place, alice={"allow": ["last.test:443", "ad5999.test:443"]})
    try:
        place.hosts.write_text(f"{blocklist}{last} last.test\r\n")
        wait_for(lambda: reaches(place.alice, "last.test"), "the address of the last line")
        assert not reaches(place.alice, "ad5999.test")
        said = why(place, "ad5999.test:443", "-e", ALICE)
        assert f'- "{sink}:443/TCP"' in said
        assert "only 5,000 names" in said
    finally:
        place.hosts.write_text(HOSTS)
    wait_for(lambda: "/etc/hosts" in why(place, "listed.test", "-e", ALICE), "the former file")


def test_why_names_the_setting_for_the_dns_server_of_guests(place):
    needs.programs("dnsmasq")
    options = "--conf-file=/dev/null --pid-file --bind-dynamic --interface=client --except-interface=lo"
    server = place.router.popen(
        "dnsmasq", "--keep-in-foreground", "--user=nobody", "--no-negcache", *options.split()
    )
    try:
        wait_for(lambda: "10.1.0.1" in place.router.run("ss", "-Hlun", "sport = 53").stdout, "dnsmasq")
        assert look_up(place.client, "alice.test", "10.1.0.1") == "NXDOMAIN"
        found = place.admin("GET", "/v1/why?target=alice.test&endpoint=host")
        assert found["answer"].startswith("alice.test is denied to the DNS server of")
        assert yaml.safe_load(found["advice"]) == {"resolver_users": ["nobody"]}
        restart(place, firewall=yaml.safe_load(found["advice"]))
        assert reaches(place.client, look_up(place.client, "alice.test", "10.1.0.1"))
        assert not reaches(place.router, "alice.test")
    finally:
        server.terminate()
        server.wait()
