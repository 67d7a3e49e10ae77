"""The refusals of endpoints with units or users name their senders too, with and without `firewall.host`."""

import json

import pytest
from helpers.patience import wait_for
from helpers.router.unit_site import ADDRESS, ALICE_ID, JOB, SERVER, change, command, unit_site

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]


@pytest.fixture(scope="module", params=[False, True], ids=["units", "host"])
def place(request, tmp_path_factory):
    with unit_site(tmp_path_factory.mktemp("groups"), host=request.param) as made:
        yield made


def check_sender(place, owner, **fields):
    def found():
        lines = (place.directory / "events.jsonl").read_text().splitlines(keepends=True)
        events = (json.loads(line) for line in lines if line.endswith("\n"))
        return next((event for event in events if fields.items() <= event.items()), None)

    event = wait_for(found, f"an event with {fields}")
    assert event["endpoint"].startswith(f"default/{owner}")
    program = getattr(place, owner)
    assert event["sender"]["user"] == str(program.uid or "root")
    if program.group:  # The user's programs run in the unit of the tests, if those have one.
        assert event["sender"]["unit"] == program.group.name


def curl(program, address, port):
    url = f"http://[{address}]:{port}" if ":" in address else f"http://{address}:{port}"
    program.run("curl", "-qs", "--noproxy", "*", "--max-time", "1", url, check=False)


@pytest.mark.parametrize("owner", ["web", "job", "alice"])
def test_a_refused_query_names_its_sender(place, owner):
    for number, server in enumerate((SERVER, "2001:db8:53::53", "127.0.0.53")):
        for transport in "notcp", "tcp":
            name = f"{owner}.{transport}.{number}.test."
            getattr(place, owner).run("dig", "-r", f"+{transport}", f"@{server}", name)
            check_sender(place, owner, type="request", name=name)


@pytest.mark.parametrize(("owner", "port"), [("web", 81), ("job", 82), ("alice", 83)])
def test_a_refused_connection_names_its_sender(place, owner, port):
    for address in ADDRESS["nobody"].values():
        curl(getattr(place, owner), address, port)
        check_sender(place, owner, type="connection", address=address, port=port)


def test_a_reset_by_a_name_check_names_its_sender(place):
    change(place, web={"allow": ["web.test:443/TLS"]})
    try:
        place.web.run("getent", "ahosts", "web.test")
        elsewhere = "--resolve", f"other.test:443:{ADDRESS['web'][4]}", "https://other.test"
        place.web.run("curl", "-qsk", "--noproxy", "*", "--max-time", "5", *elsewhere, check=False)
        check_sender(place, "web", type="connection", server_name="other.test.")
    finally:
        change(place)


def test_learn_names_the_instance_of_an_audited_template(place):
    change(place, job={"mode": "audit", "allow": []})
    try:
        place.job.run("getent", "ahosts", "host.test")
        check_sender(place, "job", type="request", name="host.test.")
        curl(place.job, ADDRESS["host"][4], 84)
        check_sender(place, "job", type="connection", port=84)
        (line,) = [line for line in command(place, "learn", JOB).stdout.splitlines() if "host.test" in line]
        assert line.endswith(f"; by {place.job.group.name} ({ALICE_ID})")
    finally:
        change(place)
