"""The documents of users: `read` takes every kind, and the models of our own kinds are here.

An `Endpoint` (dnsproxy/v1) gives a client its name and labels, an `EgressPolicy` lists the names that
endpoints may resolve and connect to. Its *short form* is only a `spec`, with `clients` in place of the
selector. The models of Cilium's documents are in `cilium.py`.
"""

from __future__ import annotations

import json
import re
from dataclasses import replace
from itertools import islice, pairwise, takewhile
from pathlib import PurePath
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal, NamedTuple, Self

from pydantic import AfterValidator, AliasChoices, Field, PlainValidator, ValidationInfo, model_validator

from dnsproxy.errors import DocumentError, Problem
from dnsproxy.rules.annotation_keys import SET_ANNOTATION
from dnsproxy.rules.endpoints import MAX_ENDPOINT_NAME
from dnsproxy.rules.entries import (
    SeveralPortsError,
    ends_like_list,
    is_like_port,
    is_mistyped_address,
    no_name,
    several_ports,
    split_entry,
)
from dnsproxy.rules.ports import MAX_RANGE
from dnsproxy.rules.units import UnknownUserError, User, checked_unit, user_id
from dnsproxy.sources.documents import reshaping
from dnsproxy.sources.documents.cilium import CiliumClusterwideNetworkPolicy, CiliumNetworkPolicy
from dnsproxy.sources.documents.fields import (
    LENIENT,
    CheckedPorts,
    Client,
    Mac,
    Name,
    NamePattern,
    NativePorts,
    PolicyObject,
    Prefix,
    Selector,
    SetNames,
)
from dnsproxy.sources.documents.manifests import placeholders, unrelated
from dnsproxy.util.yaml.yamldoc import CamelModel, Document, FaultError, check, empty, flat, parse_all
from dnsproxy.util.yaml.yamlparse import MAX_PROBLEMS, Branch

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from dnsproxy.rules.pattern import Pattern


NO_LIST_HERE = "only a policy file of your own can name a list: write the names here instead"


def _unit(value: object) -> str:
    if not isinstance(value, str):
        raise ValueError("expected the name of a unit, such as nginx.service")  # noqa: TRY004 - for pydantic
    return checked_unit(value)


def _user(value: object) -> User:
    if not isinstance(value, str | int) or isinstance(value, bool):
        raise ValueError("expected the name or the number of a user")  # noqa: TRY004 - for pydantic
    try:
        return User(str(value), user_id(value))
    except UnknownUserError:  # A deleted user must not keep the daemon from starting. `check` reports it.
        return User(str(value), None)


class EndpointSpec(CamelModel):
    """The addresses, units or users of an endpoint, and the answer to its denied queries."""

    addresses: list[Prefix] | None = None
    macs: list[Mac] | None = None
    units: list[Annotated[str, PlainValidator(_unit)]] | None = None
    users: list[Annotated[User, PlainValidator(_user)]] | None = None
    deny_reply: Literal["nxdomain", "refused"] | None = None


class EndpointDocument(PolicyObject):
    """A client: a machine, a container, or a group of them that share a policy."""

    spec: EndpointSpec = empty()

    @model_validator(mode="after")
    def _fits(self) -> Self:
        if len(self.metadata.name) > MAX_ENDPOINT_NAME:
            raise FaultError(
                f"an endpoint name must be at most {MAX_ENDPOINT_NAME} characters long", "metadata", "name"
            )
        if self.is_host and self.spec.addresses:
            raise FaultError(
                "the host's addresses are detected automatically: remove `addresses`", "spec", "addresses"
            )
        if self.is_host and self.spec.macs:
            raise FaultError("the host is identified by its own addresses: remove `macs`", "spec", "macs")
        if self.spec.units or self.spec.users:
            key = "units" if self.spec.units else "users"
            if self.is_host:
                message = f"the host stands for all other programs: move `{key}` to an endpoint of their own"
                raise FaultError(message, "spec", key)
            if self.spec.addresses or self.spec.macs:
                message = f"`{key}` cannot be combined with addresses or macs: use two endpoints"
                raise FaultError(message, "spec", key)
        elif not (self.is_host or self.spec.addresses or self.spec.macs):
            message = (
                "addresses or macs are required: list those of the client that this endpoint is for, "
                "or the units or users of this host"
            )
            raise FaultError(message, "spec")
        return self

    @property
    def is_host(self) -> bool:
        """Tell whether this is the built-in endpoint `host`, the machine itself."""
        return (self.namespace, self.metadata.name) == ("default", "host")


