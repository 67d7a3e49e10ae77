"""Finds our elements in the user's sets, which nothing takes out once the daemon is gone."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from dnsproxy.errors import DnsproxyError
from dnsproxy.namemanager.elements import Element, delete_elements, named_sets
from dnsproxy.namemanager.user_sets import UserContent
from dnsproxy.util.words import counted

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from dnsproxy.config import SetsSection
    from dnsproxy.namemanager.elements import SetSpec

_SHOWN: Final = 5  # names for each set
_PER_COMMAND: Final = 1_000  # elements; Linux limits one argument of a program to 128 KB


def warnings(settings: SetsSection, texts: Iterable[str]) -> Iterator[str]:
    """Yield lines about the elements that stay in the sets which policies name, and how to remove them."""
    specs = [spec for spec in named_sets(settings.table, texts, settings.with_ports) if not spec.ours]
    contents: dict[SetSpec, dict[bytes, str]] = {}
    if specs:
        with suppress(DnsproxyError, OSError):  # Then no daemon has filled sets here, as in a container.
            contents = asyncio.run(_read(specs, owner=" ".join(settings.table)))
    for spec, content in contents.items():
        if isinstance(content, UserContent):
            yield from _about_set(spec, content)


async def _read(specs: Sequence[SetSpec], owner: str) -> dict[SetSpec, dict[bytes, str]]:
    from dnsproxy.nftables.sets import NftSets  # noqa: PLC0415 - it loads pyroute2

    sets, contents = NftSets(owner=owner), {}
    try:
        for spec in specs:
            with suppress(DnsproxyError):  # The set is gone already.
                contents[spec] = await sets.read(spec)
    finally:
        await sets.close()
    return contents


def _about_set(spec: SetSpec, content: UserContent) -> Iterator[str]:
    # A range can have our mark too, but it may also hold addresses of the user's.
    ours = [Element(spec, key, name) for key, name in sorted(content.marked.items()) if key in content]
    if not ours:
        return
    names = sorted({element.name.removesuffix(".") for element in ours})
    listed = ", ".join(names[:_SHOWN]) + (f" and {len(names) - _SHOWN} more" if len(names) > _SHOWN else "")
    amount = counted(len(ours), "element of dnsproxy stays", "elements of dnsproxy stay")
    yield f"warning: {amount} in your set {spec}, for {listed}. To remove them, run:"
    if len(ours) == content.listed:
        yield f"  nft flush set {spec}"
        return
    for start in range(0, len(ours), _PER_COMMAND):
        yield f"  {delete_elements(spec, ours[start : start + _PER_COMMAND])}"
