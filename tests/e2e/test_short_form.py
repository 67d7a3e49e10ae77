"""The commands and the real daemon with a policy in short form."""

from urllib.parse import urlencode

import pytest
from helpers.patience import wait_for
from helpers.router import sites
from helpers.router.home import connects

pytestmark = pytest.mark.kernel

ADDRESSES = {name: f"198.51.100.{number}" for number, name in enumerate(("a", "b", "c", "d"), 1)}
FILE = "clients: [10.1.0.5, 'fd00:1::5']\nallow:\n  - a.example.com:443\n"


@pytest.fixture
def site():
    with sites.site() as made, made.serve() as made.listener:
        made.nsd({"example.com": "\n".join(f"{name} A {address}" for name, address in ADDRESSES.items())})
        yield made


def start(site, text):
    site.write(text, firewall={"inside": ["client", "other"]})
    (site.policies / "endpoints.yaml").unlink()
    site.start()


def run(site, *words):
    done = site.dnsproxy(*words, "--config", site.config, check=False)
    assert "Traceback" not in done.stderr
    return done.stdout + done.stderr


def works(site, name):
    answer = site.client.run("dig", "@10.1.0.1", "+short", f"{name}.example.com").stdout.split()
    return answer == [ADDRESSES[name]] and connects(site.client, ADDRESSES[name])


def test_the_commands_edit_it_and_a_new_name_cuts_no_connection(site):
    start(site, f"mode: audit\n{FILE}")
    file = site.policies / "policy.yaml"
    assert works(site, "a")
    assert works(site, "b")
    wait_for(lambda: "b.example.com:443" in run(site, "learn", "10.1.0.5"), "the audited connection")
    assert "in effect" in run(site, "learn", "10.1.0.5", "--apply")
    file.write_text(file.read_text().replace("mode: audit\n", ""))
    run(site, "reload")
    assert works(site, "b")
    assert not works(site, "c")
    assert "policy.yaml:2" in run(site, "why", "c.example.com", "-e", "10.1.0.5")

    run(site, "allow", "c.example.com:443", "-e", "policy", "--save")
    assert "  - " in file.read_text().partition("c.example.com")[0].splitlines()[-1]
    assert works(site, "c")
    assert "1 policy" not in run(site, "check")
    assert "allow[0]" in str(site.admin("GET", "/v1/endpoints/default/policy/entries"))
    assert "a.example.com" not in run(site, "endpoints", "show", "policy", "--unused", "1h")
    assert site.admin("GET", "/v1/endpoints/default/policy/unused?seconds=3600")

    with (
        sites.open_connection(site.client, ADDRESSES["a"]) as written,
        sites.open_connection(site.client, ADDRESSES["b"]) as learned,
    ):
        file.rename(site.policies / "laptop.yaml")
        run(site, "reload")
        assert "default/laptop" in run(site, "endpoints", "list")
        for connection in written, learned:
            connection.sendall(b"x")
            connection.settimeout(0.3)
            with pytest.raises(TimeoutError):  # A cut connection is reset.
                connection.recv(1)
    assert connects(site.client, ADDRESSES["a"])
    assert works(site, "b")
    assert not works(site, "d")


def test_diff_shows_a_lost_name_and_a_start_with_a_cut_file_keeps_the_rules(site):
    start(site, FILE)
    assert works(site, "a")
    draft = site.directory / "draft"
    draft.mkdir()
    (draft / "policy.yaml").write_text(FILE.replace("a.example", "b.example"))
    assert "a.example.com" in run(site, "diff", draft)

    wait_for((site.directory / "state/last-rules.jsonl").exists, "the copy of the rules")
    site.stop()
    (site.policies / "policy.yaml").write_text(FILE.partition("allow")[0])
    site.start()
    assert works(site, "a")
    assert not works(site, "b")


def test_the_dashboard_edits_it(site):
    site.write("clients: [10.2.0.5]\nallow: []", firewall={"inside": ["client", "other"]})
    site.amend(policy={"saved": "saved.d"})
    (site.policies / "endpoints.yaml").unlink()
    file = site.directory / "saved.d/laptop.yaml"
    file.parent.mkdir()
    file.write_text(f"{FILE}  - b.example.com:443\n")
    site.start()
    path = "/v1/endpoints/default/laptop"

    def edit(method, route, **query):
        version = site.admin("GET", f"{path}/entries")["version"]
        site.admin(method, f"{path}/{route}?{urlencode({'version': version, **query})}")

    edit("DELETE", "entries", policy="EgressPolicy default/laptop", path="allow[1]")
    assert works(site, "a")
    assert not works(site, "b")
    edit("POST", "audit-mode")
    assert works(site, "c")

    wait_for(lambda: "443" in str(site.admin("GET", f"{path}/review")["entries"]), "the audited connection")
    review = site.admin("GET", f"{path}/review")
    ticked = ",".join(str(number) for number, entry in enumerate(review["entries"]) if entry["ticked"])
    site.admin("POST", f"{path}/review?{urlencode({'review': review['review'], 'ticked': ticked})}")
    assert works(site, "c")
    assert not works(site, "d")