def _without_stray_space(entry: object) -> object:
    """Return an entry, unless YAML has read it as a mapping or a number: `a.com: 443`, `[a.com:80,443]`."""
    if type(entry) is int:
        raise ValueError(f"{entry} is no name: for a port, write NAME:{entry}, with one entry for each port")
    if isinstance(entry, dict) and len(entry) == 1:
        [(key, port)] = entry.items()
        if isinstance(port, list) and all(isinstance(each, int | str) for each in port):
            port = ",".join(map(str, port))
        if "." in str(key) and isinstance(port, int | str):
            split_entry(f"{key}:{port}")  # If that is wrong too, its own advice is the better one.
            raise ValueError(f"unexpected space after the colon: write {f'{key}:{port}'!r}")
    return entry


def _refuse_path(text: str) -> None:
    """Raise ValueError for a list such as `lists/ads.txt`, which would get the advice for a URL or a port."""
    if text.startswith("file:") and "." in text and "//" not in text:
        raise ValueError(
            f"{text!r} lacks a space: to use a list, write {{file: {text.removeprefix('file:')}}}"
        )
    if "://" in text and ends_like_list(text):
        raise ValueError(
            f"{text!r} is the URL of a file, but dnsproxy downloads nothing: save the list beside the "
            "policy, and write {file: NAME}. If you mean the server, write only its name"
        )
    folder, slash, _ = text.partition("/")
    is_folder = folder in ("", ".", "..") or folder.replace("-", "_").isidentifier()
    if slash and is_folder and "." in text.rpartition("/")[2] and "//" not in text:
        raise ValueError(
            f"{text!r} is the path of a file: to use a list, write {{file: {text}}} in a policy file"
        )


def _list_file(path: str) -> str:
    if "://" in path:
        raise ValueError("dnsproxy downloads nothing: save the list below the directory of this policy")
    if not path or not path.isprintable() or path.startswith("/") or ".." in path.split("/"):
        raise ValueError(
            f"invalid file {path!r}: expected a relative path below the directory of this policy, "
            "such as lists/names.txt"
        )
    return path


def _excepted_name(pattern: Pattern) -> Pattern:
    if no_name(pattern.written) is not None:
        raise ValueError(f"{pattern.written!r} is not a name: `except` takes only names and patterns")
    return pattern


class _Entry(CamelModel):
    """What the entries of `resolve`, `allow` and `deny` have in common."""

    name: Name | None = Field(None, validation_alias=AliasChoices("name", "matchName"))
    pattern: NamePattern | None = Field(None, validation_alias=AliasChoices("pattern", "matchPattern"))
    file: Annotated[str, AfterValidator(_list_file)] | None = None
    subdomains: bool = False
    exceptions: list[Annotated[NamePattern, AfterValidator(_excepted_name)]] | None = Field(
        None, alias="except"
    )

    @model_validator(mode="after")
    def _keys_of_a_list(self) -> Self:
        if self.subdomains and self.file is None:
            message = 'only valid with `file`: for the names below one name, add the pattern "**.NAME"'
            raise FaultError(message, "subdomains")
        if self.exceptions is not None and self.file is None:
            raise FaultError("only valid with `file`, since it takes names out of a list", "except")
        return self

    @model_validator(mode="before")
    @classmethod
    def _one_spelling(cls, value: object) -> object:
        for key, synonym in ("name", "matchName"), ("pattern", "matchPattern"):
            if isinstance(value, dict) and key in value and synonym in value:
                raise FaultError(f"means the same as `{key}`: write one entry for each {key}", synonym)
        return value

    @model_validator(mode="before")
    @classmethod
    def _no_ports_as_text(cls, value: object) -> object:
        """Refuse `ports: 80,443/tcp` here, since the advice for any list would open 80/udp too."""
        ports = value.get("ports") if isinstance(value, dict) and "ports" in cls.model_fields else None
        if isinstance(ports, str) and (listed := several_ports(ports)):
            raise FaultError(f"expected a list: write [{', '.join(listed)}]", "ports")
        return value

    @property
    def names(self) -> Pattern | None:
        """The pattern, from `name` or `pattern`; None for an address or a list."""
        return self.name or self.pattern


