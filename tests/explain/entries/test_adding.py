"""Which entries of `allow` make way for a new one that permits a private address."""

from __future__ import annotations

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
    kept = [yaml.safe_load(old)] if stays else []
    assert yaml.safe_load(text)["allow"] == [*kept, "last.example", yaml.safe_load(new.as_entry())]
