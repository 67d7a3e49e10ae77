"""nf_tables messages as pyroute2 declares them, with its faults mended. No socket in here.

pyroute2 packs everything that goes to nf_tables: a message is a list of named attributes, and its
declarations know the number and the type of each. Its request machinery and its decoder are not used;
docs/design/netlink.md says why.

Each fault has a test in tests/nftables/test_declarations.py that fails as soon as pyroute2 has fixed it.
Then the class here can go.
"""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, TypeAlias

from dnsproxy.linux.pyroute import narrow_import

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Mapping, Sequence


with narrow_import():
    from pyroute2.netlink.nfnetlink.nftsocket import (
        nft_chain_msg,
        nft_contains_expr,
        nft_rule_msg,
        nft_set_elem_list_msg,
        nft_set_msg,
        nft_table_msg,
    )
    from pyroute2.nftables.expressions import genex

Attributes: TypeAlias = "Sequence[tuple[str, object]]"
Tree: TypeAlias = "dict[str, Attributes]"  # what pyroute2 takes for a nested value

Chain, Set, Table = nft_chain_msg, nft_set_msg, nft_table_msg


class _Anew:
    """Makes pyroute2 compile the attributes of a subclass, instead of reusing those of its parent."""

    _nlmsg_base__compiled_nla = False


class Elements(_Anew, nft_set_elem_list_msg):
    """Elements of a set."""

    class set_elem(_Anew, nft_set_elem_list_msg.set_elem):  # noqa: N801 - pyroute2 finds it by this name
        """One element. pyroute2 numbers the elements of a list; the kernel wants the type 1 for each."""

        header_type = 1

        class set_elem_flags(nft_set_elem_list_msg.set_elem.set_elem_flags):  # noqa: N801
            """The flags of an element. pyroute2 packs "end of an interval" as 0."""

            ops = ("NFT_SET_ELEM_INTERVAL_END", "NFT_SET_ELEM_CATCHALL")


class Rule(_Anew, nft_rule_msg):
    """A rule. Three of its expressions are declared wrong."""

    class nft_expr(_Anew, nft_contains_expr.nft_expr):  # noqa: N801
        """One expression."""

        class nft_fib(_Anew, nft_contains_expr.nft_expr.nft_fib):  # noqa: N801
            """A route lookup. Its result is a number (1 interface, 3 type of address), not a set of flags."""

            fib_result = nft_contains_expr.nft_expr.be32

        class nft_log(_Anew, nft_contains_expr.nft_expr.nft_log):  # noqa: N801
            """A log message. The number of the group has 16 bits; with 32 the kernel reads group 0."""

            nla_map = tuple(
                (name, "be16" if name in ("NFTA_LOG_GROUP", "NFTA_LOG_QTHRESHOLD") else kind)
                for name, kind in nft_contains_expr.nft_expr.nft_log.nla_map
            )

        class nft_socket(_Anew, nft_contains_expr.nft_expr.nft_socket):  # noqa: N801
            """Facts about the sender's socket. The level of its control group is missing."""

            nla_map = (*nft_contains_expr.nft_expr.nft_socket.nla_map, ("NFTA_SOCKET_LEVEL", "be32"))


def patched(make: Callable[..., bytes], name: str, *more: Hashable) -> bytes:
    """Return `make(name, *more)`, by putting the name into a cached result for a name of the same length.

    That avoids pyroute2, which takes 100 to 500 us for each message.
    """
    letters = stand_in(name)
    return _sample(make, letters, *more).replace(letters.encode(), name.encode())


@lru_cache(4096)
def _sample(make: Callable[..., bytes], *arguments: Hashable) -> bytes:
    return make(*arguments)


def stand_in(name: str) -> str:
    """Return a text as long as `name` that occurs nowhere else in a message."""
    return "\x7f" * len(name)


def expression(name: str, data: Mapping[str, object]) -> Tree:
    """Return an expression of a rule for `packed`."""
    made: Tree = genex(name, data)
    return made


def packed(message: type, attributes: Attributes) -> bytes:
    """Return the attributes of a message as octets, without the headers in front of them."""
    made = message()
    made["attrs"] = list(attributes)
    made.encode()
    return bytes(made.data[20:])
