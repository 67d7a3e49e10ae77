"""The operator hears of new refusals, in the log and through a hook."""

import json
import socket

import dns.message
import dns.name
import pytest
from helpers.commands.answers import messages
from helpers.patience import wait_for
from helpers.router.home import BY_UPSTREAM, PROXY, ask, connects, document, exchange, native
from helpers.router.home import home as make_home

from dnsproxy.observe.news import BURST

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(300)]

APP = document(
    "EgressPolicy",
    "app",
    endpointSelector={"matchLabels": {"app": "app"}},
    allow=["*.good.test:443"],
    deny=["ads.test", "203.0.113.99"],
)


def logged(home, endpoint="default/app"):
    entries = (entry for entry in home.events_of_log() if entry["event"] == "refused for the first time")
    return [entry for entry in entries if entry["endpoint"] == endpoint]


def advice_of_why(home):
    return home.admin("GET", "/v1/why?endpoint=app")["advice"]


def test_a_new_refusal_comes_once_with_the_advice_of_why():
    with make_home() as home:
        file = home.directory / "hook"
        file.touch()
        hook = ["/bin/sh", "-c", f"cat >>{file}; echo >>{file}"]
        home.apply(APP, notices={"log": True, "hook_command": hook})
        assert ask(home.app, "www.good.test", PROXY) == BY_UPSTREAM
        assert not connects(home.app, "203.0.113.99")
        for name in "ads.test", "api.new.test.lan", "api.new.test", "api.new.test":
            assert ask(home.app, name, PROXY) == "NXDOMAIN"
        wait_for(lambda: logged(home), "the notice about the name")
        advice = [advice_of_why(home)]
        assert advice[0].startswith('- "api.new.test:443"')

        assert not connects(home.app, BY_UPSTREAM, 22)
        wait_for(lambda: len(logged(home)) > 1, "the notice about the connection")
        advice.append(advice_of_why(home))
        assert advice[1].startswith('- "www.good.test:22/TCP"')

        odd = dns.name.Name([b'@all\n<3>"$(id)\x1b', b"test", b""])
        exchange(home.app, dns.message.make_query(odd, "A"), PROXY)
        wait_for(lambda: file.read_text().count("\n") == 3, "the calls of the hook")
        advice.append(advice_of_why(home))
        targets = ["api.new.test", f"www.good.test ({BY_UPSTREAM}) on port 22/tcp"]
        hooked = [json.loads(line) for line in file.read_text().splitlines()]
        for notices in logged(home), hooked:
            assert [notice["advice"] for notice in notices] == advice
            assert [notice["target"] for notice in notices[:2]] == targets
            assert dns.name.from_text(notices[2]["target"]) == odd
            assert not set(notices[2]["target"]) & set("@<$\n\x1b")
        assert hooked[0]["text"] == f"default/app was refused api.new.test\n{advice[0]}"


def test_neither_a_flood_nor_a_hook_that_hangs_silences_another_endpoint():
    with make_home() as home:
        home.apply(APP + native("guest"), notices={"log": True, "hook_command": ["sleep", "600"]})
        flood = [dns.message.make_query(f"n{number}.flood.test", "A").to_wire() for number in range(300)]
        with home.guest.call(lambda: socket.socket(type=socket.SOCK_DGRAM)) as sock:
            for wire in flood:  # all at once, so that they are there before the first notice
                sock.sendto(wire, (PROXY, 53))
        wait_for(lambda: len(logged(home, "default/guest")) == BURST, "the first notices")
        ask(home.app, "api.new.test", PROXY)
        wait_for(lambda: logged(home), "the notice of the other endpoint")
        first, *others = logged(home, "default/guest")
        assert (first["target"], len(others)) == ("n0.flood.test", BURST - 1)
        assert any(notice.get("skipped") for notice in (first, *others))


def test_without_a_hook_the_log_has_more_refusals_at_once():
    with make_home() as home:
        home.apply(APP, notices={"log": True})
        refused = [f"api.site{number}.test" for number in range(BURST + 5)]
        for name in refused:
            assert ask(home.app, name, PROXY) == "NXDOMAIN"
        wait_for(lambda: [notice["target"] for notice in logged(home)] == refused, "all notices")


def test_status_and_doctor_name_a_hook_until_it_works_again():
    with make_home() as home:
        home.apply(APP, notices={"hook_command": ["./notify.sh"]})
        assert ask(home.app, "first.test", PROXY) == "NXDOMAIN"
        wait_for(lambda: messages(home.admin("GET", "/v1/status"), "hook-failed"), "the failure")
        for command in "status", "doctor":
            said = home.dnsproxy(command, "--config", str(home.config), check=command == "status").stdout
            assert "the last call of notices.hook_command failed: cannot run ./notify.sh" in " ".join(
                said.split()
            )

        script = home.directory / "notify.sh"
        script.write_text("#!/bin/sh\n")
        script.chmod(0o755)
        assert ask(home.app, "second.test", PROXY) == "NXDOMAIN"
        wait_for(lambda: not messages(home.admin("GET", "/v1/status"), "hook-failed"), "a call that works")
