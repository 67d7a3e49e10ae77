"""The router tells its own address by UPnP's Internet Gateway Device (IGD), without a login.

    fritzbox[:HOST[:PORT]]   AVM's boxes, with a known URL; they also tell the IPv6 prefix of the LAN
    igd[:HOST[:PORT]]        any other router: found by SSDP, by multicast or at HOST

A host behind the router has another IPv6 address than the router, so only the prefix is taken. The answers
come from the local network over plain HTTP. A name that leads to a public address is not asked (anybody could
own `fritz.box` outside), and a device that refers to another one is not followed.
"""

from __future__ import annotations

import asyncio
import socket
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import urljoin, urlsplit
from xml.etree import ElementTree as ET

from dnsproxy.dyndns.agreement import Prefix
from dnsproxy.dyndns.outcomes import printable
from dnsproxy.dyndns.sources import NoAddressError, SourceError, read_address
from dnsproxy.util import own_traffic
from dnsproxy.util.http_client import Failure, Limits, Question, Response, fetch
from dnsproxy.wire.addresses import from_text, is_public

if TYPE_CHECKING:
    from collections.abc import Mapping

BOX: Final = "fritz.box"
BOX_PORT: Final = 49000
BOX_PATH: Final = "/igdupnp/control/WANIPConn1"
SSDP: Final = ("239.255.255.250", 1900)
SERVICES: Final = tuple(
    f"urn:schemas-upnp-org:service:{name}" for name in ("WANIPConnection:2", "WANIPConnection:1",
                                                        "WANPPPConnection:1")
)  # fmt: skip
SEARCH: Final = "urn:schemas-upnp-org:device:InternetGatewayDevice:1"
SWITCH: Final = (
    "enable UPnP status information on the router (FRITZ!Box: Home Network > Network > Network Settings)"
)


class RouterService(NamedTuple):
    """A service of the router, and the URL that takes its calls."""

    url: str
    service: str


async def ask(source: str, length: int, limits: Limits) -> bytes | Prefix:
    """Return the packed IPv4 address of a router, or the IPv6 prefix that it delegates."""
    kind, _, where = source.partition(":")
    if kind == "fritzbox":
        place = await _fritzbox_service(where or BOX)
        return await (_address(place, limits) if length == 4 else _prefix(place, limits))
    if length != 4:
        raise SourceError("cannot detect IPv6 addresses: use fritzbox or interface:NAME, with a suffix")
    places = await _discover(where, limits)
    for place in places[:-1]:
        try:
            return await _address(place, limits)
        except SourceError:  # a line that is not in use; the next service may be
            continue
    return await _address(places[-1], limits)


async def _fritzbox_service(where: str) -> RouterService:
    host, port = await _resolve_router(where, BOX_PORT)
    return RouterService(f"http://{host}:{port}{BOX_PATH}", SERVICES[1])  # WANIPConnection:1


async def _resolve_router(where: str, port: int) -> tuple[str, int]:
    """Return the IPv4 address and the port of a router."""
    name, _, given = where.partition(":")
    try:
        port = _port(given) if given else port
        loop = asyncio.get_running_loop()
        own = await own_traffic.addresses_of(name, socket.AF_INET)
        found = await loop.getaddrinfo(
            own[0] if own else name, port, family=socket.AF_INET, type=socket.SOCK_STREAM
        )
    except socket.gaierror:
        raise SourceError(
            f"cannot resolve {name}: add the router's address to the source, as in fritzbox:192.168.178.1"
        ) from None
    except ValueError:
        raise SourceError(f"invalid router address {where}: expected HOST or HOST:PORT") from None
    host = str(found[0][4][0])  # the IP address in the first result's socket address
    if host != name and is_public(from_text(host)):  # An address that the user has written may be public.
        raise SourceError(
            f"{name} resolves to {host}, which is not in the local network: add the router's address to the "
            "source, as in fritzbox:192.168.178.1"
        )
    return host, port


def _port(text: str) -> int:
    if text.isascii() and text.isdecimal() and 0 < int(text) < 65536:
        return int(text)
    raise ValueError(text)


# --- SOAP


async def _address(place: RouterService, limits: Limits) -> bytes:
    text = (await _call(place, "GetExternalIPAddress", limits)).get("NewExternalIPAddress", "").strip()
    if text in ("", "0.0.0.0"):
        raise NoAddressError("has no IPv4 address: the line is down, or is IPv6-only (DS-Lite)")
    address = read_address(text)
    if text == urlsplit(place.url).hostname:
        raise SourceError(f"returned {text}, which is its address in the local network")
    return address


async def _prefix(place: RouterService, limits: Limits) -> Prefix:
    values = await _call(place, "X_AVM_DE_GetIPv6Prefix", limits)
    text, bits = values.get("NewIPv6Prefix", "").strip(), values.get("NewPrefixLength", "").strip()
    if text in ("", "::"):
        raise SourceError("has no IPv6 prefix: IPv6 is off, or the line is down")
    if not (bits.isascii() and bits.isdecimal() and 1 <= int(bits) <= 64):
        raise SourceError(f"returned an invalid prefix length {printable(bits)[:20]!r}")
    return Prefix(read_address(text), int(bits))


