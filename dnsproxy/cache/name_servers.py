"""The DNS servers that have answered each name of one endpoint, so that our own lookups go to the same ones.

Most endpoints use a single server. So only the names that differ from the first server have an entry.
"""

from __future__ import annotations

from itertools import islice
from operator import itemgetter
from typing import TYPE_CHECKING, Final, TypeAlias
from zlib import crc32

from dnsproxy.wire.addresses import is_public

if TYPE_CHECKING:
    from dnsproxy.cache.lookups import LookupCache
    from dnsproxy.cache.zombies import Zombies

PAGES: Final = 64  # The entries are stored in pages, so that a change writes little.
SPARE: Final = 16  # entries of a page that may stay without an address, as an alias does before its target
MOST: Final = 4  # servers of one name
MOST_GENERAL: Final = 64  # default servers that are remembered; a laptop meets some in each network

Servers: TypeAlias = tuple[bytes, ...]  # packed, the latest first; an empty address is the proxy itself


class NameServers:
    """The servers of one endpoint's names.

    Release 0.4.0 stored only which servers an endpoint had used. If its state has several, they all become
    the `default`, and the server of a name is unknown until a client asks for that name again.
    """

    def __init__(self, cache: LookupCache, zombies: Zombies) -> None:
        self.default: Servers = ()  # for the names without an entry
        self.only: bytes | None = None  # the server of all names, if they all have the same
        self.pages: dict[int, dict[bytes, Servers]] = {}
        self.changed: set[int] = set()  # the numbers of the pages that have to be stored
        # These servers were the machine's or the cluster's default server when they last answered.
        self.general: Servers = ()
        self.general_has_changed = False  # since it was stored
        self._cache = cache
        self._zombies = zombies

    def of(self, name: bytes) -> Servers:
        """Return the servers of a wire name, or none if they are not known."""
        if entry := self._entry(name):
            return entry
        return self.default if len(self.default) == 1 and self.has_addresses(name) else ()

    def possible(self, name: bytes) -> Servers:
        """Return all servers that may have answered a name. Without any note, that is the proxy itself."""
        return self._entry(name) or self.default or (b"",)

    def add(self, name: bytes, servers: Servers) -> None:
        """Note the servers of another endpoint's name. Call this before its addresses are copied."""
        self.note(name, servers[0], by_client=True)
        if len(servers) > 1:
            self.put(name, tuple(dict.fromkeys((*servers, *self.possible(name))))[:MOST])

    def has_addresses(self, name: bytes) -> bool:
        """Tell whether the endpoint still has an address of a name."""
        if self._zombies.addresses(name) or self._cache.addresses(name):
            return True
        return name in map(itemgetter(0), self._cache.departures)  # These are about to become zombies.

    def addresses(self, name: bytes) -> set[bytes]:
        """Return the addresses of a name, with or without a lease."""
        return {*self._cache.addresses(name), *self._zombies.addresses(name)}

    def follows_default(self, name: bytes, server: bytes) -> bool:
        """Tell whether today's default server may get a name in place of a server that is gone.

        The default server of an office also knows internal names. Their private addresses give them away.
        """
        return server in self.general and all(map(is_public, self.addresses(name)))

    def note_role(self, server: bytes, *, is_general: bool) -> None:
        """Note whether a server that has answered is a default server."""
        if is_general == (server in self.general):
            return
        others = tuple(each for each in self.general if each != server)
        self.general = (server, *others)[:MOST_GENERAL] if is_general else others
        self.general_has_changed = True

    def note(self, name: bytes, server: bytes, *, by_client: bool) -> None:
        """Note the server of an answer. Call this before its addresses are learned."""
        if not self.default:
            self.set_default((server,))
        former = self._entry(name)
        if not former and len(self.default) == 1:
            former = self.default
        if former == (server,) or not (former or by_client):  # Only a client can settle what 0.4.0 left open.
            return
        # Addresses from another server can only be renewed there.
        others = former if self.has_addresses(name) else ()
        self.put(name, tuple(dict.fromkeys((server, *others)))[:MOST])
        self._prune(_page_number(name))

    def set_default(self, servers: Servers) -> None:
        """Set the servers of the names that have no entry."""
        self.default = servers
        self.only = servers[0] if len(servers) == 1 and not self.pages else None

    def put(self, name: bytes, servers: Servers) -> None:
        """Give a name an entry. A new order alone is not stored, because clients may take turns."""
        number = _page_number(name)
        page = self.pages.setdefault(number, {})
        if set(page.pop(name, ())) != set(servers):
            self.changed.add(number)
        page[name] = servers
        self.only = None

    def _entry(self, name: bytes) -> Servers:
        return self.pages.get(_page_number(name), {}).get(name, ())

    def _prune(self, number: int) -> None:
        """Drop the two oldest entries of a page, or move them to its end if they still have addresses.

        Doing so for each new entry keeps the number of entries in proportion to the names in use.
        """
        page = self.pages[number]
        if len(page) <= SPARE:
            return
        for name in list(islice(page, 2)):
            servers = page.pop(name)
            if self.has_addresses(name):
                page[name] = servers
            else:
                self.changed.add(number)


def _page_number(name: bytes) -> int:
    return crc32(name) % PAGES
