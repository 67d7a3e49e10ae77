"""Mistakes in a file of options. tests/e2e/test_exec_files.py has a run with one."""

import pytest
from click.testing import CliRunner

from dnsproxy.cli.exec import exec_


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("--alow a.test", "No such option"),
        ("--allow", "requires an argument"),
        ("--allow a.test b.test", "expected an option"),
        ("a.test", "expected an option"),
        ("--allow a.test --", "expected an option"),
        ("--publish 99999", "invalid port '99999'"),
        ("--write ~/does/not/exist", "does not exist"),
        ("--hide 'open", "No closing quotation"),
        ("--hide $NOT_SET_HERE/keys", "the variable NOT_SET_HERE is not set"),
        ("--hide $(id)", "invalid variable"),
        ("--options-file other", "cannot have --options-file"),
    ],
)
def test_an_error_names_its_line(tmp_path, line, message):
    (tmp_path / "options").write_text(f"# a comment\n--allow a.test\n{line}\n")
    result = CliRunner().invoke(exec_, ["--options-file", f"{tmp_path}/options"])
    assert result.exit_code == 125
    assert f"{tmp_path}/options:3: " in result.output
    assert message in result.output


def test_a_missing_file_is_an_error(tmp_path):
    result = CliRunner().invoke(exec_, ["--options-file", f"{tmp_path}/none"])
    assert (result.exit_code, "none: cannot be read" in result.output) == (125, True)
