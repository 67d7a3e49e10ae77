"""The elements that are in the sets, as far as the kernel has told us.

An element that may be in its set stands in one of two places:

    applied   the kernel has acknowledged it, so answers may rely on it
    doubted   it was there once, or was asked for; it may be there still

*Relying* on an element is strict. It counts from its acknowledgement until just before the request for its
deletion. When another program changes one of our tables, everything moves from `applied` to `doubted`. An
element comes back when it is written again, or when its set is read with no further change between the
question and the answer.

*Deleting* is generous. Both places are searched for elements that no name needs, because deleting a missing
element is no error. So a revoked address leaves its set however often other programs change it. An outdated
read still tells which elements may be there.

*Sets of the user's* may hold elements of the user's own. Of those we neither rely on any nor delete any. An
element is ours if it has a claim: its key and comment were noted before we asked for it. A claim ends when
its element is known to be gone, so a transaction of unknown outcome leaves nothing behind. Two things prove
that an element is gone: the acknowledgement of its deletion, and a whole read that began after the claim. A
read that was abandoned, or overtaken by new claims, proves nothing. Claims survive a restart (`claims`,
`restore`). In our own sets everything is ours, without a claim.

An element with our *mark* gets a claim when it is read, because a saved ruleset can bring it back at any
time. An element that nft has *merged* into a range is not deleted, since the range may be the user's. It
keeps its claim, so that people can be told.

*Sets that do not fit* get no element, so a set is written only after it was checked.
A set of the user's is checked again after each change by another program.
"""

from __future__ import annotations

from contextlib import contextmanager
from itertools import groupby
from operator import itemgetter
from typing import TYPE_CHECKING, Final, TypeAlias

from dnsproxy.firewall.elements import Element, SetSpec, address_of
from dnsproxy.firewall.user_sets import UserContent
from dnsproxy.util.sharing import share

if TYPE_CHECKING:
    from collections.abc import Collection, Generator, Iterable, Iterator, Sequence

    from dnsproxy.namemanager.opened import Opened

KEYS: Final = 2_000  # keys compared in one step, one to two milliseconds

Content: TypeAlias = "dict[SetSpec, dict[bytes, str]]"  # set -> key -> name
Claim: TypeAlias = tuple[SetSpec, bytes, str]  # set, key, name


