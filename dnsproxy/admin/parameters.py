"""The parameters of requests as models: they check each request, and `openapi.py` describes them."""

from __future__ import annotations

import re
from ipaddress import ip_network
from typing import TYPE_CHECKING, Annotated, Any, Literal

from pydantic import (
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    PlainValidator,
    WithJsonSchema,
    model_validator,
)

from dnsproxy.explain.own_rules.accepting import rules_for_entry
from dnsproxy.rules.entries import no_name, split_entry
from dnsproxy.rules.pattern import match_pattern
from dnsproxy.sources.documents.documents import Allow

if TYPE_CHECKING:
    from dnsproxy.wire.addresses import Network

_LABEL = "[-A-Za-z0-9_*]+"
_NUMBERS = "^([0-9]{1,6}(,[0-9]{1,6})*)?$"
LONGEST = 86_400  # seconds of a grant; a name that is needed for longer belongs in a policy, for all to see


def _cidr(text: object) -> Network:
    try:
        return ip_network(str(text), strict=False)
    except ValueError:
        raise ValueError(f"{text!r} is not an address or a range, such as 192.0.2.0/24 or fd00::/8") from None


Pattern = Annotated[
    Any,
    PlainValidator(lambda text: match_pattern(str(text))),
    WithJsonSchema(
        {
            "type": "string",
            "maxLength": 255,
            "pattern": rf"^(\.|{_LABEL}(\.{_LABEL})*\.?)$",
            "description": "names, as in a matchPattern: `*` inside a label, `**.` in front for whole labels",
        }
    ),
]


def _named(text: object) -> object:
    if message := no_name(str(text)):
        raise ValueError(message)
    return text


def _not_for_long(seconds: object) -> object:
    if str(seconds).isdecimal() and int(str(seconds)) > LONGEST:
        raise ValueError("must be at most a day: to allow a name for longer, add it to a policy")
    return seconds


Cidr = Annotated[
    Any,
    PlainValidator(_cidr),
    WithJsonSchema({"type": "string", "format": "cidr", "description": "an address or a range of addresses"}),
]


class Parameters(BaseModel):
    """No parameters; the base of all others."""

    model_config = ConfigDict(extra="forbid", alias_generator=lambda name: name.replace("_", "-"))


_Client = Annotated[
    str, Field(min_length=1, max_length=512, description="`namespace/name`, a name, or an address")
]


class OfFiles(Parameters):
    """The texts of policy files, and of the lists that they name, by path. The daemon opens no path."""

    files: dict[str, str]
    lists: dict[str, str] | None = None


class OfReload(Parameters):
    """What a reload applies."""

    lists: Literal["all", "complete"] = Field(
        "all", description="`complete` applies no cut list, and no edit that frees an endpoint"
    )


class OfEndpoint(Parameters):
    """One endpoint, or all of them."""

    endpoint: _Client | None = None


class OfRecipient(Parameters):
    """What a command was given."""

    endpoint: _Client


class OfClients(OfEndpoint):
    """The clients to list."""

    own: Annotated[Literal["true", "false"], Field(description="also those with their own endpoint")] = (
        "false"
    )


class OfLists(Parameters):
    """How to show the lists that policies name."""

    lists: Annotated[
        Literal["lines", "summary"], Field(description="a row for each line of a list, or one for the list")
    ] = "lines"


class OfUnused(OfLists):
    """For how long an entry has to be unused."""

    seconds: Annotated[int, Field(ge=1, description="of watched time; 30 days by default")] = 30 * 86_400


class OfSeen(OfEndpoint):
    """The refusals to list."""

    most: Annotated[int, Field(ge=1, description="names of each endpoint, and as many connections")] = 100_000
    allowed: Annotated[
        Literal["true", "false"], Field(description="only those that are allowed by now, or only the others")
    ] | None = None  # fmt: skip
    verdict: (
        Annotated[Literal["denied", "audited"], Field(description="only with this last verdict")] | None
    ) = None


