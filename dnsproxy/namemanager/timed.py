"""Elements that end with a grant.

All grants of an endpoint share its sets, and several grants may open the same address. The plan has one
element for each of them, with the end of the grant in its key (`elements.end_suffix`). The kernel has one for
all, whose timeout is the latest end. The functions here translate between the two.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dnsproxy.firewall.elements import END_SIZE, Element, split_end

if TYPE_CHECKING:
    from collections.abc import Sequence

    from dnsproxy.firewall.elements import SetSpec
    from dnsproxy.namemanager.applied import Kernel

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
    deleted = {(spec, key) for spec, key, _ in deletes}
    remaining = [element for element in present if element[:2] not in deleted]
    remaining += (element for element in adds if element.spec.until)
    latest = {(element.spec, split_end(element.key)[0]): element for element in sorted(remaining)}
    lasting = [element for element in adds if not element.spec.until]
    return [*deletes, *remaining], [*lasting, *latest.values()]


def from_kernel(kernel: Kernel, spec: SetSpec, content: dict[bytes, str]) -> dict[bytes, str]:
    """Return the content of a set, with the known elements that one with a later end stands for."""
    if not spec.until:
        return content
    listed = {split_end(key)[0]: key for key in content}
    covered: dict[bytes, str] = {}
    unknown = dict(content)
    for key, name in _known(kernel, spec).items():
        plain, end = split_end(key)
        if plain in listed:
            surplus = split_end(listed[plain])[1] - end
            if surplus >= -TOLERANCE:
                covered[key] = name
            if abs(surplus) <= TOLERANCE:
                unknown.pop(listed[plain], None)
    return covered | unknown


def _known(kernel: Kernel, spec: SetSpec) -> dict[bytes, str]:
    return kernel.doubted.get(spec, {}) | kernel.applied.get(spec, {})
