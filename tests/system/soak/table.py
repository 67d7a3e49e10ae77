"""The kernel's ruleset after all changes, compared with the model and with that of a fresh start."""

from __future__ import annotations

import json
import re
from collections import defaultdict
from difflib import unified_diff
from itertools import islice

from helpers.patience import PATIENCE, wait_for
from system.soak.model import RECORDS

from dnsproxy.firewall.maps import shape

TARGET_BY_ADDRESS = {target.address: target for target in RECORDS}
LEARNED_SET = re.compile(r"ep\.default\.(?P<endpoint>[^.]+)\.")
NEIGHBOUR_SET = re.compile(r"dnsproxy/(neighbours|bound|bindings)")
VOLATILE_KEYS = {"handle", "packets", "bytes", "expires"}


def _without_volatile_keys(fields):
    return {key: value for key, value in fields.items() if key not in VOLATILE_KEYS}


def _is_volatile(name):
    """Tell whether the elements of a set follow the traffic or the neighbour table, not the policies."""
    return shape(name).dynamic or NEIGHBOUR_SET.match(name) is not None


def read_ruleset(router):
    """Return the ruleset as lines in a fixed order, and apart from them the elements of the learned sets."""
    listing = router.run("nft", "-j", "list", "ruleset", timeout=PATIENCE).stdout
    lines, learned = defaultdict(list), {}
    for item in json.loads(listing, object_hook=_without_volatile_keys)["nftables"]:
        ((kind, fields),) = item.items()
        name = fields.get("chain") or fields.get("name", "")
        elements = fields.pop("elem", [])
        section = lines[kind, fields.get("family", ""), name]  # the rules of a chain keep their order
        section.append(f"{kind} {json.dumps(fields)}")
        if elements and LEARNED_SET.match(name):
            learned[name] = elements
        elif elements and not _is_volatile(name):
            section += sorted(f"element of {name}: {json.dumps(element)}" for element in elements)
    return [line for key in sorted(lines) for line in lines[key]], learned


def _check_learned(clients, learned):
    accesses = {client.endpoint: client.access.value for client in clients}
    assert learned, "the ruleset has no learned elements"
    for name, elements in learned.items():
        access = accesses.get(LEARNED_SET.match(name)["endpoint"])
        assert access is not None, f"the endpoint of the set {name} is gone"
        for element in elements:
            key = element["elem"]["val"] if "elem" in element else element  # with a comment or a timeout
            address, _, port = key["concat"]
            target = TARGET_BY_ADDRESS[address]
            opened = access.allows(target) and port == target.port
            assert opened, f"the set {name} has {element} under {access}"


def compare_with_fresh_start(scene):
    """Fail if the changes have left a trace. Return the number of compared objects."""
    readings = [read_ruleset(scene.site.router)]

    def at_rest():
        """Chains and sets that nothing leads to may go a moment after the last call has returned."""
        scene.check_everybody()
        readings.append(read_ruleset(scene.site.router))
        return readings[-1][0] == readings[-2][0]

    wait_for(at_rest, "a ruleset that stays as it is", 3 * PATIENCE)
    soaked, learned = readings[-1]
    _check_learned(scene.clients, learned)
    scene.start_afresh()
    fresh, _ = read_ruleset(scene.site.router)
    difference = unified_diff(fresh, soaked, "a fresh start", "after the soak", n=0, lineterm="")
    assert soaked == fresh, "\n".join(["the ruleset differs:", *islice(difference, 40)])
    return len(fresh)
