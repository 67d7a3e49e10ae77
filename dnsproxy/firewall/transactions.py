"""The transactions that lead from the firewall that is *there* to the *goal*, while packets keep coming.

One large transaction would be simple, but answers wait while the kernel works on it. A packet can also see
the chains from one side of a commit and the maps from the other. So the way has two levels:

- `stages` returns the whole firewalls to pass through. Mostly that is the goal alone.
- `changes` divides the step to each stage into small transactions. One of them is the *switch*, at which the
  maps and the hooks change. New chains are filled before it, and old ones are removed after it.

For example, `changes` makes two transactions for a new endpoint. The first creates its chain and sets, which
no packet can reach yet. The second adds its addresses to the map of clients.

`differences` makes the same comparison for people.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import chain as chained
from itertools import islice
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from dnsproxy.firewall import checks, common
from dnsproxy.firewall.endpoint import PART
from dnsproxy.firewall.maps import CLIENTS, DNS_MAPS, Key, is_fixed, key_text
from dnsproxy.firewall.ruleset import FORMER, Firewall

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from dnsproxy.firewall.chains import Chain


_T = TypeVar("_T")

# The size of a transaction that prepares a switch. Answers wait while the kernel works on one.
RULES = 400
_ELEMENTS = 1_000
_SETS = 100


class Change(NamedTuple):
    """One transaction. The fields are in the kernel's order: nothing may go while something names it."""

    made: Sequence[str] = ()  # sets and maps to create
    unhooked: Sequence[str] = ()  # base chains to delete; a changed one is in `filled` too
    unmapped: Sequence[tuple[str, Key]] = ()  # elements to delete, as map and key
    filled: Sequence[str] = ()  # chains that get their rules; a missing one is created with its sets
    mapped: Sequence[tuple[str, Key]] = ()  # elements to add
    removed: Sequence[str] = ()  # chains to delete with their sets
    unmade: Sequence[str] = ()  # sets and maps to delete with their elements


def stages(there: Firewall, goal: Firewall) -> list[Firewall]:
    """Return the firewalls to load one after the other. The last one is `goal`."""
    copied = detour(there, goal)
    way = [goal] if copied is None else [copied, goal]

    # A new or damaged table may lack the chain for strangers, or the one that it leads to.
    refusing_chains = {common.STRANGER, common.COUNTED["refused"]}
    refuses_strangers = refusing_chains <= there.chains.keys() and common.STRANGER in goal.chains
    ranges_change = any(_client_ranges(stage) != _client_ranges(there) for stage in way)
    if not (refuses_strangers and ranges_change):
        return way

    # While a map of ranges changes, older kernels such as 6.1 can miss a client that is in it. A reset would
    # end that client's connection, so nobody gets one as a stranger meanwhile. TCP repeats a dropped packet,
    # and a real stranger is reset then. We take the goal's chain, since a retry recognises no other one.
    silent = {common.STRANGER: common.without_resets(goal.chains[common.STRANGER])}
    silent_way = [replace(stage, chains={**stage.chains, **silent}) for stage in (there, *way)]
    return [*silent_way, goal]


def _client_ranges(firewall: Firewall) -> list[Mapping[Key, str]]:
    return [firewall.maps.get(name, {}) for name in CLIENTS.values()]


