"""The endpoints and statements of each file on its own, kept from one reload to the next.

Everything downstream compares endpoints and statements by identity. So an unchanged file yields the same
objects as before. In a changed file, so does a document that has kept its content and its lines, and any
endpoint that is equal to the former one.
"""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from hashlib import blake2b
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from dnsproxy.errors import DocumentError, Problem
from dnsproxy.rules.endpoints import HOST_LABEL, Endpoint
from dnsproxy.rules.units import source_prefixes
from dnsproxy.sources.documents import documents, spelling, unmatched
from dnsproxy.sources.documents.list_reader import LIST_ERROR
from dnsproxy.sources.documents.lists import ListFiles, ListReader, Lists
from dnsproxy.sources.documents.readers import statements
from dnsproxy.util.yaml.yamldoc import Document, flat, parse
from dnsproxy.util.yaml.yamlparse import MAX_PROBLEMS, Budget, LimitError

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

    from dnsproxy.rules.statements import Statement

_MAX_ERRORS: Final = 10 * MAX_PROBLEMS
_endpoint_values = attrgetter(*(declared.name for declared in fields(Endpoint) if declared.init))


@dataclass(eq=False, slots=True)
class Content:
    """What one or more documents say.

    `titles` name the policies. `lists` has the texts of the list files by path, and `listed` is their share
    of the limit for entries.
    """

    endpoints: list[Endpoint] = field(default_factory=list)
    statements: list[Statement] = field(default_factory=list)
    titles: list[str] = field(default_factory=list)
    dyndns_titles: list[str] = field(default_factory=list)
    notes: list[Problem] = field(default_factory=list)
    errors: list[Problem] = field(default_factory=list)
    lists: dict[str, str] = field(default_factory=dict, repr=False)
    listed: int = 0

    @classmethod
    def joined(cls, parts: Iterable[Content]) -> Content:
        """Return the content of all parts, in their order."""
        whole = cls()
        for part in parts:
            whole.endpoints += part.endpoints
            whole.statements += part.statements
            whole.titles += part.titles
            whole.dyndns_titles += part.dyndns_titles
            whole.notes += part.notes
            whole.errors += part.errors
            whole.lists |= part.lists
            whole.listed += part.listed
        return whole

    def claims(self) -> set[object]:
        """Return the names and addresses that may stand only once in a folder."""
        return set[object](self.titles).union(*(endpoint.claims for endpoint in self.endpoints))

    def repeats_a_claim(self) -> bool:
        """Tell whether two of the objects have the same name or address."""
        return len(self.claims()) < len(self.titles) + sum(
            len(endpoint.claims) for endpoint in self.endpoints
        )


@dataclass(eq=False, slots=True)
class ParsedFile:
    """A text with its share of the limits. `parts` has each document's content by its fingerprint."""

    name: str
    text: str = field(repr=False)  # It may hold a Secret.
    size: Budget = field(default_factory=Budget)
    content: Content = field(default_factory=Content)
    parts: dict[bytes, Content] = field(default_factory=dict)
    kept: list[Document] | None = field(default=None, repr=False)  # its documents, if it has no text

    def documents(self) -> list[Document]:
        """Return its documents. Those of a text would take much memory, so they are parsed again."""
        return parse(self.text, self.name) if self.kept is None else self.kept

    def pairs(self) -> list[tuple[Document, Content]]:
        """Return its documents, each with its content."""
        return [(document, self.parts[_fingerprint(document)]) for document in self.documents()]

    def without(self, claims: Collection[object]) -> ParsedFile:
        """Return it without the documents that have one of some names or addresses."""
        kept = [(each, content) for each, content in self.pairs() if content.claims().isdisjoint(claims)]
        return of_parts(self.name, kept)


class FileParser:
    """Parses the files of one load. `files` are its results by name, and `former` those of the last load.

    `server_names` is passed to `statements`, and has to be the same in both loads. Without `read_list`, an
    entry that names a list is an error. A `lenient` parser accepts all that any release has put in force.
    """

    def __init__(
        self,
        former: Mapping[str, ParsedFile] | None = None,
        *,
        server_names: bool = False,
        read_list: ListReader | None = None,
        lenient: bool = False,
    ) -> None:
        self._lenient = lenient
        self._list_files = ListFiles(read_list) if read_list else None
        self._server_names = server_names
        self.files: dict[str, ParsedFile] = {}
        self._former = former or {}

    def parse(self, texts: Iterable[tuple[str, str]], budget: Budget) -> list[ParsedFile]:
        """Return the result for each (file, text), with its errors inside; LimitError past the limits."""
        results, unchecked = [], []
        for name, text in texts:
            parsed = self.files.get(name) or self._former.get(name)
            if parsed is not None and parsed.text == text and self._has_same_lists(name, parsed.content):
                listed = parsed.content.listed
                budget.spend(parsed.size.values + listed, parsed.size.entries + listed, name)
            else:
                parsed = ParsedFile(name, text)
                unchecked.append((parsed, _split(parsed, budget)))
            results.append(parsed)
        # Models are made only now, so that input past the limit takes little memory.
        room = _MAX_ERRORS
        for parsed, new_documents in unchecked:
            self._check(parsed, new_documents, room, budget)
            room -= len(parsed.content.errors)
            new_documents.clear()
        self.files.update((parsed.name, parsed) for parsed in results)
        return results

    def of_documents(self, name: str, stored: list[Document]) -> ParsedFile:
        """Return the result for a file whose documents are parsed already."""
        parsed = ParsedFile(name, "", kept=stored)
        self._check(parsed, stored, _MAX_ERRORS, Budget())
        return parsed

    def _has_same_lists(self, name: str, content: Content) -> bool:
        """Tell whether the lists that a file's content was made of are unchanged."""
        if self._list_files is None:
            return not content.lists
        # The text of a faulty list is not kept, so only another reading shows whether it was mended.
        if any(error.code == LIST_ERROR for error in content.errors):
            return False
        try:
            return all(self._list_files.text(name, path) == text for path, text in content.lists.items())
        except DocumentError:
            return False

    def _check(
        self, parsed: ParsedFile, new_documents: Iterable[Document], room: int, budget: Budget
    ) -> None:
        """Fill in the content of a file. Checking stops when there is no `room` for more errors."""
        former = self._former.get(parsed.name) or ParsedFile(parsed.name, "")
        former_endpoints = {endpoint.key: endpoint for endpoint in former.content.endpoints}
        for document in new_documents:
            if room < 0:
                parsed.content.errors.append(
                    document.problem((), "too many errors: later documents were not checked")
                )
                break
            fingerprint = _fingerprint(document)
            content = former.parts.get(fingerprint)
            if content is not None and self._has_same_lists(parsed.name, content):
                budget.spend(content.listed, content.listed, parsed.name)
            else:
                lists = Lists(self._list_files, budget, lenient=self._lenient)
                content = _content_of(document, former_endpoints, self._server_names, lists)
            parsed.parts[fingerprint] = content
            room -= len(content.errors)
        parsed.content = Content.joined([*parsed.parts.values(), parsed.content])


