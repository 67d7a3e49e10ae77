"""Passwords from Secrets. Each is read by its name, so the controller needs no permission to list them."""

from __future__ import annotations

import asyncio
from http import HTTPStatus
from typing import Final

from dnsproxy.dyndns.domain import Missing, PasswordPlace
from dnsproxy.dyndns.models import KEY, SecretDocument
from dnsproxy.dyndns.outcomes import Password
from dnsproxy.kubernetes.api.client import ApiError, Client, Resource

SECRETS: Final = Resource("v1", "secrets")


class SecretPassword(Password):
    """A password whose hash includes the UID of its Secret.

    A halt notes that hash on the Domain. Whoever may read only Domains cannot test guesses against it.
    """

    __slots__ = ("_uid",)

    def __init__(self, value: bytes, uid: str) -> None:
        super().__init__(value)
        self._uid = uid

    def sealed(self, salt: bytes) -> str:
        """Return a text that only this password in this Secret `fits`."""
        return Password(self._uid.encode() + self.reveal()).sealed(salt)


class Secrets:
    """Reads passwords, a few at a time. The name of a place is `NAMESPACE/NAME`."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._slots = asyncio.Semaphore(4)

    async def read(self, place: PasswordPlace) -> Password | Missing:
        """Return the password in a Secret, or the reason why there is none."""
        namespace, name = place.name.split("/")
        try:
            async with self._slots:
                item = await self._client.request("GET", SECRETS.path(namespace, name))
        except ApiError as error:
            if error.status == HTTPStatus.NOT_FOUND:
                return Missing(f"the Secret {place.name} does not exist: create it, with the key {KEY!r}")
            return Missing(f"cannot read the Secret {place.name}: {error}")
        data = {key: value or "" for key, value in item.get("data", {}).items() if key == KEY}
        secret = SecretDocument.model_validate(
            {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "data": data}
        )
        if secret.password is None or secret.problem:
            return Missing(f"the Secret {place.name} {secret.problem}")
        return SecretPassword(secret.password.reveal(), item["metadata"]["uid"])
