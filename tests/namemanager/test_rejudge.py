"""When the manager has open connections judged again."""

import pytest
from helpers.engine.fakes import Writer
from helpers.router.home import document, native

pytestmark = pytest.mark.virtual


async def test_all_connections_are_judged_again_when_a_flood_evicts_leases_without_a_report():
    documents = document("Endpoint", "ci", addresses=["192.0.2.10"]) + native("ci", "*.test:443")
    async with Writer(documents, names_per_endpoint=1, addresses_per_name=1).running() as writer:
        writer.manager.rejudge.take()
        for number in range(200):
            writer.observe(f"n{number}.test", bytes([93, 184, 216, number]))
        await writer.manager.collect()
        assert writer.manager.rejudge.take() is None
