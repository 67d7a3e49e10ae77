"""config/devcontainer, run with the commands of docs/containers.md. All programs in `app` run as root."""

import json
import re
import shlex

import pytest
from helpers.guides.guide_end import assert_ends_well
from helpers.guides.sections import section
from system import internet
from system.box import Box, wait_for
from system.containers import fetch
from system.devcontainer import (
    DNS6,
    DOCKER_20,
    DOCKER_26,
    NEWEST_DOCKER,
    SITES,
    devcontainer_cli,
    start_machine,
)
from system.image import TREE

GUIDE = section("containers.md", "A dev container")
(BUILD, *COPY), START, ALLOW = (block.splitlines() for block in re.findall(r"(?s)```sh\n(.*?)```", GUIDE))
NOTICE = "refused for the first time"
DEVCONTAINER_UP, COMPOSE_UP = START[0].split("# or: ")
POLICY = "dnsproxy/policies.d/names.yaml"

ALLOWED4, ALLOWED6 = SITES["example.com"]
OTHER4, OTHER6 = SITES["example.org"]

SERVICES = """\
services:
  db: {image: busybox, command: [httpd, -f, -h, /www], init: true}
  web: {image: busybox, command: [httpd, -f, -h, /www], init: true}
"""
IPV6 = """\
networks:
  default: {enable_ipv6: true, ipam: {config: [{subnet: "fd00:1::/64"}]}}
"""


class Project:
    """A repository into which the guide has copied the sample."""

    def __init__(self, docker, name="shop"):
        self.docker, self.box, self.name = docker, docker.box, name
        assert BUILD == "docker build -t dnsproxy ."  # The machine has the result, from image.py.
        self.box.sh(f"mkdir ~/{name}")
        self.copy_sample()
        # Each later command runs in a new shell, as in a new terminal.
        self._enter = f"PATH={devcontainer_cli()}:$PATH", f"cd ~/{name}/.devcontainer"

    def copy_sample(self, **options):
        """Paste the guide's lines into a shell, which goes on after an error."""
        lines = "\n".join(("cd ~/clone", *COPY)).replace("shop", self.name)
        return self.box.run("bash", "-c", lines, **options)

    def run(self, command, **options):
        return self.box.run("bash", "-ec", "\n".join((*self._enter, "exec 2>&1", command)), **options)

    def sh(self, command, **options):
        return self.run(command, **options).stdout.strip()

    def fails(self, command):
        """Return the output of a command that has to fail."""
        done = self.run(command, check=False)
        assert done.returncode, f"{command} succeeded: {done.stdout}"
        return done.stdout

    def edit(self, file, old, new):
        text = self.sh(f"cat {file}") + "\n"
        assert old in text
        self.run(f"cat >{file}", input=text.replace(old, new, 1))

    def container(self, service):
        return f"{self.name}_devcontainer-{service}-1"

    def inspect(self, service):
        return json.loads(self.docker("inspect", self.container(service)))[0]

    def is_running(self, service):
        return self.inspect(service)["State"]["Running"]

    def in_app(self, script):
        """Return the command that runs a script in the restricted container."""
        return shlex.join(("docker", "exec", self.container("app"), "sh", "-c", script))

    def dnsproxy(self, *arguments):
        return self.docker("exec", self.container("dnsproxy"), "dnsproxy", *arguments, check=False)

    def reaches(self, *hosts):
        return self.sh(self.in_app(fetch(*hosts))).split()

    def assert_restricted(self):
        assert self.reaches("example.com", "example.org", OTHER4) == ["ok", "denied", "refused"]

    def leaks_query(self, server):
        """Tell whether the internet's DNS server hears of a denied name that is sent to `server`."""
        name = f"secret{len(self.box.log('dns'))}.example.org"
        self.sh(self.in_app(f"nslookup -type=a -timeout=1 {name} {server}"), check=False)
        return name in self.box.log("dns")

    def assert_ends_well(self):
        assert_ends_well("containers.md", self.dnsproxy, self.sh("docker compose logs dnsproxy"), [NOTICE])

    def allow(self, entry):
        self.sh(f"echo '  - {entry}' >>{POLICY}")
        self.dnsproxy("reload")

    def remove(self):
        self.sh(f"docker compose down --volumes --timeout 1; rm -r ~/{self.name}")


