"""The labels `dnsproxy.allow`, `dnsproxy.deny` and `dnsproxy.mode` as a policy."""

from __future__ import annotations

import re
from dataclasses import replace
from hashlib import blake2b
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.errors import DocumentError
from dnsproxy.rules import containers
from dnsproxy.rules.containers import ALLOW, CHECK_NAMES, DENY, DENY_PLACE, MODE, PLACE, SOURCE, split
from dnsproxy.sources.docker.hosts import with_fixed_names
from dnsproxy.sources.documents import documents, spelling
from dnsproxy.sources.documents.readers import statements
from dnsproxy.util.yaml.yamldoc import Document, check, parse

if TYPE_CHECKING:
    from dnsproxy.rules.endpoints import Endpoint
    from dnsproxy.rules.groups import Group
    from dnsproxy.rules.statements import Statement
    from dnsproxy.sources.docker.objects import Container

_MOST_ERRORS: Final = 5  # that are reported for one container
_EVERYTHING: Final[list[object]] = ["*", "0.0.0.0/0", "::/0"]


class PolicyLabels(NamedTuple):
    """Our labels on a container: the user's, and the keys of the image's. Equal ones share a policy."""

    own: tuple[tuple[str, str], ...]
    inherited: tuple[str, ...]
    extra_hosts: tuple[str, ...] = ()  # of the container: these names have their address without a query
    lost_image: bool = False  # The image is gone, so any label may have come from it.
    inherited_deny: str | None = None  # the value of the image's DENY, which counts because it only restricts


class LabelPolicy(NamedTuple):
    """A policy for the endpoints whose label POLICY is `name`, and what is wrong with its labels."""

    name: str
    statement: Statement
    errors: tuple[str, ...]


def policy_labels(container: Container) -> PolicyLabels | None:
    """Return our labels on a container, also misspelt ones; None if it has none."""
    keys = sorted(key for key in container.labels if key.lower().startswith("dnsproxy."))
    own = tuple((key, container.labels[key]) for key in keys if key not in container.inherited)
    inherited = tuple(key for key in keys if key in container.inherited and key != DENY)
    deny = container.labels.get(DENY) if DENY in container.inherited else None
    return PolicyLabels(own, inherited, container.extra_hosts, container.lost_image, deny) if keys else None


def misspelt(container: Container) -> list[str]:
    """Return an error for each label or annotation that is meant for us, and that we do not read."""
    own = (key for key in container.labels if key not in container.inherited or container.lost_image)
    errors = (
        *map(spelling.of_container_label, own),
        *map(spelling.of_container_annotation, container.annotations),
    )
    return sorted(filter(None, errors))[:_MOST_ERRORS]


def policy_of(labels: PolicyLabels, host: Group | None = None) -> LabelPolicy:
    """Return the policy of some labels. With an error in the user's, it is enforced and allows nothing.

    `host` has the addresses of this host.
    """
    name = _policy_name(labels)
    try:
        policy = _read(name, labels)
        return policy._replace(statement=with_fixed_names(policy.statement, labels.extra_hosts, host))
    except Exception as error:  # whatever is in these labels, other containers go on
        reason = error.problems[0].message if isinstance(error, DocumentError) else repr(error)
        # We do not know what DENY should deny, and a policy in a file may allow that, so it denies all.
        denies = DENY in dict(labels.own) or labels.inherited_deny is not None
        statement = _statement(name, [], "enforce", _EVERYTHING if denies else None)
        return LabelPolicy(name, statement, (f"{ALLOW}: {reason}; its labels allow nothing",))


def enforced_document(container: Endpoint) -> dict[str, object]:
    """Return the valid entries in the labels of a container as a policy, as it would be after the audit."""
    own = container.labels
    allow, _ = _entries(own.get(ALLOW, ""))
    deny, _ = _entries(own.get(DENY, container.inherited.get(DENY, "")), DENY)
    return containers.document(own[containers.POLICY], allow, deny=deny or None)


def _policy_name(labels: PolicyLabels) -> str:
    """Return a name that stands for the labels. Endpoints show it, so it stays as release 0.2.0 had it."""
    content = f"PolicyLabels(own={labels.own!r}, inherited={labels.inherited!r})"
    if labels.extra_hosts or labels.lost_image:
        content += repr((labels.extra_hosts, labels.lost_image))
    if labels.inherited_deny is not None:
        content += repr(labels.inherited_deny)
    return f"label-{blake2b(content.encode(), digest_size=8).hexdigest()}"