class Kernel:
    """The elements in the sets: `applied` ones count, `doubted` ones may be there. No element is in both.

    `required` are the sets that have to exist; `fit` are those that passed their last check, `unfit` those
    that failed it. `epoch` grows with every doubt: an answer to an earlier question may be outdated.
    `pending` sets wait for the chain of their endpoint, so no answer relies on their elements yet.
    """

    def __init__(self, opened: Opened) -> None:
        self.applied: Content = {}
        self.doubted: Content = {}
        self.epoch = 0
        self.required: dict[SetSpec, None] = {}
        self.fit: set[SetSpec] = set()
        self.unfit: set[SetSpec] = set()
        self.pending: set[SetSpec] = set()
        self.merged: dict[SetSpec, dict[bytes, tuple[str, str]]] = {}  # set -> key -> name and range
        self._opened = opened
        self._with_marks: dict[SetSpec, None] = {}  # sets to which marked elements may return
        self._claimed: dict[SetSpec, set[tuple[bytes, str]]] = {}
        self._changed_claims: dict[Claim, bool] | None = None  # None until a journal asks for them
        self._left_over: dict[SetSpec, None] = {}  # sets of an earlier process, until they are read
        self._reading = False
        self._claimed_since: dict[SetSpec, set[tuple[bytes, str]]] = {}  # since `reading` began
        self._written_since: dict[SetSpec, dict[bytes, str | None]] = {}  # likewise; None: deleted

    # -- sets -------------------------------------------------------------------------------------------

    def require(self, specs: Iterable[SetSpec]) -> None:
        """Replace the sets that have to exist."""
        wanted = dict.fromkeys(specs)
        self.change_required(wanted, self.required.keys() - wanted.keys())

    def change_required(self, added: Iterable[SetSpec], removed: Iterable[SetSpec]) -> None:
        """Change the sets that have to exist."""
        for spec in removed:
            self.required.pop(spec, None)
            self.fit.discard(spec)
            self.unfit.discard(spec)
        self.required.update(dict.fromkeys(added))

    def sets(self) -> list[SetSpec]:
        """Return every set that may hold an element of ours, also if no rule names it any more."""
        known = (self.required, self.applied, self.doubted, self._left_over, self._claimed, self._with_marks)
        return list(dict.fromkeys(spec for each in known for spec in each))

    def passed(self, specs: Iterable[SetSpec]) -> None:
        """Note sets that exist and take our elements."""
        self.fit.update(specs)
        self.unfit.difference_update(specs)

    def failed(self, spec: SetSpec) -> None:
        """Note a set that is missing or does not fit, and forget its elements."""
        self.unfit.add(spec)
        self.fit.discard(spec)
        self.forget(spec)

    def forget(self, spec: SetSpec, *, relied_on: bool = True) -> None:
        """Forget the elements of a set that is gone. If they are `relied_on`, no address counts as open."""
        self._note_claims(spec, self._claimed.pop(spec, ()), exist=False)
        self._left_over.pop(spec, None)
        self.merged.pop(spec, None)
        self.doubted.pop(spec, None)
        if self.applied.pop(spec, None) and relied_on:
            self._opened.clear()

    # -- elements ---------------------------------------------------------------------------------------

    def lacking(self, elements: Iterable[Element]) -> list[Element]:
        """Return those of `elements` that do not count as applied."""
        applied = self.applied
        return [element for element in elements if element[1] not in applied.get(element[0], ())]

    def has(self, elements: Iterable[Element]) -> bool:
        """Tell whether all of `elements` count as applied."""
        applied, pending = self.applied, self.pending
        for spec, key, _ in elements:  # a third of the time of `all`
            if key not in applied.get(spec, ()) or (pending and spec in pending):
                return False
        return True

    def name_of(self, spec: SetSpec, key: bytes) -> str | None:
        """Return the name of an element that is in its set, or may be; None for any other key."""
        name = self.applied.get(spec, {}).get(key)
        return name if name is not None else self.doubted.get(spec, {}).get(key)

    def size(self, spec: SetSpec) -> int:
        """Return how many elements of ours may be in a set."""
        return len(self.applied.get(spec, ())) + len(self.doubted.get(spec, ()))

    def lacks(self, spec: SetSpec, content: Collection[bytes]) -> bool:
        """Tell whether `content` lacks an element that has counted as applied since before `reading`."""
        missing = self.applied.get(spec, {}).keys() - content
        return not missing <= self._written_since.get(spec, {}).keys()

    def elements(self, specs: Collection[SetSpec] | None = None) -> Iterator[tuple[SetSpec, bytes]]:
        """Walk over the elements that may be in some sets, or in any. `withdraw` may be called meanwhile."""
        for spec in list(self.doubted | self.applied) if specs is None else specs:
            for key in [*self.doubted.get(spec, ()), *self.applied.get(spec, ())]:
                yield spec, key

    def withdraw(self, spec: SetSpec, key: bytes) -> None:
        """Stop relying on an element that is about to be deleted, and remember it until it is."""
        name = self.applied.get(spec, {}).pop(key, None)
        if name is not None:
            self._opened.remove(address_of(key))
            self.doubted.setdefault(spec, {})[key] = name

    def doubt(self) -> None:
        """Stop relying on anything until it is acknowledged again or read back."""
        self.epoch += 1
        self.fit = {spec for spec in self.fit if spec.ours}  # the user may have made the others anew
        self._opened.clear()
        for spec, applied in self.applied.items():
            fewer, more = sorted((applied, self.doubted.get(spec, {})), key=len)
            more.update(fewer)
            self.doubted[spec] = more
        self.applied = {}

    def in_doubt(self) -> int:
        """Return how many elements may be in the sets and do not count."""
        return sum(map(len, self.doubted.values()))

    # -- writing ----------------------------------------------------------------------------------------

    def claim(self, adds: Iterable[Element]) -> None:
        """Note elements before they are asked for: in a set of the user's, this makes them ours."""
        for spec, key, name in adds:
            if not spec.ours:
                self._claimed.setdefault(spec, set()).add((key, name))
                self._note_claims(spec, ((key, name),), exist=True)
                if self._reading:
                    self._claimed_since.setdefault(spec, set()).add((key, name))

    def has_claim(self, element: Element) -> bool:
        """Tell whether an element in a set of the user's counts as ours."""
        return (element.key, element.name) in self._claimed.get(element.spec, ())

    def disclaim(self, elements: Iterable[Element]) -> None:
        """End the claims of elements that have turned out to be the user's."""
        for spec, key, name in filter(self.has_claim, elements):
            self._claimed[spec].remove((key, name))
            self._note_claims(spec, ((key, name),), exist=False)

    def acknowledged(
        self, deletes: Iterable[Element], adds: Iterable[Element], *, certain: bool = True
    ) -> None:
        """Take over a transaction that the kernel has applied. An element that was there keeps its name.

        The outcome is not certain if another program may have changed a set since. Then the added elements
        only may be there.
        """
        for element in deletes:
            spec, key, name = element
            if self.applied.get(spec, {}).pop(key, None) is not None:
                self._opened.remove(address_of(key))
            self.doubted.get(spec, {}).pop(key, None)
            if spec in self._claimed:
                self._claimed[spec].discard((key, name))
                self._note_claims(spec, ((key, name),), exist=False)
            if self._reading:
                self._written_since.setdefault(spec, {})[key] = None
        for spec, some in groupby(adds, itemgetter(0)):
            applied, doubted = self.applied.setdefault(spec, {}), self.doubted.setdefault(spec, {})
            for _, key, name in some:
                if self._reading and self._written_since.setdefault(spec, {}).get(key) is None:
                    self._written_since[spec][key] = name
                if certain:
                    applied.setdefault(key, doubted.pop(key, name) if doubted else name)
                elif key not in applied:
                    doubted.setdefault(key, name)

    # -- reading back -----------------------------------------------------------------------------------

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Note all writes, from before sets are read until `found` has taken the last of them over.

        Both take time, and a write in between may be missing from the content that was read.
        """
        self._reading = True
        try:
            yield
        finally:
            self._reading = False
            self._claimed_since, self._written_since = {}, {}

    def found(
        self, spec: SetSpec, content: dict[bytes, str], *, certain: bool = True
    ) -> Generator[None, None, tuple[int, int]]:
        """Take over the content of a set, in steps; return how many elements were missing and unexpected.

        The content is not certain if another program may have changed the set since the question. Then it
        only tells which elements may be there. `content` belongs to this object from now on.
        """
        whole = False
        try:
            self._left_over.pop(spec, None)
            for key, name in self._written_since.pop(spec, {}).items():
                if name is None:
                    content.pop(key, None)
                else:
                    content.setdefault(key, name)
            before = [self.doubted.pop(spec, {})]
            if certain:
                before.append(self.applied.pop(spec, {}))
            take_over = self._found_in_ours if spec.ours else self._found_in_theirs
            counts = yield from take_over(spec, content, before, certain)
            whole = True
        finally:
            if not whole:  # abandoned: the elements that were not compared may be gone
                self._opened.clear()
        return counts

    def _found_in_ours(
        self, spec: SetSpec, content: dict[bytes, str], before: Sequence[dict[bytes, str]], certain: bool
    ) -> Generator[None, None, tuple[int, int]]:
        keys = list(content)
        if content or spec in self.required:
            (self.applied if certain else self.doubted)[spec] = content
        unexpected = 0
        for at in range(0, len(keys), KEYS):
            live = {} if certain else self.applied.get(spec, {})
            for key in keys[at : at + KEYS]:
                if key in content:
                    content[key] = share(content[key])  # Many elements have the same name.
                if key in live:
                    content.pop(key, None)
                elif not any(key in each for each in before):
                    unexpected += 1
            yield
        missing = yield from self._compare(before, content)
        return missing if certain else 0, unexpected

    def _found_in_theirs(
        self, spec: SetSpec, content: dict[bytes, str], before: Sequence[dict[bytes, str]], certain: bool
    ) -> Generator[None, None, tuple[int, int]]:
        """Take over the elements with a claim. If this is abandoned, no claim has ended."""
        claimed = self._claimed.setdefault(spec, set())  # not a copy: new claims come while this goes on
        ours: set[tuple[bytes, str]] = set()
        merged: dict[bytes, tuple[str, str]] = {}
        returned = 0
        if isinstance(content, UserContent):
            returned = yield from self._claim_marked(spec, content)
            merged = yield from self._find_merged(spec, content)
            ours.update((key, name) for key, (name, _) in merged.items())
        self.merged[spec] = merged
        missing = yield from self._compare(before, content)
        while content:
            for _ in range(min(KEYS, len(content))):
                key, name = content.popitem()
                if (key, name) in claimed:
                    ours.add((key, name))
                    if key not in self.applied.get(spec, ()):
                        (self.applied if certain else self.doubted).setdefault(spec, {})[key] = name
                else:  # the user had it there before we asked for it
                    self.applied.get(spec, {}).pop(key, None)
                    self._opened.remove(address_of(key))
            yield
        ended = claimed - ours - self._claimed_since.get(spec, set())
        claimed -= ended
        self._note_claims(spec, ended, exist=False)
        if not claimed:
            self._claimed.pop(spec, None)
        if spec in self.required:
            self.applied.setdefault(spec, {})
        return missing, returned

    def _claim_marked(self, spec: SetSpec, content: UserContent) -> Generator[None, None, int]:
        """Claim the elements that have our mark. Return how many of them had no claim."""
        if content.owner:
            self._with_marks[spec] = None
        names = dict(self._claimed[spec])
        returned = 0
        for count, (key, name) in enumerate(content.marked.items(), 1):
            if not self.has_claim(Element(spec, key, name)):
                if content.get(key) and names.get(key, "").endswith(name):
                    content[key] = names[key]  # The mark may have displaced the beginning of a long name.
                else:
                    self.claim([Element(spec, key, name)])
                    returned += 1
            if count % KEYS == 0:
                yield
        return returned

    def _find_merged(
        self, spec: SetSpec, content: UserContent
    ) -> Generator[None, None, dict[bytes, tuple[str, str]]]:
        """Return the name and the range of each claimed element that is now part of a range."""
        merged = {}
        for count, (key, name) in enumerate(list(self._claimed.get(spec, ())), 1):
            if around := content.range_around(key):
                merged[key] = name, around
            if count % KEYS == 0:
                yield
        return merged

    def _compare(
        self, before: Sequence[dict[bytes, str]], content: Collection[bytes]
    ) -> Generator[None, None, int]:
        """Empty `before`; return how many of its keys are not in `content`. Their addresses are not open."""
        missing = 0
        for each in before:
            while each:
                for _ in range(min(KEYS, len(each))):
                    key, _name = each.popitem()
                    if key not in content and not any(key in other for other in before):
                        missing += 1
                        self._opened.remove(address_of(key))
                yield
        return missing

    # -- over a restart ---------------------------------------------------------------------------------

    def claims(self) -> Iterator[Claim]:
        """Walk over the claims, which may change meanwhile."""
        for spec, pairs in list(self._claimed.items()):
            for key, name in list(pairs):
                yield spec, key, name

    def take_changed_claims(self) -> dict[Claim, bool]:
        """Return the claims that have begun (True) or ended (False) since the last call."""
        changed, self._changed_claims = self._changed_claims, {}
        return changed or {}

    def _note_claims(self, spec: SetSpec, pairs: Iterable[tuple[bytes, str]], *, exist: bool) -> None:
        if self._changed_claims is not None:
            for key, name in pairs:
                self._changed_claims[spec, key, name] = exist

    def restore(self, claims: Iterable[Claim], sets: Iterable[SetSpec]) -> None:
        """Take over the claims of an earlier process, and the sets that may hold elements of it."""
        for spec, key, name in claims:
            self._claimed.setdefault(spec, set()).add((key, name))
            self._note_claims(spec, ((key, name),), exist=True)
        self._left_over.update(dict.fromkeys(sets))