class Resolve(_Entry):
    """A name that endpoints may query."""

    subjects: ClassVar[tuple[str, ...]] = ("name", "pattern", "file")

    cnames: bool = False

    @model_validator(mode="before")
    @classmethod
    def _short_form(cls, value: Any, info: ValidationInfo) -> Any:  # noqa: ANN401 - any plain value
        if not isinstance(value, str):
            return _without_stray_space(value)
        _refuse_path(value)
        if info.context == LENIENT:
            subject, colon, ports = value.partition(":")
            if is_mistyped_address(subject):
                return {"pattern": subject, "ports": [ports]} if colon else {"pattern": subject}
        return cls._from_text(value)

    @classmethod
    def _from_text(cls, text: str) -> dict[str, Any]:
        if (wrong := no_name(text)) is not None:
            subject, ports, is_address = split_entry(text)
            if ports and not is_address:
                wrong = (
                    f"{text!r} has a port, but `resolve` does not open ports: write only the name, {subject}"
                )
            raise ValueError(wrong)
        return {"pattern" if "*" in text else "name": text}

    @model_validator(mode="after")
    def _one_subject(self, info: ValidationInfo) -> Self:
        if sum(getattr(self, key) is not None for key in self.subjects) != 1:
            raise ValueError(f"expected exactly one of these keys: {', '.join(self.subjects)}")
        if info.context == LENIENT and is_mistyped_address(self.text):
            return self
        if self.names is not None and (wrong := no_name(self.names.written)) is not None:
            raise ValueError(wrong)
        return self

    @property
    def text(self) -> str:
        """The name as it is written."""
        return "" if self.names is None else self.names.written

    @property
    def explicit_cnames(self) -> bool | None:
        """The value of `cnames`, or None if the entry does not have that key."""
        return self.cnames if "cnames" in self.model_fields_set else None


class Allow(Resolve):
    """A name that endpoints may query and connect to afterwards, or a network that they may connect to."""

    subjects = ("name", "pattern", "address", "file")

    address: Prefix | None = None
    ports: list[NativePorts] | None = None
    cidrs: list[Prefix] | None = None
    sets: SetNames = Field((), alias="set")
    follow: bool = False

    @model_validator(mode="after")
    def _can_follow(self) -> Self:
        if not self.follow:
            return self
        if self.name is None:
            raise FaultError("only an exact name can be followed: use the key `name`", "follow")
        if self.ports == []:
            raise FaultError("an entry with an empty list of ports fills no set: remove this key", "ports")
        return self

    @model_validator(mode="after")
    def _fits_its_subject(self) -> Self:
        if self.address is None:
            for place, (ports, *_) in enumerate(self.ports or ()):
                if ports.last - ports.first >= MAX_RANGE:
                    message = (
                        f"a range can have at most {MAX_RANGE} ports: to allow every port, omit the ports"
                    )
                    raise FaultError(message, "ports", place)
            return self
        for place, listed in enumerate(self.ports or ()):
            if isinstance(listed, CheckedPorts):
                message = (
                    f"{listed.check.value} checks the name of a server, and this entry has an address: "
                    "allow the name instead, or write TCP"
                )
                raise FaultError(message, "ports", place)
        for key, value in (("cidrs", self.cidrs), ("set", self.sets), ("cnames", self.cnames)):
            if value:
                raise FaultError("only valid for a name, but this entry has an address: remove this key", key)
        return self

    @property
    def text(self) -> str:
        """The name or the network."""
        return super().text or str(self.address)

    @classmethod
    def _from_text(cls, text: str) -> dict[str, Any]:
        subject, ports, is_address = split_entry(text)
        key = "address" if is_address else "pattern" if "*" in subject else "name"
        return {key: subject, "ports": [ports]} if ports else {key: subject}