_Texts = Annotated[str, Field(max_length=4096)]
_ShownEntry = Annotated[str | None, Field(description="that of the draft that was shown; another one fails")]


class OfWhy(Parameters):
    """The question; left out, both parts come from the last refusal."""

    target: Annotated[
        str,
        Field(
            max_length=2048, description="a name, an address or a URL, with a port or without; or a client"
        ),
    ] = ""
    endpoint: Annotated[
        str, Field(max_length=512, description="the client: `namespace/name`, a name, or its address")
    ] = ""


class OfDraft(Parameters):
    """A rule to make."""

    target: Annotated[
        str,
        Field(
            max_length=2048,
            description="a name or an address, perhaps with ports: 443, 80,443, 8000-8010 or *",
        ),
    ]
    endpoint: _Client
    entry: _ShownEntry = None
    advised: Annotated[
        Literal["true", "false"],
        Field(description="only the entry that /v1/why proposes, and as a label for a labelled container"),
    ] = "false"


class OfSearch(Parameters):
    """What to look for."""

    text: Annotated[str, Field(max_length=255, description="a part of a name, or an address")] = ""


class OfTable(OfSearch, OfLists):
    """Which entries to show."""


def _numbers(text: object) -> object:
    if not re.fullmatch(_NUMBERS, str(text)):
        raise ValueError("expected the numbers of entries, separated by commas, such as 0,1,3")
    return text


class OfReview(Parameters):
    """The entries to enforce."""

    review: Annotated[str, Field(max_length=64, description="as in the review that was shown")]
    ticked: Annotated[
        str,
        BeforeValidator(_numbers),
        Field(description="the numbers of its entries: `0,1,3`", json_schema_extra={"pattern": _NUMBERS}),
    ]
    confirmed: Annotated[Literal["true", "false"], Field(description="despite its caution")] = "false"

    def numbers(self) -> set[int]:
        """Return the numbers of the ticked entries."""
        return set(map(int, _listed(self.ticked)))


class OfVersion(Parameters):
    """The saved policies to change."""

    version: Annotated[str, Field(max_length=64, description="as in the table of entries that was shown")]


class OfEntry(OfVersion):
    """An entry, by the keys of its row in the table."""

    policy: _Texts
    path: _Texts


_DEVICE = "^[a-z0-9]([-a-z0-9]{0,48}[a-z0-9])?$"


def _device(text: object) -> str:
    if not re.fullmatch(_DEVICE, str(text)):
        raise ValueError("expected up to 50 lower-case letters and digits, with hyphens between them")
    return str(text)


class OfClient(Parameters):
    """A client that is to get an endpoint of its own, by its IP address; and the name of that endpoint."""

    address: Annotated[
        str,
        Field(max_length=64),
        WithJsonSchema({"anyOf": [{"type": "string", "format": family} for family in ("ipv4", "ipv6")]}),
    ]
    name: Annotated[
        str, PlainValidator(_device), WithJsonSchema({"type": "string", "pattern": _DEVICE})
    ] | None = None  # fmt: skip
    entry: _ShownEntry = None


class OfAdded(Parameters):
    """An endpoint that is added without a file; lists have commas."""

    addresses: Annotated[_Texts, Field(description="addresses and prefixes: `10.0.0.5,fd00::/64`")] = ""
    macs: Annotated[_Texts, Field(description="MAC addresses: `52:54:00:12:34:56`")] = ""
    labels: Annotated[_Texts, Field(description="labels, by which policies select it: `app=ci,team=a`")] = ""
    seconds: Annotated[
        float, Field(gt=0, le=31_536_000, description="until it is removed; if omitted, never")
    ] | None = None  # fmt: skip

    def document(self, namespace: str, name: str) -> dict[str, Any]:
        """Return the Endpoint document that says the same."""
        labels = dict(each.partition("=")[::2] for each in _listed(self.labels))
        spec = {"addresses": _listed(self.addresses), "macs": _listed(self.macs)}
        return {
            "apiVersion": "dnsproxy/v1",
            "kind": "Endpoint",
            "metadata": {"namespace": namespace, "name": name, "labels": labels},
            "spec": spec,
        }