@pytest.fixture(scope="module", params=[DOCKER_26, NEWEST_DOCKER])
def docker(request, tmp_path_factory):
    with Box(tmp_path_factory.mktemp("machine")) as box:
        yield start_machine(box, request.param)


@pytest.fixture
def shop(docker):
    project = Project(docker)
    yield project
    print(project.sh("docker compose logs"))  # for the report of a failed test
    project.remove()


@pytest.mark.parametrize("up", [DEVCONTAINER_UP, COMPOSE_UP], ids=["devcontainer", "compose"])
def test_the_guide(shop, up):
    _, passes, is_refused = START
    why, for_now, for_good = ALLOW
    shop.sh(up)
    assert shop.sh(shop.in_app("id -u")) == "0"
    assert shop.sh(passes) == "ok"
    assert "bad address" in shop.fails(is_refused)
    assert "example.org" in shop.dnsproxy("why")
    assert '- "example.org:443"' in shop.fails(why)
    shop.sh(for_now)
    assert shop.sh(is_refused) == "ok"
    shop.sh("docker compose stop")
    shop.sh(up)
    shop.assert_restricted()
    shop.sh(for_good)
    wait_for(lambda: shop.reaches("example.org") == ["ok"], "the new entry", 30)
    shop.assert_ends_well()


def test_the_log_has_the_entry_for_a_refusal_and_the_commands_of_why_work(shop):
    shop.sh(DEVCONTAINER_UP)
    shop.allow("example.org:443")
    assert shop.reaches("example.org", "example.net") == ["refused", "denied"]
    for entry in '- "example.org:80/TCP"', '- "example.net:443"':
        wait_for(lambda: entry in shop.sh("docker compose logs dnsproxy"), entry, 30)  # noqa: B023
    said = shop.dnsproxy("why", "example.org:80")
    assert "--save" not in said
    shop.sh(f"docker compose exec dnsproxy {re.search('for now: (.*)', said)[1]}")
    assert shop.reaches("example.org") == ["ok"]


def test_ports_hold_and_a_check_of_names_is_an_error(shop):
    shop.sh(DEVCONTAINER_UP)
    shop.dnsproxy("allow", "example.org:443", "--for", "1h")
    assert shop.reaches("example.org") == ["refused"]
    shop.allow("example.org:8080")
    assert shop.reaches("example.org") == ["refused"]
    shop.allow("example.org:80")
    assert shop.reaches("example.org") == ["ok"]

    shop.allow("example.net:443/TLS")
    assert re.search(r"(?s)names.yaml:\d+.*cannot\s+check", shop.dnsproxy("status"))
    assert shop.reaches("example.org", "example.net") == ["ok", "denied"]


def test_a_connection_is_reset_when_its_name_is_removed(shop):
    shop.sh(DEVCONTAINER_UP)
    shop.allow("example.org")
    # The server answers once the request is complete.
    request = r"echo GET / HTTP/1.0; until [ -e go ]; do sleep 0.1; done; printf '\r\n'; sleep 5"
    for name in SITES:
        client = shop.in_app(f"cd /workspace; ({request}) | {{ nc {name} 80; echo ended; }}")
        shop.box.start(name, "sh", "-c", client)
    wait_for(lambda: shop.sh(shop.in_app("netstat -tn")).count("ESTABLISHED") == 2, "the connections", 30)
    shop.edit(POLICY, "  - example.org\n", "")
    shop.dnsproxy("reload")
    shop.sh("touch ../go")
    wait_for(lambda: all("ended" in shop.box.log(name) for name in SITES), "their end", 15)
    assert ["200 OK" in shop.box.log(name) for name in SITES] == [True, False]


