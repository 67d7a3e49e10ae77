"""What a company's proxy is asked for. tests/system/sandbox has Squid, passwords and real clients."""

import shlex

import pytest
from helpers import needs
from helpers.sandbox.exec_host import Host, status
from helpers.sandbox.exec_peers import OTHER, WWW

from dnsproxy.demo.lab import Lab

pytestmark = pytest.mark.kernel
REMOTE, LOCAL = "http://ann:w0rd@192.0.2.1:3128", "127.0.0.1:8888"
DENIAL = f"""
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {{name: deny}}
spec:
  endpointSelector: {{}}
  egressDeny: [{{toCIDR: [{WWW}/32]}}]
"""
CURL = "curl -sS --cacert ca.pem"
SECURE, PLAIN = "https://www.example.test/repo/hello", "http://www.example.test:8080/repo/hello"
INNER = "https://inner.example.test/repo/hello"  # only the proxy knows this name
WWW_ONLY = "--allow=www.example.test"


class Company:
    """One proxy on the far side, and one on the host's loopback."""

    def __init__(self, host):
        self.host = host
        self._log = host.serve(host.far, "ready", host.python, "exec_peers.py", "proxy", "3128")
        host.serve(host.near, "ready", host.python, "exec_peers.py", "proxy", "8888")

    def run(self, options, script, *variables, proxy=REMOTE, private=True):
        """Return the output of a script, and the lines of standard error."""
        variables = variables or (f"HTTPS_PROXY={proxy}", f"http_proxy={proxy}")
        command = self.host.dnsproxy() if private else [self.host.python, "-m", "dnsproxy", "exec"]
        done = self.host.run("env", *variables, *command, *shlex.split(options), "sh", "-c", script)
        assert "w0rd" not in done.stderr
        return done.stdout, [" ".join(line.split()) for line in done.stderr.splitlines()]

    def requests(self):
        return self._log.read_text()


@pytest.fixture(scope="module")
def company():
    needs.programs("curl")
    with Lab() as lab:
        yield Company(Host.with_account(lab))


def test_only_allowed_requests_reach_the_proxy(company):
    earlier = company.requests()
    refused = "https://other.test/", f"https://{OTHER}/", f"http://{OTHER}:8080/", PLAIN
    output, _ = company.run(f"{WWW_ONLY}:443", status(*refused, SECURE))
    assert output == "403/000 403/000 000/403 000/403 200/200 "
    assert company.requests() == f"{earlier}CONNECT www.example.test:443\n"


def test_a_url_with_an_umlaut_reaches_the_proxy(company):
    url = "http://www.example.test/?autor=m"
    assert company.run(WWW_ONLY, status(f"{url}üller")) == ("000/204 ", [])
    assert company.requests().endswith(f"GET {url}%C3%BCller\n")


def test_the_tls_name_in_a_tunnel_is_checked(company):
    script = f"{CURL} -s --connect-to ::www.example.test: https://neighbour.example.test/repo/hello"
    output, lines = company.run(WWW_ONLY, script)
    assert output == ""
    assert lines[-1] == "TLS name neighbour.example.test:443/tcp --allow neighbour.example.test:443/tcp"
    assert company.run(f"{WWW_ONLY} --no-tls-check", script) == ("hello\n", [])


def test_an_entry_with_a_check_holds_in_a_tunnel(company):
    options = "--no-tls-check --allow www.example.test:443/TLS"
    script = f"{CURL} -s --connect-to ::www.example.test: https://NAME.example.test/repo/hello"
    assert company.run(options, script.replace("NAME", "www")) == ("hello\n", [])
    output, lines = company.run(options, script.replace("NAME", "neighbour"))
    assert output == ""
    assert lines[-1].startswith("TLS name neighbour.example.test:443/tcp ")


def test_private_addresses_and_denials_count(company):
    earlier = company.requests()
    output, lines = company.run(f"{WWW_ONLY} --proxy-resolves", status(SECURE), private=False)
    assert output == "403/000 "
    assert lines[1].endswith("(a private address, see --private)")
    (company.host.home / "denial.yaml").write_text(DENIAL)
    output, lines = company.run(f"{WWW_ONLY} --proxy-resolves --policy denial.yaml", status(SECURE, PLAIN))
    assert output == "403/000 000/403 "
    assert lines[1].startswith(
        "connection www.example.test:443/tcp (denied by CiliumNetworkPolicy default/deny"
    )
    assert company.requests() == earlier


