"""A printed command reaches the same files and daemon as the command that printed it."""

import json

import pytest

CONFIG, SOCKET = "--config 'my settings.yaml'", "--socket other.sock"


@pytest.fixture
def printed(dnsproxy, monkeypatch):
    def printed(advice, *options):
        found = {"answer": "", "advice": advice, "details": [], "fine": False}
        monkeypatch.setattr("dnsproxy.cli.client.Admin.get", lambda *_, **__: found)
        return dnsproxy("why", "-c", "my settings.yaml", "--socket", "other.sock", *options)[1].strip()

    return printed


@pytest.mark.parametrize(
    "expected",
    [
        f"dnsproxy sets resync {SOCKET} {CONFIG}",
        f"dnsproxy check {CONFIG} && dnsproxy reload {SOCKET} {CONFIG}   # a remark",
        f"see `dnsproxy status {SOCKET} {CONFIG}`, or `dnsproxy init sets`",
        f"run: dnsproxy allow '{{name: a.test, set: 4#inet#t#s}}' --save {SOCKET} {CONFIG}",
        f"dnsproxy allow -e host {SOCKET} {CONFIG} -- -a.test",
        "dnsproxy run --config given.yaml",
        "dnsproxy is not running",
        "kubectl dnsproxy why",
        "Usage: dnsproxy why [OPTIONS]",
        "- a.test  # added with `dnsproxy allow`",
    ],
)
def test_a_command_gets_those_options_that_it_takes(printed, expected):
    assert printed(expected.replace(f" {CONFIG}", "").replace(f" {SOCKET}", "")) == expected


def test_json_stays_as_it_is(printed):
    assert json.loads(printed("see `dnsproxy status`", "-o", "json"))["advice"] == "see `dnsproxy status`"


def test_a_printed_file_stays_as_it_is(dnsproxy, monkeypatch, tmp_path):
    rules = 'accept comment "see `dnsproxy status`"\n'
    monkeypatch.setattr("dnsproxy.daemon.firewall.firewall.text", lambda _: rules)
    settings = tmp_path / "dnsproxy.yaml"
    settings.write_text("{}")
    assert dnsproxy("firewall", "show", "-c", settings) == (0, rules, "")


def test_an_error_repeats_the_settings_too(dnsproxy, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    _, _, error = dnsproxy("names", "-c", "my settings.yaml", "--socket", "other.sock")
    assert f"(`dnsproxy run {CONFIG}`" in error
