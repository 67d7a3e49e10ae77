"""Finds the entries and clients that are well-formed, but can match nothing.

`deny: [ads.txt]` denies a DNS name that nobody asks for, and nothing of the list in that file.
`clients: [0.0.0.0]` lists an address that no machine has, so the policy restricts nobody.

sources/flaws.py says what becomes of such a policy.
"""

from __future__ import annotations

from dataclasses import replace
from functools import lru_cache
from ipaddress import ip_network
from itertools import chain
from typing import TYPE_CHECKING, Final

from dnsproxy.errors import Problem, distinct
from dnsproxy.rules.clients import as_text
from dnsproxy.rules.entries import ends_like_list, ends_like_port
from dnsproxy.sources.documents.documents import Allow, Deny, EndpointDocument, Resolve, ShortSpec
from dnsproxy.wire import addresses, names

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator

    from dnsproxy.rules.clients import Client
    from dnsproxy.rules.statements import Statement
    from dnsproxy.sources.documents.documents import EgressPolicySpec, Object
    from dnsproxy.util.yaml.yamldoc import Path
    from dnsproxy.wire.addresses import Network

# The codes of the errors. The first two are also those of their findings.
NO_CLIENT: Final = "applies-to-nobody"
NO_TARGET: Final = "policy-unenforced"
LOST_DENIAL: Final = "lost-denial"  # Something stays open that the entry was meant to close.

# No machine has an address with a first byte of zero, but that is how a suffix or an EUI-64 reads.
_WITHOUT_PREFIX: Final = ip_network("::/8")
_REAL_ONES_IN_THERE: Final = ip_network("::1"), ip_network("64:ff9b::/32")  # loopback and NAT64
_THIS_NETWORK: Final = ip_network("0.0.0.0/8")
_NETMASKS: Final = ip_network("255.0.0.0/8")


def errors(stated: Iterable[Statement], notes: Iterable[Problem] = ()) -> list[Problem]:
    """Return the errors of some policies. Those of Endpoints are among the `notes` of their files."""
    of_policies = chain.from_iterable(statement.unmatched for statement in stated)
    return distinct([*of_policies, *(note for note in notes if note.code == NO_CLIENT)])


def lost_denials(stated: Iterable[Statement]) -> list[Problem]:
    """Return those errors of some policies that leave something open. The others only allow too little."""
    return [error for error in errors(stated) if error.code == LOST_DENIAL]


def of_endpoint(source: Object) -> Iterator[Problem]:
    """Yield an error for each address of an Endpoint document that no machine can have."""
    assert isinstance(source.model, EndpointDocument)
    yield from _of_clients(source, ("spec", "addresses"), source.model.spec.addresses or ())
    yield from _of_clients(source, ("spec", "macs"), source.model.spec.macs or ())


def of_policy(source: Object, spec: EgressPolicySpec, files_beside: Container[str]) -> Iterator[Problem]:
    """Yield the errors of an EgressPolicy. `files_beside` are the names of the files in its folder.

    The lines of its lists are not looked at, since a list has to work as it was downloaded.
    """
    if isinstance(spec, ShortSpec):
        yield from _of_clients(source, ("clients",), spec.clients)
    for key in "allow", "resolve", "deny":
        for place, entry in enumerate(getattr(spec, key) or ()):
            path = (*source.spec_path, key, place)
            # An exception does the opposite of its entry.
            for message, denies in (
                (_about_entry(entry, files_beside), key == "deny"),
                (_about_exceptions(entry, files_beside), key != "deny"),
            ):
                if message:
                    code = LOST_DENIAL if denies else NO_TARGET
                    yield replace(source.document.problem(path, message), code=code)


def of_denials(statement: Statement) -> Iterator[Problem]:
    """Yield an error for each item of Cilium's `egressDeny` whose peers only a cluster knows."""
    message = (
        "only a Kubernetes cluster knows these peers, so they would stay open: list their addresses under "
        "toCIDR. If this policy is for a cluster, check it with --kubernetes"
    )
    for rule in (denial.rule for denial in statement.denials if denial.peers.opaque):
        yield Problem(rule.file, rule.line, rule.column, rule.path, message, LOST_DENIAL)