@pytest.mark.parametrize(
    ("metadata", "right"),
    [
        ({"capAdd": ["NET_ADMIN"], "overrideCommand": True}, "NET_ADMIN"),
        ({"privileged": True}, "NET_ADMIN"),
        ({"capAdd": ["SYS_PTRACE"]}, None),  # The images for Go, Rust and C++ have this.
    ],
    ids=["capability", "privileged", "harmless"],
)
def test_the_app_does_not_run_with_a_right_from_the_label_of_its_image(shop, metadata, right):
    label = f"LABEL devcontainer.metadata='{json.dumps([metadata])}'"
    shop.docker("commit", "--change", label, "base", "labelled")
    shop.edit("compose.yaml", "image: busybox", "image: labelled")
    shop.edit("compose.yaml", "[sleep, infinity]", "[sh, -c, 'touch ran; exec sleep infinity']")
    shop.run(DEVCONTAINER_UP, check=not right)
    if right:
        wait_for(lambda: not shop.is_running("app"), "the end of the container", 30)
        assert f"cannot start: app has the capability {right}" in shop.sh("docker compose logs app")
    else:
        shop.assert_restricted()
    assert ("ran" in shop.sh("ls ..")) == (not right)


@pytest.mark.parametrize(
    ("mount", "socket"),
    [
        ("../mock/docker.sock:/engine", "/engine"),
        ("../mock:/engine", "/engine/docker.sock"),
        ("../mock/other.sock:/var/run/docker-host.sock", "/var/run/docker-host.sock"),
        ("../mock/other.sock:/agent", None),
    ],
)
def test_the_app_does_not_run_with_the_socket_of_an_engine(shop, mount, socket):
    # No server is behind these sockets.
    bind = "IO::Socket::UNIX->new(Local => $_) or die for @ARGV"
    shop.sh(f"mkdir ../mock; perl -MIO::Socket -e '{bind}' ../mock/docker.sock ../mock/other.sock")
    shop.edit("compose.yaml", "      - ..:/workspace\n", f"      - ..:/workspace\n      - {mount}\n")
    shop.sh(COMPOSE_UP)
    if socket:
        wait_for(lambda: not shop.is_running("app"), "the end of the container", 30)
        assert f"cannot start: app has the socket {socket}," in shop.sh("docker compose logs app")
    else:
        shop.assert_restricted()


def test_without_a_command_the_log_asks_for_one(shop):
    shop.edit("compose.yaml", "    command: [sleep, infinity]\n", "")
    shop.sh(COMPOSE_UP)
    wait_for(lambda: not shop.is_running("app"), "the end of the container", 30)
    assert "app has no `command`" in shop.sh("docker compose logs app")


def test_without_a_network_it_starts_restricted(shop):
    shop.edit("compose.yaml", "services:\n", SERVICES)
    # Without any server, Docker before 28 would choose public ones. So it gets a dead one in our network.
    is_old = int(shop.docker("version", "--format={{.Server.Version}}").partition(".")[0]) < 28
    try:
        shop.box.write("/etc/resolv.conf", "nameserver 198.51.100.54\n" if is_old else "")
        shop.sh(DEVCONTAINER_UP)
    finally:
        shop.box.write("/etc/resolv.conf", f"nameserver {internet.DNS}\n")
    assert is_old or "NO EXTERNAL NAMESERVERS" in shop.sh("docker compose exec dnsproxy cat /etc/resolv.conf")
    assert shop.reaches("db", "example.org", OTHER4) == ["ok", "denied", "refused"]
    shop.sh(f"docker compose stop; {DEVCONTAINER_UP}")
    shop.assert_restricted()


def test_the_guide_leaves_an_existing_dev_container_alone_and_fails(shop):
    shop.sh("echo '# mine' | tee -a .env >>compose.yaml")
    checksums = "find . ~/clone -type f | sort | xargs sha256sum"
    before = shop.sh(checksums)
    done = shop.copy_sample(check=False)
    assert (done.returncode, "File exists" in done.stderr) == (1, True)
    assert shop.sh(checksums) == before
    assert "\n### {}\n".format(re.search('see "(.*)"', COPY[0])[1]) in GUIDE


def test_a_new_service_needs_only_the_entry_that_why_prints(shop):
    shop.edit("compose.yaml", "services:\n", SERVICES)
    shop.sh(DEVCONTAINER_UP)
    assert shop.reaches("web") == ["denied"]
    shop.sh(f"echo {shlex.quote('  ' + shop.dnsproxy('why', 'web:80').splitlines()[1])} >>{POLICY}")
    wait_for(lambda: shop.reaches("web") == ["ok"], "the new entry", 30)

    shop.sh("docker compose down --timeout 1")
    shop.edit(
        "compose.yaml",
        "services:\n",
        "networks: {default: {ipam: {config: [subnet: 10.77.0.0/24]}}}\nservices:\n",
    )
    shop.sh(DEVCONTAINER_UP)
    assert shop.sh("docker compose exec web hostname -i").startswith("10.77.")
    assert shop.reaches("web") == ["ok"]