def with_former_documents(
    present: Mapping[str, ParsedFile], former: Mapping[str, ParsedFile], names: Collection[str]
) -> dict[str, ParsedFile]:
    """Return the `present` files, of which those with some names keep their `former` documents.

    A name or an address may stand only once. So the other files come first, then the former documents, and
    then those that were added to the named files.
    """
    others = {name: file for name, file in present.items() if name not in names}
    taken = set[object]().union(*(file.content.claims() for file in others.values()))
    chosen: dict[str, list[tuple[Document, Content]]] = {}
    versions = former, present
    for file in (version[name] for version in versions for name in sorted(names) if name in version):
        for document, content in file.pairs():
            if taken.isdisjoint(content.claims()):
                taken |= content.claims()
                chosen.setdefault(file.name, []).append((document, content))

    files = dict(others)
    for name, pairs in chosen.items():
        files[name] = of_parts(name, pairs)
    return {name: files[name] for name in (*present, *files) if name in files}


def of_parts(name: str, pairs: list[tuple[Document, Content]]) -> ParsedFile:
    """Return a file without a text, which consists of some documents and their contents."""
    kept = [document for document, _ in pairs]
    parts = {_fingerprint(document): content for document, content in pairs}
    return ParsedFile(name, "", content=Content.joined(parts.values()), parts=parts, kept=kept)


def _fingerprint(document: Document) -> bytes:
    return blake2b(ascii((document.value, document.node)).encode(), digest_size=16).digest()


def _split(parsed: ParsedFile, budget: Budget) -> list[Document]:
    """Return the documents of a file, and note its size and its syntax errors."""
    values, entries = budget.values, budget.entries
    try:
        return parse(parsed.text, parsed.name, budget)
    except LimitError:
        raise
    except DocumentError as error:
        parsed.content.errors += error.problems
        return []
    finally:
        parsed.size = Budget(budget.values - values, budget.entries - entries)


def _content_of(
    document: Document, former_endpoints: Mapping[str, Endpoint], server_names: bool, lists: Lists
) -> Content:
    content = Content()
    try:
        objects = documents.read(document, content.notes, lenient=lists.lenient)
    except DocumentError as error:
        content.errors = error.problems
        return content
    for source in objects:
        content.notes += spelling.of_document(source)
        if isinstance(source.model, documents.EndpointDocument):
            content.notes += unmatched.of_endpoint(source)
            endpoint = endpoint_of(source.model, document.file)
            former = former_endpoints.get(endpoint.key, endpoint)
            unchanged = _endpoint_values(former) == _endpoint_values(endpoint)
            content.endpoints.append(former if unchanged else endpoint)
        else:
            content.titles.append(source.title)
    for part in flat(document):
        match part.value:
            case {"kind": kind, "metadata": {"name": name} as metadata} if kind in documents.DYNDNS_KINDS:
                content.dyndns_titles.append(f"{kind} {metadata.get('namespace') or 'default'}/{name}")
    try:
        content.statements, notes = statements(objects, server_names=server_names, lists=lists)
    except DocumentError as error:
        content.errors = error.problems
        return content
    content.lists, content.listed = lists.texts, lists.entries
    content.notes += notes
    return content


def endpoint_of(model: documents.EndpointDocument, file: str, source: str = "files") -> Endpoint:
    """Return the endpoint of a checked document."""
    labels = dict(model.metadata.labels or {}) | ({HOST_LABEL: ""} if model.is_host else {})
    units, users = tuple(model.spec.units or ()), tuple(model.spec.users or ())
    prefixes = tuple(model.spec.addresses or ())
    if units or users:
        prefixes = source_prefixes(f"{model.namespace}/{model.metadata.name}")
    return Endpoint(
        model.namespace,
        model.metadata.name,
        labels,
        prefixes=prefixes,
        deny=model.spec.deny_reply,
        macs=tuple(model.spec.macs or ()),
        file=file,
        source=source,
        units=units,
        users=users,
    )
