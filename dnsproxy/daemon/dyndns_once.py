"""`dnsproxy dyndns --once`: look at each record once, update it if needed, and tell people the result.

It takes the same path as the running program, with the same state on disk. So it can be repeated without
harm: an accepted address is not sent again, and two requests are five minutes apart.
"""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

import yaml

from dnsproxy.daemon import eventloop, logs
from dnsproxy.dyndns.api_group import GROUP, VERSION
from dnsproxy.dyndns.documents import load
from dnsproxy.dyndns.outcomes import Code, Known, Reply, Unavailable
from dnsproxy.dyndns.plan import Phase
from dnsproxy.dyndns.service import make_sync
from dnsproxy.errors import DocumentError, RightsError
from dnsproxy.sources import inputs
from dnsproxy.sources.files import load_domains
from dnsproxy.state.storage import open_storage
from dnsproxy.wire.addresses import to_text

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from dnsproxy.config import Config
    from dnsproxy.dyndns.domain import Documents
    from dnsproxy.dyndns.outcomes import Request
    from dnsproxy.dyndns.status import DomainStatus, RecordView
    from dnsproxy.state.storage import OwnStorage


@dataclass
class DryRun:
    """Takes the place of the provider and of the disk, and changes neither."""

    storage: OwnStorage
    requests: dict[str, str] = field(default_factory=dict)  # addresses by host name

    async def publish(self, request: Request) -> Reply:
        """Note the request."""
        self.requests[request.hostname] = request.myip
        return Reply(Code.GOOD)

    async def load(self) -> Mapping[str, bytes]:
        """Return the stored rows."""
        return await self.storage.load()

    async def remember(self, key: str, value: bytes | None) -> None:
        """Store nothing."""


def run(
    config: Config,
    fqdn: str | None,
    password_file: Path | None,
    *,
    dry_run: bool,
    username: str | None = None,
    paths: Sequence[Path] = (),
) -> int:
    """Update one host, or the records in `paths` or the policy directory. Return 0 only if all are right."""
    logs.configure("error", config.log.format)
    if fqdn is not None:
        found = described(fqdn, password_file, username)
    else:
        found = load(inputs.texts(paths)) if paths else load_domains(config)
    for fault in found.faults:
        print(f"skipped: {fault}")
    if not found.domains and not found.faults:
        if paths:
            raise DocumentError.of(", ".join(map(str, paths)), "contains no Domain document")
        raise DocumentError(
            [config.problem(("policy", "directory"), "contains no Domain document: add one, or pass --fqdn")]
        )
    return eventloop.run(_run(config, found, dry_run=dry_run))


def described(fqdn: str, password_file: Path | None, username: str | None = None) -> Documents:
    """Return the document that the options stand for; DocumentError if one of them is wrong."""
    place = {"env": "DYNDNS_PASSWORD"} if password_file is None else {"file": str(password_file.absolute())}
    document = {
        "apiVersion": f"{GROUP}/{VERSION}",
        "kind": "Domain",
        "metadata": {"name": "once"},
        "spec": {"fqdn": fqdn, "password": place, "username": username},
    }
    found = load([("the options", yaml.safe_dump(document))])
    if found.faults:
        raise DocumentError(list(found.faults))
    return found


async def _run(config: Config, found: Documents, *, dry_run: bool) -> int:
    storage = _storage(config)
    dry = DryRun(storage) if dry_run else None
    try:
        sync = make_sync(config, dry or storage, publisher=dry)
        sync.update(found)
        await sync.once()
    finally:
        await storage.close()
    right = not found.faults and any(domain.enabled for domain in found.domains)
    for view, shown in sync.views():
        if not shown.enabled:
            print(f"skipped: {view.domain.fqdn} has `enabled: false`")
            continue
        unsent = dry.requests.get(view.domain.hostname) if dry else None
        print(*_lines(view, shown, unsent), sep="\n")
        right &= shown.last_result is True and unsent is None
    return 0 if right else 1


def _storage(config: Config) -> OwnStorage:
    """Return the state of the service, or one of this user if the service's may not be used."""
    own = Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state") / "dnsproxy"
    try:
        return open_storage(config.state.directory or own)
    except RightsError:
        return open_storage(own)


def _lines(view: RecordView, shown: DomainStatus, unsent: str | None) -> Iterator[str]:
    yield view.domain.fqdn
    for family, finding in (
        ("IPv4", view.found and view.found.ipv4),
        ("IPv6", view.found and view.found.ipv6),
    ):
        if isinstance(finding, Known):
            yield f"  {family}: {to_text(finding.address)} ({', '.join(finding.sources)})"
        elif isinstance(finding, Unavailable):
            yield f"  {family}: {finding.reason}"
    if shown.dns_addresses is not None:
        yield f"  in DNS: {', '.join(shown.dns_addresses) or 'no address'} ({shown.last_lookup})"
    if shown.lookup_problem:
        yield f"  in DNS: {shown.lookup_problem}"
    if unsent is not None:
        yield f"  would be sent: {unsent}"
        return
    if view.state.code not in (None, Code.TIMEOUT, Code.NETWORK, Code.TLS):  # These stand for no reply.
        yield f"  last reply from the provider: {view.state.text or shown.last_code} ({shown.last_attempt})"
    if shown.last_result:
        yield "  the record is up to date"
    elif view.phase is Phase.SPACED:
        yield f"  NOT UP TO DATE: it is too early for another update; try again after {shown.next_run}"
    else:
        yield f"  NOT UP TO DATE: {shown.phase}: {shown.message or f'retrying at {shown.next_run}'}"