def test_the_folder_of_the_last_release_works_with_this_image(shop):
    shop.sh(f"rm -r *; cp -r {TREE}/tests/system/devcontainer-0.12.0/. .")
    shop.edit("compose.yaml", "services:\n", SERVICES)
    shop.sh(DEVCONTAINER_UP)
    shop.assert_restricted()
    assert shop.reaches("db", "web") == ["ok", "denied"]

    # The sidecar has the same file, and must not believe it.
    shop.sh(shop.in_app(f"echo {OTHER4} www.wikipedia.org >>/etc/hosts"))
    shop.sh("docker compose exec dnsproxy grep wikipedia /etc/hosts")
    shop.sh(f"echo '    - example.net' >>{POLICY}")
    wait_for(lambda: "is denied" not in shop.dnsproxy("why", "example.net"), "the new entry", 30)
    assert shop.reaches("www.wikipedia.org") == ["refused"]


def test_only_allowed_names_and_services_are_reached_also_over_ipv6(shop):
    shop.edit("compose.yaml", "services:\n", IPV6 + SERVICES)
    shop.sh(DEVCONTAINER_UP)

    def addresses(service):
        (network,) = shop.inspect(service)["NetworkSettings"]["Networks"].values()
        return network["IPAddress"], f"[{network['GlobalIPv6Address']}]"

    allowed = "example.com", ALLOWED4, f"[{ALLOWED6}]", "db", *addresses("db")
    others = OTHER4, f"[{OTHER6}]", *addresses("web")
    # An unrestricted service shows that all of them are there.
    control = "exec", shop.container("db"), "sh", "-c", fetch(*others)
    wait_for(lambda: shop.docker(*control).split() == ["ok"] * len(others), "the IPv6 network", 30)
    assert shop.reaches(*allowed) == ["ok"] * len(allowed)
    assert shop.reaches(*others) == ["refused"] * len(others)
    assert shop.reaches("example.org", "web") == ["denied", "denied"]
    assert not shop.leaks_query(DNS6)
    shop.assert_ends_well()


def test_a_service_is_reached_at_once_at_its_new_address(shop):
    shop.edit("compose.yaml", "services:\n", SERVICES)
    shop.sh("docker compose up --detach app db")
    assert shop.reaches("db") == ["ok"]
    former_address = shop.sh("docker compose exec db hostname -i")
    # `web` takes the address that `db` had, and serves another page.
    shop.sh("docker compose stop db; docker compose up --detach web; docker compose start db")
    assert shop.sh("docker compose exec web hostname -i") == former_address
    shop.sh("docker compose exec web sh -c 'echo web >/www/index.html'")
    assert shop.sh(shop.in_app("wget -qO- http://db")) == "ok"


def test_an_address_without_a_lookup_is_opened_by_the_line_that_why_prints(shop):
    shop.edit("compose.yaml", "image: dnsproxy\n", f"image: dnsproxy\n    extra_hosts: [nas={OTHER4}]\n")
    shop.sh(COMPOSE_UP)
    assert shop.reaches("nas") == ["refused"]
    said = shop.dnsproxy("why", f"{OTHER4}:80")
    rule = re.search(rf"ip daddr {OTHER4} .*?accept", said)[0]
    shop.edit("dnsproxy/rules.nft", "    limit rate", f"    {rule}\n    limit rate")
    shop.sh(f"docker compose stop; {COMPOSE_UP}")
    assert shop.reaches("nas", "example.org") == ["ok", "denied"]


def test_another_service_reaches_the_app_by_its_name(shop):
    shop.edit("compose.yaml", "services:\n", SERVICES)
    shop.sh(COMPOSE_UP)
    shop.sh(shop.in_app("httpd -h /www"))
    assert shop.sh("docker compose exec web wget -qO- http://app") == "ok"


def test_it_works_with_files_that_only_their_owner_may_read(shop):
    shop.sh("chown -R 1000:1000 ..; chmod -R go= ..")  # as after a clone with the umask 077
    shop.sh(COMPOSE_UP)
    shop.assert_restricted()


