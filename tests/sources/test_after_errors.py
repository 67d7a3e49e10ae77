"""When an error or a cancellation is over, the rules are those of a daemon that has had neither."""

import asyncio
import errno
from ipaddress import ip_network
from unittest.mock import Mock

import pytest
from helpers.patience import soon

from dnsproxy import config
from dnsproxy.linux import neighbours
from dnsproxy.rules.endpoints import Endpoint
from dnsproxy.sources.files import no_documents
from dnsproxy.sources.rulebook import Rulebook
from dnsproxy.sources.source import Contribution, FixedSource

APP = Endpoint("shop", "app", {}, (ip_network("10.0.0.2"),))
NO_FILES = OSError(errno.EMFILE, "Too many open files")


@pytest.fixture
def rules():
    settings = config.read("", "dnsproxy.yaml")
    return Rulebook(settings.policy, no_documents(settings), (), [FixedSource("pods", Contribution())])


async def test_a_contribution_whose_source_was_restarted_during_a_write_comes_into_force(rules):
    writing, disk = asyncio.Event(), asyncio.Event()

    async def remember(*_):
        writing.set()
        await disk.wait()

    rules.connect(None, Mock(remember=remember))
    contribution = Contribution((APP,), snapshot=bytes)
    publishing = asyncio.create_task(rules.publish("pods", contribution))
    await soon(writing.wait())
    publishing.cancel()
    disk.set()
    await rules.publish("pods", contribution)
    assert rules.force.endpoints.named(APP.key) is APP


async def test_a_contribution_whose_rules_could_not_be_built_comes_into_force(rules, monkeypatch):
    machine = Endpoint("shop", "tv", {}, (), macs=(b"\x02" * 6,))
    monkeypatch.setattr(neighbours, "Neighbours", Mock(side_effect=[NO_FILES, Mock()]))
    with pytest.raises(OSError, match="open files"):
        await rules.publish("pods", Contribution((machine,)))
    await rules.publish("pods", Contribution((machine,)))
    assert rules.force.endpoints.named(machine.key) is machine
