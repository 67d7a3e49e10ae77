"""The lines that follow the answer and the advice of `why`."""

from __future__ import annotations

from typing import Final, NamedTuple

# Code acts on these kinds. Every other kind is also the label of its line, such as `rule` or `lease`.
GRANT: Final = "grant"  # the command that allows the target for a while
SAVE: Final = "save"  # the command that adds the missing entry to a policy file
POLICY: Final = "policy"  # a whole document with the missing entry
ADVICE: Final = "advice"  # the fix for the line above
PRIVATE_ADDRESS: Final = "private"  # names an address that goes into no set
MDNS: Final = "mdns"  # says that the name may come from multicast DNS

NO_CIDRS: Final = "# such an address stays on the client or its link: is the name blocked upstream, or wrong?"

INDENT: Final = 9
_LABELS: Final = {GRANT: "for now:", SAVE: "for good:", ADVICE: ""}


class Evidence(NamedTuple):
    """One fact or one command."""

    kind: str
    text: str

    def line(self) -> str:
        """Return the text with its label in front."""
        return f"{_LABELS.get(self.kind, self.kind):{INDENT - 1}} {self.text}"