def test_with_the_line_ends_of_windows_the_log_says_what_to_change(shop):
    shop.sh(r"find . -type f | xargs sed -i 's/$/\r/'")
    shop.fails(COMPOSE_UP)
    assert "with LF line ends" in shop.sh("docker compose logs dnsproxy")


def test_a_grant_for_all_names_shows_those_that_a_program_needs(shop):
    grant, listing = re.search(r"run `(allow .*?)`, then the program, and then `(.*?)`", GUIDE).groups()
    shop.sh(COMPOSE_UP)
    shop.dnsproxy(*shlex.split(grant))
    assert shop.reaches("example.org") == ["ok"]
    assert "example.org" in shop.dnsproxy(*shlex.split(listing))


def test_root_cannot_change_what_restricts_it(shop):
    shop.sh(DEVCONTAINER_UP)
    checksums = "find . -type f | sort | xargs sha256sum"
    before = shop.sh(checksums)
    shop.sh(shop.in_app("echo work >/workspace/file"))
    assert shop.sh("cat ../file") == "work"

    for file in shop.sh("find . -type f").split():
        assert "Read-only" in shop.fails(shop.in_app(f"echo >>.devcontainer/{file}"))
    refusals = {
        "touch .devcontainer/compose.override.yaml": "Read-only",
        "echo >>/etc/resolv.conf": "Read-only",
        "mv .devcontainer old": "busy",
        "mv /workspace /old": "busy",
        f"ln .devcontainer/{POLICY} link": "cross-device",
        "umount .devcontainer": "not permitted",
        "unshare -Urm true": "not permitted",
        "ip link set lo down": "not permitted",
        f"arping -c 1 -I eth0 {OTHER4}": "not permitted",  # It needs a raw socket.
    }
    for command, reason in refusals.items():
        assert reason in shop.fails(shop.in_app(command))
    assert shop.sh(checksums) == before

    assert shop.sh(shop.in_app("find / -xdev -type s; find /run /workspace -type s")) == ""
    # Abstract sockets are shared with the network. The daemon has one as a lock, which does not listen.
    assert not re.search("LISTENING.* @", shop.sh(shop.in_app("netstat -lx")))
    listeners = re.findall(r"(?m)^tcp +\d+ +\d+ (\S+)", shop.sh(shop.in_app("netstat -ltn")))
    assert [each for each in listeners if not each.startswith("127.0.0.11:")] == ["127.0.0.1:53"]


def test_an_image_with_glibc_and_nft_is_restricted_too(shop):
    # Our own image is a Debian with these programs.
    shop.edit("compose.yaml", "image: busybox", "image: dnsproxy\n    user: root")
    shop.edit("compose.yaml", "services:\n", SERVICES)
    shop.sh(DEVCONTAINER_UP)

    def as_editor(command):
        return f"devcontainer exec --workspace-folder .. {command}"

    def connect(host):
        return as_editor(f"bash -c ': </dev/tcp/{host}/80'")

    assert shop.sh(as_editor("id -u")) == "0"
    assert "not permitted" in shop.fails(as_editor("nft flush ruleset"))
    grant = shop.run(as_editor("dnsproxy allow example.org --for 1h"), check=False)
    assert grant.returncode == 4, grant.stdout  # No daemon answers.
    shop.sh(connect("example.com"))
    shop.sh(connect("db"))
    assert "example.org: " in shop.fails(connect("example.org"))
    assert "refused" in shop.fails(connect(OTHER4))


def test_files_that_root_can_write_do_not_free_it_at_the_next_start(shop):
    shop.sh(DEVCONTAINER_UP)
    unrestricted = {"services": {"app": {"image": "busybox", "cap_add": ["NET_RAW"]}}}
    files = {
        "/etc/hosts": f"{OTHER4} www.wikipedia.org",  # The sidecar has the same file.
        ".env": "COMPOSE_FILE=/run/shop/compose.yaml",
        "compose.yaml": json.dumps(unrestricted),
        "compose.override.yaml": json.dumps(unrestricted),
        ".devcontainer.json": json.dumps({"image": "busybox"}),
    }
    for file, text in files.items():
        shop.sh(shop.in_app(f"echo {shlex.quote(text)} >>{file}"))
    shop.dnsproxy("reload")
    assert shop.reaches("www.wikipedia.org") == ["refused"]
    for up in DEVCONTAINER_UP, COMPOSE_UP:
        shop.sh(f"docker compose down\n{up}")
        shop.assert_restricted()
        assert not shop.inspect("app")["HostConfig"]["CapAdd"]