class Deny(_Entry):
    """A name that endpoints may not query, or a network that they may not connect to."""

    address: Prefix | None = None
    ports: list[NativePorts] | None = None

    @model_validator(mode="before")
    @classmethod
    def _short_form(cls, value: Any) -> Any:  # noqa: ANN401 - any plain value
        if not isinstance(value, str):
            return _without_stray_space(value)
        _refuse_path(value)
        try:
            subject, ports, is_address = split_entry(value)
        except SeveralPortsError as error:
            if error.entry.is_address:
                raise
            subject, ports, is_address = error.entry
        if ports and not is_address:
            raise ValueError(denied_on_all_ports(subject))
        key = "address" if is_address else "pattern" if "*" in subject else "name"
        return {key: subject, "ports": [ports]} if ports else {key: subject}

    @model_validator(mode="after")
    def _fits_its_subject(self) -> Self:
        if sum(subject is not None for subject in (self.name, self.pattern, self.address, self.file)) != 1:
            raise ValueError("expected exactly one of these keys: name, pattern, address, file")
        if self.names is not None:
            if (wrong := no_name(self.names.written)) is not None:
                raise ValueError(wrong)
            if self.ports is not None:
                raise FaultError(denied_on_all_ports(self.names.written), "ports")
        for place, listed in enumerate(self.ports or ()):
            if isinstance(listed, CheckedPorts):
                message = (
                    f"{listed.check.value} is only valid for names under `allow`: to deny the port, write TCP"
                )
                raise FaultError(message, "ports", place)
        if self.ports == []:
            raise FaultError("an empty list would deny nothing: omit it to deny every port", "ports")
        return self

    @property
    def text(self) -> str:
        """The name as it is written, or the network."""
        return str(self.address) if self.names is None else self.names.written


def denied_on_all_ports(name: str) -> str:
    """Return the error for a denied name with ports."""
    return (
        f"a name cannot be denied on only some ports, because it does not resolve at all: write {name} "
        "without a port, or allow only the ports that it needs"
    )


_NO_SET_TO_FOLLOW = "there is no set that could follow the name: add the key `set`"


def refuse_list(document: Document, entry: Allow | Deny) -> None:
    """Raise DocumentError if a single entry names a list."""
    if entry.file is not None:
        raise DocumentError([document.problem(("file",), NO_LIST_HERE)])


def check_single_entry(document: Document) -> Allow:
    """Check an entry of `allow` from a label or a command, where no policy gives it sets."""
    entry = check(document, Allow)
    refuse_list(document, entry)
    if entry.follow and not entry.sets:
        raise DocumentError([document.problem(("follow",), _NO_SET_TO_FOLLOW)])
    return entry


def _has_port(text: str) -> bool:
    try:
        return bool(split_entry(text).ports) and "://" not in text
    except ValueError:  # The entry gets an error of its own.
        return False


