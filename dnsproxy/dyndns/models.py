"""The models of the two documents of DynDNS, with the check of each value.

A Domain has the fields of the original controller (dyndns.contrib.strato.com/v1alpha1) and some optional ones
of ours. Values that the original accepted and that can never work are refused here: a single label, a number
as a name, an address that is not reachable. No message quotes the content of a Secret.
"""

from __future__ import annotations

import base64
import binascii
import re
from codecs import BOM_UTF8
from ipaddress import IPv4Address, IPv6Address, ip_network
from typing import Annotated, Any, Final, Literal, Self, TypeAlias
from urllib.parse import urlsplit

import idna
from pydantic import AfterValidator, Field, PlainValidator, model_validator

from dnsproxy.dyndns.agreement import is_publishable
from dnsproxy.dyndns.outcomes import SOURCE, Password
from dnsproxy.util.files import NOT_UTF8, is_utf8_text
from dnsproxy.util.yaml.yamldoc import CamelModel, FaultError, KubernetesObject, Namespace, ObjectName, Unit
from dnsproxy.wire.addresses import Network, from_text

ENDPOINT: Final = "https://dyndns.strato.com/nic/update"
KEY: Final = "password"  # in a Secret
LEAST_INTERVAL: Final = 5  # minutes
LEAST_REFRESH: Final = 25  # days; dyndns2 allows an update without a change every 28 days
MAX_INTERVAL: Final = 2**31 - 1  # what an int32 of the original CRD holds

# --- texts


def _fqdn(text: str) -> str:
    """Check a host name as it is written; `ascii_name` makes the sent form."""
    if "*" in text:
        raise ValueError(f"invalid host name {text!r}: wildcards are not supported")
    name = ascii_name(text)
    if len(name) > 253:
        raise ValueError(
            f"invalid host name {text[:40]!r}...: it has {len(name)} characters, and at most 253 are allowed"
        )
    labels = name.split(".")
    if wrong := next((label for label in labels if not _LABEL(label)), None):
        raise ValueError(
            f"invalid host name {text!r}: the label {wrong!r} must be at most 63 letters, digits or '-', and "
            "must not start or end with '-'"
        )
    if not all(labels):
        raise ValueError(f"{text!r} has an empty label: remove the leading, trailing or repeated dot")
    if len(labels) == 1:
        raise ValueError(f"{text!r} is a single label: use the full name, such as www.example.de")
    if labels[-1].isdecimal():
        raise ValueError(f"{text!r} is an address: expected a host name")
    return text


# This also matches an empty label, for which `_fqdn` has a message of its own.
_LABEL: Final = re.compile(r"(?:[a-z0-9](?:[-a-z0-9]{0,61}[a-z0-9])?)?", re.ASCII).fullmatch


def ascii_name(text: str) -> str:
    """Return a host name as it is sent: lower-case, an international one in its A-labels; else ValueError."""
    if text.isascii():
        return text.lower()
    try:
        return idna.encode(text, uts46=True, transitional=False).decode()
    except idna.IDNAError as error:
        raise ValueError(f"invalid internationalized name {text!r}: {error}") from None


def _ipv4(text: str) -> str:
    try:
        IPv4Address(text)
    except ValueError:
        raise ValueError(
            f"invalid IPv4 address {text!r}: expected an address such as 93.184.216.34"
        ) from None
    return text


def _ipv6(text: str) -> str:
    try:
        address = IPv6Address(text)
    except ValueError:
        address = None
    if address is None or address.scope_id or address.ipv4_mapped:
        raise ValueError(f"invalid IPv6 address {text!r}: expected an address such as 2a01:238:1::1")
    return str(address)


def _suffix(text: str) -> str:
    """Check `::1:2:3:4/64`: host bits, and how many bits of the found address stand before them."""
    bits, slash, length = text.partition("/")
    number = int(IPv6Address(_ipv6(bits)))
    if not slash or not length.isdecimal() or not 1 <= int(length) <= 127:
        raise ValueError(f"invalid suffix {text!r}: expected host bits and a prefix length, such as ::1/64")
    if number >> (128 - int(length)):
        raise ValueError(f"invalid suffix {text!r}: the host bits overlap the {length} bits of the prefix")
    if not number:
        raise ValueError(
            f"invalid suffix {text!r}: the host bits must not all be zero; use a value such as ::1/64"
        )
    return text


def _source(text: str) -> str:
    if not SOURCE(text) and "@" in text:  # not quoted: it may hold a password
        raise ValueError("invalid source: it must not contain a user name or password")
    if not SOURCE(text):
        raise ValueError(
            f"invalid source {text!r}: expected an https:// URL, dns:opendns, dns:cloudflare, gateway, "
            "fritzbox, igd, interface:NAME or file:/PATH"
        )
    return text


def _range(text: str) -> str:
    try:
        ip_network(text)
    except ValueError as error:
        raise ValueError(
            f"invalid address range {text!r} (expected a range such as 10.0.0.0/8): {error}"
        ) from None
    return text