def test_no_query_for_a_denied_name_leaves(shop):
    shop.sh(DEVCONTAINER_UP)
    sockets = shop.sh(shop.in_app("netstat -ltun"))
    high_ports = dict(re.findall(r"(?m)^(tcp|udp) +\d+ +\d+ (127\.0\.0\.11:\d+)", sockets))
    for server in "127.0.0.1", "127.0.0.11", high_ports["udp"], OTHER4, internet.DNS:
        assert not shop.leaks_query(server)
    assert shop.reaches(high_ports["tcp"]) == ["refused"]
    assert ALLOWED4 in shop.sh(shop.in_app("nslookup -type=a example.com 127.0.0.11"))

    shop.assert_restricted()

    # busybox cannot choose the address that it sends from.
    socket = 'IO::Socket::INET->new(Proto => "udp", LocalAddr => shift, PeerAddr => "127.0.0.1:9")'
    send = f"{socket}->send(1) or die"
    perl = "nsenter", "--net", "--target", shop.inspect("app")["State"]["Pid"], "perl", "-MIO::Socket", "-e"
    assert shop.box.succeeds(*perl, send, "127.0.0.12")
    assert not shop.box.succeeds(*perl, send, "127.0.0.11")


@pytest.mark.parametrize("server", [internet.DNS, DNS6])
def test_it_works_with_dockers_setting_dns(shop, server):
    shop.edit("compose.yaml", "services:\n", IPV6 + "services:\n")
    shop.edit("compose.yaml", "    user: root", f'    dns: ["{server}"]\n    user: root')
    shop.edit("compose.yaml", "services:\n", SERVICES)
    shop.sh(DEVCONTAINER_UP)
    shop.assert_restricted()
    assert shop.reaches("db") == ["ok"]
    assert not shop.leaks_query(server)
    shop.assert_ends_well()


def test_a_port_of_the_app_is_published_on_the_sidecar(shop):
    shop.edit("compose.yaml", "    user: root", '    ports: ["8080:80"]\n    user: root')
    shop.sh(COMPOSE_UP)
    shop.sh(shop.in_app("httpd -h /www"))
    assert (
        shop.docker("run", "--rm", "--network=host", "busybox", "sh", "-c", fetch("127.0.0.1:8080")) == "ok"
    )


def results(shop, count):
    """Wait for so many lines in the workspace's file `results`, and return all of them."""
    wait_for(lambda: len(shop.sh("touch ../results; cat ../results").split()) >= count, "the result", 30)
    return shop.sh("cat ../results").split()


def test_it_is_restricted_from_each_start(shop):
    first_act = f"{fetch(OTHER4)} >>results; exec sleep infinity".replace("$", "$$")
    shop.edit("compose.yaml", "[sleep, infinity]", json.dumps(["sh", "-c", first_act]))
    # The sidecar is slow, as on a busy machine, so `app` would win every race.
    shop.edit("dnsproxy/start.sh", "nft -f", "sleep 5; nft -f")
    shop.sh(COMPOSE_UP)
    assert results(shop, 1) == ["refused"]

    # An older Compose does not wait for the sidecar, and then the engine refuses to start `app`.
    restart = shop.run("docker compose restart", check=False)
    if restart.returncode:
        assert "rules-loaded" in restart.stdout
        shop.sh("docker compose start")
    assert results(shop, 2) == ["refused"] * 2
    wait_for(lambda: shop.reaches("example.com") == ["ok"], "the daemon", 30)

    def assert_starts_only_after_the_rules(count):
        assert not shop.is_running("app")
        shop.sh(f"docker start {shop.container('dnsproxy')}")
        assert "rules-loaded" in shop.fails(f"docker start {shop.container('app')}")
        shop.sh(COMPOSE_UP)
        assert results(shop, count) == ["refused"] * count

    for count, signal in (3, "TERM"), (4, "KILL"):
        shop.box.stop("dockerd", signal)
        shop.docker.start()
        assert_starts_only_after_the_rules(count)
    # As in a power cut, start.sh cannot tidy up.
    shop.sh("docker compose kill")
    wait_for(lambda: not shop.sh("docker compose ps --quiet"), "the end of both", 30)
    assert_starts_only_after_the_rules(5)
    shop.assert_restricted()


