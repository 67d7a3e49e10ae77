"""The names of devices: from lease files, and from a private DNS server."""

import asyncio
from contextlib import asynccontextmanager

import dns.message
import dns.rrset
import pytest

from dnsproxy.observe import devices
from dnsproxy.observe.devices import DeviceNames
from dnsproxy.wire.addresses import ServerAddress, from_text, to_text

NOW = 1_800_000_000  # 2027-01-15
TV = "02:00:00:00:00:01"
DNSMASQ = f"""\
1800000600 {TV} 10.0.0.1 tv 01:{TV}
1700000000 02:00:00:00:00:02 10.0.0.2 gone *
0 02:00:00:00:00:03 10.0.0.3 * *
1800000600 02:00:00:00:00:04 nonsense bad *
duid 00:01:00:01:2a:00:00:00:02:00:00:00:00:00
"""
DHCPD = f"""\
# A comment
lease 10.0.0.1 {{
  client-hostname "former";
}}
lease 10.0.0.1 {{
  ends 5 2027/01/15 09:00:00;
  binding state active;
  next binding state free;
  hardware ethernet {TV};
  client-hostname "tv";
}}
lease 10.0.0.2 {{
  ends 5 2027/01/15 07:00:00;
  client-hostname "gone";
}}
lease 10.0.0.3 {{
  binding state free;
  client-hostname "released";
}}
"""
KEA = f"""\
address,hwaddr,client_id,valid_lifetime,expire,subnet_id,fqdn_fwd,fqdn_rev,hostname,state,user_context
10.0.0.1,{TV},,3600,1800000600,1,0,0,tv.lan.,0,
10.0.0.2,02:00:00:00:00:02,,3600,1800000600,1,0,0,gone,0,
10.0.0.2,02:00:00:00:00:02,,0,1800000600,1,0,0,gone,0,
10.0.0.3,02:00:00:00:00:03,,3600,1800000600,1,0,0,reclaimed,2,
10.0.0.4,cut short
"""


async def named(source, macs, routes=None):
    found = await source.of({from_text(address): mac for address, mac in macs.items()}, routes or {}, NOW)
    return {to_text(address): name for address, name in found.items()}


@pytest.mark.parametrize("text", [DNSMASQ, DHCPD, KEA], ids=["dnsmasq", "dhcpd", "kea"])
async def test_a_current_lease_names_its_device_also_at_its_ipv6_address(text, tmp_path):
    (tmp_path / "leases").write_text(text)
    source = DeviceNames([tmp_path / "missing", tmp_path / "leases"])
    macs = {"10.0.0.1": "", "10.0.0.2": "", "10.0.0.3": "", "fd00::1": TV, "fd00::2": ""}
    assert await named(source, macs) == {"10.0.0.1": "tv", "fd00::1": "tv"}
    assert await named(source, {"10.0.0.1": "02:00:00:00:00:99"}) == {}, "another device has the address"


async def test_the_files_of_a_cleanup_by_kea_are_read_from_old_to_new(tmp_path):
    def write(suffix, *leases):
        lines = (
            f"10.0.0.{number},,,{seconds},1800000600,1,0,0,{name},0," for number, name, seconds in leases
        )
        (tmp_path / f"leases.csv{suffix}").write_text("\n".join((KEA.splitlines()[0], *lines)))

    write("")
    source, macs = DeviceNames([tmp_path / "leases.csv"]), {f"10.0.0.{number}": "" for number in range(5)}
    assert await named(source, macs) == {}
    write(".2", (1, "television", 60), (2, "old", 60), (3, "old", 60), (4, "released", 60))
    assert (await named(source, macs))["10.0.0.1"] == "television"
    write(".1", (2, "newer", 60), (3, "newer", 60))
    write("", (3, "newest", 60), (4, "released", 0))
    expected = {"10.0.0.1": "television", "10.0.0.2": "newer", "10.0.0.3": "newest"}
    assert await named(source, macs) == expected
    write(".completed", (1, "television", 60), (2, "newer", 60))
    for suffix in ".1", ".2":
        (tmp_path / f"leases.csv{suffix}").unlink()
    assert await named(source, macs) == expected


async def test_a_backup_of_another_lease_file_is_not_read(tmp_path):
    (tmp_path / "leases.1").write_text(DNSMASQ)
    assert await named(DeviceNames([tmp_path / "leases"]), {"10.0.0.1": ""}) == {}


async def test_zeros_that_a_power_cut_has_left_hide_no_other_lease(tmp_path):
    (tmp_path / "leases").write_text("\0" * 30 + "\n" + DNSMASQ)
    assert await named(DeviceNames([tmp_path / "leases"]), {"10.0.0.1": TV}) == {"10.0.0.1": "tv"}


async def test_a_changed_file_is_read_again_and_names_are_short_and_printable(tmp_path):
    file = tmp_path / "leases"
    file.write_text(DNSMASQ)
    source = DeviceNames([file])
    assert await named(source, {"10.0.0.1": TV}) == {"10.0.0.1": "tv"}
    file.write_text(DNSMASQ.replace("tv", "\u202e\x07" + "x" * 1000))
    assert await named(source, {"10.0.0.1": TV}) == {"10.0.0.1": "x" * 61}


class ReverseServer(asyncio.DatagramProtocol):
    """Knows 10.0.0.1, sends nonsense for 10.0.0.2, and is silent otherwise."""

    def connection_made(self, transport):
        self.transport, self.asked = transport, []
        self.address = ServerAddress(*transport.get_extra_info("sockname"))

    def datagram_received(self, data, peer):
        reply = dns.message.make_response(dns.message.from_wire(data))
        self.asked.append(name := reply.question[0].name.to_text())
        reply.answer.append(dns.rrset.from_text(name, 60, "IN", "PTR", "printer.lan."))
        if name.startswith(("1.", "2.")):
            self.transport.sendto(reply.to_wire()[: None if name[0] == "1" else -4], peer)


@asynccontextmanager
async def reverse_server():
    transport, server = await asyncio.get_running_loop().create_datagram_endpoint(
        ReverseServer, local_addr=("127.0.0.1", 0)
    )
    try:
        yield server
    finally:
        transport.close()


async def test_the_server_of_a_reverse_zone_is_asked_once_and_for_its_zone_alone(monkeypatch):
    monkeypatch.setattr(devices, "PATIENCE", 60.0)
    monkeypatch.setattr(devices, "SILENT_SECONDS", 600.0)
    source, macs = DeviceNames(), dict.fromkeys(("10.0.0.1", "10.0.0.2", "192.168.0.1"), "")
    async with reverse_server() as server:
        routes = {"10.In-Addr.arpa.": [server.address], ".": [server.address]}
        for _ in range(2):
            assert await named(source, macs, routes) == {"10.0.0.1": "printer"}
    assert sorted(server.asked) == ["1.0.0.10.in-addr.arpa.", "2.0.0.10.in-addr.arpa."]


async def test_a_silent_server_does_not_hold_up_the_list(monkeypatch):
    monkeypatch.setattr(devices, "PATIENCE", 0.01)
    async with reverse_server() as server:
        assert await named(DeviceNames(), {"10.0.0.3": ""}, {"in-addr.arpa": [server.address]}) == {}


async def test_a_public_server_is_never_asked(monkeypatch):
    monkeypatch.setattr(devices.addresses, "is_public", lambda _: True)
    async with reverse_server() as server:
        assert await named(DeviceNames(), {"10.0.0.1": ""}, {"in-addr.arpa": [server.address]}) == {}
    assert server.asked == []
