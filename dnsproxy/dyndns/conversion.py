"""Checks the Domain and Secret documents, alone and against each other, and makes records of them."""

from __future__ import annotations

from collections import Counter
from hashlib import blake2b
from ipaddress import IPv4Address, IPv6Address
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from dnsproxy.dyndns import models
from dnsproxy.dyndns.domain import Documents, Domain, Missing, PasswordPlace
from dnsproxy.dyndns.outcomes import Known, Password, Search, Wanted
from dnsproxy.errors import DocumentError, Problem
from dnsproxy.util.yaml.yamldoc import Document, check

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator


class _Object(NamedTuple):
    document: Document
    model: models.DomainDocument | models.SecretDocument

    @property
    def key(self) -> tuple[str, str]:
        return self.model.namespace, self.model.metadata.name


_Fault: TypeAlias = tuple[_Object, Problem]


def to_records(documents: Iterable[Document]) -> Documents:
    """Return the records of some Domains and Secrets. A document with a fault is left out."""
    faults: list[Problem] = []
    objects: list[_Object] = []
    for document in documents:
        try:
            if document.value["kind"] == "Domain":
                objects.append(_Object(document, check(document, models.DomainDocument)))
            else:
                objects.append(_Object(document, check(document, models.SecretDocument)))
        except DocumentError as error:
            faults += error.problems

    objects = _drop_faulty(_duplicates(objects), objects, faults)
    secrets = {each.key: each.model for each in objects if isinstance(each.model, models.SecretDocument)}
    objects = _drop_faulty(_secret_faults(objects, secrets), objects, faults)

    found = [
        (
            each.document,
            to_domain(
                each.model,
                _password(each.model, secrets),
                _files_of_domain_and_secret(each.document, each.model, objects),
            ),
        )
        for each in objects
        if isinstance(each.model, models.DomainDocument)
    ]
    notes = tuple(
        document.problem(("spec", "password"), domain.password.reason)
        for document, domain in found
        if isinstance(domain.password, Missing)
    )
    return Documents(tuple(domain for _, domain in found), notes, tuple(faults))


def _drop_faulty(found: Iterable[_Fault], objects: list[_Object], faults: list[Problem]) -> list[_Object]:
    """Return the objects that have none of the `found` faults, and append those faults to `faults`."""
    bad = set()
    for each, problem in found:
        bad.add(id(each))
        faults.append(problem)
    return [each for each in objects if id(each) not in bad]


def _duplicates(objects: list[_Object]) -> Iterator[_Fault]:
    """Yield a fault for each host name and each object that stands in two documents."""
    hosts = Counter(_host(each) for each in objects)
    names = Counter((type(each.model), each.key) for each in objects)
    for each in objects:
        if names[type(each.model), each.key] > 1:
            message = f"duplicate {each.model.kind} {'/'.join(each.key)}: rename or remove one"
            yield each, each.document.problem(("metadata", "name"), message)
        host = _host(each)
        if host is not None and hosts[host] > 1:
            message = (
                f"{host} is used by {hosts[host]} Domains, which would overwrite each other's updates: keep "
                "only one. It can update both addresses, with `families: [ipv4, ipv6]`"
            )
            yield each, each.document.problem(("spec", "fqdn"), message)


def _host(each: _Object) -> str | None:
    return models.ascii_name(each.model.spec.fqdn) if isinstance(each.model, models.DomainDocument) else None


_Secrets: TypeAlias = dict[tuple[str, str], models.SecretDocument]


def _secret_key(model: models.DomainDocument) -> tuple[str, str] | None:
    reference = model.spec.password
    if reference.name is None:
        return None
    return reference.namespace or model.namespace, reference.name


def _secret_faults(objects: list[_Object], secrets: _Secrets) -> Iterator[_Fault]:
    """Yield a fault for each Domain whose Secret exists, but has no usable password."""
    for each in objects:
        key = _secret_key(each.model) if isinstance(each.model, models.DomainDocument) else None
        secret = secrets.get(key) if key else None
        if key and secret and secret.problem:
            message = f"the Secret {'/'.join(key)} {secret.problem}"
            yield each, each.document.problem(("spec", "password"), message)