def test_a_denied_name_and_its_alias_do_not_reach_the_proxy(company):
    urls = SECURE, "https://git.example.test/denied", "http://alias.example.test:8080/denied"
    output, lines = company.run("--allow=*.example.test --deny=git.example.test", status(*urls))
    assert output == "200/200 403/000 000/403 "
    assert lines[1] == "name git.example.test (denied by --deny git.example.test)"
    assert lines[2].startswith("name alias.example.test (denied by --deny git.example.test: it is an alias")
    assert "alias.example.test" not in company.requests()


def test_a_name_that_only_the_proxy_resolves_needs_an_option(company):
    output, lines = company.run("--allow inner.example.test", status(INNER))
    assert output == "403/000 "
    assert lines[1].startswith("no address inner.example.test:443/tcp --proxy-resolves")
    options = "--allow inner.example.test:443 --proxy-resolves --summary proxy.md"
    output, lines = company.run(options, status(INNER, "http://inner.example.test:8080/"))
    assert output == "200/200 000/403 "
    assert lines[1:] == ["connection inner.example.test:8080/tcp --allow inner.example.test:8080/tcp"]


def test_no_proxy_leads_past_the_proxy_and_through_the_firewall(company):
    variables = "https_proxy=http://192.0.2.1:9", "NO_PROXY=.example.test"  # nothing listens there
    script = status(SECURE, "https://git.example.test/", "https://other.test/")
    output, lines = company.run(f"{WWW_ONLY} --allow other.test", script, *variables)
    assert output == "000/200 000/000 502/000 "
    assert lines == [
        "dnsproxy: cannot connect to the proxy 192.0.2.1:9: Connection refused",
        "dnsproxy: refused:",
        "name git.example.test --allow git.example.test",
    ]


def test_a_proxy_on_the_host_does_not_lead_to_its_loopback(company):
    urls = "https://127.0.0.1/repo/hello", "https://localhost/repo/hello"
    script = status(*urls, options="-k --noproxy ''")
    assert company.host.run("env", f"https_proxy={LOCAL}", "sh", "-c", script).stdout.startswith("200/200")
    for options in "--allow localhost --allow 127.0.0.0/8 --private 127.0.0.0/8", "--learn loopback.yaml":
        assert company.run(options, script, proxy=LOCAL)[0] == "403/000 403/000 "
    assert "127.0.0.1" not in (company.host.home / "loopback.yaml").read_text()
    own = "--host-port 443", status(urls[1], options="-k")
    assert company.run(*own, proxy=LOCAL) == ("000/200 ", [])


@pytest.mark.parametrize(("proxy", "option"), [(REMOTE, "--allow 192.0.2.1"), (LOCAL, "--host-port 8888")])
def test_an_allowed_proxy_opens_all_with_a_warning(company, proxy, option):
    output, (warning,) = company.run(option, f"echo $HTTPS_PROXY; {CURL} {SECURE}", proxy=proxy)
    assert output == f"{proxy}\nhello\n"
    assert warning.startswith("dnsproxy: warning: the proxy ")


def test_the_report_does_not_suggest_the_proxy(company):
    _, lines = company.run(WWW_ONLY, status(SECURE, options="--proxy 192.0.2.1:3128"))
    assert lines[1].startswith("connection 192.0.2.1:3128/tcp (the proxy, which leads anywhere")


def test_other_kinds_of_proxy_stay_as_they_are(company):
    url = "socks5://ann:w0rd@192.0.2.1:1080"
    output, (note,) = company.run("", "echo $ALL_PROXY $NO_PROXY", f"ALL_PROXY={url}")
    assert output == f"{url}\n"
    assert note.startswith("dnsproxy: note: ALL_PROXY does not begin with http://")


def test_only_a_run_with_a_proxy_imports_its_code(company):
    for variable, expected in ("HTTPS_PROXY=", False), (f"HTTPS_PROXY={REMOTE}", True):
        _, lines = company.run("", "true", variable, "PYTHONPROFILEIMPORTTIME=1")
        modules = {line.split()[-1] for line in lines}
        assert bool(modules & {"h11", "dnsproxy.sandbox.proxies"}) == expected
