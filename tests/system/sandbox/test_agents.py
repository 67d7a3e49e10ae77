"""The guide for coding agents, as it is written: with the makers' packages, and with a day's git."""

import re
from pathlib import Path

import pytest
import trustme
from helpers.guides.agents_guide import CLAUDE, CODEX, OPTIONS_FILE
from helpers.sandbox.exec_host import PUBLIC, Project
from system.box import require, run
from system.cache import cached
from system.sandbox import model_api

PACKAGES = "@anthropic-ai/claude-code@2.1.358", "@openai/codex@0.177.3"
HOSTS = re.findall(r"--allow (\S+):443", CLAUDE + CODEX)
TO_STAND_IN = f"""table ip agents {{ chain c {{
    type nat hook prerouting priority 0; ip daddr {PUBLIC} tcp dport 443 redirect to 8443
}}; }}"""
# The command, the variables for a key and for a certificate, the request, and a file that must be kept.
AGENTS = {
    "claude": (
        f"{CLAUDE} -p hello",
        "ANTHROPIC_API_KEY",
        "NODE_EXTRA_CA_CERTS",
        "POST api.anthropic.com /v1/messages",
        ".claude-sandbox/.claude.json",
    ),
    "codex": (
        f"{CODEX} exec hello",
        "CODEX_API_KEY",
        "CODEX_CA_CERTIFICATE",
        "POST api.openai.com /v1/responses",
        ".codex-sandbox/sessions",
    ),
}


@pytest.fixture
def project(host, request):
    project = Project(host, request.node.name)
    project.outside(f"mkdir -p ~/.aws ~/.gnupg/private-keys-v1.d; {OPTIONS_FILE}")
    return project


def as_in_the_guide(project, script, *variables):
    host = project.host
    path = f"PATH={Path(host.python).parent}:{host.home.parent}/agents/node_modules/.bin:/usr/bin"
    return host.run("env", "-C", project.path, path, *variables, "bash", "-ec", script)


@pytest.fixture(scope="module")
def requests(host):
    """Install the agents, and lead their hosts to the stand-in. Yield its log."""
    require("npm")

    def install(folder):
        run("npm", "install", "--prefix", folder, "--no-audit", "--no-fund", *PACKAGES, timeout=900)

    agents, authority = host.home.parent / "agents", trustme.CA()
    agents.mkdir()
    authority.cert_pem.write_to_path(agents.with_name("agents-ca.pem"))
    certificate = agents.with_name("agents.pem")
    authority.issue_cert(*HOSTS).private_key_and_cert_chain_pem.write_to_path(certificate)
    log = host.serve(host.far, "ready", host.python, model_api.__file__, "8443", str(certificate))
    host.far.run("nft", TO_STAND_IN)
    host.near.run("mount", "-n", "--bind", str(cached("agents", PACKAGES, install)), str(agents))
    host.near.run("sh", "-c", f"cp /etc/hosts /run/hosts; echo {PUBLIC} {' '.join(HOSTS)} >>/etc/hosts")
    yield log
    host.near.run("sh", "-ec", f"cp /run/hosts /etc/hosts; umount -n {agents}")
    host.far.run("nft", "delete table ip agents")


@pytest.mark.parametrize("agent", AGENTS)
def test_an_agent_gets_an_answer_and_keeps_its_files(host, project, requests, agent):
    command, key, authority, request_line, kept = AGENTS[agent]
    variables = f"{key}=made-up", f"{authority}={host.home.parent}/agents-ca.pem"
    done = as_in_the_guide(project, command, *variables)
    assert (done.returncode, done.stdout.strip()) == (0, model_api.TEXT), done.stderr
    assert request_line in requests.read_text().splitlines()
    assert "thrown away" not in done.stderr
    assert (host.home / kept).exists()


def test_an_alias_of_ssh_works_while_the_key_is_hidden(project):
    options = "~/.config/dnsproxy/alias.options"
    project.outside(f"""
        sed 's/git.example.com/git.example.test/; s,~/.ssh ,~/.ssh/id_ed25519 ,' \\
            ~/.config/dnsproxy/agent.options >{options}
        echo '--socket "$SSH_AUTH_SOCK" --private 203.0.113.0/24' >>{options}
        printf 'Host work\\n  HostName git.example.test\\n' >>~/.ssh/config
        echo 'cat ~/.ssh/id_ed25519; ssh work echo there' >.git/alias
    """)
    inside = f"dnsproxy exec --options-file {options} -- sh .git/alias"
    done = as_in_the_guide(project, f"ssh-agent sh -c 'ssh-add -q; {inside}'")
    assert (done.stdout, done.stderr) == ("there\n", "")


def test_a_days_git_works_with_a_server_and_a_shared_ssh_agent(host, project):
    server, options = f"git.example.test:{project.path.name}", "~/.config/dnsproxy/agent.options"
    project.outside(f"""
        sed -i s/git.example.com/git.example.test/ {options}
        echo '--socket "$SSH_AUTH_SOCK" --private 203.0.113.0/24' >>{options}
        git config --global user.name test; git config --global user.email test@example.test
        git config --global gpg.format ssh; git config --global user.signingKey ~/.ssh/id_ed25519.pub
        git config --global gpg.ssh.allowedSignersFile ~/.ssh/allowed_signers
        echo "test@example.test $(cat ~/.ssh/id_ed25519.pub)" >~/.ssh/allowed_signers
        git submodule -q add git.example.test:repo library; git add .; git commit -qm first
        git submodule -q deinit --all; rm -r .git/modules .git/hooks/pre-push
        git init -qb main --bare $PWD.git; git remote add origin {server}.git; git push -qu origin main
    """)
    (project.path / ".git/day").write_text(f"""
        test ! -e ~/.ssh/id_ed25519
        git submodule -q update --init; git clone -q --recurse-submodules {server}.git clone
        git switch -qc feature; echo new >file; git add file; git stash -q; git stash pop -q
        git commit -qS -m signed; git rebase -qS --force-rebase origin/main; git push -qu origin feature
        git worktree add -q --track -b fix trees/fix origin/feature; git -C trees/fix pull -q
        git log -1 --format=%G?
    """)
    day = f"dnsproxy exec --options-file {options} -- sh -e .git/day"
    try:
        done = as_in_the_guide(project, f"ssh-agent sh -c 'ssh-add -q; {day}'")
        assert (done.stdout, done.stderr) == ("G\n", "")
    finally:
        (host.home / ".gitconfig").unlink()
    after = "git rev-parse --abbrev-ref feature@{u} fix@{u}; cat library/hello clone/library/hello"
    assert project.outside(after).split() == ["origin/feature", "origin/feature", "hello", "hello"]
