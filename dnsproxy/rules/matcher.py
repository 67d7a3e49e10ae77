"""All patterns in one trie of labels, to find the patterns that match a name.

The trie is read from the last label of a name to the first. At each node

- an exact label is found in a dict;
- `*` is one more child;
- a label with an inner star (`api-*`, `*-eu`, `a*z`) is found by its fixed ends: one dict lookup for each
  length that the part before the first star has at this node, and one more for each length of the part after
  the last star;
- `**.` matches all labels that are left, if there is one at least and all have plain characters.

So a name costs a few dict lookups for each label, with ten patterns or ten thousand. Only labels with the
same ends that differ between two stars (`*a*`, `*b*`) are compared one by one. Each node has one parent, so a
name visits no node twice, and no pattern makes matching slow.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeAlias, TypeVar

from dnsproxy.rules.pattern import fits, plain
from dnsproxy.wire.names import labels

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from dnsproxy.rules.pattern import Pattern, Pieces

K = TypeVar("K")

_STAR = (b"", b"")  # the pieces of a label that is one star

# Length of the part after the last star -> that part -> all pieces -> node.
_Backs: TypeAlias = "dict[int, dict[bytes, dict[Pieces, _Node]]]"
_NO_BACKS: _Backs = {}
_NO_NODES: dict[Pieces, _Node] = {}


class _Node:
    """The patterns that share the labels on the way here, counted from the right."""

    __slots__ = ("deep", "exact", "here", "star", "starred")

    def __init__(self) -> None:
        self.exact: dict[bytes, _Node] = {}
        self.star: _Node | None = None
        # The children for labels like `api-*`, by the length of the part before the star and by that part.
        self.starred: dict[int, dict[bytes, _Backs]] = {}
        self.here: tuple[int, ...] = ()  # patterns that end here
        self.deep: tuple[int, ...] = ()  # patterns that go on with `**.`

    def child(self, pieces: Pieces) -> _Node:
        """Return the child for a label of a pattern; a missing one is made."""
        if len(pieces) == 1:
            return _get_or_add(self.exact, pieces[0])
        if pieces == _STAR:
            self.star = self.star or _Node()
            return self.star
        fronts = self.starred.setdefault(len(pieces[0]), {})
        backs = fronts.setdefault(pieces[0], {}).setdefault(len(pieces[-1]), {})
        return _get_or_add(backs.setdefault(pieces[-1], {}), pieces)

    def fitting(self, label: bytes) -> Iterator[_Node]:
        """Yield the children that match a label by an inner star."""
        for before, fronts in self.starred.items():
            for after, backs in fronts.get(label[:before], _NO_BACKS).items():
                for pieces, node in backs.get(label[len(label) - after :], _NO_NODES).items():
                    if fits(pieces, label):
                        yield node


def _get_or_add(nodes: dict[K, _Node], key: K) -> _Node:
    if (node := nodes.get(key)) is None:
        node = nodes[key] = _Node()
    return node


class Matcher:
    """Finds the patterns that match a name. The id of a pattern is its place in the order given."""

    def __init__(self, patterns: Iterable[Pattern]) -> None:
        self._root = _Node()
        for number, pattern in enumerate(patterns):
            self._add(number, pattern)

    def _add(self, number: int, pattern: Pattern) -> None:
        node = self._root
        for pieces in reversed(pattern.split()):
            node = node.child(pieces)
        # `*` alone is entered twice at the root: for all names with labels, and for the root name itself.
        if pattern.deep or pattern.everything:
            node.deep += (number,)
        if not pattern.deep:
            node.here += (number,)

    def match(self, name: bytes) -> tuple[int, ...]:
        """Return the ids of all patterns that match a wire name, in ascending order."""
        parts = labels(name)
        found: list[int] = []
        # The inner loop follows exact labels. A child with a star waits here, with the number of labels left.
        branches: list[tuple[_Node | None, int]] = [(self._root, len(parts))]
        while branches:
            node, left = branches.pop()
            while node is not None and left:
                if node.deep and plain(b"".join(parts[:left])):
                    found += node.deep
                left -= 1
                label = parts[left]
                if node.star is not None and plain(label):
                    branches.append((node.star, left))
                if node.starred:
                    branches += [(child, left) for child in node.fitting(label)]
                node = node.exact.get(label)
            if node is not None:
                found += node.here
        return tuple(sorted(found))