def _with_stray_ports(entries: list[object]) -> Iterator[tuple[int, str]]:
    """Yield the place of each entry with a port that further ports follow, and all of them as one text."""
    for place, (entry, following) in enumerate(pairwise(entries)):
        # Without a protocol, a text such as `ping` or `10-20` is a valid name. So only a port that cannot
        # be a name makes this an error, and the advice then has the others too.
        is_no_name = type(following) is int or (isinstance(following, str) and "/" in following)
        if is_no_name and is_like_port(str(following)) and isinstance(entry, str) and _has_port(entry):
            ports = takewhile(is_like_port, map(str, entries[place + 1 :]))
            yield place, ",".join([entry, *ports])


class EgressPolicySpec(CamelModel):
    """The selected endpoints, and the names that they may resolve and connect to."""

    endpoint_selector: Selector = Field(examples=["{matchLabels: {app: web}}"])
    allow: list[Allow] | None = Field(None, examples=["[example.com:443]"])
    resolve: list[Resolve] | None = None
    deny: list[Deny] | None = None
    sets: SetNames = Field((), alias="set")
    mode: Literal["audit", "enforce", "sets"] = "enforce"

    @model_validator(mode="before")
    @classmethod
    def _no_ports_as_entries(cls, spec: object) -> object:
        """Explain `[example.com:80,443]`, which YAML reads as two entries, like the one that was meant."""
        for key, model in ("allow", Allow), ("deny", Deny):
            entries = spec.get(key) if isinstance(spec, dict) else None
            for place, text in _with_stray_ports(entries if isinstance(entries, list) else []):
                try:
                    check(Document("", text), model)
                except DocumentError as error:
                    raise FaultError(error.problems[0].message, key, place) from None
        return spec

    @model_validator(mode="after")
    def _says_something(self) -> Self:
        if self.allow is None and self.resolve is None and self.deny is None:
            raise ValueError(
                "at least one of allow, resolve and deny is required; to allow nothing, write allow: []"
            )
        return self

    @property
    def list_files(self) -> list[str]:
        """The lists that the entries name, as they are written."""
        entries = *(self.allow or ()), *(self.resolve or ()), *(self.deny or ())
        return [entry.file for entry in entries if entry.file is not None]

    @property
    def only_denies(self) -> bool:
        """Whether the policy leaves alone what it does not deny."""
        # The key counts, not its value: whoever removes the last entry of `allow` does not allow everything.
        return self.model_fields_set.isdisjoint(("allow", "resolve"))


class EgressPolicy(PolicyObject):
    """A policy of our own kind: one line allows the query and the connection."""

    spec: EgressPolicySpec

    @model_validator(mode="after")
    def _fits_its_mode(self) -> Self:
        if self.spec.mode != "sets":
            return self
        message = (
            "a policy with `mode: sets` neither restricts nor allows anything: remove this key, or move it "
            "to another policy"
        )
        for key in self.metadata.annotations or ():
            if key.startswith("dnsproxy/") and key != SET_ANNOTATION:
                raise FaultError(message, "metadata", "annotations", key)
        for key in "resolve", "deny":
            if key in self.spec.model_fields_set:
                raise FaultError(message, "spec", key)
        for place, entry in enumerate(self.spec.allow or ()):
            if entry.address is not None:
                message = "only names fill sets: put this address into the set in your own rules"
                raise FaultError(message, "spec", "allow", place)
            if entry.ports is not None:
                message = "with `mode: sets`, your own rules decide the ports: write the name without ports"
                raise FaultError(message, "spec", "allow", place)
            if entry.explicit_cnames is not None:
                raise FaultError(message, "spec", "allow", place, "cnames")
        return self

    @model_validator(mode="after")
    def _entries_have_sets(self) -> Self:
        if self.sets:
            return self
        for place, entry in enumerate(self.spec.allow or ()):
            if entry.follow and not entry.sets:
                raise FaultError(_NO_SET_TO_FOLLOW, "spec", "allow", place, "follow")
            if self.spec.mode == "sets" and not entry.sets:
                message = "this entry fills no set: add the key `set` to the entry, or beside `allow`"
                raise FaultError(message, "spec", "allow", place)
        return self

    @property
    def sets(self) -> tuple[str, ...]:
        """The sets that all names under `allow` fill, from `spec.set` and from the annotation."""
        return tuple(dict.fromkeys(self.spec.sets + self.metadata.sets))


