"""All errors that this package raises on purpose, with the exit code that each gives the command line.

    DnsproxyError               1   something failed while running
      FormError                     a DNS message is malformed (never reaches the command line)
      DocumentError             3   the operator's text is faulty: settings, policies, endpoints
      NetworkError              4   an address cannot be bound
      RightsError               5   the process lacks a right
      KernelError               6   the kernel lacks a feature
      SetError                  1   the kernel refused a change to a set; `cause` tells the reason
      FirewallError             1   the firewall cannot be put in force beside the tables of others

A message is for a person: it names the fault, its place, the expected form, and the next step.
What is reported instead of raised is a `Problem` if it has a place in a file, and otherwise a `Finding`.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING, Final, Literal, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Iterable

# The reply of the admin API after a failed import.
NOT_LOADED = (
    "the daemon cannot load the code for this request: restart it if dnsproxy was upgraded, or raise its "
    "limit on open files; its log has the cause"
)


class DnsproxyError(Exception):
    """The base of all errors in this module."""

    exit_code = 1


class FormError(DnsproxyError):
    """These bytes are no DNS message (RFC 1035 section 4); the sender gets FORMERR."""


@dataclass(frozen=True, slots=True)
class Problem:
    """One fault in a text that a user wrote, or a note about it.

    `line` and `column` count from 1; line 0 means the whole file. `path` is the place inside the document,
    such as `spec.allow[2].ports[0]`.
    """

    file: str
    line: int
    column: int
    path: str
    message: str
    code: str = field(default="", repr=False, compare=False)  # for code that acts on this kind of problem
    is_transient: bool = field(default=False, repr=False, compare=False)  # It may end by itself, as EIO does.

    def __str__(self) -> str:
        where = f"{self.file}:{self.line}:{self.column}" if self.line else self.file
        # Further lines are indented, which tells them from the next problem in the text of an error.
        message = self.message.replace("\n", "\n  ")
        return f"{where}: {self.path}: {message}" if self.path else f"{where}: {message}"


def distinct(problems: Iterable[Problem]) -> list[Problem]:
    """Return each problem once. Through aliases, one place in a text has many paths."""
    first: dict[object, Problem] = {}
    for problem in problems:
        place = (problem.line, problem.column) if problem.line else problem.path
        first.setdefault((problem.file, place, problem.message), problem)
    return list(first.values())


# A critical finding fails `status` and `doctor`. An error concerns a single part, and fails only `doctor`.
Severity: TypeAlias = Literal["critical", "error", "warning", "note"]
FAILURES: Final = ("critical", "error")


@dataclass(frozen=True)
class Finding:
    """Something that the operator should know. `code` is stable, and the texts are for people.

    `subject` is what it is about, such as an endpoint, an interface or a setting. `fix` is a command or an
    instruction.
    """

    code: str
    severity: Severity
    subject: str
    message: str
    fix: str = ""


class DocumentError(DnsproxyError):
    """Texts have faults. None of the texts that were read together takes effect."""

    exit_code = 3

    def __init__(self, problems: list[Problem]) -> None:
        super().__init__("\n".join(map(str, problems)))
        self.problems = problems

    @classmethod
    def of(cls, file: object, message: str) -> DocumentError:
        """Return the error for a fault of a whole file."""
        return cls([Problem(str(file), 0, 0, "", message)])


class WrongError(DnsproxyError):
    """The daemon does not know an endpoint, an address or a parameter of the request."""

    exit_code = 2


class NetworkError(DnsproxyError):
    """An address cannot be bound, or another instance does not answer."""

    exit_code = 4


class RightsError(DnsproxyError):
    """The process lacks a right, such as CAP_NET_ADMIN."""

    exit_code = 5


class KernelError(DnsproxyError):
    """The kernel lacks a feature, such as nf_tables."""

    exit_code = 6


class Cause(Enum):
    """Why the kernel refused a change to a set."""

    TABLE_MISSING = "table missing"
    SET_MISSING = "set missing"
    MISMATCH = "set of another type"
    FULL = "set full"
    OTHER = "refused"


class SetError(DnsproxyError):
    """The kernel refused a change to a set, and with it the whole transaction."""

    def __init__(self, cause: Cause, message: str, advice: str = "") -> None:
        super().__init__(f"{message}: {advice}" if advice else message)
        self.cause, self.problem, self.advice = cause, message, advice


class FirewallError(DnsproxyError):
    """The firewall cannot be put in force: something is there that is not ours to change."""


class TooLargeError(FirewallError, ValueError):
    """Rules or a transaction are too large for the kernel."""


class PartRefusedError(SetError):
    """The kernel refused a chain or a set of the firewall, whose name is `part`."""

    def __init__(self, part: str, message: str) -> None:
        super().__init__(Cause.OTHER, message)
        self.part = part