def test_a_restart_leaves_the_app_in_the_sidecars_new_network(shop):
    shop.sh(DEVCONTAINER_UP)
    if shop.run("docker compose restart", check=False).returncode:
        shop.sh("docker compose start")
    wait_for(lambda: shop.reaches("example.com") == ["ok"], "the daemon", 30)
    shop.assert_restricted()


def test_an_error_in_the_policy_frees_nothing(shop):
    shop.sh(COMPOSE_UP)
    shop.sh(f"echo '  - matchNam: example.org' >>{POLICY}")
    wait_for(lambda: "matchNam" in shop.dnsproxy("status"), "the error", 30)
    shop.assert_restricted()

    shop.sh("docker compose restart", check=False)
    wait_for(lambda: not shop.is_running("dnsproxy"), "the end of the sidecar", 30)
    assert "ok" not in shop.sh(shop.in_app(fetch(OTHER4)), check=False).split()

    shop.sh("docker compose down")
    shop.fails(DEVCONTAINER_UP)
    assert not shop.is_running("app")
    assert re.search(r"names.yaml:\d+.*matchNam", shop.sh("docker compose logs dnsproxy"))


def test_a_policy_that_selects_nothing_lets_no_query_out(shop):
    shop.edit(POLICY, "[host]", "[192.0.2.1]")
    shop.sh(COMPOSE_UP)
    assert not shop.leaks_query("127.0.0.1")
    assert shop.reaches(OTHER4) == ["refused"]


def test_a_killed_daemon_comes_back_and_connections_stay(shop):
    shop.sh(DEVCONTAINER_UP)
    # The server answers once the request is complete.
    request = r"echo GET / HTTP/1.0; until [ -e go ]; do sleep 0.1; done; printf '\r\n'; sleep 5"
    shop.box.start("client", "sh", "-c", shop.in_app(f"cd /workspace; ({request}) | nc example.com 80"))
    wait_for(lambda: re.search(":80 +ESTABLISHED", shop.sh(shop.in_app("netstat -tn"))), "the connection", 30)

    def daemon():
        return re.findall(r"process +(\d+)", shop.dnsproxy("status"))

    (killed,) = daemon()
    shop.sh(f"docker compose exec dnsproxy sh -c 'kill -KILL {killed}'")
    assert shop.reaches(OTHER4) == ["refused"]
    wait_for(lambda: daemon() not in ([], [killed]), "the new daemon", 60)
    shop.assert_restricted()
    shop.sh("touch ../go")
    wait_for(lambda: "200 OK" in shop.box.log("client"), "the answer", 30)


@pytest.mark.parametrize("up", [DEVCONTAINER_UP, COMPOSE_UP], ids=["devcontainer", "compose"])
def test_stop_has_to_kill_nothing(shop, up):
    shop.sh(up)
    shop.sh("docker compose stop")
    assert shop.inspect("dnsproxy")["State"]["ExitCode"] == 0
    assert shop.inspect("app")["State"]["ExitCode"] != 128 + 9


def test_two_projects_run_side_by_side(shop):
    blog = Project(shop.docker, "blog")
    try:
        blog.edit(POLICY, "example.com", "example.org")
        shop.sh(COMPOSE_UP)
        blog.sh(COMPOSE_UP)
        assert blog.reaches("example.org", "example.com") == ["ok", "denied"]
        shop.assert_restricted()
        assert blog.reaches(ALLOWED4) == ["refused"]
        for project in shop, blog:
            project.assert_ends_well()
    finally:
        blog.remove()
    shop.assert_restricted()


def test_on_an_old_engine_nothing_starts_and_the_log_says_why(box):
    shop = Project(start_machine(box, DOCKER_20))
    shop.fails("docker-compose up --detach")
    assert not shop.is_running("app")
    assert "needs Docker 26 or newer" in shop.sh("docker-compose logs dnsproxy")
