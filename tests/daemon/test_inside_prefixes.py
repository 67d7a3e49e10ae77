"""The public IPv6 prefixes of the inside networks stay private when reading them fails once."""

import asyncio
import errno
import json
import socket
from ipaddress import ip_network
from unittest.mock import Mock

import pytest
from helpers.commands.program import free_port
from helpers.patience import until
from helpers.router.home import document

from dnsproxy import config
from dnsproxy.daemon import app
from dnsproxy.linux import host
from dnsproxy.sources import inside

pytestmark = pytest.mark.network

OLD, NEW = ip_network("2a00:1:1::/64"), ip_network("2a00:1:2::/64")


async def test_a_failed_reading_keeps_the_old_prefix_until_the_new_one_is_known(tmp_path, monkeypatch):
    link, has_changed = socket.if_nametoindex("lo"), asyncio.Event()

    async def changes(_say):
        await has_changed.wait()
        yield host.LOOPBACK | {NEW[1].packed}
        await asyncio.Future()

    old, new = ([Mock(link=link, address=prefix[1].packed, prefix_length=64)] for prefix in (OLD, NEW))
    readings = Mock(side_effect=[old, OSError(errno.EMFILE, "Too many open files"), new])
    monkeypatch.setattr(inside, "rtnetlink", Mock(addresses=readings))
    monkeypatch.setattr(inside, "_inside_links", lambda *_: {link})
    monkeypatch.setattr(host, "changes", changes)
    (tmp_path / "zone").write_text("$ORIGIN test.\n$TTL 600\n@ SOA ns hostmaster 1 60 60 60 60\n")
    (tmp_path / "ci.yaml").write_text(document("Endpoint", "ci", addresses=["127.0.0.9"]))
    chosen = {
        "listen": [f"127.0.0.1:{free_port()}"],
        "upstream": {"zone": "zone"},
        "policy": {"directory": "."},
        "sets": {"backend": "show"},
        "state": {"directory": ".state"},
        "admin": {"socket": None, "listen": None},
    }
    settings = config.read(json.dumps(chosen), str(tmp_path / "dnsproxy.yaml"))
    async with app.embedded(settings, None, None, app.configured(settings)) as proxy:
        assert proxy.rules.force.inside == (OLD,)
        has_changed.set()
        await until(lambda: proxy.rules.force.inside != (OLD,))
        assert proxy.rules.force.inside == (NEW,)
