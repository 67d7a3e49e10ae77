"""Names that come from /etc/hosts, and jobs whose clients ask for more than they use."""

import json
import shlex
from contextlib import contextmanager

import pytest
from helpers.sandbox.exec_peers import OTHER, WWW
from system.box import require

REFUSED, RESET = "ConnectionRefusedError", "ConnectionResetError"
HOSTS = f"""
127.0.0.1 localhost app.test
{WWW}  Build.example.test build # of the team
{OTHER} unwanted.test
nonsense line
"""
RECIPE = "all(.refused[]; .incidental)"


def write_hosts(host, text):
    host.near.run("sh", "-c", 'printf %s "$0" >/etc/hosts.new; mv /etc/hosts.new /etc/hosts', text)


@pytest.fixture
def listed(host):
    host.near.run("cp", "/etc/hosts", "/etc/hosts.old")
    write_hosts(host, HOSTS)
    yield host
    host.near.run("mv", "/etc/hosts.old", "/etc/hosts")


def test_an_allowed_name_from_the_hosts_file_opens_its_ports(listed):
    probes = {
        "tcp build.example.test 7000": "hello",
        "tls build.example.test build.example.test": "TLSv1.3",
        "tls build.example.test neighbour.example.test": RESET,
        "tcp build.example.test 7003": REFUSED,
        "tcp unwanted.test 7000": REFUSED,
    }
    lines = listed.probe("--allow *.example.test:7000 --allow build.example.test:443", probes)
    assert sorted(line.partition(" --allow ")[2] for line in lines[1:]) == [
        "build.example.test:7003/tcp",
        "neighbour.example.test:443/tcp",
        "unwanted.test:7000/tcp",
    ]
    assert not listed.probe("--allow build", {"tcp build 7000": "hello"})


def test_its_private_address_needs_permission_unless_the_name_is_local(listed):
    def connect(name):
        probe = listed.python, "exec_peers.py", f"tcp {name} 7000"
        return listed.run(listed.python, "-m", "dnsproxy", "exec", f"--allow={name}", *probe)

    done = connect("build.example.test")
    assert done.stdout == f"{REFUSED}\n"
    assert "see --private" in done.stderr
    assert connect("build").stdout == "hello\n"


def test_it_is_learned_by_name(listed):
    probes = {"tcp build 7000": "hello"}
    listed.probe("--learn hosts.yaml", probes)
    assert "build.example.test" in (listed.home / "hosts.yaml").read_text()
    assert not listed.probe("--policy hosts.yaml", probes)


@contextmanager
def waiting_for(host, name, *options):
    """Run a command that tries a name until it is open, and check that it was closed before the block."""
    probe = f"{host.quoted_python} -S exec_peers.py 'tcp {name} 7000' | grep hello"
    with host.started(f"{probe} && exit; echo; until {probe}; do :; done", *options) as process:
        assert process.poll() is None
        yield
        assert process.communicate(timeout=60)[0] == "hello\n"


def test_later_lines_and_later_entries_count(listed):
    with waiting_for(listed, "new.test", "--allow=new.test"):
        write_hosts(listed, f"{HOSTS}{OTHER} new.test\n")
    with waiting_for(listed, "build", "--name=hosts"):
        assert not listed.run(listed.python, "-m", "dnsproxy", "allow", "build", "--exec=hosts").returncode


@pytest.mark.parametrize("entry", ["localhost:7000", "127.0.0.1:7000/tcp", "[::1]:7000", "app.test:7000"])
def test_an_entry_for_the_loopback_gets_a_hint(listed, entry):
    (hint,) = listed.probe(f"--allow {entry}", {"tcp localhost 7000": REFUSED})
    assert hint.endswith("use --host-port 7000")


def test_the_hint_goes_when_it_is_followed(listed):
    assert not listed.probe("--allow localhost:7000 --host-port 7000", {"tcp localhost 7000": "hello"})