def _password(model: models.DomainDocument, secrets: _Secrets) -> Password | PasswordPlace | Missing:
    reference, key = model.spec.password, _secret_key(model)
    if key is not None:
        secret = secrets.get(key)
        return (
            Missing(_missing_secret_message(model, key, secrets))
            if secret is None
            else secret.password or Password(b"")
        )
    if reference.file is not None:
        return PasswordPlace("file", reference.file)
    if reference.env is not None:
        return PasswordPlace("env", reference.env)
    return PasswordPlace("credential", reference.credential or "")


def _missing_secret_message(model: models.DomainDocument, key: tuple[str, str], secrets: _Secrets) -> str:
    own = (model.namespace, key[1])
    hint = (
        f"; a Secret with this name exists in the namespace {own[0]}: remove password.namespace to use it"
        if own in secrets
        else ""
    )
    return (
        f"the Secret {'/'.join(key)} is missing or invalid, so the record is not updated until you add or "
        f"fix it{hint}"
    )


def _files_of_domain_and_secret(
    document: Document, model: models.DomainDocument, objects: list[_Object]
) -> frozenset[str]:
    key = _secret_key(model)
    secrets = (
        other for other in objects if isinstance(other.model, models.SecretDocument) and other.key == key
    )
    return frozenset((document.file, *(secret.document.file for secret in secrets)))


def to_domain(
    model: models.DomainDocument,
    password: Password | PasswordPlace | Missing,
    files: frozenset[str] = frozenset(),
) -> Domain:
    """Return the record that a checked document describes."""
    spec, hostname = model.spec, models.ascii_name(model.spec.fqdn)
    return Domain(
        namespace=model.namespace,
        name=model.metadata.name,
        fqdn=spec.fqdn,
        hostname=hostname,
        enabled=spec.enabled,
        interval=spec.interval * 60.0,
        endpoint=spec.endpoint,
        username=spec.username or hostname,
        password=password,
        fixed=tuple(_fixed(spec)),
        search=_search(spec),
        refresh=None if spec.refresh_days is None else spec.refresh_days * 86_400.0,
        stop_on_abuse=spec.after_abuse == "stop",
        files=files,
        check_dns=spec.check_dns is not False,
        fingerprint=_fingerprint(spec),
        generation=model.metadata.generation if isinstance(model.metadata.generation, int) else None,
    )


def _fixed(spec: models.DomainSpec) -> Iterator[Known]:
    if spec.ip_address is not None:
        yield Known(IPv4Address(spec.ip_address).packed, ("ipAddress",))
    if spec.ipv6_address is not None:
        yield Known(IPv6Address(spec.ipv6_address).packed, ("ipv6Address",))


def _search(spec: models.DomainSpec) -> Search:
    wanted = {family: _wanted(spec, family) for family in spec.managed}
    # By default two sources must agree, unless the user has listed only one for a family.
    fewest = min((len(each.sources) for each in wanted.values() if each and each.sources), default=2)
    quorum = spec.quorum or min(2, fewest)
    return Search(wanted.get("ipv4"), wanted.get("ipv6"), quorum, spec.allowed)


def _wanted(spec: models.DomainSpec, family: models.FamilyName) -> Wanted | None:
    """Return how to search for the address of a family, or None if the document gives a fixed one."""
    if family == "ipv4":
        return Wanted(tuple(spec.sources.ipv4)) if spec.ip_address is None else None
    if spec.ipv6_address is not None:
        return None
    bits, _, length = (spec.suffix or "").partition("/")
    suffix = IPv6Address(bits).packed if bits else None
    return Wanted(tuple(spec.sources.ipv6), suffix, int(length or 64))


def _fingerprint(spec: models.DomainSpec) -> str:
    """Return a hash of the spec. Default values are left out, so a later version may add fields."""
    text = spec.model_dump_json(by_alias=True, exclude_defaults=True)
    return blake2b(text.encode(), digest_size=8).hexdigest()
