"""A DynDNS record as its documents describe it."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal, NamedTuple

if TYPE_CHECKING:
    from dnsproxy.dyndns.outcomes import Known, Password, Search
    from dnsproxy.errors import Problem


class PasswordPlace(NamedTuple):
    """The place of a password outside the documents."""

    kind: Literal["file", "env", "credential", "secret"]
    name: str


class Missing(NamedTuple):
    """No password yet, with the reason."""

    reason: str


@dataclass(frozen=True, slots=True)
class Domain:
    """A checked Domain: times in seconds, addresses packed, names in A-labels."""

    namespace: str
    name: str
    fqdn: str  # as it was written
    hostname: str  # as it is sent
    enabled: bool
    interval: float
    endpoint: str
    username: str
    password: Password | PasswordPlace | Missing = field(repr=False)
    fixed: tuple[Known, ...]  # the addresses that the document itself gives
    search: Search  # for the families that are not fixed
    refresh: float | None  # after how long unchanged addresses are sent again
    stop_on_abuse: bool
    fingerprint: str  # of the whole spec
    generation: int | None
    files: frozenset[str] = field(default=frozenset(), compare=False)  # of the document and of its Secret
    check_dns: bool = True

    @property
    def title(self) -> str:
        """The name in messages and events."""
        return f"Domain {self.namespace}/{self.name}"

    def is_called(self, name: str) -> bool:
        """Tell whether people mean this record by `name`: its host name, its own name, or NAMESPACE/NAME."""
        names = (self.hostname, self.fqdn.lower(), self.name, f"{self.namespace}/{self.name}")
        return name.lower().removesuffix(".") in names

    @property
    def mode(self) -> Literal["Manual", "Dynamic"]:
        """The mode in the status: Dynamic if an address is detected, and Manual if all are fixed."""
        return "Dynamic" if self.search.ipv4 or self.search.ipv6 else "Manual"


class Documents(NamedTuple):
    """The records in all documents, the faults in others, and the files that are no YAML.

    `notes` are no faults, but people should read them.
    """

    domains: tuple[Domain, ...] = ()
    notes: tuple[Problem, ...] = ()
    faults: tuple[Problem, ...] = ()
    # The files with a syntax error. The loader of policies skips those that show no sign of a policy.
    broken: frozenset[str] = frozenset()

    def after(self, previous: Documents) -> Documents:
        """Return these records, and the last good version of those that an error in their files took away."""
        if not self.faults:
            return self
        failed = {problem.file for problem in self.faults}
        domains = {domain.title: domain for domain in self.domains}
        owners = {domain.hostname: domain.title for domain in self.domains}
        for old in previous.domains:
            new = domains.get(old.title)
            # An error can take away the Domain itself, or only its Secret.
            lost = new is None or (new.enabled and isinstance(new.password, Missing))
            # Another Domain has its host name now.
            renamed = owners.get(old.hostname, old.title) != old.title
            if lost and not renamed and old.files & failed:
                domains[old.title] = old
        return self._replace(domains=tuple(domains.values()))
