"""Remembers which MAC addresses stand for several machines, also while those machines sleep.

Two addresses behind one MAC address only make it a *suspect*: the kernel also keeps the address that a
machine had before. So both are asked for. If both answer, the MAC address has *proved* to be shared.

For example, a repeater shows one MAC address for 10.1.0.5 and 10.1.0.6, which belong to different endpoints.
Both answer, so it is shared. If a laptop has only moved from the first address to the second, just one
answers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

KEPT: Final = 7 * 86_400.0  # seconds without a new proof, after which the second machine counts as gone
_RENEWED: Final = 86_400.0  # seconds after which a proof gets a new time. Each change is a write to the disk.
_MOST: Final = 1_024


class Proof(NamedTuple):
    """The packed addresses of different endpoints that have answered, and when, in seconds since 1970."""

    addresses: tuple[bytes, ...]
    time: float


class SharedMacs:
    """The `proofs` by packed MAC address."""

    def __init__(self, proofs: Mapping[bytes, Proof]) -> None:
        self.proofs = dict(proofs)
        # For each suspect, the addresses that have answered since it became one.
        self._answered: dict[bytes, set[bytes]] = {}

    def note_answer(self, address: bytes, mac: bytes) -> bool:
        """Note that an address has answered. Return whether that is news about a suspect."""
        answered = self._answered.get(mac)
        if answered is None or address in answered or len(address) != 4:
            return False
        answered.add(address)
        return True

    def update(
        self,
        suspects: Mapping[bytes, Sequence[bytes]],
        neighbours: Mapping[bytes, bytes],
        owner_of: Callable[[bytes], object],
        now: float,
    ) -> None:
        """Turn the answers into proofs, and drop the proofs that no longer hold."""
        former = self._answered
        self._answered = {}
        for mac, addresses in suspects.items():
            # A machine has many IPv6 addresses, so only IPv4 tells two machines apart.
            in_ipv4 = [address for address in addresses if len(address) == 4]
            if len(set(map(owner_of, in_ipv4))) < 2:
                continue
            self._answered[mac] = answered = former.get(mac, set()).intersection(in_ipv4)
            examples = tuple(dict(zip(map(owner_of, answered), answered, strict=True)).values())
            is_due = mac not in self.proofs or now - self.proofs[mac].time > _RENEWED
            if len(examples) > 1 and is_due and (mac in self.proofs or len(self.proofs) < _MOST):
                self.proofs[mac] = Proof(examples, now)
                answered.clear()

        for mac, proof in list(self.proofs.items()):
            # A machine may have been connected directly, or have got the same endpoint as the other.
            remaining = (address for address in proof.addresses if neighbours.get(address, mac) == mac)
            if len(set(map(owner_of, remaining))) < 2 or now - proof.time > KEPT:
                del self.proofs[mac]
