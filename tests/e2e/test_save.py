"""`dnsproxy allow --save` opens one entry for one endpoint, and keeps the rest of the files as they are."""

import os
import shlex
from concurrent.futures import ThreadPoolExecutor

import pytest
from helpers.router.sites import ENDPOINTS, POLICY, open_connection, site
from helpers.router.unit_site import ALICE, WEB, command, look_up, unit_site

pytestmark = pytest.mark.kernel

PRIVATE = "10.9.9.9"
OWN = """# The rules of the client.
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: own}
spec:
    endpointSelector: {matchLabels: {reserved:endpoint: client}}
    allow:
        - a.test:443   # for updates
    # Never this one.
    deny: [bad.test]
"""


@pytest.fixture(scope="module")
def running():
    with site() as made:
        made.write(firewall={"inside": ["client", "other"]})
        made.world.address("router", f"{PRIVATE}/32")
        made.router.route(f"{PRIVATE}/32", "192.0.2.53")
        made.nsd({"test": f"nas A {PRIVATE}\na A 198.51.100.1\n* A 198.51.100.2"})
        with made.serve(), made.serve(80):
            made.start()
            yield made


@pytest.fixture
def gateway(running):
    for path in running.policies.iterdir():
        if path.name not in ("endpoints.yaml", "policy.yaml"):
            path.unlink()
    put(running, endpoints=ENDPOINTS, policy=POLICY)
    return running


def put(gateway, **texts):
    for name, text in texts.items():
        (gateway.policies / f"{name}.yaml").write_text(text)
    gateway.admin("POST", "/v1/reload")


def files(gateway):
    return {path.name: path.read_bytes() for path in gateway.policies.iterdir()}


def reaches(machine, name, port=443):
    address = look_up(machine, name)
    if not address[0].isdigit():
        return False
    try:
        open_connection(machine, address, port).close()
    except OSError:
        return False
    return True


def save(gateway, entry, *more):
    return command(gateway, "allow", entry, "-e", "client", "--save", *more, check=False)


def follow_why(place, prefix, *question):
    lines = command(place, "why", *question, check=False).stdout.splitlines()
    (line,) = (line for line in lines if line.startswith(prefix))
    return command(place, *shlex.split(line.removeprefix(prefix))[1:]).stdout


def test_the_command_of_why_edits_the_policy_that_why_names(gateway):
    put(gateway, own=OWN)
    path, before = gateway.policies / "own.yaml", files(gateway)
    assert not reaches(gateway.client, "new.test")
    assert f"{path}:7" in command(gateway, "why", "client", check=False).stdout
    shown = follow_why(gateway, "for good:", "client")
    line = '        - "new.test:443"  # added with `dnsproxy allow`\n'
    assert f"+{line}" in shown
    assert reaches(gateway.client, "new.test")
    assert not reaches(gateway.client, "new.test", 80)
    assert f"already, in {path}:9" in save(gateway, "new.test:443").stdout
    assert files(gateway) == before | {"own.yaml": OWN.replace("updates\n", f"updates\n{line}").encode()}


def test_a_grant_for_a_guessed_port_opens_no_other(gateway):
    follow_why(gateway, "for now:", "guess.test", "-e", "client")
    reached = [reaches(gateway.client, "guess.test", port) for port in (443, 80)]
    command(gateway, "grants", "revoke", "1")
    assert reached == [True, False]


@pytest.mark.parametrize("how", ["--save", "--for=1h"])
def test_several_names_are_allowed_together_or_not_at_all(gateway, how):
    put(gateway, own=OWN)
    names = "first.test", "second.test"
    allow = "allow", "-e", "client", how, "earlier.test:443", *(f"{name}:443" for name in names)
    command(gateway, "allow", "-e", "client", "earlier.test:443", "--for=10m")
    assert command(gateway, *allow, "bad.test", check=False).returncode
    assert not any(reaches(gateway.client, name) for name in names)
    (earlier,) = gateway.admin("GET", "/v1/grants")
    assert (earlier["name"], earlier["seconds"] < 700) == ("earlier.test", True)
    command(gateway, *allow)
    assert all(reaches(gateway.client, name) for name in names)
    for grant in gateway.admin("GET", "/v1/grants"):
        command(gateway, "grants", "revoke", str(grant["number"]))


def test_a_checked_grant_for_all_leaves_out_a_host_without_the_firewall(gateway):
    put(gateway, own=OWN.replace("{reserved:endpoint: client}}", '{"reserved:host": ""}}\n    set: mine'))
    assert "none of your sets for default/host" in command(gateway, "allow", "tls.test:443/TLS").stdout
    assert look_up(gateway.client, "tls.test") == "198.51.100.2"
    command(gateway, "why", "tls.test", "-e", "host", check=False)
    elements = gateway.router.run("nft", "list", "set", "inet", "dnsproxy", "mine4").stdout
    (grant,) = gateway.admin("GET", "/v1/grants")
    command(gateway, "grants", "revoke", str(grant["number"]))
    assert "198.51.100.2" not in elements


