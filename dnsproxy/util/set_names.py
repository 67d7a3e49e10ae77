"""How policies and settings name an nftables set: `4#inet#filter#allowed4`, or only by its name."""

from __future__ import annotations

import re

_SET_NAME = re.compile(r"[A-Za-z][-A-Za-z0-9_.]{0,99}").fullmatch
_USER_SET = re.compile(r"([46])#(inet|ip|ip6)(?:#[A-Za-z_][-A-Za-z0-9_.]{0,199}){2}").fullmatch
_AS_IN_NFT = re.compile(r"(?:set +)?(inet|ip6?(?= ))[ #]+([-\w.]+)[ #]+@?([-\w.]+)").fullmatch
_VERSION_OF_FAMILY = {"ip": 4, "ip6": 6}


def any_set(text: str) -> str:
    """Return the full text of a set, which is a bare name for one in our table. ValueError if it is none."""
    if written := _AS_IN_NFT(text):
        family, table, name = written.groups()
        likely = _VERSION_OF_FAMILY.get(family, 6 if name.endswith("6") else 4)
        message = f'invalid set {text!r}: write `set: "{likely}#{family}#{table}#{name}"`'
        raise ValueError(f"{message}; the number in front is its IP version")
    if text.startswith("@"):  # That is how a rule of nftables names a set.
        raise ValueError(
            f'invalid set {text!r}: leave out the @, and add its table, as in "4#inet#TABLE#{text[1:]}"'
        )
    if "#" not in text:
        if not _SET_NAME(text) or text.startswith("ep."):
            raise ValueError(
                f"invalid set name {text!r}: must start with a letter, contain only letters, digits, '-', "
                "'_' and '.', and not start with the reserved prefix ep."
            )
        return text
    version = _VERSION_OF_FAMILY.get(text.partition("#")[0])
    complete = f"{version}#{text}" if version else text
    found = _USER_SET(complete)
    if found and text.rpartition("#")[2].startswith("ep."):
        raise ValueError(
            f"invalid set {text!r}: names that start with ep. are reserved for dnsproxy; use one of your "
            "own sets"
        )
    if not found:
        raise ValueError(f"invalid set {text!r}: expected 4#inet#TABLE#SET (4 or 6; inet, ip or ip6)")
    if found.group(1, 2) in (("4", "ip6"), ("6", "ip")):
        raise ValueError(
            f"invalid set {text!r}: a table of family {found[2]} cannot contain IPv{found[1]} addresses"
        )
    return complete


def user_set(text: str) -> str:
    """Return the full text of a set in a table of the user's. ValueError if it is none."""
    if "#" not in text:
        raise ValueError(f"invalid set {text!r}: expected its table too, as in 4#inet#filter#allowed4")
    return any_set(text)
