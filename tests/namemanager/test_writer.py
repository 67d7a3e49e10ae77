"""Transactions that the kernel refuses, and the set that is at fault."""

from __future__ import annotations

import asyncio
from collections import deque

import pytest
from helpers.engine.fakes import FakeSets
from structlog.testing import capture_logs

from dnsproxy.errors import Cause, KernelError, SetError
from dnsproxy.namemanager.applied import Kernel
from dnsproxy.namemanager.elements import Element, SetSpec
from dnsproxy.namemanager.opened import Opened
from dnsproxy.namemanager.patience import CALL_TIMEOUT
from dnsproxy.namemanager.writer import READ, SetWriter

pytestmark = pytest.mark.virtual

SPECS = [SetSpec("inet", "dnsproxy", f"set{number}", 4, ports=False, ours=True) for number in range(8)]
HUB = SetSpec("inet", "fw4", "hub", 4, ports=False, ours=False)
ADDS = [Element(spec, b"\x5d\0\0\1", "a.test.") for spec in SPECS]


def world(sets=None):
    """Return a writer, its sets, and what it knows of the kernel."""
    sets = sets or FakeSets(kernel={HUB: {}})
    kernel = Kernel(Opened())
    kernel.require((*SPECS, HUB))
    return SetWriter(sets, kernel), sets, kernel


async def test_one_full_set_fails_alone():
    writer, sets, kernel = world()
    sets.sizes[SPECS[5]] = 0
    with capture_logs() as lines:
        await writer.write((), ADDS)
        await writer.write((), ADDS[5:6])
    assert kernel.lacking(ADDS) == [ADDS[5]]
    assert list(writer.failing) == [SPECS[5]]
    assert [line["event"] for line in lines] == ["a set is not enforced"]


async def test_a_missing_set_is_left_to_a_repair():
    writer, sets, kernel = world()
    await writer.check(SPECS)
    del sets.kernel[SPECS[3]]
    with pytest.raises(SetError, match="there is no set"):
        await writer.write((), ADDS)
    kernel.require(SPECS[:3])
    await writer.write(ADDS, ())  # of rules that are gone
    assert writer.failing == {}


async def test_a_refusal_without_a_reason_is_tried_once_more():
    errors = [SetError(Cause.OTHER, "lost")]
    sets = FakeSets(trouble=lambda deletes, adds: errors.pop() if errors else None)
    writer, sets, kernel = world(sets)
    await writer.write((), ADDS[:1])
    assert kernel.has(ADDS[:1])
    errors.extend([SetError(Cause.OTHER, "lost")] * 2)
    await writer.write((), ADDS[1:2])
    assert writer.failing == {SPECS[1]: "lost"}


async def test_the_record_of_a_failure_does_not_keep_the_variables_of_its_callers():
    writer, _, _ = world(FakeSets(trouble=lambda deletes, adds: SetError(Cause.OTHER, "lost", "try again")))
    await writer.write((), ADDS[:1])
    error = writer.last_errors[SPECS[0]]
    assert (str(error), error.cause, error.__traceback__) == ("lost: try again", Cause.OTHER, None)


async def test_an_error_of_no_set_in_particular_goes_to_the_caller():
    sets = FakeSets(trouble=lambda deletes, adds: KernelError("no nf_tables"))
    writer, sets, _ = world(sets)
    with pytest.raises(KernelError):
        await writer.write((), ADDS)
    sets.stuck = asyncio.Event()
    began = asyncio.get_running_loop().time()
    with pytest.raises(TimeoutError):
        await writer.write((), ADDS)
    assert asyncio.get_running_loop().time() - began == CALL_TIMEOUT


async def test_a_set_is_checked_before_its_first_element_and_never_written_if_it_does_not_fit():
    writer, sets, kernel = world()
    sets.unfit[HUB] = SetError(Cause.MISMATCH, "flags interval")
    in_hub = Element(HUB, b"\x5d\0\0\1", "a.test.")
    await writer.write((), [in_hub, *ADDS])
    await writer.write([in_hub], [in_hub])
    assert sets.kernel[HUB] == {}
    assert kernel.has(ADDS)
    assert writer.failing == {HUB: "flags interval"}
    assert len(sets.transactions) == 1


