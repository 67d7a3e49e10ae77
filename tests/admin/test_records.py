from __future__ import annotations

import json

import aiohttp
from helpers.commands.admin_world import Records

from dnsproxy.admin.records import serve_records


async def test_without_a_proxy_the_records_health_and_metrics_can_be_asked(tmp_path):
    path = tmp_path / "admin.sock"
    async with (
        serve_records(Records, path=path),
        aiohttp.ClientSession(connector=aiohttp.UnixConnector(str(path))) as session,
    ):

        async def get(target):
            async with session.get(f"http://d{target}") as answer:
                return answer.status, await answer.text()

        assert json.loads((await get("/v1/domains/www"))[1])["spec"]["fqdn"] == "www.example.de"
        status, ready = await get("/readyz")
        assert (status, json.loads(ready)["notes"]) == (200, ["Domain default/www: halted"])
        assert "dnsproxy_dyndns_in_sync" in (await get("/metrics"))[1]
        assert (await get("/v1/lookups"))[0] == 404
        assert "dnsproxy domains" in (await get("/v1/status"))[1]
