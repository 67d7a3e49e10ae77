"""The note of `dnsproxy doctor` about a file of rules from an earlier `init sets`."""

import json
from pathlib import Path

import pytest

from dnsproxy.doctor import checks
from dnsproxy.firewall import rule_lines
from dnsproxy.install import machine, setups
from dnsproxy.install.sets_setup import RULES

RELEASED = json.loads((Path(__file__).parents[1] / "releases/8ebb1947/init.json").read_text())["sets"]


@pytest.fixture
def notes(tmp_path, monkeypatch):
    def find(files, **facts):
        for path, text in files.items():
            (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / path).write_text(text)
        monkeypatch.setattr(checks, "ROOT", tmp_path)
        monkeypatch.setattr(machine, "inspect", lambda: machine.Machine({}, frozenset(), (), **facts))
        case = checks.Case(tmp_path / setups.SETTINGS, admin=None)
        assert [finding.result for finding in checks.settings(case)] == [checks.OK]
        return list(checks.file_of_rules(case))

    return find


def with_settings(text):
    return RELEASED | {setups.SETTINGS: f"listen: ['127.0.0.1:53']\n{text}"}


def test_the_note_has_the_lines_and_the_settings_that_they_need(notes):
    (note,) = notes(RELEASED, has_ipv6=True)
    assert note.result == checks.OK
    for part in rule_lines.REDIRECT, rule_lines.REPORT, '"[::1]:53"', 'defaults: "0.7.0"', "reload":
        assert part in note.hint


def test_settings_that_are_not_needed_are_left_out(notes):
    (note,) = notes(with_settings('defaults: "0.7.0"'), has_ipv6=False)
    assert "listen" not in note.hint
    assert "defaults" not in note.hint


@pytest.mark.parametrize("upstream", ["{servers: [127.0.0.2]}", "{servers: [192.0.2.53], mark: 0}"])
def test_no_redirect_is_offered_that_would_loop(notes, upstream):
    (note,) = notes(with_settings(f"upstream: {upstream}"))
    assert rule_lines.REPORT in note.hint
    assert rule_lines.REDIRECT not in note.hint


def test_a_new_file_gets_no_note(notes):
    assert notes(RELEASED | {RULES: setups.fill("dnsproxy-rules.nft", mark=53)}) == []
