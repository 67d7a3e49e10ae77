"""Which work leaves a service. system/test_units.py has real containers and sessions."""

import pwd

import pytest

from dnsproxy.linux import cgroups, sessions
from dnsproxy.sources import unit_work
from dnsproxy.sources.unit_work import Coverage, Remark

NOTHING = Coverage({})


@pytest.fixture(autouse=True)
def pam_of_debian(tmp_path, monkeypatch):
    files = {
        "common-session": "session optional pam_systemd.so",
        "su": "@include common-session",
        "su-l": "session include su",
        "sudo": "# session optional pam_systemd.so",
        "sudo-i": "@include common-session",
        "runuser-l": "-session optional pam_systemd.so",
        "lib/security/pam_systemd.so": "",
    }
    (tmp_path / "lib/security").mkdir(parents=True)
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    monkeypatch.setattr(sessions, "PAM_FOLDERS", [tmp_path])
    monkeypatch.setattr(sessions, "LIBRARIES", tmp_path)
    monkeypatch.setattr(cgroups, "root", lambda: tmp_path)


def verdict(command, user="", coverage=NOTHING):
    shown = {"User": [user], "ExecStart": [f"{{ path=x ; argv[]={command} ; ignore_errors=no }}"]}
    (finding,) = unit_work.findings("app.service", shown, coverage)
    if isinstance(finding, Remark):
        return "warning" if finding.is_warning else "note"
    assert finding.gap
    return "container" if unit_work.is_container(shown) else "gap"


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("/usr/bin/docker run --network host app", "container"),
        ("/usr/bin/docker run app sh -c prepare; su nobody -c job", "container"),
        ("/usr/bin/docker start -a app", "container"),
        ("/usr/bin/env A=b docker compose -f /srv/app.yaml up -d", "container"),
        ("/bin/sh -c cd /srv && exec docker-compose up", "container"),
        ("/usr/bin/podman run --cgroups=split -d app", "container"),
        ("/usr/bin/podman kube play app.yaml", "container"),
        ("/usr/bin/podman run --cgroups=split --network host -d app", "note"),
        ("/usr/bin/docker run --network=none app", "note"),
        ("/usr/bin/docker system prune -f", "note"),
        ("/usr/bin/dockerd -H fd://", "note"),
        ("/bin/su -s /bin/sh -c curl -u me example.com nobody", "gap"),
        ("/usr/bin/gitlab-runner run --user nobody", "warning"),
        ("/bin/echo it's su nobody", "note"),
    ],
)
def test_the_command_of_a_unit(command, expected):
    assert verdict(command) == expected


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("set -e\nexec docker \\\n  run app", "container"),
        ("set -e; cd /srv; docker pull app; docker run app", "container"),
        ("curl example.com; docker run app", "gap"),
        ("docker exec db dump | upload", "warning"),
        ("cd /srv && su - nobody -c job || exit 1", "gap"),
        ('if [ "$DEBUG" ]; then su - nobody -c job; fi', "warning"),
        ("[ -e /etc/job ] &&\n su nobody -c job", "warning"),
        ("runuser -u nobody job || su nobody -c job", "warning"),
        ("unused() {\n su nobody -c job\n}", "warning"),
        ("if [ -x /bin/app ]; then exec app; fi; exec docker run app", "warning"),
        ('WHO="nobody"\nflock -n /run/lock su "${WHO}" -c job', "gap"),
        ("su -c 'job --now' nobody >/dev/null 2>&1", "gap"),
        ("su $1 -c job", "warning"),
        ("runuser -l nobody -c job", "gap"),
        ("sudo -iu nobody job", "gap"),
        ("runuser -u nobody -- ls -l; sudo -u nobody job", "note"),
        ("# su nobody\necho 'try this;\nsu nobody'", "note"),
        ("cat <<EOF\nsu nobody\nEOF\n", "note"),
        ("SELF", "note"),
    ],
)
def test_the_commands_of_a_script(tmp_path, code, expected):
    script = tmp_path / "job"
    script.write_text(f"#!/usr/bin/env bash\n{code.replace('SELF', str(script))}")
    assert verdict(script) == expected


@pytest.mark.parametrize(
    ("actions", "expected"),
    [
        ("start) app;;\n debug-run) su nobody -c app;;", "note"),
        ("debug)\n case $2 in\n a) ;;\n *) su nobody -c app;;\n esac;;\n start) app", "note"),
        ("stop)\n case $2 in\n a) ;;\n esac;;\n 'start'|restart) su nobody -c app;;", "warning"),
    ],
)
def test_only_the_start_of_an_init_script_counts(tmp_path, actions, expected):
    script = tmp_path / "app"
    script.write_text(f'#!/bin/sh\ncase "$1" in\n{actions}\nesac\n')
    assert verdict(f"{script} start") == expected


def test_su_stays_in_the_service_without_pam_systemd(tmp_path):
    (tmp_path / "lib/security/pam_systemd.so").unlink()
    assert verdict("su nobody -c job") == "note"


def test_work_that_has_a_policy_of_its_own_is_no_gap():
    coverage = Coverage({pwd.getpwnam("nobody").pw_uid: "default/nobody"}, containers=True)
    assert verdict("su nobody -c job", coverage=coverage) == "note"
    assert verdict("podman run app", "nobody", coverage) == "note"
    assert verdict("sh -c fetch; docker run app", coverage=coverage) == "warning"
    assert verdict("docker run app", coverage=coverage) == "container"


def test_only_podman_is_rootless():
    assert verdict("podman run app", "nobody") == "warning"
    assert verdict("docker run app", "nobody") == "container"
