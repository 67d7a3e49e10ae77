"""What `doctor` says about secrets that all can read. system/test_failed_boot.py follows its steps."""

import pytest

from dnsproxy.install import setups
from dnsproxy.install.doctor import open_secrets
from dnsproxy.sources import inputs

SECRET = "{apiVersion: v1, kind: Secret, metadata: {name: p}, stringData: {password: hush}}"
DOMAIN = """
apiVersion: dyndns.contrib.strato.com/v1alpha1
kind: Domain
metadata: {name: www}
spec: {fqdn: www.example.de, password: {file: FOLDER/password}}
"""


@pytest.mark.parametrize(
    ("settings", "policy", "exposed"),
    [
        ("{}", SECRET, "policies.d/a.yaml"),
        ("{}", DOMAIN, "password"),
        ("notices: {hook_url: 'https://chat.example/hush'}", "", "dnsproxy.yaml"),
        ("dyndns: {hook_command: [curl, 'https://chat.example/hush']}", "", "dnsproxy.yaml"),
        ("notices: {hook_command: [notify, --token, hush]}", "", "dnsproxy.yaml"),
        ("notices: {hook_command: [logger]}", "# no Secret\nclients: [host]", None),
    ],
)
def test_a_secret_fails_until_its_file_or_its_folder_is_closed(tmp_path, settings, policy, exposed):
    folder = tmp_path / "etc/dnsproxy"
    (folder / "policies.d").mkdir(parents=True)
    policy = policy.replace("FOLDER", str(folder))
    for name, text in {"dnsproxy.yaml": settings, "policies.d/a.yaml": policy, "password": "hush"}.items():
        (folder / name).write_text(text)
    for path in folder, *folder.rglob("*"):
        path.chmod(0o755)

    def findings():
        texts = [(str(folder / "policies.d/a.yaml"), policy)]
        return list(open_secrets.problems(tmp_path, inputs.settings(tmp_path / setups.SETTINGS), texts))

    assert [finding.severity for finding in findings()] == (["error"] if exposed else [])
    if exposed:
        (finding,) = findings()
        assert f"{folder / exposed}," in finding.message
        assert "hush" not in finding.message
        for path in folder, folder / exposed:
            path.chmod(0o750)
            assert findings() == []
            path.chmod(0o755)
