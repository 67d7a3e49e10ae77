"""Elements that end with a grant.

All grants of an endpoint share its sets, and several grants may open the same address. The plan has one
element for each of them, with the end of the grant in its key (`elements.end_suffix`). The kernel has one for
all, whose timeout is the latest end. The functions here translate between the two.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dnsproxy.namemanager.elements import END_SIZE, Element, split_end

if TYPE_CHECKING:
    from collections.abc import Sequence

    from dnsproxy.namemanager.applied import Kernel
    from dnsproxy.namemanager.elements import SetSpec

TOLERANCE: Final = 1  # seconds by which the kernel's end may differ; a timeout starts only at the commit


def for_kernel(
    kernel: Kernel, deletes: Sequence[Element], adds: Sequence[Element]
) -> tuple[list[Element], list[Element]]:
    """Return a transaction that replaces each affected element by the one with the latest remaining end."""
    affected: dict[SetSpec, set[bytes]] = {}
    for spec, key, _ in (*deletes, *adds):
        if spec.until:
            affected.setdefault(spec, set()).add(split_end(key)[0])
    present = [
        Element(spec, key, name)
        for spec, keys in affected.items()
        for key, name in _known(kernel, spec).items()
        if key[:-END_SIZE] in keys
    ]

    # The end is the last part of a key, so of the sorted elements, the one that ends last wins.
    deleted = {(spec, key) for spec, key, _ in deletes}
    remaining = [element for element in present if element[:2] not in deleted]
    remaining += (element for element in adds if element.spec.until)
    latest = {(element.spec, split_end(element.key)[0]): element for element in sorted(remaining)}
    untimed = [element for element in adds if not element.spec.until]
    # Not every kernel updates the timeout of an element that is added again, so it is deleted first.
    return [*deletes, *remaining], [*untimed, *latest.values()]


def from_kernel(kernel: Kernel, spec: SetSpec, content: dict[bytes, str]) -> dict[bytes, str]:
    """Translate the content of a set, as the kernel lists it, into the elements of the plan.

    An element that we know counts as present if the kernel's element lasts at least as long. The kernel's
    element is also returned itself if its end is that of no known element.
    """
    if not spec.until:
        return content
    listed = {split_end(key)[0]: key for key in content}
    covered: dict[bytes, str] = {}
    unknown = dict(content)
    for key, name in _known(kernel, spec).items():
        key_without_end, end = split_end(key)
        if key_without_end in listed:
            seconds_longer = split_end(listed[key_without_end])[1] - end
            if seconds_longer >= -TOLERANCE:
                covered[key] = name
            if abs(seconds_longer) <= TOLERANCE:
                unknown.pop(listed[key_without_end], None)
    return covered | unknown


def _known(kernel: Kernel, spec: SetSpec) -> dict[bytes, str]:
    return kernel.doubted.get(spec, {}) | kernel.applied.get(spec, {})
