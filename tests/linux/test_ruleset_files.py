"""Only our tables are left out of a saved ruleset. system/test_saved_ruleset.py has the real nft."""

import subprocess

import pytest

from dnsproxy.explain.why.surroundings import saved_copies
from dnsproxy.linux.ruleset_files import read_with_includes, without_our_tables

OURS = b"""\
table inet egress { # progname dnsproxy
\tflags owner,persist

\tchain dnsproxy/output {
\t}
}
table bridge egress {
}
table inet egress-gate-7 {
\tchain dnsproxy/output {
\t}
}
"""


@pytest.mark.parametrize(
    "theirs",
    [
        b"table inet mine { chain input { }; }\n",
        b"table ip egress {\n\tchain nat {\n\t}\n}\n",
        b"table inet mine {\nchain input {\n}\n}\n",
        b"table inet mine {\n  chain input {\n  } }\n",
        b"table inet egress-mine {\n\t# caf\xe9\n}\n",
        b"table inet mine {\n\t# before the chain dnsproxy/output\n}\n",
    ],
)
def test_the_users_tables_stay(theirs, tmp_path):
    saved = theirs + OURS + theirs
    assert without_our_tables(saved).split() == theirs.split() * 2

    file = tmp_path / "nftables.d" / "my rules"
    file.parent.mkdir()
    file.write_bytes(saved)
    ((_, command),) = saved_copies(tmp_path)
    subprocess.run(["sh", "-c", command], check=True)
    assert file.read_bytes() == theirs * 2
    assert not list(saved_copies(tmp_path))


def test_includes_are_read_in_order_and_their_errors_are_left_to_nft(tmp_path):
    for name in "b", "a", ".hidden":
        (tmp_path / f"{name}.nft").write_text(name)
    main, missing = tmp_path / "main", f'include "{tmp_path}/missing"'
    main.write_text(f'include "{tmp_path}/*.nft"\n{missing}')
    assert read_with_includes(main).decode() == f"a\nb\n{missing}"
    main.write_text(f'include "{main}"')
    assert read_with_includes(main) == main.read_bytes()
