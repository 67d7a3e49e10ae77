"""`dnsproxy check` on hooks that cannot work."""

import pytest
from helpers.commands.admin_world import POLICY

pytestmark = pytest.mark.parametrize("section", ["notices", "dyndns"])


@pytest.fixture
def check(dnsproxy, tmp_path, section):
    folder = tmp_path / "etc"
    (folder / "policies.d").mkdir(parents=True)
    (folder / "policies.d/policy.yaml").write_text(POLICY)
    (folder / "notify.sh").touch(0o755)
    (folder / "plain.sh").touch(0o644)

    def run(setting):
        file = folder / "dnsproxy.yaml"
        file.write_text(
            f"upstream: {{servers: [192.0.2.53]}}\nstate: {{directory: null}}\n{section}:\n  {setting}\n"
        )
        code, out, err = dnsproxy("check", "--config", str(file))
        assert (code, err) == (0, "")
        return " ".join(out.split())

    return run


@pytest.mark.parametrize(
    ("setting", "note"),
    [
        ("hook_command: [logger -t dnsproxy]", 'write ["logger", "-t", "dnsproxy"]'),
        ("hook_command: [curl -u me:SECRET]", 'write ["curl", "-u", "..."]'),
        ("hook_url: https://chat.example.com:PORT/SECRET", "invalid host or port"),
        ("hook_url: https://chat.example.com:99999/SECRET", "invalid host or port"),
        ("hook_command: [cat >> /SECRET]", "write [sh, -c, "),
        ('hook_command: [cat, "|", mail]', "no shell reads this command"),
        ("hook_command: [notify.sh]", "write ./notify.sh"),
        ("hook_command: [sh, plain.sh]", "write ./plain.sh"),
        ("hook_command: [./plain.sh]", "is not executable"),
        ("hook_command: [./missing.sh]", "cannot find the program './missing.sh'"),
        ('hook_command: [./notify.sh, "SECRET/$TOKEN"]', "a variable was not replaced"),
        ("hook_url: https://chat.example.com/SECRET/${TOKEN}", "a variable was not replaced"),
    ],
)
def test_a_hook_that_cannot_work_gets_a_note(check, setting, note):
    said = check(setting)
    assert "dnsproxy.yaml:4:" in said
    assert note in said
    assert "SECRET" not in said


@pytest.mark.parametrize("command", ["[./notify.sh]", "[sh, ./plain.sh]", '[sh, -c, "cat >$HOME/x"]'])
def test_a_hook_that_works_gets_none(check, command):
    assert "hook_command" not in check(f"hook_command: {command}")