@pytest.mark.parametrize("has_labels", [True, False])
def test_a_shared_policy_stays_and_simultaneous_commands_lose_nothing(gateway, has_labels):
    if not has_labels:
        everybody = POLICY.replace("{matchLabels: {app: test}}", "{}")
        put(gateway, policy=everybody, endpoints=ENDPOINTS.replace(", labels: {app: test}", ""))
    before, names = files(gateway), ["one.test", "two.test", "three.test"]
    with ThreadPoolExecutor() as pool:
        for done in pool.map(lambda name: save(gateway, f"{name}:443"), names):
            complaints = [line for line in done.stderr.splitlines() if not line.startswith("Waiting for")]
            assert (done.returncode, complaints) == (0, [])
    for name in names:
        assert reaches(gateway.client, name)
        assert not reaches(gateway.other, name)
    assert [name for name, _ in files(gateway).items() - before.items()] == ["allowed_default_client.yaml"]


@pytest.mark.parametrize("policy", [POLICY + "  mode: audit\n", "# no policy"])
def test_an_endpoint_that_was_refused_nothing_stays_so(gateway, policy):
    put(gateway, policy=policy)
    assert save(gateway, "new.test:443").returncode == 0
    assert reaches(gateway.client, "a.test", 80)


def test_a_private_address_needs_a_second_command(gateway):
    done = save(gateway, "nas.test:443")
    assert done.returncode == 1
    assert not reaches(gateway.client, "nas.test")
    command(gateway, *shlex.split(done.stderr.splitlines()[-1])[1:])
    assert reaches(gateway.client, "nas.test")


def test_the_commands_do_not_depend_on_the_wording_of_the_daemon():
    patch = "from dnsproxy.explain.why.evidence import Evidence; Evidence.line = lambda _: 'for good x'"
    with site() as made:
        made.write(firewall={"inside": ["client", "other"]})
        made.nsd({"test": f"nas A {PRIVATE}\n* A 198.51.100.2"})
        made.start(patch=patch)
        assert "saved: new.test:443" in follow_why(made, "for good:", "new.test", "-e", "client")
        done = save(made, "nas.test:443")
        assert done.returncode == 1
        assert PRIVATE in done.stderr.splitlines()[-1]


def test_a_file_keeps_its_link_owner_and_mode(gateway):
    real = gateway.directory / "checkout.yaml"
    real.write_text(OWN, newline="\r\n")
    real.chmod(0o640)
    os.chown(real, 0, 4321)
    (gateway.policies / "own.yaml").symlink_to(real)
    assert save(gateway, "198.51.100.7:80/tcp").returncode == 0
    open_connection(gateway.client, "198.51.100.7", 80).close()
    saved = real.read_bytes()
    assert (saved.count(b"\n"), b"\r" in saved) == (OWN.count("\n") + 1, False)
    assert (real.stat().st_gid, real.stat().st_mode & 0o777) == (4321, 0o640)


@pytest.mark.parametrize(
    ("words", "code", "message"),
    [
        (["bad.test:443"], 1, "own.yaml:10"),
        (["new.test:99999"], 2, "99999"),
        (['new.test", "*'], 2, "nvalid"),
        (["{name: new.test, cnames: false}"], 2, "edit the policy"),
        (["new.test", "--for", "1h"], 2, "does not expire"),
        (["new.test", "-e", "nobody"], 2, "unknown endpoint"),
    ],
)
def test_bad_input_changes_nothing(gateway, words, code, message):
    put(gateway, own=OWN)
    before, done = files(gateway), save(gateway, *words)
    assert message in done.stderr
    assert (done.returncode, files(gateway)) == (code, before)


def test_a_unit_a_user_and_the_host(tmp_path):
    with unit_site(tmp_path, host=True) as place:
        before = files(place).keys()
        for name, program in (("host", place.router), (WEB, place.web), (ALICE, place.alice)):
            assert not reaches(program, "nobody.test")
            follow_why(place, "for good:", name)
            assert reaches(program, "nobody.test")
        assert not reaches(place.job, "nobody.test")
        assert files(place).keys() == before


def test_a_first_name_does_not_take_all_other_names_away(gateway):
    head = "apiVersion: cilium.io/v2\nkind: CiliumNetworkPolicy\nmetadata: {name: wide}\n"
    put(gateway, policy=head + "spec: {endpointSelector: {}, egress: [{toEntities: [all]}]}")
    assert reaches(gateway.client, "a.test")
    done = save(gateway, "new.test:443")
    assert reaches(gateway.client, "a.test")
    assert (done.returncode, "nothing was saved" in done.stderr) == (1, True)
    put(gateway, own=POLICY.replace("*.lookup.test", "*"))  # as the message advises
    assert save(gateway, "new.test:443").returncode == 0
    assert reaches(gateway.client, "a.test")
