"""After each mistake of an operator, real traffic is compared with the findings and with `why`."""

import re
import time
from contextlib import ExitStack, suppress

import pytest
from helpers.patience import PATIENCE
from system.box import Box
from system.installations import Installation
from system.internet import BAD
from system.mistakes import KINDS, MISTAKES, NO_OTHER

SLOW = re.compile("drops|uplink|pattern|interface is misspelt|left out|without a restart")
COMMANDS = ("nft ", "sysctl ", "iptables ", "cp ")


def cases():
    """The gate makes each quick mistake on the first kind that it fits."""
    for kind in (*KINDS, "Python API"):
        for mistake in MISTAKES:
            # The program with the Python API is a router.
            if kind.replace("Python API", "router") in mistake.kinds:
                marks = () if kind == mistake.kinds[0] and not SLOW.search(mistake.name) else pytest.mark.deep
                yield pytest.param(kind, mistake, id=f"{kind}: {mistake.name}", marks=marks)


@pytest.fixture(scope="module")
def installation_of(tmp_path_factory):
    """Only the installation of the last kind is kept running."""
    running = {}
    with ExitStack() as boxes:

        def get(kind):
            if kind not in running:
                running.clear()
                boxes.close()
                running[kind] = Installation(boxes.enter_context(Box(tmp_path_factory.mktemp("box"))), kind)
                eventually(assert_all_is_well, running[kind])
            return running[kind]

        yield get


def eventually(check, *arguments):
    """Repeat a check until it passes: the daemon needs some queries to notice a dead server, for example."""
    deadline = time.monotonic() + PATIENCE
    while time.monotonic() < deadline:
        with suppress(AssertionError):
            return check(*arguments)
        time.sleep(0.3)
    return check(*arguments)


def alarms(status):
    return [finding for finding in status["findings"] if finding["severity"] != "note"]


def assert_all_is_well(site):
    assert site.traffic() == site.meant
    assert alarms(site.status()) == []


def assert_reports_are_true(site, mistake):
    """Return the findings that name the cause."""
    traffic, status = site.traffic(), site.status()
    assert all(finding["fix"] for finding in status["findings"]), status["findings"]
    if not mistake.cause:
        assert (traffic, alarms(status)) == (site.meant, [])
    causes = [finding for finding in status["findings"] if re.search(mistake.cause, finding["message"])]
    if mistake.is_reported or traffic != site.meant:
        assert causes or re.search(mistake.cause, status["headline"]["meaning"]), (traffic, alarms(status))

    allowed, forbidden = site.why(f"{site.label}.good.example:80"), site.why(f"{BAD}:80")
    if "your own firewall rules may" in allowed["answer"]:
        return causes  # The daemon cannot know which clients these rules are for, and says so.
    if not (traffic.allowed_lookup and traffic.allowed_connection):
        assert not allowed["fine"], (traffic, allowed["answer"])
    elif traffic == site.meant:
        assert allowed["fine"], allowed["answer"]
    if traffic.forbidden_connection:
        assert "closed" not in forbidden["answer"], forbidden["answer"]
    else:
        assert not forbidden["fine"], forbidden["answer"]
    return causes


def assert_readers_agree(site):
    """The metrics, `doctor` and the Python API give the verdict of `status`."""
    status, metrics = site.status(), site.metrics()
    state, findings = status["state"], alarms(status)
    assert (status["sets"]["state"], status["sets"]["problem"]) == (state, status["problem"])
    assert re.findall(r'sets_state{state="(.*)"} 1', metrics) == [state]
    counted = set(re.findall(r'findings{code="(.*)",severity="(?!note)(.*)"} [1-9]', metrics))
    assert counted == {(finding["code"], finding["severity"]) for finding in findings}
    if site.name == "Python API":
        assert site.python_api() == [state, status["problem"], state == "enforcing"]

    rows, code = site.doctor()
    complaints = [row for row in rows if row["result"] != "ok"]
    for finding in findings:
        # A probe of `doctor` has the name of its check as its code, and the same message.
        assert any(
            row["code"] == finding["code"] or row["message"] in finding["message"] for row in complaints
        )
    if any(finding["severity"] != "warning" for finding in findings):
        assert code == 1


def follow(site, fix):
    """Paste a command, or follow an instruction word for word. False if it needs the operator's judgement."""
    if fix.startswith(COMMANDS):
        site.sh(fix)
    elif added := re.fullmatch(r"add (\S+) to `firewall.inside`, and restart dnsproxy", fix):
        site.sh(f"sed -i 's/inside: ./&{added[1]}, /' dnsproxy.yaml")
        site.restart()
    elif fix == "set `firewall.host`, and restart dnsproxy":
        site.sh("sed -i 's/^firewall: {/&host: true, /' dnsproxy.yaml")
        site.restart()
    elif fix.startswith("set `firewall.host` to `true`, and restart dnsproxy"):
        site.sh("echo 'firewall: {host: true}' >>dnsproxy.yaml")
        site.restart()
    elif fix.startswith("load your own rules that use the sets"):
        site.sh("nft -f own.nft")
    elif setting := re.search(r"correct `(\w+)\.\w+`,? and run `dnsproxy reload`", fix):
        if fix.startswith("check the network"):
            site.sh(NO_OTHER)
        line = f"/^{setting[1]}:/"
        site.sh(f"sed -i {line}d dnsproxy.yaml; sed -n {line}p /run/correct/dnsproxy.yaml >>dnsproxy.yaml")
        site.sh("dnsproxy reload")
    elif fix == "correct the file, and run `dnsproxy reload`":
        site.correct_files()
    else:
        return False
    return True


def check_and_restart(site):
    """The new settings may restrict less, so the traffic is not compared afterwards."""
    checked = site.box.run("dnsproxy", "check", check=False)
    if checked.returncode:
        assert "firewall: {units: true}" in checked.stderr
        return
    site.restart()
    assert "restart-needed" not in [finding["code"] for finding in site.status()["findings"]]


@pytest.mark.parametrize(("kind", "mistake"), list(cases()))
def test_a_mistake_is_named_and_its_fix_works(installation_of, kind, mistake):
    site = installation_of(kind)
    try:
        site.sh(mistake.script)
        if mistake.restart:
            site.restart()
        causes = eventually(assert_reports_are_true, site, mistake)
        eventually(assert_readers_agree, site)
        if [cause["fix"] for cause in causes] == ["dnsproxy check && systemctl restart dnsproxy"]:
            check_and_restart(site)
        elif causes and all(follow(site, cause["fix"]) for cause in causes):
            eventually(assert_all_is_well, site)
    finally:
        site.sh(f"sysctl -w net.ipv4.ip_forward=1; {mistake.undo}")
        site.restore_files()
    eventually(assert_all_is_well, site)
