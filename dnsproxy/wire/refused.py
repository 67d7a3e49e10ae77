"""What is known of a packet that the firewall has refused. `nftables/nflog.py` reads the reports."""

from __future__ import annotations

from typing import NamedTuple


class DroppedQuery(NamedTuple):
    """A DNS query from another machine than our sets have for its address; `link` is its interface."""

    wire: bytes
    source_port: int
    link: int


class Refused(NamedTuple):
    """One refused packet.

    `sender` is `namespace.name` of an endpoint, `stranger` or `forged`. Addresses are packed, also the MAC
    address, which is empty for an interface without any. `port` is 0 where the protocol has none.
    Behind DNAT, `target` and `port` are those that the client used, and `translated` the final ones.
    """

    sender: str
    mac: bytes
    source: bytes
    target: bytes
    protocol: int
    port: int
    translated: tuple[bytes, int] | None = None
    icmp_type: int = 0
    query: DroppedQuery | None = None
    open_port: int = 0  # the client's port, if this is TCP after its handshake
    uid: int | None = None  # of its socket, if that is on this host
    cgroup: int = 0  # the ID of that socket's control group, if the kernel has noted it
    checked_port: int = 0  # the client's port, if the report is from a name check
    source_port: int = 0  # the same, if the report is not from our firewall