class ShortSpec(EgressPolicySpec):
    """A whole policy in short form."""

    endpoint_selector: ClassVar[Selector] = Selector.model_construct()  # type: ignore[misc]
    clients: list[Client] = Field(min_length=1, examples=["[host]"])


class ShortPolicy(EgressPolicy):
    """The EgressPolicy that a policy in short form stands for."""

    spec: ShortSpec


# --- texts to objects

NO_KIND = "expected an object with apiVersion and kind, such as dnsproxy/v1 and EgressPolicy"
NAME_OF_SHORT_FILE = (
    "A policy in short form has the name of its file, in which only the letters a to z and the digits count"
)
_ENTRIES_SHOWN = 20
_LONGEST_SHORT_NAME = MAX_ENDPOINT_NAME - 10  # Its endpoints may need a number behind it.
_WHOLE_POLICY = """to allow this host only these names, write:
clients: [host]
allow:
"""
KINDS: dict[str, tuple[str, type[PolicyObject]]] = {
    "Endpoint": ("dnsproxy/v1", EndpointDocument),
    "EgressPolicy": ("dnsproxy/v1", EgressPolicy),
    "CiliumNetworkPolicy": ("cilium.io/v2", CiliumNetworkPolicy),
    "CiliumClusterwideNetworkPolicy": ("cilium.io/v2", CiliumClusterwideNetworkPolicy),
}
CLUSTER_VERSION = "policy.dnsproxy/v1"  # of an EgressPolicy in a cluster, where a group needs a dot
# These are read by dyndns/documents.py from the same texts.
DYNDNS = "dyndns.contrib.strato.com/"
DYNDNS_KINDS = ("Domain", "Secret")
ALL_KINDS = (*KINDS, *DYNDNS_KINDS)


class Object(NamedTuple):
    """One checked object, and its document (or its part of a list)."""

    document: Document
    model: PolicyObject

    @property
    def spec_path(self) -> tuple[str, ...]:
        """The place of a policy's `spec` in its document. In short form, that is the whole document."""
        return () if isinstance(self.model, ShortPolicy) else ("spec",)

    @property
    def title(self) -> str:
        """The object's name in messages and events: `EgressPolicy default/ci`."""
        model = self.model
        if isinstance(model, CiliumClusterwideNetworkPolicy):
            return f"{model.kind} {model.metadata.name}"
        return f"{model.kind} {model.namespace}/{model.metadata.name}"


def read_all(texts: Iterable[tuple[str, str]], problems: list[Problem], notes: list[Problem]) -> list[Object]:
    """Return the objects in some (file, text), and add their errors and notes.

    All texts are parsed before the first model is made, so that input past the limit takes little memory.
    """
    objects: list[Object] = []
    for document in parse_all(texts, problems):
        try:
            objects += read(document, notes)
        except DocumentError as error:
            problems += error.problems
        if len(problems) > 10 * MAX_PROBLEMS:
            problems.append(document.problem((), "too many errors: later documents were not checked"))
            break
    return objects


def read(document: Document, notes: list[Problem] | None = None, *, lenient: bool = False) -> list[Object]:
    """Return the objects in a document, also those in Kubernetes lists. DocumentError has every fault.

    Objects of unrelated kinds are named in `notes`. `lenient` is for the policies that a daemon has stored.
    """
    notes = [] if notes is None else notes
    objects: list[Object] = []
    problems: list[Problem] = []
    for part in flat(document):
        kind, version = _head(part)
        if kind in DYNDNS_KINDS or str(version).startswith(DYNDNS):
            continue
        try:
            if kind is None or str(kind) in KINDS:
                objects.append(Object(part, _checked(part, lenient=lenient)))
            else:
                notes.append(unrelated(part, ALL_KINDS))
        except DocumentError as error:
            problems += error.problems
    if problems:
        raise DocumentError(problems)
    return objects