def _listed(text: str) -> list[str]:
    return [each for each in text.split(",") if each]


class OfLookups(OfEndpoint):
    """The lookups to list."""

    matchpattern: Pattern | None = None
    cidr: Cidr | None = None
    source: Annotated[
        Literal["lookup", "connection", "global"],
        Field(description="leases, connections after the lease, or the names of all endpoints together"),
    ] | None = None  # fmt: skip
    inherited: Annotated[
        Literal["true", "false"],
        Field(description="with `endpoint`: also the names that it has only from its former one"),
    ] = "true"


class OfClean(OfEndpoint):
    """The names to forget.

    Their leases end. Their addresses stay open while connections may use them, unless `connections` is true.
    """

    matchpattern: Pattern
    dry_run: Annotated[
        Literal["true", "false"], Field(description="only list the lookups that would be forgotten")
    ] = "false"
    connections: Annotated[
        Literal["true", "false"], Field(description="also close addresses that connections use")
    ] = "false"


class OfGrant(OfEndpoint):
    """A name to allow for a time; without an endpoint, to all of them."""

    name: Annotated[Pattern, BeforeValidator(_named)]
    port: Annotated[int, Field(ge=1, le=65535, description="TCP and UDP; if omitted, every port")] | None = (
        None
    )
    seconds: Annotated[
        int, Field(ge=1, le=LONGEST, description="until it expires"), BeforeValidator(_not_for_long)
    ]
    check: Annotated[
        Literal["TLS", "HTTP", "policy"],
        Field(description="of the server name; `policy`: the one that policies have on this port, if any"),
    ] | None = None  # fmt: skip

    @model_validator(mode="before")
    @classmethod
    def _as_entry(cls, given: dict[str, Any]) -> dict[str, Any]:
        """Read the name like an entry of `allow`, which may bring its port."""
        name, port = given.get("name"), given.get("port")
        if not isinstance(name, str):
            return given
        joined = str(port).isdecimal() and ":" not in name  # so that advice keeps the port
        subject, ports, is_address = split_entry(f"{name}:{port}" if joined else name)
        if is_address:
            entry = Allow.model_validate(
                {"address": subject, "ports": [ports or port] if ports or port else None}
            )
            raise ValueError(
                f"{subject!r} is an address, and a grant is for names. Under firewall rules of your own, put "
                f"`{rules_for_entry(entry)}` before their refusal, and for another machine begin each rule "
                "with a match for its packets. Under the firewall of dnsproxy, add the address to `allow` in "
                "a policy"
            )
        number, _, check = ports.upper().partition("/")
        if check in ("TLS", "HTTP") and given.get("check", check) == check:
            ports, given = number, given | {"check": check}
        if ports and not (ports.isdecimal() and (port is None or str(port) == ports)):
            raise ValueError(
                "a grant has one port, for TCP and UDP or with a check: other ports need `allow` in a policy"
            )
        return given | {"name": subject, "port": ports or port}


class OfAudit(Parameters):
    """A machine, an endpoint or a Compose service to audit for a time."""

    endpoint: _Client
    seconds: Annotated[int, Field(ge=1, le=LONGEST, description="until it ends")]


class OfEvents(OfEndpoint):
    """The events to show."""

    name: Pattern | None = None
    verdict: Annotated[
        Literal["allowed", "denied", "audited", "failed"],
        Field(
            description="allowed requests and their responses, denied requests, requests that are denied but "
            "answered in audit mode, or responses that failed"
        ),
    ] | None = None  # fmt: skip
    rate: Annotated[
        int, Field(ge=1, le=1_000_000, description="events a second at most; refused and failed ones first")
    ] = 1_000_000
    greet: Annotated[
        Literal["true", "false"], Field(description="begin with an empty line, without waiting for an event")
    ] = "false"
