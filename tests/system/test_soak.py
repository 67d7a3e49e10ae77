"""The real daemon and kernel under seeded change, while clients check every verdict: the release part `soak`.

    SOAK_SECONDS    the duration, a minute by default; every step is taken at least once
    SOAK_SEED       decides the steps; their timing differs from run to run
    SOAK_WITHOUT    steps to leave out while narrowing down a failure, such as "kill take-over"

soak/scene.py has the steps, and soak/model.py says what each client must see. soak/programs.py has the
programs that look a name up only once. Leases and the grace last for seconds.
"""

from __future__ import annotations

import os
import time
from collections import Counter
from contextlib import ExitStack, contextmanager
from functools import partial
from random import Random
from statistics import median

import pytest
from helpers.netns import linux_from
from helpers.patience import PATIENCE, wait_for
from helpers.policies.huge_policies import PORTS
from helpers.router.local_programs import hierarchy, running
from helpers.router.probes import long_connection, repeating, serving
from helpers.router.sites import site
from system.soak.model import CLOSED_PORT, VERSIONS, service_target
from system.soak.scene import Scene
from system.soak.table import compare_with_fresh_start

SECONDS = float(os.environ.get("SOAK_SECONDS", "60"))
SEED = os.environ.get("SOAK_SEED", "1")
WITHOUT = set(os.environ.get("SOAK_WITHOUT", "").split())
if not linux_from(6, 9):
    WITHOUT.add("flush")  # older kernels do not keep the table, so everything is open until the repair

STEPS = {  # each step, and how often a round has it
    "pod": (Scene.replace_pod, 12),
    "policy": (Scene.edit_policy, 6),
    "grant": (Scene.grant_or_revoke, 6),
    "age": (Scene.age, 5),
    "bad-policy": (Scene.bad_policy, 1),
    "700-sockets": (partial(Scene.huge_policy, name="700-sockets"), 1),
    "120-ports": (partial(Scene.huge_policy, name="120-ports"), 1),
    "60000-addresses": (partial(Scene.huge_policy, name="60000-addresses"), 1),
    "small-policies": (Scene.small_policies, 3),
    "swap": (Scene.swap_addresses, 2),
    "slice": (Scene.replace_slice, 2),
    "join": (Scene.join_bridge, 1),
    "outage": (Scene.upstream_outage, 1),
    "flush": (Scene.flush_ruleset, 1),
    "take-over": (Scene.take_over, 2),
    "kill": (Scene.kill, 1),
    "fresh-start": (Scene.start_afresh, 1),
}
# A new process hides a leak, and so does the free memory that the largest policy leaves behind.
HIDING_LEAKS = {"take-over", "kill", "fresh-start", "60000-addresses"}
LONG_RUN_SECONDS = 600  # in a shorter run, caches are still filling, and memory is not judged
ELEMENTS_SECONDS = 300  # the same for the number of elements
MEMORY_SHARE = 0.6  # the last part of a long run, in which one process serves
MAX_GROWTH_MB = 2.0
MAX_ELEMENT_GROWTH = 1.15
ONCE_CHECKS = ("polls of a lost address", "lost addresses closed", "connections after a long sleep")


@contextmanager
def traffic(scene):
    """Keep all clients checking during the body; yield the futures of their threads."""
    with ExitStack() as stack:
        stack.enter_context(scene.moving_zone.serving())
        checks = [client.check_next for client in scene.clients]
        for programs in scene.programs:
            programs.start()
            checks.append(programs.poll)
        for bystander in scene.bystanders:
            checks.append(bystander.check_fresh_name)
            for version in VERSIONS:
                # Its name is never asked for again, so soon only the connection keeps the address open.
                target = service_target("long", version)
                bystander.check_answer(target)
                connection = long_connection(
                    scene.site, bystander.machine.namespace, target.address, target.port
                )
                checks.append(stack.enter_context(connection))
        yield [stack.enter_context(repeating(check, pause=0.05)) for check in checks]


def schedule(seconds, without):
    """Yield names of steps in shuffled rounds: one whole round, and more until the time is over."""
    names = [name for name, (_, times) in STEPS.items() if name not in without for _ in range(times)]
    random, end = Random(SEED), time.monotonic() + seconds
    yield from random.sample(names, len(names))
    while True:
        for name in random.sample(names, len(names)):
            if time.monotonic() > end:
                return
            yield name


