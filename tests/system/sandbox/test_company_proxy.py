"""A sandbox behind Squid, which wants a password, and behind tinyproxy on the host's loopback."""

import json
import shlex
import subprocess
from base64 import b64encode

import pytest
from helpers.sandbox.exec_host import status
from helpers.sandbox.exec_peers import OTHER, WWW, payload
from system.box import require, wait_for

PASSWORD = "p@ss:w0rd"
SQUID, TINYPROXY = "http://ann:p%40ss%3Aw0rd@192.0.2.1:3128", "127.0.0.1:8888"
SQUID_CONF = """
http_port 3128
auth_param basic program /bin/sh {folder}/login
acl known proxy_auth REQUIRED
acl banned dstdomain db.example.test
http_access deny !known
http_access deny banned
http_access allow all
hosts_file {folder}/hosts
dns_nameservers 127.0.0.1
access_log stdio:{folder}/access.log
cache_log /dev/null
pid_filename none
cache deny all
pinger_enable off
visible_hostname proxy
shutdown_lifetime 0 seconds
"""
LOGIN = f"""while read -r line; do
    case $line in 'ann {PASSWORD}'|'ann p%40ss%3Aw0rd') echo OK;; *) echo ERR;; esac
done"""
WEB_SERVER = """
import hashlib
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

class Handler(SimpleHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_PUT(self):
        digest = hashlib.sha256(self.rfile.read(int(self.headers["Content-Length"]))).hexdigest()
        body = f"{self.headers['Host']} {digest}".encode()
        self.send_response(200)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)

server = ThreadingHTTPServer(("", 8080), Handler)
print("ready", flush=True)
server.serve_forever()
"""
CURL = "curl -sS --cacert ca.pem"
SECURE, PLAIN = "https://www.example.test/repo/hello", "http://www.example.test:8080/repo/hello"
INNER = "https://inner.example.test/repo/hello"  # only Squid knows this name
WWW_ONLY = "--allow=www.example.test"


class Company:
    def __init__(self, host):
        self.host, self.folder = host, host.home.parent / "squid"
        self.folder.mkdir()
        self.folder.chmod(0o777)
        known = " ".join(
            f"{name}.example.test" for name in ("www", "git", "db", "neighbour", "inner", "dual")
        )
        (self.folder / "hosts").write_text(f"{WWW} {known}\n{OTHER} other.test\n")
        (self.folder / "login").write_text(LOGIN)
        (self.folder / "squid.conf").write_text(SQUID_CONF.format(folder=self.folder))
        (self.folder / "tinyproxy.conf").write_text("Port 8888\nListen 127.0.0.1\nLogLevel Info\n")
        host.serve(host.far, "ready", host.python, "-c", WEB_SERVER)
        squid = "squid", "-Nd1", "-f", f"{self.folder}/squid.conf"
        host.serve(host.far, "Accepting HTTP", *host.user, *squid)
        tinyproxy = "tinyproxy", "-dc", f"{self.folder}/tinyproxy.conf"
        self.tinyproxy_log = host.serve(host.near, "Accepting connections", *tinyproxy)

    def run(self, options, script, *variables, proxy=SQUID, private=True):
        """Return the output of a script, and the lines of standard error."""
        variables = variables or (f"HTTPS_PROXY={proxy}", f"http_proxy={proxy}")
        command = self.host.dnsproxy() if private else [self.host.python, "-m", "dnsproxy", "exec"]
        done = self.host.run("env", *variables, *command, *shlex.split(options), "sh", "-c", script)
        for secret in "w0rd", b64encode(f"ann:{PASSWORD}".encode()).decode()[:16]:
            assert secret not in done.stderr
        return done.stdout, [" ".join(line.split()) for line in done.stderr.splitlines()]

    def requests(self):
        return (self.folder / "access.log").read_text()


@pytest.fixture(scope="module")
def company(host):
    require("squid", "tinyproxy")
    return Company(host)


@pytest.mark.parametrize("proxy", [SQUID, TINYPROXY])
def test_allowed_names_go_through_the_proxy_and_others_are_reported(company, proxy):
    refused = (
        "https://other.test/",
        "http://other.test:8080/",
        "https://git.example.test/",
        f"https://{OTHER}/",
    )
    options = f"{WWW_ONLY} --allow git.example.test:22 --report proxy.json --log proxy.log"
    (company.host.home / "proxy.log").unlink(missing_ok=True)
    queries = len(company.host.queries.read_text())
    output, lines = company.run(options, f"{CURL} {SECURE} {PLAIN}; {status(*refused)}", proxy=proxy)
    assert output == "hello\nhello\n403/000 000/403 403/000 403/000 "
    assert lines == [
        "dnsproxy: refused:",
        "name other.test --allow other.test",
        "connection git.example.test:443/tcp --allow git.example.test:443/tcp",
        f"connection {OTHER}:443/tcp --allow {OTHER}:443/tcp",
    ]
    log = company.requests if proxy == SQUID else company.tinyproxy_log.read_text
    wait_for(lambda: "CONNECT www.example.test:443" in log() and f"GET {PLAIN}" in log(), "the log", 30)
    assert "other.test" not in log() + company.host.queries.read_text()[queries:]
    report = json.loads((company.host.home / "proxy.json").read_text())
    reached = [(row["names"], row["port"]) for row in report["reached"] if row["type"] == "connection"]
    assert reached == [(["www.example.test"], 443), (["www.example.test"], 8080)]
    logged = map(json.loads, (company.host.home / "proxy.log").read_text().splitlines())
    assert [row["allow"] for row in logged] == [row["allow"] for row in report["refused"]]


