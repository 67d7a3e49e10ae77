"""Makes a held file apply to the clients of both its versions.

A held file keeps its former documents (sources/held_files.py). That alone would leave a device free that has
replaced another. So the former documents get the clients that the edit has added:

    the former version          the edit                    in force
    clients: [10.0.0.5]         clients: [10.0.0.6]         the former policy, for both addresses
    Endpoint tv: 10.0.0.5       Endpoint tv: 10.0.0.6       the former Endpoint, with both addresses
    policy tv selects app: a    policy tv selects app: b    both policies, the second under another name

The result consists of ordinary documents, so the copy for the next start can store it as it is.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from hashlib import blake2b
from typing import TYPE_CHECKING, Any

from dnsproxy.rules.clients import as_text
from dnsproxy.rules.endpoints import UNIT
from dnsproxy.sources.documents.parsing import Content, FileParser, ParsedFile, of_parts
from dnsproxy.util.yaml.yamldoc import flat

if TYPE_CHECKING:
    from collections.abc import Collection, Container, Iterator, Mapping

    from dnsproxy.rules.clients import Clients
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.util.yaml.yamldoc import Document


@dataclass(eq=False)
class _Piece:
    """One Endpoint or one policy of a file."""

    document: Document
    content: Content


def with_new_clients(
    files: Mapping[str, ParsedFile],
    edited: Mapping[str, ParsedFile],
    held: Collection[str],
    *,
    free: Container[str],
    server_names: bool,
) -> dict[str, ParsedFile]:
    """Return some `files`, of which the `held` ones also apply to the clients of their `edited` versions.

    `free` are the keys of the former Endpoints that no policy selects.
    """
    merger = _Merger(server_names)
    wanted: set[object] = set()
    for name in edited.keys() & held:
        wanted |= edited[name].content.claims()

    for name, file in files.items():
        if name not in held:
            merger.taken |= file.content.claims()
            continue
        for piece in merger.pieces_of(file):
            # An Endpoint without a policy has nothing to lose, so it makes way for the edit.
            is_free = any(endpoint.key in free for endpoint in piece.content.endpoints)
            if not is_free or wanted.isdisjoint(piece.content.claims()):
                merger.add(piece)

    for name in sorted(edited.keys() & held):
        for piece in merger.pieces_of(edited[name]):
            merger.merge(piece)

    result = {name: file for name, file in files.items() if name not in held}
    for name, pieces in merger.by_file.items():
        result[name] = of_parts(name, [(piece.document, piece.content) for piece in pieces])
    return {name: result[name] for name in (*files, *result) if name in result}


class _Merger:
    """Collects the pieces of the held files. No name or address may stand twice in the whole folder."""

    def __init__(self, server_names: bool) -> None:
        self.by_file: dict[str, list[_Piece]] = {}
        self.taken: set[object] = set()
        self._by_claim: dict[object, _Piece] = {}
        self._server_names = server_names

    def pieces_of(self, file: ParsedFile) -> Iterator[_Piece]:
        """Yield the Endpoints and policies of a file, also those inside a Kubernetes list."""
        for document, content in file.pairs():
            for part in flat(document):
                piece = _Piece(part, content if part is document else self._read(part, content))
                if piece.content.claims():
                    yield piece

    def add(self, piece: _Piece) -> None:
        """Put a piece into its file, unless one of its names or addresses is taken."""
        if not piece.content.errors and self.taken.isdisjoint(piece.content.claims()):
            self.by_file.setdefault(piece.document.file, []).append(piece)
            self._note_claims(piece)

    def merge(self, edited: _Piece) -> None:
        """Add the clients of an edited piece to its former version, or else add as much of it as fits."""
        if edited.content.endpoints:
            self._merge_endpoint(edited, edited.content.endpoints[0])
        elif former := self._by_claim.get(edited.content.titles[0]):
            self._merge_policy(former, edited)

    def _merge_endpoint(self, edited: _Piece, endpoint: Endpoint) -> None:
        if self.taken.isdisjoint(endpoint.claims):
            self.add(edited)
            return
        new = [member for member in _members(endpoint) if member.claim not in self.taken]
        former = self._by_claim.get(endpoint.key)
        if new and former is not None:
            self._rewrite(former, _with_members(former, [*_members(former.content.endpoints[0]), *new]))
        elif new:
            self.add(self._copy(edited, _with_members(edited, new)))

    def _merge_policy(self, former: _Piece, edited: _Piece) -> None:
        if _selectors(former) == _selectors(edited):
            return
        former_clients, edited_clients = _clients(former), _clients(edited)
        if former_clients and edited_clients:
            written = _as_written(former_clients)
            both = written | _as_written(edited_clients)
            if both != written:
                self._rewrite(former, former.document.value | {"clients": list(both)})
        elif edited_clients:
            # A policy in short form has the name of its file, so the former one has to give that up.
            self._rewrite(former, _renamed(former))
            self.taken -= edited.content.claims()
            self.add(edited)
        else:
            self.add(self._copy(edited, _renamed(edited)))

    def _rewrite(self, piece: _Piece, value: dict[str, Any]) -> None:
        copy = self._copy(piece, value)
        if not copy.content.errors:  # For example, an Endpoint cannot have both units and addresses.
            piece.document, piece.content = copy.document, copy.content
            self._note_claims(piece)

    def _note_claims(self, piece: _Piece) -> None:
        claims = piece.content.claims()
        self.taken |= claims
        self._by_claim |= dict.fromkeys(claims, piece)

    def _copy(self, piece: _Piece, value: dict[str, Any]) -> _Piece:
        document = replace(piece.document, value=value, index={})
        return _Piece(document, self._read(document, piece.content))

    def _read(self, document: Document, origin: Content) -> Content:
        """Return the content of a document, with the versions of the lists that its `origin` has."""
        parser = FileParser(
            server_names=self._server_names, read_list=lambda _, path: origin.lists[path], lenient=True
        )
        return parser.of_documents(document.file, [document]).content


@dataclass(frozen=True)
class _Member:
    """An address, a unit or a user, with the key of the list in which an Endpoint has it."""

    key: str
    text: str
    claim: object


def _members(endpoint: Endpoint) -> list[_Member]:
    prefixes = () if endpoint.is_local else endpoint.prefixes  # Those of units and users are made up.
    members = [_Member("addresses", as_text(prefix), prefix) for prefix in prefixes]
    members += (_Member("macs", as_text(mac), mac) for mac in endpoint.macs)
    members += (_Member("units", unit, UNIT + unit) for unit in endpoint.units)
    members += (_Member("users", user.name, user.uid) for user in endpoint.users if user.uid is not None)
    return members


def _with_members(piece: _Piece, members: list[_Member]) -> dict[str, Any]:
    value: dict[str, Any] = piece.document.value
    spec = dict(value.get("spec") or {})
    for key in "addresses", "macs", "units", "users":
        spec.pop(key, None)
    for member in members:
        spec.setdefault(member.key, []).append(member.text)
    return value | {"spec": spec}


def _selectors(piece: _Piece) -> str:
    return repr([(each.node, each.requirements, each.clients) for each in piece.content.statements])


def _clients(piece: _Piece) -> Clients | None:
    return next((each.clients for each in piece.content.statements), None)


def _as_written(clients: Clients) -> dict[str, None]:
    """Return the items of `clients`, as an ordered set."""
    return dict.fromkeys(["host"] * clients.has_host + list(map(as_text, clients.machines)))


def _renamed(piece: _Piece) -> dict[str, Any]:
    """Return a policy under a name made from its selectors, so that a later hold adds no second copy."""
    value: dict[str, Any] = piece.document.value
    suffix = blake2b(_selectors(piece).encode(), digest_size=3).hexdigest()
    return value | {"metadata": value["metadata"] | {"name": f"{value['metadata']['name']}-held-{suffix}"}}