def _of_clients(source: Object, path: Path, clients: Iterable[Client | str]) -> Iterator[Problem]:
    for place, client in enumerate(clients):
        if not isinstance(client, str) and (message := about_client(client)):  # The only text is `host`.
            yield replace(source.document.problem((*path, place), message), code=NO_CLIENT)


def about_client(client: Client) -> str | None:
    """Return a message if no machine can send from an address, a network or a MAC address."""
    if isinstance(client, bytes):
        advice = None if any(client) else "write the MAC address that `ip neighbour` shows for the device"
    elif client.is_multicast:
        advice = "write the machine's own address in place of this multicast address"
    elif _is_within(client, _NETMASKS):
        advice = "write a netmask as a length behind its network, such as /24"
    else:
        advice = _advice_without_prefix(client)
    return advice and f"no machine has the address {as_text(client)}, so this selects nobody: {advice}"


def _about_entry(entry: Resolve | Deny, files_beside: Container[str]) -> str | None:
    for network in getattr(entry, "cidrs", None) or ():
        if network.num_addresses == 1 and (advice := _advice_without_prefix(network)):
            return f"no server has the address {as_text(network)}, so `cidrs` lets nothing pass: {advice}"
    if entry.names is not None:
        return _about_name(entry.names.written, files_beside)
    if not isinstance(entry, Allow | Deny) or entry.address is None:
        return None
    if entry.ports == []:
        return "an address with an empty list of ports opens nothing: add its ports, or omit the key"
    # Whole reserved networks, such as 0.0.0.0/8, are written on purpose.
    if entry.address.num_addresses == 1 and (advice := _advice_without_prefix(entry.address)):
        return f"no server has the address {as_text(entry.address)}, so this matches nothing: {advice}"
    return None


def _about_exceptions(entry: Resolve | Deny, files_beside: Container[str]) -> str | None:
    for excepted in entry.exceptions or ():
        if _is_file(excepted.written, files_beside):
            return (
                f"{excepted.written!r} is the name of a file, but `except` takes only names: write them here"
            )
    return None


def _about_name(written: str, files_beside: Container[str]) -> str | None:
    """Return a message for a file or a port in place of a name. With a final dot, a text is always a name."""
    if _is_file(written, files_beside):
        advice = f"write {{file: {written}}}" if "*" not in written else "write {file: NAME} for each file"
        problem = f"{written!r} is the name of a file, but is read as a DNS name"
        return (
            f"{problem}: to use a list, {advice} in a policy file. If you do mean a name, end it with a dot"
        )
    if ends_like_port(written):
        host, _, port = written.rpartition(".")
        advice = f"for a port, write {host or 'NAME'}:{port}"
        return f"{written!r} is read as a DNS name, but ends in a number: {advice}"
    return None


def _is_file(written: str, files_beside: Container[str]) -> bool:
    """Tell whether the text of a name means a file."""
    if ends_like_list(written):
        return True
    if written not in files_beside:
        return False
    if "." not in written:
        return True
    # `example.com`, `ads.zip` and `nas.lan` can exist, even if there is a file with that name.
    return names.is_public(names.from_text(written)) and not _is_top_level_domain(written.rpartition(".")[2])


@lru_cache(64)  # The list of suffixes is slow to read, and too large to keep.
def _is_top_level_domain(label: str) -> bool:
    from publicsuffixlist import PublicSuffixList  # noqa: PLC0415 - few policies need it

    return PublicSuffixList(accept_unknown=False).publicsuffix(f"example.{label}") is not None


def _advice_without_prefix(network: Network) -> str | None:
    """Return what to write in place of a network whose leading bits are missing, or None if it has them."""
    if not (_is_within(network, _THIS_NETWORK) or _is_within(network, _WITHOUT_PREFIX)):
        return None
    if any(_is_within(network, real) for real in _REAL_ONES_IN_THERE):
        return None
    if network.network_address.is_unspecified:
        return f"for every address, write {network.network_address}/0"
    return "write the whole address, including its network"


def _is_within(network: Network, wider: Network) -> bool:
    return network.prefixlen >= wider.prefixlen and addresses.inside(network.network_address.packed, (wider,))