async def _call(place: RouterService, action: str, limits: Limits) -> Mapping[str, str]:
    """Return the values that an action of a service answers, by their names."""
    body = (
        '<?xml version="1.0" encoding="utf-8"?>'
        '<s:Envelope xmlns:s="http://schemas.xmlsoap.org/soap/envelope/"'
        ' s:encodingStyle="http://schemas.xmlsoap.org/soap/encoding/"><s:Body>'
        f'<u:{action} xmlns:u="{place.service}"/></s:Body></s:Envelope>'
    )
    headers = {"Content-Type": 'text/xml; charset="utf-8"', "SOAPAction": f'"{place.service}#{action}"'}
    response = await _fetch(Question(place.url, "POST", headers, body.encode(), socket.AF_INET), limits)
    root = _xml(response)
    if response.status != 200:
        said = root.findtext(".//{*}errorDescription") or f"HTTP {response.status}"
        raise SourceError(f"refused {action} ({printable(said)[:60]}); {SWITCH}")
    answer = root.find(f".//{{*}}{action}Response")
    if answer is None:
        raise SourceError(f"returned an unexpected response to {action}")
    # ElementTree writes a tag as `{NAMESPACE}NAME`.
    return {value.tag.rpartition("}")[2]: value.text or "" for value in answer}


async def _fetch(question: Question, limits: Limits) -> Response:
    response = await fetch(question, limits)
    if isinstance(response, Failure):
        raise SourceError(f"{response.reason}; check that this is the router's address, and {SWITCH}")
    return response


def _xml(response: Response) -> ET.Element:
    """Return the root of an XML answer. One with a document type is refused, since entities come with it."""
    text = response.body.decode("utf-8-sig", "replace")
    try:
        if "<!DOCTYPE" not in text:
            return ET.fromstring(text)
    except ET.ParseError:
        pass
    raise SourceError(f"did not return a UPnP response (HTTP {response.status}); {SWITCH}")


# --- discovery


async def _discover(where: str, limits: Limits) -> list[RouterService]:
    """Find a router by SSDP, and return its services that can tell the address, in the order of SERVICES."""
    target = await _resolve_router(where, SSDP[1]) if where else SSDP
    location = await _description_url(target, limits.connect)
    response = await _fetch(Question(location, family=socket.AF_INET), limits)
    root = _xml(response)
    found = {
        node.findtext("{*}serviceType"): (node.findtext("{*}controlURL") or "").strip()
        for node in root.findall(".//{*}service")
    }
    base = (root.findtext("{*}URLBase") or "").strip() or location
    places = [
        RouterService(_control_url(location, base, found[kind]), kind) for kind in SERVICES if found.get(kind)
    ]
    if not places:
        raise SourceError("is not a router that reports its address (no WANIPConnection service)")
    return places


def _control_url(location: str, base: str, url: str) -> str:
    """Return the URL that a description names, which must be at the device that it describes."""
    try:
        whole = urljoin(base, url)
        if urlsplit(whole).hostname == urlsplit(location).hostname and whole.startswith("http://"):
            return whole
    except ValueError:
        pass
    raise SourceError("points to another device, which is not followed")


class _Listener(asyncio.DatagramProtocol):
    """Takes the first SSDP answer of a router whose description is at the sender's own address."""

    def __init__(self) -> None:
        self.location: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    def datagram_received(self, data: bytes, sender: tuple[str, int]) -> None:
        # Some devices, such as bridges for lamps, answer every search. A router may name a later version.
        if not _header(data, "st").startswith(SEARCH.removesuffix("1")):
            return
        location = _header(data, "location")
        try:
            own = urlsplit(location).hostname == sender[0]
        except ValueError:
            return
        if own and location.startswith("http://") and not self.location.done():
            self.location.set_result(location)

    def error_received(self, error: Exception) -> None:
        if not self.location.done():
            self.location.set_exception(error)


def _header(data: bytes, wanted: str) -> str:
    """Return a header of a successful SSDP answer, or else an empty text."""
    lines = data.decode("latin-1").splitlines()
    named = (line.partition(":") for line in lines[1:] if lines[0].startswith("HTTP/1.1 200"))
    return next((value.strip() for name, _, value in named if name.strip().lower() == wanted), "")


async def _description_url(target: tuple[str, int], patience: float) -> str:
    """Return where the description of the router is; asked twice, since a datagram may be lost."""
    message = (
        f'M-SEARCH * HTTP/1.1\r\nHOST: {target[0]}:{target[1]}\r\nMAN: "ssdp:discover"\r\n'
        f"MX: 1\r\nST: {SEARCH}\r\n\r\n"
    )
    loop = asyncio.get_running_loop()
    transport, listener = await loop.create_datagram_endpoint(_Listener, family=socket.AF_INET)
    own_traffic.mark(transport.get_extra_info("socket"))
    try:
        for _ in range(2):
            transport.sendto(message.encode(), target)
            done, _pending = await asyncio.wait([listener.location], timeout=patience / 2)
            if done:
                return listener.location.result()
    finally:
        transport.close()
    who = "any router" if target == SSDP else target[0]
    raise SourceError(
        f"no SSDP response from {who}: {SWITCH}, or add its address to the source, as in igd:192.168.1.1"
    )