def take_steps(scene, names, threads, taken):
    """Take steps and count them in `taken`. Return the daemon's megabytes after each."""
    megabytes = []
    for name in names:
        taken[name] += 1
        scene.note(f"step {taken.total()}: {name}")
        # A take-over draws as many changes as it has time for, which must not shift the later draws.
        scene.random.seed(f"{SEED}/{taken.total()}")
        step, _ = STEPS[name]
        step(scene)
        assert scene.daemon.running(), "the daemon has ended"
        for thread in threads:
            if thread.done():
                thread.result()
        megabytes.append(scene.daemon.megabytes())
    return megabytes


def check_level(megabytes):
    """Compare the last third with the middle one; in the first, the process warms up."""
    third = len(megabytes) // 3
    first, middle, last = (median(megabytes[at * third : (at + 1) * third]) for at in range(3))
    print(f"memory of the last process, by thirds: {first:.1f}, {middle:.1f}, {last:.1f} MB")
    assert last - middle <= MAX_GROWTH_MB, "the daemon's memory grows"


def check_elements(elements):
    """Compare the last third with the middle one; in the first, the caches fill."""
    third = len(elements) // 3
    first, middle, last = (median(elements[at * third : (at + 1) * third]) for at in range(3))
    print(f"elements in the sets, by thirds: {first:,.0f}, {middle:,.0f}, {last:,.0f}")
    assert last <= MAX_ELEMENT_GROWTH * middle, "the number of elements grows"


def age_until_all_is_checked(scene):
    """Go on until each kind of program has come to its check, for which a short run has no time."""

    def all_is_checked():
        scene.age()
        return all(scene.programs[0].client.counts[outcome] for outcome in ONCE_CHECKS)

    wait_for(all_is_checked, "the programs that look a name up once", 3 * PATIENCE)


def soak(scene, taken):
    scene.daemon.start()
    megabytes = []
    with traffic(scene) as threads:
        take = partial(take_steps, scene, threads=threads, taken=taken)
        if SECONDS < LONG_RUN_SECONDS:
            take(schedule(SECONDS, WITHOUT))
        else:
            take(schedule(SECONDS * (1 - MEMORY_SHARE), WITHOUT))
            take(["small-policies", "kill"])
            megabytes = take(schedule(SECONDS * MEMORY_SHARE, WITHOUT | HIDING_LEAKS))
        elements = list(scene.elements)
        age_until_all_is_checked(scene)
    scene.note("the comparison with a fresh start")
    print(f"ruleset: {compare_with_fresh_start(scene):,} objects, the same as after a fresh start")
    if SECONDS >= ELEMENTS_SECONDS and "age" not in WITHOUT:
        check_elements(elements)
    else:
        print(f"elements: not judged in less than {ELEMENTS_SECONDS} s, or without the step age")
    if megabytes:
        check_level(megabytes)
    else:
        print(f"memory: not judged in less than {LONG_RUN_SECONDS} s")


def print_counts(title, counts):
    print(f"{title}:", ", ".join(f"{number:,} {name}" for name, number in counts.most_common()))


@pytest.mark.timeout(SECONDS + 1800)
def test_every_verdict_is_right_under_steady_change(tmp_path):
    assert STEPS.keys() >= WITHOUT, f"SOAK_WITHOUT has an unknown step; choose from {', '.join(STEPS)}"
    print(f"soak: seed {SEED}, {SECONDS:g} s")
    with hierarchy(tmp_path), site() as gateway, serving(gateway, {443, CLOSED_PORT, *PORTS}):
        scene, taken = Scene(gateway, tmp_path), Counter()
        try:
            with running(*(resident.machine.namespace for resident in scene.residents)):
                soak(scene, taken)
        except BaseException:
            print("the daemon's log:", *scene.daemon.last_log_lines(), sep="\n")
            print(f"the last steps with SOAK_SEED={SEED}:", *scene.journal, sep="\n")
            raise
        finally:
            print_counts("steps", taken)
            print_counts("checks", sum((client.counts for client in scene.clients), Counter()))
