from __future__ import annotations

import asyncio

import pytest
from helpers.dyndns.dyndns_world import kill

from dnsproxy.dyndns.announcer import Announcer
from dnsproxy.dyndns.status import Event

pytestmark = pytest.mark.virtual


def event(reason, number=0):
    return Event(float(number), "Normal", reason, "Domain default/www", "www.example.de", "")


async def test_the_hook_hears_of_important_events_in_order_though_it_breaks():
    heard = []

    async def hook(event):
        heard.append(event.at)
        raise OSError

    announcer = Announcer(hook)
    task = asyncio.get_running_loop().create_task(announcer.run())
    for number in range(3):
        announcer.announce(event("DynDnsUpdateSkipped"))
        announcer.announce(event("DynDnsUpdateCompleted", number))
    await asyncio.sleep(1)
    await kill(task)
    assert heard == [0.0, 1.0, 2.0]
    assert len(announcer.events) == 6


def test_events_that_no_hook_takes_are_bounded():
    announcer = Announcer(None)
    for number in range(5000):
        announcer.announce(event("DynDnsUpdateCompleted", number))
    assert len(announcer.events) == 1000
    assert announcer.events[-1].at == 4999.0