def detour(there: Firewall, goal: Firewall) -> Firewall | None:
    """Return the firewall to load before `goal` if an endpoint gets both other rules and other clients.

    No transaction changes a chain and a map in the same instant, so a client could meet rules that were never
    its own. Here the maps lead to a copy of the old chain, and the chain itself can be filled like a new one.
    """
    with_other_clients: set[str] = set()
    # The keys of DNS_MAPS are the maps that lead from a sender to the chain of its endpoint.
    for name in DNS_MAPS.keys() & there.maps.keys() & goal.maps.keys():
        if there.maps[name] != goal.maps[name]:
            differing = there.maps[name].items() ^ goal.maps[name].items()
            with_other_clients.update(chain for _, chain in differing)
    copies = {}
    for name in sorted(filter(there.chains.__contains__, with_other_clients)):
        old, new = there.chains[name], goal.chains.get(name)
        # We cannot copy the rules of another process, and an interrupted change has left its copy behind.
        if new is not None and new != old and old.rules and name + FORMER not in there.chains:
            # The sets that only the old rules need are deleted together with the copy.
            copies[name + FORMER] = old._replace(kinds=tuple(set(old.kinds).difference(new.kinds)))
    if not copies:
        return None
    maps = dict(there.maps)
    for name in DNS_MAPS.keys() & maps.keys():
        maps[name] = {key: to + FORMER if to + FORMER in copies else to for key, to in maps[name].items()}
    return Firewall(there.table, {**there.chains, **copies}, maps)


def changes(there: Firewall, goal: Firewall, size: int = 50) -> Iterator[Change]:
    """Yield the transactions from `there` to `goal`; each fills or removes at most `size` endpoints' chains.

    One of them switches: it changes the maps and the chains with hooks. Before it come sets and chains that
    nothing leads to yet, and other rules for an endpoint. After it go those that nothing leads to. So an
    endpoint is governed from its first packet on. Chains that the endpoints share come first and go last.

    The switch itself neither creates nor removes a chain that a map leads to. A packet that is on its way
    during a commit can see the rules from one side of it and the maps from the other. It would find such a
    chain empty, and pass.
    """
    made = [name for name in goal.maps if name not in there.maps]
    unmade = [name for name in there.maps if name not in goal.maps]
    extra, missing = _missing_elements(there, goal), _missing_elements(goal, there)

    # First prepare the sets. One that is named after its content never changes, so if it differs, a crash has
    # left it half filled. It has to be whole before a rule names it.
    differing_sets = {name for name, _ in (*extra, *missing)}
    unfinished = set(filter(is_fixed, differing_sets))
    yield from (Change(made=names) for names in _portions(made, _SETS))
    stray = (element for element in extra if element[0] in unfinished)
    yield from (Change(unmapped=elements) for elements in _portions(stray, _ELEMENTS))
    early_elements = chained(
        (element for element in missing if element[0] in unfinished),
        ((name, key) for name in made for key in goal.maps[name]),
    )
    yield from (Change(mapped=elements) for elements in _portions(early_elements, _ELEMENTS))

    # Divide the chains into portions to fill `before` the switch, and portions to remove `after` it.
    differing = _differing_chains(there, goal)
    hooks, shared, endpoints = _split_by_role(differing)
    old_hooks, old_shared, old_endpoints = _split_by_role(
        {name: chain for name, chain in there.chains.items() if name not in goal.chains}
    )
    before = _portions_of_chains({name: differing[name] for name in endpoints}, size)
    after = list(_portions(reversed(old_endpoints), size)) or [[]]  # parts go after those that jump to them
    # A checked port would be open to every name while these hooks are missing.
    early = [name for name in hooks if name.startswith(checks.ENFORCE) and name not in there.chains]
    hooks = [name for name in hooks if name not in early]
    before[0] = shared + early + before[0]
    after[-1] = after[-1] + old_shared

    # Of the last portion, only the new chains are filled in advance. The changed ones go with the switch.
    for portion in before[:-1]:
        yield Change(filled=portion)
    # The early hooks would act at once, so they stay with the changed chains that they jump to.
    new = [name for name in before[-1] if name not in there.chains and name not in early]
    # After a `detour`, the maps lead to the copy of a chain, so the chain itself counts as new.
    new += [name for name in before[-1] if name + FORMER in there.chains and name not in new]
    if new:
        yield Change(filled=new)

    switch = Change(
        unhooked=[*old_hooks, *(name for name in hooks if name in there.chains)],
        unmapped=[element for element in extra if element[0] not in unfinished],
        filled=[name for name in before[-1] if name not in new] + hooks,
        mapped=[element for element in missing if element[0] not in unfinished],
    )
    if any(switch):
        yield switch
    yield from (Change(removed=portion) for portion in after if portion)
    yield from (Change(unmade=names) for names in _portions(unmade, _SETS))