def _head(document: Document) -> tuple[object, object]:
    value = document.value if isinstance(document.value, dict) else {}
    return value.get("kind"), value.get("apiVersion")


def is_short_form(value: object) -> bool:
    """Tell whether a document is meant as a policy in short form, also if its keys are misspelt."""
    if not isinstance(value, dict) or not value.keys().isdisjoint(("apiVersion", "kind", "metadata")):
        return False
    keys = {str(key).lower() for key in value}
    return "clients" in keys or (len(keys) > 1 and not keys.isdisjoint(("allow", "resolve", "deny")))


def _expanded(short: Document) -> ShortPolicy:
    """Return the EgressPolicy for a document in short form. It has the name of its file."""
    words = re.findall("[a-z0-9]+", PurePath(short.file).stem.lower())
    name = "-".join(words)[:_LONGEST_SHORT_NAME].rstrip("-") or "policy"
    if found := reshaping.advice_on_except(short.value, name):
        key, advice = found
        raise DocumentError([short.problem((key,), advice, key=True)])
    value = {
        "apiVersion": "dnsproxy/v1",
        "kind": "EgressPolicy",
        "metadata": {"name": name},
        "spec": short.value,
    }
    # The places in the file become those below `spec`, so that errors have the file's own lines and keys.
    node = short.node
    if isinstance(node, Branch):
        node = Branch(node.place, is_mapping=True, children=("spec", node.place, node))
    try:
        return check(Document(short.file, value, node), ShortPolicy)
    except DocumentError as error:
        problems = [replace(each, path=each.path.removeprefix("spec").lstrip(".")) for each in error.problems]
        raise DocumentError(problems) from None


def _policy_around(value: object) -> str:
    """Return advice with a whole policy if a document has only entries, or else ""."""
    entries = value
    if isinstance(value, dict) and len(value) == 1:
        entries = value.get("allow") or value.get("toFQDNs")
    if not (entries and isinstance(entries, list)):
        return ""
    lines = []
    for entry in entries[:_ENTRIES_SHOWN]:
        try:
            check(Document("", entry), Allow)
        except DocumentError:
            return ""
        lines.append(f"  - {json.dumps(entry)}")
    if len(entries) > _ENTRIES_SHOWN:
        lines.append("  # Add the other entries here.")
    return _WHOLE_POLICY + "\n".join(lines)


def _capital_kind(value: object) -> str:
    """Return advice if a document has the key `kind` with capital letters, or else ""."""
    keys = value if isinstance(value, dict) else ()
    written = next((key for key in keys if str(key).lower() == "kind" and key != "kind"), None)
    return f"the case of keys matters, so write {written!r} as 'kind'" if written else ""


def _checked(document: Document, *, lenient: bool) -> PolicyObject:
    kind, version = _head(document)
    known = f"supported kinds: {', '.join(KINDS)}"
    if is_short_form(document.value):
        return _expanded(document)
    if isinstance(document.value, list) and (reshaped := reshaping.without_list(document.value)):
        raise DocumentError([document.problem((), reshaped)])
    if kind is None:
        advice = _capital_kind(document.value) or _policy_around(document.value) or known
        raise DocumentError([replace(document.problem((), f"{NO_KIND}; {advice}"), code="no-kind")])
    if not lenient and (unreplaced := list(islice(placeholders(document.value), MAX_PROBLEMS))):
        raise DocumentError([document.problem(path, message) for path, message in unreplaced])
    expected, model = KINDS[str(kind)]
    if version != expected and (model, version) != (EgressPolicy, CLUSTER_VERSION):
        raise DocumentError([document.problem(("apiVersion",), f"expected {expected} for the kind {kind}")])
    return check(document, model, LENIENT if lenient else None)