async def test_an_acknowledgement_does_not_count_if_others_changed_a_table_meanwhile():
    writer, sets, kernel = world()
    await writer.check(SPECS)
    sets.delay = lambda: asyncio.sleep(0.01)
    writing = asyncio.ensure_future(writer.write((), ADDS))
    await asyncio.sleep(0.015)
    kernel.doubt()
    await writing
    assert kernel.lacking(ADDS) == ADDS
    assert kernel.in_doubt() == len(ADDS)


async def test_the_log_tells_once_that_a_set_has_recovered():
    writer, sets, _ = world()
    sets.sizes[SPECS[0]] = 0
    await writer.write((), ADDS)
    sets.sizes.clear()
    writer.retry_all()
    await writer.write((), ADDS)
    with capture_logs() as lines:
        writer.tell_recovered()
        writer.tell_recovered()
    assert [line["set"] for line in lines] == [str(SPECS[0])]


async def test_sets_that_went_with_their_endpoint_have_no_content():
    writer, sets, kernel = world()
    await writer.check(SPECS[:2])
    await writer.read(
        deque(SPECS[:2]), 32
    )  # empty sets are not asked for their content right after the check
    del sets.kernel[SPECS[1]]
    with pytest.raises(SetError):
        await writer.read(deque(SPECS[:2]), 32)
    kernel.require(SPECS[:1])
    assert await writer.read(deque(SPECS[:2]), 32) == [(SPECS[0], {}, kernel.epoch)]


async def test_a_set_is_read_if_its_last_check_did_not_find_it_empty():
    writer, sets, _ = world()
    await writer.check(SPECS)
    sets.kernel[SPECS[0]][b"\x5d\0\0\1"] = "foreign"
    await writer.check(SPECS)
    contents = {spec: content for spec, content, _ in await writer.read(deque(SPECS), 32)}
    assert contents == {spec: {} for spec in SPECS} | {SPECS[0]: {b"\x5d\0\0\1": "foreign"}}
    assert sets.reads == 1


@pytest.mark.parametrize("lasting", [False, True])
async def test_a_read_that_lacks_elements_right_after_a_write_is_repeated_and_they_are_not_missing(lasting):
    class Growing(FakeSets):
        async def read(self, spec):
            content = await super().read(spec)
            return content if self.reads > 1 and not lasting else dict(list(content.items())[10:])

    writer, sets, kernel = world(Growing(kernel={HUB: {}}))
    adds = [Element(SPECS[0], bytes((93, 0, 0, number)), "a.test.") for number in range(100)]
    await writer.write((), adds)
    [(spec, content, _)] = await writer.read(deque(SPECS[:1]), 32)
    assert sets.reads == (4 if lasting else 2)
    assert content.keys() == {element.key for element in adds}
    list(kernel.found(spec, content))
    assert kernel.has(adds)


async def test_an_element_that_another_program_has_deleted_is_missing_also_right_after_its_write():
    writer, sets, kernel = world()
    await writer.write((), ADDS[:1])
    sets.kernel[SPECS[0]].clear()
    kernel.doubt()
    [(_, content, _)] = await writer.read(deque(SPECS[:1]), 32)
    assert content == {}


async def test_a_set_takes_only_so_many_elements_and_fails_alone():
    _, sets, kernel = world()
    writer = SetWriter(sets, kernel, largest=3)
    many = [Element(SPECS[0], bytes((93, 0, 0, number)), "a.test.") for number in range(4)]
    await writer.write((), many[:2])
    await writer.write((), [*many, *ADDS[1:]])
    assert kernel.lacking([*many, *ADDS[1:]]) == many[2:]
    assert writer.crowded == writer.failing.keys() == {SPECS[0]}
    await writer.write(many[:1], ())
    await writer.write((), many[1:])  # one of them is there already
    assert kernel.has(many[1:])


async def test_a_large_set_is_read_alone():
    writer, sets, _ = world()
    sets.kernel |= {spec: {number.to_bytes(4, "big"): "" for number in range(READ)} for spec in SPECS[:2]}
    left = deque(SPECS[:3])
    assert [spec for spec, _, _ in await writer.read(left, 32)] == SPECS[:1]
    assert [spec for spec, _, _ in await writer.read(left, 32)] == SPECS[1:2]
