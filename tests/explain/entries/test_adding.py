"""Which entries of `allow` make way for a new one that permits a private address."""

from __future__ import annotations

import json

import pytest
import yaml

from dnsproxy.explain.entries.adding import with_entries
from dnsproxy.explain.entries.proposal import Proposal

NAS = "nas.example.com"


@pytest.mark.parametrize(
    ("name", "old", "stays"),
    [
        (NAS, f'"{NAS}:443"', False),
        (NAS, f'"{NAS}:443/TCP"', False),
        (NAS, f"{{name: {NAS}, ports: [443/udp]}}", False),
        (NAS, f'"{NAS}"', True),
        (NAS, f'"{NAS}:22"', True),
        (NAS, f'"{NAS}:443/TLS"', True),
        (NAS, f'"www.{NAS}:443"', True),
        (NAS, f"{{name: {NAS}, ports: [443], cnames: true}}", True),
        (NAS, f"{{name: {NAS}, ports: [443], cidrs: [10.0.0.0/8]}}", True),
        (NAS, f'{{name: {NAS}, ports: [443], set: "4#inet#fw#web"}}', True),
        (NAS, f"{{file: {NAS}.txt}}", True),
        ("nas.lan", '"nas.lan:443"', True),
    ],
)
@pytest.mark.parametrize("layout", ["allow:\n- {}\n- last.example\n", "allow: [{}, last.example]\n"])
def test_an_entry_goes_only_if_the_new_one_opens_all_that_it_does(layout, name, old, stays):
    new = Proposal(subject=name, ports=("443/TCP", "443/UDP"), cidrs=("192.168.1.7",))
    text = with_entries(layout.format(old), 0, ("allow",), [(new, "added")])
    added = yaml.safe_load(new.as_entry())
    expected = [yaml.safe_load(old), "last.example", added] if stays else [added, "last.example"]
    assert yaml.safe_load(text)["allow"] == expected


@pytest.mark.parametrize(
    ("before", "after"),
    [
        pytest.param(
            "allow:\n# backups\n- NAS:80  # ask Ann\n- last.example\n",
            "allow:\n# backups\n- NEW  # ask Ann; added\n- last.example\n",
            id="above and beside",
        ),
        pytest.param("allow:\r\n- NAS:80\r\n", "allow:\r\n- NEW  # added\r\n", id="none"),
        pytest.param(
            'allow: [\n  "NAS:80",  # ask Ann\n  last.example]\n',
            "allow: [\n  NEW,  # ask Ann\n  last.example]\n",
            id="in brackets",
        ),
        pytest.param(
            "allow:\n- NAS:80  # added\n- NAS:443  # added\n", "allow:\n- NEW  # added\n", id="the same twice"
        ),
        pytest.param(
            "allow:\n- NAS:80\n- NAS:443  # ask Ann\n",
            "allow:\n- NEW  # added\n- NAS:443  # ask Ann\n",
            id="beside a second entry",
        ),
        pytest.param(
            "allow:\n- name: NAS  # ask Ann\n  ports: [80]\n",
            "allow:\n- name: NAS  # ask Ann\n  ports: [80]\n- NEW  # added\n",
            id="inside",
        ),
    ],
)
def test_no_comment_is_lost(before, after):
    new = Proposal(subject=NAS, ports=("80", "443"), cidrs=("192.168.1.7",))
    text = with_entries(before.replace("NAS", NAS), 0, ("allow",), [(new, "added")])
    assert text == after.replace("NAS", NAS).replace("NEW", new.as_entry())


def test_a_file_of_json_stays_json():
    new = Proposal(subject=NAS, ports=("443",), cidrs=("192.168.1.7",))
    text = with_entries(json.dumps({"allow": [f"{NAS}:443"]}), 0, ("allow",), [(new, "added")])
    assert json.loads(text) == {"allow": [yaml.safe_load(new.as_entry())]}