def replay(host, option, job):
    """Follow the last step of the guide, and return standard error."""
    done = host.exec(option, "--fail-on-refusal", "--report=job.json", "sh", "-ec", job)
    assert done.returncode == 0, done.stderr
    assert host.run("jq", "-e", RECIPE, "job.json").returncode == 0
    return done.stderr


def test_apt_replays_clean(host):
    require("apt-get", "jq")
    apt = host.home / "apt"
    settings = {
        "Dir": apt,
        "Dir::Etc::sourcelist": apt / "list",
        "Acquire::https::CaInfo": host.home / "ca.pem",
    }
    configuration = "".join(f'{key} "{value}";' for key, value in settings.items())
    job = f"""
        rm -rf apt; mkdir -p apt/var/lib/apt/lists apt/var/cache/apt apt/etc/apt/preferences.d apt/debs
        printf 'Package: hello\nVersion: 1\nArchitecture: all\n' >apt/debs/Packages
        echo 'deb [trusted=yes] https://www.example.test/apt/debs ./' >apt/list
        echo {shlex.quote(configuration)} >apt/conf; export APT_CONFIG=$PWD/apt/conf
        apt-get -qq update --error-on=any; apt-cache show hello
    """
    assert host.exec("--learn=apt.yaml", "sh", "-ec", job).returncode == 0
    assert "refused" not in replay(host, "--policy=apt.yaml", job)
    assert "refused" not in replay(host, "--allow=www.example.test:443", job)
    refused = json.loads((host.home / "job.json").read_text())["refused"]
    assert "_https._tcp.www.example.test" in [row["name"] for row in refused]


def test_names_that_do_not_exist_replay_clean_but_are_not_allowed(host):
    job = "getent hosts none.test nohost www.example.test || true"
    for script in "getent hosts none.test || true", job:
        assert host.exec("--learn=missing.yaml", "sh", "-c", script).returncode == 0
    assert (host.home / "missing.yaml").read_text().count("none.test") == 1
    assert "--allow none.test" in replay(host, "--policy=missing.yaml", job)
    other = "sh", "-c", "getent hosts new.test || true"
    assert host.exec("--policy=missing.yaml", "--fail-on-refusal", *other).returncode == 123


def test_a_quic_client_replays_clean(listed):
    host = listed
    require("gtlsclient", "gtlsserver", "jq")
    address = "203.0.113.77"
    host.far.address("near", address)
    host.serve(host.far, "ready", "sh", "-c", f"""
        gtlsserver -q {address} 443 server.pem server.pem &
        until ss -Hlun src {address}:443 | grep -q .; do :; done; echo ready; wait""")  # fmt: skip
    write_hosts(host, f"{address} quic.example.test\n")
    job = """rm -f hello
        gtlsclient -q --exit-on-all-streams-close --download=. quic.example.test 443 \
            https://quic.example.test/repo/hello
        grep hello hello"""
    learning = host.exec("--learn=quic.yaml", "sh", "-ec", job)
    assert (learning.returncode, "QUIC hides its name" in learning.stderr) == (0, True), learning.stderr
    assert replay(host, "--policy=quic.yaml", job) == ""


def test_a_client_that_falls_back_from_quic_passes_when_the_address_has_changed(host):
    quic, tls = "udp www.example.test 443", "tls www.example.test www.example.test"
    host.probe("--learn moved.yaml", {quic: "hello"})
    policy = host.home / "moved.yaml"
    policy.write_text(policy.read_text().replace(f"{WWW}:443", f"{OTHER}:443"))
    client = f"{host.quoted_python} exec_peers.py"
    assert "QUIC" in replay(host, "--policy=moved.yaml", f"{client} '{quic}' '{tls}' | grep TLS")
    assert host.exec("--policy=moved.yaml", "--fail-on-refusal", "sh", "-c", f"{client} '{quic}'").returncode
