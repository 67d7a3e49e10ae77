"""The one answer to "did the resolver's search list make this name?".

With `search lan`, a resolver that is asked for `api.example.com` also tries the *variant*
`api.example.com.lan`: after the name itself has failed, or before it if `ndots` is high. Advice has to name
what the program wanted. For a name of one label it is the other way round: a program that asks for `nas`
wants `nas.lan`.

All names are wire names.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from dnsproxy.wire import names

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Container, Iterable, Mapping

TOGETHER: Final = 5.0  # seconds within which a resolver tries a name and its variants
LONGEST_STEM: Final = 8  # labels. Without a limit, a client could make each listing slow with long names.
_MOST_ENDINGS: Final = 100  # Comparing each name with more would take longer than the full search.
_LOCAL: Final = "lan", "local", "localdomain", "home", "corp", "internal", "home.arpa", "fritz.box"
_LOCAL_DOMAINS: Final = tuple(map(names.from_text, _LOCAL))

Split: TypeAlias = tuple[bytes, bytes]  # a stem and a domain


class Asked(NamedTuple):
    """When a client was first and last refused a name, and whether it would still be."""

    first: float
    last: float
    is_refused: bool = True


def wanted_name(name: bytes, asked: Container[bytes], search: Iterable[bytes]) -> bytes | None:
    """Return the name for whose sake a resolver has tried `name`; None if it is a name of its own.

    `asked` are the other names that the client has looked up, and `search` its search domains in order.
    """
    for domain in search:
        if _is_short(name):
            if (full_name := joined(name, domain)) in asked:
                return full_name
        elif (stem := without_domain(name, domain)) and not _is_short(stem) and stem in asked:
            return stem
    return None


def wanted_names(
    refused: Mapping[bytes, Asked], is_answered: Callable[[bytes, float], bool]
) -> dict[bytes, bytes]:
    """Return `wanted_name` for each variant among the refused names of a client with an unknown search list.

    Its domains are recognised by the forms and the times of the names. These are in the order of their last
    refusal, since the times of two queries are often equal. `is_answered` tells whether the client's lookup
    of some name has succeeded at some time.
    """
    splits = {name: _splits(name) for name in refused}
    tried_first = _domains_tried_first(refused, splits)
    found: dict[bytes, bytes] = {}
    for name, asked in refused.items():
        for stem, domain in splits[name]:
            is_pair = stem in refused and _are_together(asked, refused[stem])
            if is_pair and _is_short(stem):
                found.setdefault(stem, name)  # The first domain of the list is the likeliest.
                continue
            # Beside an answered name, not any domain counts: example.com.cdn.example.net may be its CNAME.
            is_search_domain = domain in tried_first or domain.endswith(_LOCAL_DOMAINS)
            if is_pair or (is_search_domain and not _is_short(stem) and is_answered(stem, asked.last)):
                found[name] = stem
                break
    return found


def suspects(refused: Collection[bytes]) -> set[bytes]:
    """Return the names that can matter to `wanted_names`, at a small part of its cost."""
    found: set[bytes] = set()
    endings = set(_LOCAL_DOMAINS)
    stems: list[bytes] = []  # the earlier names that the present one begins with, each without the root
    for name in sorted(refused):  # A name comes directly before those that begin with it.
        while stems and not name.startswith(stems[-1]):
            stems.pop()
        for stem in stems:
            found.update((stem + names.ROOT, name))
            endings.add(name[len(stem) :])
            if len(endings) > _MOST_ENDINGS:
                return set(refused)
        if name != names.ROOT:
            stems.append(name[:-1])
    search_domains = tuple(endings)
    return found.union(name for name in refused if name.endswith(search_domains))


def may_be_variant(name: bytes, wanted: bytes) -> bool:
    """Tell by its form alone whether a search list can have made `name` of `wanted`."""
    return any(stem == wanted for stem, _ in _splits(name))


def domains(texts: Iterable[str]) -> list[bytes]:
    """Return the search domains of a resolv.conf, without those that are no valid names."""
    valid = []
    for text in texts:
        with suppress(ValueError):
            valid.append(names.from_text(text))
    return valid


def joined(name: bytes, domain: bytes) -> bytes:
    """Return a name with a domain appended."""
    return name[:-1] + domain


def without_domain(name: bytes, domain: bytes) -> bytes | None:
    """Return what is left of a name without a domain at its end; None if it is not below that domain."""
    labels, ending = names.labels(name), names.labels(domain)
    length = len(labels) - len(ending)
    return names.from_labels(labels[:length]) if length > 0 and labels[length:] == ending else None


def _splits(name: bytes) -> list[Split]:
    """Return the ways to read a name as a stem and a search domain, the shortest stem first."""
    found: list[Split] = []
    at = name[0] + 1
    while at < len(name) - 1 and len(found) < LONGEST_STEM:
        stem, domain = name[:at] + names.ROOT, name[at:]
        at += name[at] + 1
        has_dot = at < len(name) - 1
        if has_dot or domain in _LOCAL_DOMAINS:  # example.com.au is a name of its own
            found.append((stem, domain))
    return found


def _domains_tried_first(refused: Mapping[bytes, Asked], splits: Mapping[bytes, list[Split]]) -> set[bytes]:
    """Return the domains that were tried right before a name itself. No CNAME can have led there."""
    found = set()
    later = set(refused)
    for name, variant in refused.items():
        later.remove(name)
        for stem, domain in splits[name]:
            if stem in refused:
                delay = refused[stem].first - variant.first
                if 0 < delay < TOGETHER or (delay == 0 and stem in later):
                    found.add(domain)
    return found


def _are_together(variant: Asked, stem: Asked) -> bool:
    if abs(variant.last - stem.last) < TOGETHER:
        return True
    # If the stem is allowed by now and the client still tries the variant, it may really need that one.
    return stem.is_refused and abs(variant.first - stem.first) < TOGETHER


def _is_short(name: bytes) -> bool:
    return len(name) == name[0] + 2