def _read(name: str, labels: PolicyLabels) -> LabelPolicy:
    """Make a policy of the labels. Each known label is taken out of `own`, so the unknown ones remain."""
    own = dict(labels.own)
    deny_text = own.pop(DENY, labels.inherited_deny)
    # With DENY alone, everything else stays allowed.
    # An empty DENY is how a container switches off that of its image.
    only_denies = deny_text is not None and ALLOW not in own and not labels.inherited
    allow, errors = _entries(own.pop(ALLOW, ""))
    deny, deny_errors = _entries(deny_text or "", DENY)
    if (mode := own.pop(MODE, "enforce")) not in ("audit", "enforce"):
        errors.append(f"{MODE}: expected audit or enforce, not {mode!r}")
    # If the image has CHECK_NAMES, it counts as "true" whatever its value, because that only restricts.
    check_names = own.pop(CHECK_NAMES, "true" if CHECK_NAMES in labels.inherited else "false")
    if check_names not in ("true", "false"):
        errors.append(f"{CHECK_NAMES}: expected true or false, not {check_names!r}")
        check_names = "true"
    errors += [f"{key}: unknown label, expected {ALLOW}, {DENY}, {CHECK_NAMES} or {MODE}" for key in own]
    if errors:
        allow, mode, errors = [], "enforce", [f"{error}; its labels allow nothing" for error in errors]
    if deny_errors:  # nobody knows what it should deny, and a policy in a file may allow that
        deny, mode = _EVERYTHING, "enforce"
        errors = [*(f"{error}; its labels deny everything" for error in deny_errors), *errors]
    statement = _statement(name, None if only_denies and not errors else allow, mode, deny, check_names)
    advice = "set another value on the container"
    if labels.lost_image:
        advice = "the image is gone, so recreate the container: docker compose up --detach --force-recreate"
    errors += [
        f"{key}: this label may be inherited from the image, so it can only restrict access; {advice}"
        for key in labels.inherited
    ]
    return LabelPolicy(name, statement, tuple(errors[:_MOST_ERRORS]))


def _statement(
    name: str, allow: list[object] | None, mode: str, deny: list[object] | None, check_names: str = "false"
) -> Statement:
    """Return one statement for both labels. Each is read alone, so that a rule names its own label."""
    denying = _read_document(DENY_PLACE, containers.document(name, None, mode, deny or []))
    if allow is None:  # Unlike an empty list, this leaves open whatever is not denied.
        return denying
    allowing = _read_document(PLACE, containers.document(name, allow, mode, check_names=check_names))
    return replace(allowing, denials=denying.denials, denied_names=denying.denied_names)


def _read_document(place: str, policy: dict[str, object]) -> Statement:
    (statement,), _ = statements(documents.read(Document(place, policy)))
    return replace(statement, source=SOURCE)


def _entries(text: str, label: str = ALLOW) -> tuple[list[object], list[str]]:
    """Return the entries of the label ALLOW or DENY as an EgressPolicy has them, and their errors."""
    example = "a.example:443, b.example:80" if label == ALLOW else "a.example, 192.0.2.0/24"
    # A shell removes quotes, but `- key="value"` in a compose file does not. `[fd00::1]` is an address.
    if re.match(r"""\s*(["']|\[(?![0-9a-fA-F]*:[0-9a-fA-F]*:))""", text):
        return [], [f"{label}: write it without quotes or brackets, as in {example}"]
    entries, errors = [], []
    subject = "NAME" if label == ALLOW else "NETWORK"
    for entry in split(text):
        if re.fullmatch(r"\d+(-\d+)?(/[A-Za-z]+)?", entry):  # `80` would pass for a name
            errors.append(f"{label}: {entry!r} is a port without a name: write {subject}:{entry}")
            continue
        try:
            document = parse(entry, PLACE)[0] if entry.startswith("{") else Document(PLACE, entry)
            if label == ALLOW:
                documents.check_single_entry(document)
            else:
                documents.refuse_list(document, check(document, documents.Deny))
            entries.append(document.value)
            if with_port := re.fullmatch(r"([^:{]+|\[.*\]):[-\w/]+", entry):
                subject = with_port[1]  # A further port, as in `example.com:80,443`, is meant for this one.
        except DocumentError as error:
            message = error.problems[0].message
            errors.append(
                f"{label}: {message}" if repr(entry) in message else f"{label}: {entry!r}: {message}"
            )
    return entries, errors
