"""The setting `defaults`: what each version sets, what wins, and which values are refused."""

import re
from pathlib import Path

import pytest
import yaml

from dnsproxy.config import CacheSection, Config, SetsSection, ZombiesSection, read
from dnsproxy.defaults import BY_VERSION, LATEST
from dnsproxy.errors import DocumentError

FILE = "/etc/dnsproxy/dnsproxy.yaml"
OF_0_3 = {"policy.server_names": "check"}
OF_0_3_IN_A_CLUSTER = OF_0_3 | {
    "firewall.transparent": True,
    "kubernetes.node_backends": "deny",
    "kubernetes.port_53": "policy",
}
OF_0_4 = {
    "policy.follow_cnames": True,
    "cache.renew": True,
    "zombies.grace": 7200,
    "firewall.hold_dns_at_boot": 60,
}


def changed_by(version, text=""):
    """Return the settings that get another value when `defaults` is added to the text."""
    before, after = read(text, FILE), read(f'defaults: "{version}"\n{text}', FILE)
    changes = {}
    for section, values in after.model_dump().items():
        if isinstance(values, dict):
            former = before.model_dump()[section]
            changes |= {f"{section}.{key}": value for key, value in values.items() if value != former[key]}
    return changes


@pytest.mark.parametrize(
    ("version", "text", "expected"),
    [
        ("0.2.0", "", {}),
        ("0.2.0", "kubernetes: {}", {}),
        ("0.3.0", "", OF_0_3),
        ("0.3.0", "kubernetes: {}", OF_0_3_IN_A_CLUSTER),
        ("0.4.0", "", OF_0_3 | OF_0_4),
        ("0.4.0", "firewall: {inside: [br0]}\ndocker: {}\nkubernetes: null", OF_0_3 | OF_0_4),
        ("0.4.0", "kubernetes: {}", OF_0_3_IN_A_CLUSTER | OF_0_4),
    ],
)
def test_a_version_sets_its_values_and_those_of_earlier_versions(version, text, expected):
    assert changed_by(version, text) == expected


@pytest.mark.parametrize(
    ("version", "sets", "hold"),
    [
        ("0.9.0", {}, 1),
        ("0.10.0", {}, 4),
        ("0.10.0", {"on_timeout": "servfail"}, 4),
        ("0.10.0", {"on_timeout": "release"}, 1),
        ("0.10.0", {"hold": 1}, 1),
    ],
)
def test_answers_wait_longer_for_the_kernel_unless_they_would_be_released(version, sets, hold):
    for section in (sets, SetsSection(**sets)):
        assert Config(defaults=version, sets=section).sets.hold == hold


def test_defaults_do_not_make_a_node_agent():
    assert read('defaults: "0.4.0"', FILE).kubernetes is None


def test_an_explicit_setting_wins_even_if_it_has_the_old_default():
    text = "policy: {follow_cnames: false}\nzombies: {grace: 0}\nkubernetes: {port_53: proxy}"
    kept = {"policy.follow_cnames", "zombies.grace", "kubernetes.port_53"}
    assert changed_by("0.4.0", text).keys() == (OF_0_3_IN_A_CLUSTER | OF_0_4).keys() - kept


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", [False, False, False]),
        ("defaults: null", [False, False, False]),
        ('defaults: "0.3.0"', [True, False, False]),
        ("defaults: 0.4.0", [True, True, False]),
    ],
)
def test_has_defaults_compares_versions_by_their_numbers(text, expected):
    config = read(text, FILE)
    assert [config.has_defaults(version) for version in ("0.3.0", "0.4.0", "0.10.0")] == expected


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("0.4", f'invalid version 0.4: expected three numbers in quotes, such as "{LATEST}"'),
        ("latest", f"invalid version 'latest': expected three numbers in quotes, such as \"{LATEST}\""),
        ("[0.4.0]", f"invalid version ['0.4.0']: expected three numbers in quotes, such as \"{LATEST}\""),
        (
            '"0.100.0"',
            f'version 0.100.0 is newer than this dnsproxy ({LATEST}): upgrade it, or write "{LATEST}"',
        ),
        (
            '"0.3.1"',
            "unknown version 0.3.1: expected one of " + ", ".join(f'"{version}"' for version in BY_VERSION),
        ),
    ],
)
def test_a_bad_version_is_refused_at_its_place(value, message):
    with pytest.raises(DocumentError) as caught:
        read(f"defaults: {value}", FILE)
    assert str(caught.value) == f"{FILE}:1:11: defaults: {message}"


def test_a_malformed_section_gets_the_same_error_with_defaults():
    with pytest.raises(DocumentError, match="2:9: policy: expected a mapping, found a list"):
        read('defaults: "0.4.0"\npolicy: []', FILE)


def test_the_manual_lists_what_each_version_sets():
    manual = (Path(__file__).parent.parent / "docs" / "compatibility.md").read_text()
    documented = {version: {} for version in BY_VERSION}
    for version, sets in re.findall(r'^\| `"([0-9.]+)"` \| (.*?) \|', manual, re.MULTILINE):
        values = yaml.safe_load("\n".join(re.findall(r"`([\w.]+: \w+)`", sets))) or {}
        documented.setdefault(version, {}).update(values)
    assert documented == {
        version: {f"{each.section}.{each.key}": each.value for each in added}
        for version, added in BY_VERSION.items()
    }


def test_the_version_that_a_new_installation_of_the_chart_names_is_known():
    chart = yaml.safe_load((Path(__file__).parent.parent / "config/helm/dnsproxy/Chart.yaml").read_text())
    assert chart["appVersion"] == LATEST


def test_other_defaults_for_the_same_file_keep_its_settings_and_paths():
    text = "policy: {directory: rules, follow_cnames: true}\ncache: {answers: 5}"
    older = read(f'defaults: "0.4.0"\n{text}', FILE).with_defaults(None)
    assert older.model_dump() == read(text, FILE).model_dump()


def test_a_section_that_a_program_passes_as_an_object_gets_the_defaults():
    settings = Config(defaults="0.4.0", cache=CacheSection(answers=5), zombies=ZombiesSection(grace=0))
    assert (settings.cache.answers, settings.cache.renew, settings.zombies.grace) == (5, True, 0)