def test_real_clients_work_without_seeing_the_password(company):
    python = company.host.python
    script = f"""set -e; rm -rf fetched; env
        {python} -m pip -q download --no-deps --no-index --cert ca.pem -d fetched \
            -f https://www.example.test/wheels/ dnsproxy
        git -C repo update-server-info; git clone -q http://git.example.test:8080/repo/.git fetched/repo
        {python} -c 'import urllib.request as web; print(web.urlopen("{PLAIN}").read().decode(), end="")'
        cat fetched/repo/hello
    """
    variables = [f"{name}={SQUID}" for name in ("https_proxy", "HTTP_PROXY", "ALL_PROXY", "PIP_PROXY")]
    output, lines = company.run("--allow=*.example.test", script, *variables)
    assert (output.splitlines()[-2:], lines) == (["hello", "hello"], [])
    assert "w0rd" not in output


def test_each_request_of_a_kept_connection_is_judged(company):
    urls = f"{PLAIN} {PLAIN} http://other.test:8080/repo/hello"
    script = f"curl -s -w '%{{http_code}} %{{num_connects}}\n' {urls}"
    output, _ = company.run(WWW_ONLY, script)
    assert output == "hello\n200 1\nhello\n200 0\ndnsproxy: other.test is not allowed\n403 0\n"


@pytest.mark.parametrize("proxy", [SQUID, TINYPROXY])
def test_large_bodies_arrive_whole_and_at_the_host_of_the_url(company, proxy):
    (company.host.home / "large").write_bytes(payload())
    script = f"""sha256sum <large; {CURL} http://www.example.test:8080/large | sha256sum
        {CURL} https://www.example.test/large | sha256sum
        {CURL} -T large -H 'Host: other.test' http://www.example.test:8080/"""
    output, lines = company.run(WWW_ONLY, script, proxy=proxy)
    digest = output.split()[0]
    assert (output, lines) == (f"{digest}  -\n" * 3 + f"www.example.test:8080 {digest}", [])


def test_names_are_learned_in_place_of_the_proxy(company):
    script = f"{CURL} {SECURE} {PLAIN} {INNER} https://dual.example.test/repo/hello"
    output, lines = company.run("--learn proxied.yaml", script)
    assert output == "hello\n" * 4
    assert "--proxy-resolves" in lines[0]
    assert "192.0.2.1" not in (company.host.home / "proxied.yaml").read_text()
    replay = "--policy proxied.yaml --proxy-resolves"
    assert company.run(replay, script, private=False) == (output, [])
    assert company.run(replay, status("https://git.example.test/"))[0] == "403/000 "


def test_refusals_of_the_proxy_reach_the_user_without_the_password(company):
    output, lines = company.run(WWW_ONLY, status(SECURE), proxy=SQUID.replace("ann", "bob"))
    assert output == "407/000 "
    assert lines == ["dnsproxy: the proxy 192.0.2.1:3128 did not accept the user and password"]
    script = f"{CURL} http://db.example.test:8080/; {CURL} -X TRACE {PLAIN}"
    assert company.run("--allow=*.example.test", script)[0].splitlines() == [
        "dnsproxy: the corporate proxy answered 403 for db.example.test:8080",
        "dnsproxy: TRACE is not passed on",
    ]


def test_a_client_may_bring_the_password_itself(company):
    script = f"{CURL} --proxy-anyauth --proxy-user 'ann:{PASSWORD}' {SECURE} {PLAIN}"
    assert company.run(WWW_ONLY, script, proxy="192.0.2.1:3128") == ("hello\nhello\n", [])


def test_a_sandbox_inside_a_sandbox_uses_the_proxy_too(company):
    inner = shlex.join(company.host.dnsproxy("--allow=*.example.test", "--proxy-resolves", "sh", "-c"))
    script = f"{inner} {shlex.quote(status(SECURE, 'https://git.example.test/'))}"
    assert company.run(WWW_ONLY, script)[0] == "200/200 403/000 "


def test_a_running_command_is_granted_a_name_and_its_listener_is_not_published(company):
    host = company.host
    script = f"""{host.quoted_python} -m http.server 8471 2>/dev/null >&2 &
        {status(SECURE)}; echo ${{HTTPS_PROXY##*:}}; read -r _; {CURL} {SECURE}"""
    command = host.dnsproxy("--name=proxied", "--publish=auto", "sh", "-c", script)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(host.enter("env", f"HTTPS_PROXY={SQUID}", *command), text=True, **pipes) as process:
        refused, port = process.stdout.readline().split()
        wait_for(lambda: ":8471 " in host.run("ss", "-Hltn").stdout, "the published port", 60)
        listening = host.run("ss", "-Hltn").stdout
        granting = host.run(host.python, "-m", "dnsproxy", "allow", "www.example.test", "--exec=proxied")
        output, _ = process.communicate("\n", 60)
    assert (refused, granting.returncode, output) == ("403/000", 0, "hello\n")
    assert f":{port} " not in listening