def _endpoint(text: str) -> str:
    url = urlsplit(text)
    if url.scheme != "https":
        raise ValueError("must start with https://, so that the password is sent encrypted")
    if "@" in url.netloc or url.query or url.fragment or not url.hostname or not text.isprintable():
        raise ValueError(
            "expected https://HOST/PATH without credentials, query or fragment, such as " + ENDPOINT
        )
    return text


def _username(text: str) -> str:
    if not text or ":" in text or not text.isprintable():
        raise ValueError("the user name must not be empty or contain a colon or control characters")
    return text


def _absolute(text: str) -> str:
    if not text.startswith("/") or "\0" in text:
        raise ValueError(f"{text!r} is not an absolute path")
    return text


def _word(text: str) -> str:
    if not re.fullmatch(r"[-\w.]+", text, re.ASCII):
        raise ValueError(f"invalid name {text!r}: use only letters, digits, '-', '_' and '.'")
    return text


def _schema(**more: Any) -> Any:  # noqa: ANN401 - what goes into a JSON schema, for Field
    return Field(json_schema_extra=more)


# These patterns are only for the JSON Schema and the CRD, which cannot run the checks above.
_HOST_PATTERN: Final = r"^[^\s*_.@:/]{1,63}(\.[^\s*_.@:/]{1,63})+$"
_IPV4_PATTERN: Final = (
    r"^((25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])\.){3}(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])$"
)

Fqdn: TypeAlias = Annotated[str, AfterValidator(_fqdn), _schema(pattern=_HOST_PATTERN, maxLength=253)]
Ipv4: TypeAlias = Annotated[str, AfterValidator(_ipv4), _schema(pattern=_IPV4_PATTERN)]
Ipv6: TypeAlias = Annotated[str, AfterValidator(_ipv6), _schema(format="ipv6")]
Suffix: TypeAlias = Annotated[str, AfterValidator(_suffix)]
Source: TypeAlias = Annotated[str, AfterValidator(_source)]
Range: TypeAlias = Annotated[str, AfterValidator(_range)]
Endpoint: TypeAlias = Annotated[str, AfterValidator(_endpoint), _schema(pattern="^https://")]
Username: TypeAlias = Annotated[str, AfterValidator(_username)]
Absolute: TypeAlias = Annotated[str, AfterValidator(_absolute)]
Word: TypeAlias = Annotated[str, AfterValidator(_word)]
FamilyName: TypeAlias = Literal["ipv4", "ipv6"]


# --- models


class PasswordReference(CamelModel):
    """The place of the password: a Secret, a file, an environment variable or a systemd credential."""

    name: ObjectName | None = Field(None, description="Name of a Secret that has the key password.")
    namespace: Namespace | None = Field(
        None, description="Namespace of the Secret. Defaults to that of the Domain."
    )
    file: Absolute | None = Field(None, description="A file that contains the password.")
    env: Word | None = Field(None, description="An environment variable that contains the password.")
    credential: Word | None = Field(None, description="A systemd credential (LoadCredential=).")

    @model_validator(mode="before")
    @classmethod
    def _no_empty_name(cls, value: Any) -> Any:  # noqa: ANN401 - any plain value
        if isinstance(value, dict) and value.get("name") == "":
            raise FaultError(
                "must not be empty: set it to the name of the Secret that contains the password", "name"
            )
        return value

    @model_validator(mode="after")
    def _one_place(self) -> Self:
        if sum(each is not None for each in (self.name, self.file, self.env, self.credential)) != 1:
            raise ValueError("set exactly one of name (of a Secret), file, env or credential")
        return self


class Sources(CamelModel):
    """The sources of the addresses, by family. An empty list means the built-in sources."""

    ipv4: list[Source] = Field([], description="Sources of the IPv4 address, in order.")
    ipv6: list[Source] = Field([], description="Sources of the IPv6 address, in order.")


