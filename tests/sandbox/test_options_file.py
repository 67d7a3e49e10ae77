"""Files of options. tests/e2e/test_exec_files.py has a run with one."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from dnsproxy.cli.exec import exec_
from dnsproxy.errors import DocumentError
from dnsproxy.sandbox import policy as sandbox_policy
from dnsproxy.sandbox.options import Options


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


@pytest.fixture
def parsed(tmp_path, monkeypatch):
    """Return a function from the text of a file to the options of a run."""
    monkeypatch.chdir(tmp_path)

    def parse(text):
        Path("options").write_text(text)
        return Options(**exec_.make_context("exec", ["--options-file", "options", "true"]).params)

    return parse


def test_only_hide_expands_patterns(parsed):
    for name in ".env", ".env.local", "a.test", "--b c.pem":
        Path(name).touch()
    options = parsed("--hide .env* --allow *.test --hide=*.pem --hide none* --policy *.test")
    assert list(map(str, options.hide)) == [".env", ".env.local", "--b c.pem", "none*"]
    assert (options.allow, options.policies) == (("*.test",), (Path("*.test"),))


def test_hide_expands_braces_even_if_a_file_has_that_name(parsed):
    for name in "a.pem", "{x,y}":
        Path(name).touch()
    options = parsed("--hide {.{aws,kube},*.pem} --hide {x,y}")
    assert set(map(str, options.hide)) == {".aws", ".kube", "a.pem", "{x,y}", "x", "y"}


def test_a_path_that_exists_is_no_pattern(parsed, capsys):
    for name in "[id]", "i":
        Path(name).touch()
    assert parsed("--hide [id]").hide == (Path("[id]"),)
    assert "not the others that match" in capsys.readouterr().err


def test_a_backslash_continues_a_line_unless_it_is_escaped_or_in_a_comment(parsed):
    lines = "--allow a.test \\", "  --allow \\", "b.test # note \\", "--hide c\\\\", "--allow d.test \\"
    options = parsed("\n".join(lines))
    assert (options.allow, options.hide) == (("a.test", "b.test", "d.test"), (Path("c\\"),))


@pytest.mark.parametrize("option", ["--allow ", "--deny="])
def test_a_bad_entry_names_its_line(parsed, option):
    options = parsed(f"--allow \\\n a.test\n{option}api..example.com\n")
    with pytest.raises(DocumentError, match=r"^options:3:.*api\.\.example"):
        sandbox_policy.load(options)