def _differing_chains(there: Firewall, goal: Firewall) -> dict[str, Chain]:
    """Return the chains of `goal` that are missing or have other rules."""
    differing = {}
    for name, chain in goal.chains.items():
        present = there.chains.get(name)
        # Most chains are reused objects (assembly.py), and their rules need no comparison.
        if present is not chain and present != chain:
            differing[name] = chain
    return differing


def _split_by_role(chains: Mapping[str, Chain]) -> tuple[list[str], list[str], list[str]]:
    """Return the names of the chains with hooks, of those that endpoints share, and of the endpoints' own."""
    hooks = [name for name, chain in chains.items() if chain.hook]
    endpoints = [name for prefix in (PART, "ep.") for name in chains if name.startswith(prefix)]
    known = {*hooks, *endpoints}
    return hooks, [name for name in chains if name not in known], endpoints


def _portions(items: Iterable[_T], size: int) -> Iterator[list[_T]]:
    remaining = iter(items)
    while portion := list(islice(remaining, size)):
        yield portion


def _portions_of_chains(chains: Mapping[str, Chain], size: int) -> list[list[str]]:
    """Return at least one list of names, each with at most `size` chains and about RULES rules."""
    portions: list[list[str]] = [[]]
    rules = 0
    for name, chain in chains.items():
        if portions[-1] and (len(portions[-1]) == size or rules + len(chain.rules) > RULES):
            portions.append([])
            rules = 0
        portions[-1].append(name)
        rules += len(chain.rules)
    return portions


def _missing_elements(some: Firewall, others: Firewall) -> list[tuple[str, Key]]:
    """Return the elements that `others` lacks or leads elsewhere, in the maps that both have."""
    return [
        (name, key)
        for name, elements in some.maps.items()
        if elements is not (known := others.maps.get(name, elements)) and elements != known
        for key, chain in elements.items()
        if known.get(key) != chain
    ]


_EFFECTS = {
    "dnsproxy/intercept": "DNS queries of clients bypass the proxy",
    "dnsproxy/host-intercept": "DNS queries of this host bypass the proxy",
    "dnsproxy/forward": "clients reach every address outside",
    "dnsproxy/arriving": "forged packets pass, and so do those of revoked UDP flows",
    "dnsproxy/input": "clients reach every service of this host",
    "dnsproxy/prerouting": "DNS queries of clients bypass the proxy",
    "dnsproxy/output": "this host reaches every address",
    "dnsproxy/host-dns": "DNS queries of this host bypass the proxy",
    "dnsproxy/ipvs-input": "pods reach every service of this host",
    "dnsproxy/ipvs-output": "pods reach every Service",
    "dnsproxy/bridged": "clients on one bridge may not reach each other",
    "dnsproxy/unmarked": "packets leave a bridge with our bits in their mark",
}


def differences(there: Firewall, goal: Firewall) -> list[str]:
    """Return a sentence for each part of `goal` that is not in force."""
    found = []
    for name, chain in goal.chains.items():
        if there.chains.get(name) != chain:
            problem = "has unexpected rules" if name in there.chains else "is missing"
            found.append(f"{_effect(name)}: chain {name} {problem}")
    for name, key in _missing_elements(goal, there):
        owner = goal.maps[name][key].removeprefix("ep.") or name
        found.append(f"{key_text(name, key)} is not assigned to {owner}")
    for name, key in _missing_elements(there, goal):
        if key not in goal.maps[name]:
            owner = there.maps[name][key].removeprefix("ep.") or name
            found.append(f"{key_text(name, key)} is wrongly assigned to {owner}")
    return found


def _effect(name: str) -> str:
    """Return the consequence of a chain that is not as it should be."""
    if name.startswith("ep."):
        return f"{name.removeprefix('ep.')} may not be restricted as its policy says"
    return _EFFECTS.get(name, "clients may not be recognised or refused")