class DomainSpec(CamelModel):
    """A host name, its password, and the sources of its addresses."""

    fqdn: Fqdn = Field(description="The host name whose DNS records are updated.")
    ip_address: Ipv4 | None = Field(None, description="A fixed IPv4 address, which selects Manual mode.")
    enabled: bool = Field(True, description="Whether the records are updated.")
    interval: Annotated[int, Unit("minutes")] = Field(
        LEAST_INTERVAL, ge=LEAST_INTERVAL, le=MAX_INTERVAL, description="Minutes between checks."
    )
    password: PasswordReference = Field(description="The DynDNS password.")
    ipv6_address: Ipv6 | None = Field(None, description="A fixed IPv6 address.")
    families: list[FamilyName] | None = Field(
        None, description="The address families to update. Defaults to those of the fixed addresses, or ipv4."
    )
    username: Username | None = Field(None, description="The user name. Defaults to the fqdn.")
    endpoint: Endpoint = Field(ENDPOINT, description="The URL of the dyndns2 update service.")
    sources: Sources = Field(Sources(), description="Where to detect the public addresses.")
    quorum: int | None = Field(
        None,
        ge=1,
        le=5,
        description="How many sources must agree on a change. Defaults to 2, or 1 with a single source.",
    )
    suffix: Suffix | None = Field(
        None, description="Host bits to append to a detected IPv6 prefix, such as ::1:2:3:4/64."
    )
    allow_ranges: list[Range] = Field([], description="Non-public ranges that may be published.")
    refresh_days: int | None = Field(
        None, ge=LEAST_REFRESH, description="Resend an unchanged record after this many days. Off by default."
    )
    after_abuse: Literal["wait", "stop"] = Field(
        "wait",
        description="What to do after an abuse response: wait an hour or longer, or stop until resumed.",
    )
    check_dns: bool | None = Field(
        None, description="Set it to false if DNS differs on purpose, so that the record is not looked up."
    )

    @model_validator(mode="after")
    def _fits(self) -> Self:
        self._families_fit()
        self._addresses_fit()
        self._quorum_fits()
        return self

    def _families_fit(self) -> None:
        if self.families is not None and not self.families:
            raise FaultError(
                "must not be empty: list ipv4, ipv6 or both. To pause updates, set enabled: false", "families"
            )
        for key, family, value in (
            ("ipAddress", "ipv4", self.ip_address),
            ("ipv6Address", "ipv6", self.ipv6_address),
            ("suffix", "ipv6", self.suffix),
        ):
            if value is not None and family not in self.managed:
                raise FaultError(f"requires {family} in families: add it there, or remove this field", key)
        if self.suffix is not None and self.ipv6_address is not None:
            raise FaultError("cannot be combined with a fixed ipv6Address: remove one of them", "suffix")

    def _addresses_fit(self) -> None:
        for key, address in (("ipAddress", self.ip_address), ("ipv6Address", self.ipv6_address)):
            if address is not None and not is_publishable(from_text(address), self.allowed):
                raise FaultError(
                    f"{address} is not public and cannot be reached from the internet (to publish it anyway, "
                    "add its range to allowRanges)",
                    key,
                )

    def _quorum_fits(self) -> None:
        for family in self.managed:
            given = getattr(self.sources, family)
            if given and self.quorum is not None and self.quorum > len(given):
                raise FaultError(
                    f"a quorum of {self.quorum} needs more {family} sources than the {len(given)} listed: "
                    "add sources or lower quorum",
                    "quorum",
                )

    @property
    def managed(self) -> tuple[FamilyName, ...]:
        """The families to update, IPv4 first. By default, the fixed addresses and `suffix` imply them."""
        if self.families is not None:
            return tuple(family for family in ("ipv4", "ipv6") if family in self.families)
        if self.ipv6_address is None and self.suffix is None:
            return ("ipv4",)
        return ("ipv6",) if self.ip_address is None else ("ipv4", "ipv6")

    @property
    def allowed(self) -> tuple[Network, ...]:
        """The ranges of allowRanges."""
        return tuple(map(ip_network, self.allow_ranges))


class DomainDocument(KubernetesObject):
    """The document of one host."""

    spec: DomainSpec
    status: Any = None  # what another controller wrote


def _decoded(value: object) -> Password:
    try:
        return Password(base64.b64decode("".join(_secret_text(value).split()), validate=True))
    except (binascii.Error, UnicodeEncodeError):
        raise ValueError("invalid base64: use stringData for plain text") from None


def _plain(value: object) -> Password:
    return Password(_secret_text(value).encode("utf-8", "surrogateescape"))


def _secret_text(value: object) -> str:
    if isinstance(value, str):
        return value
    raise ValueError("expected text: write it in quotes")


class SecretDocument(KubernetesObject):
    """Kubernetes' Secret, of which only the key `password` is used."""

    type: str = "Opaque"
    data: dict[str, Annotated[Password, PlainValidator(_decoded)]] | None = Field(None, repr=False)
    string_data: dict[str, Annotated[Password, PlainValidator(_plain)]] | None = Field(None, repr=False)
    immutable: bool | None = None

    @property
    def password(self) -> Password | None:
        """The password; None where the key is missing."""
        found = ((self.data or {}) | (self.string_data or {})).get(KEY)
        return None if found is None else stripped(found)

    @property
    def problem(self) -> str:
        """Why the password cannot be used, as the end of a sentence; empty if it can."""
        password = self.password
        if password is None:
            return f"has no key {KEY!r}"
        if not password:
            return f"has an empty value for the key {KEY!r}"
        if not is_utf8_text(password.reveal()):
            return f"has a value for the key {KEY!r} that {NOT_UTF8}"
        if re.search(rb"[\r\n]", password.reveal()):
            return f"has a line break in the key {KEY!r}: store only the password, on one line"
        return ""


def stripped(password: Password) -> Password:
    """Return a password without what editors and `echo` add: a byte order mark and empty lines."""
    octets = password.reveal().removeprefix(BOM_UTF8)
    return Password(b"\n".join(line for line in octets.splitlines() if line.strip()))
