"""A long fix is printed in lines. tests/kernel/test_own_rule_fixes.py gives such lines to the real nft."""

import subprocess

import pytest

from dnsproxy.util.folding import LONGEST_WHOLE, WIDTH, folded

RULE = 'insert rule inet filter output position 7 oifname "a; b" ip daddr { 192.0.2.1, 192.0.2.2 } accept'
RICH_RULE = 'firewall-cmd --add-rich-rule=\'rule family="ipv4" source address="10.1.0.5" # a; b && c\''
REMARK = "this also applies to the daemon's other endpoints; make the same change in your file of rules"
CHAINS = "chain a { ct state established,related accept; tcp dport { 80, 443 } accept; }; chain b { jump a; }"
LISTING = f"nft list chains   # {REMARK}, and add this: {CHAINS}"


def calls(script):
    """Return the words that each program gets from a real shell."""
    recorder = "record() { printf '<%s>' \"$@\"; echo; }; alias nft='record nft' firewall-cmd=record\n"
    done = subprocess.run(["sh", "-e"], input=recorder + script, text=True, capture_output=True, check=True)
    return done.stdout.split()


@pytest.mark.parametrize(
    "fix",
    [
        f"nft '{RULE}; {RULE}; {RULE}'   # {REMARK}",
        f"nft '{RULE}'; {RICH_RULE} && {RICH_RULE}; {RICH_RULE}",
        f"{RICH_RULE}; nft list chains   # {REMARK}; {REMARK}",
        f"# {REMARK}; {REMARK}",
    ],
    ids=["statements", "commands", "command and comment", "comment"],
)
def test_the_lines_of_a_command_do_the_same_in_a_shell(fix):
    lines = folded(fix)
    assert max(map(len, lines)) <= len(RULE) + 10
    assert calls("\n".join(lines)) == calls(fix)
    assert [word for word in " ".join(lines).split() if word != "#"] == [w for w in fix.split() if w != "#"]


def test_an_instruction_is_wrapped_apart_from_its_commands():
    command = "`dnsproxy sets resync --config /etc/dnsproxy/dnsproxy.yaml`"
    lines = folded(fix := f"{REMARK[:70]}, and run {command}; {REMARK}")
    assert (" ".join(lines), max(map(len, lines)) <= WIDTH) == (fix, True)
    assert any(command in line for line in lines)


def test_a_short_fix_and_a_single_command_stay_whole():
    for fix in "nft 'a; b'   # c", "ufw allow " + "x" * LONGEST_WHOLE:
        assert folded(fix) == [fix]


def test_why_prints_the_same_lines(dnsproxy, daemon):
    daemon.says("GET /v1/why", {"answer": "it is open", "advice": LISTING, "details": [], "fine": False})
    assert dnsproxy("why")[1].splitlines()[1:] == folded(LISTING)
