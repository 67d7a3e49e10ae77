"""`status` names a zone whose answers to a mail server are removed."""

from dataclasses import replace

import pytest
from helpers.commands.admin_world import CI, POLICY, World
from helpers.router.home import document

from dnsproxy.admin.finders import findings
from dnsproxy.proxy.records.block_lists import RemovedVerdict
from dnsproxy.rules.snapshot import DnsSettings
from dnsproxy.wire import addresses, names


def add_the_zone_to_the_settings(world):
    world.enforce(replace(world.force, dns=DnsSettings(unfiltered={names.from_text("bl.example.org")})))


def add_the_zone_to_resolve(world):
    world.swap(POLICY.replace("*.corp.example", "**.bl.example.org"))


def remove_the_policy(world):
    world.swap(document("Endpoint", "ci", addresses=["192.0.2.10"]))


def let_two_days_pass(world):
    world.now += 2 * 86_400


@pytest.mark.parametrize(
    "remedy", [add_the_zone_to_the_settings, add_the_zone_to_resolve, remove_the_policy, let_two_days_pass]
)
def test_the_finding_names_the_zone_and_the_setting_until_it_is_outdated(remedy):
    world, name = World(), names.from_text("4.3.2.1.bl.example.org")
    world.exchange.block_lists.note(RemovedVerdict(CI, name, addresses.from_text("127.0.0.2"), world.now))
    (finding,) = [each for each in findings(world.state) if each.code == "answer-removed"]
    assert "add bl.example.org to `dns.unfiltered`" in finding.fix
    remedy(world)
    assert "answer-removed" not in [each.code for each in findings(world.state)]
