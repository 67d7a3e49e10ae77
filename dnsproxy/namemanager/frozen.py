"""The copies into which old chains look while their own sets get the elements of new rules."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from dnsproxy.namemanager.courier import pieces
from dnsproxy.namemanager.elements import Element, split_end
from dnsproxy.namemanager.patience import unless_stuck

if TYPE_CHECKING:
    from collections.abc import Collection

    from dnsproxy.namemanager.applied import Kernel
    from dnsproxy.namemanager.courier import Courier
    from dnsproxy.namemanager.elements import SetSpec


class FrozenCopies:
    """The copies of one switch. No answer relies on them, so they are not in our record of the sets."""

    def __init__(self, kernel: Kernel, courier: Courier) -> None:
        self._kernel = kernel
        self._courier = courier
        self._copies: dict[SetSpec, SetSpec] = {}  # by their original
        self._keys: dict[SetSpec, list[bytes]] = {}  # the content of each copy, by its original

    async def freeze(self, specs: Collection[SetSpec]) -> bool:
        """Copy some sets, and let the loaded chains look into the copies. Return False if they cannot."""
        # Each switch has its own names, so it never meets a copy that an earlier one has left. They have the
        # form of an endpoint's set, so a repair deletes such a copy once no chain names it.
        prefix = f"ep.frozen-{os.urandom(4).hex()}/"
        self._copies = {spec: spec._replace(name=prefix + spec.name.removeprefix("ep.")) for spec in specs}
        sets = self._courier.writer.sets
        await unless_stuck(sets, sets.ensure(list(self._copies.values())))
        for spec in specs:
            keys = [key for _, key in self._kernel.elements([spec])]
            if spec.until:  # Of several grants for one address, the one that ends last gives the timeout.
                keys = list({split_end(key)[0]: key for key in sorted(keys)}.values())
            self._keys[spec] = keys
            await self._write(spec, keys, deleting=False)
        return await self._courier.while_answers_pass(self._courier.governor.freeze(specs, prefix))

    async def revoke(self) -> None:
        """Delete the elements that the originals have lost, because the old chains stay for now."""
        for spec, keys in self._keys.items():
            revoked = {key for key in keys if self._kernel.name_of(spec, key) is None}
            await self._write(spec, revoked, deleting=True)
            self._keys[spec] = [key for key in keys if key not in revoked]

    def release(self) -> list[SetSpec]:
        """Forget the copies after the switch, and return them for deletion."""
        copies = list(self._copies.values())
        self._copies, self._keys = {}, {}
        return copies

    async def _write(self, original: SetSpec, keys: Collection[bytes], *, deleting: bool) -> None:
        copy, sets = self._copies[original], self._courier.writer.sets
        for piece in pieces([Element(copy, key, "frozen") for key in keys]):
            await unless_stuck(sets, sets.commit(piece, ()) if deleting else sets.commit((), piece))
            await self._courier.breathe()
