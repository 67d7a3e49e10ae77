"""All that a person has to do until dnsproxy sends a new password. It depends on the password's source."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dnsproxy.dyndns.domain import PasswordPlace

if TYPE_CHECKING:
    from dnsproxy.dyndns.domain import Missing
    from dnsproxy.dyndns.outcomes import Password

_RESTART: Final = "`systemctl restart dnsproxy` (`dnsproxy-dyndns` if only DynDNS runs)"
_CREDENTIAL_OF_INIT: Final = "dyndns-password"


def password_steps(source: Password | PasswordPlace | Missing) -> str:
    """Return the steps for the `password` of a Domain, as the end of a sentence."""
    if not isinstance(source, PasswordPlace):  # It is from a Secret among the documents.
        return "put the password in the key `password` of the record's Secret, and run `dnsproxy reload`"
    if source.kind == "secret":
        return f"put the password in the key `password` of the Secret {source.name}; no restart is needed"
    if source.kind == "file":
        return f"put the password in {source.name}, which dnsproxy reads again at its next check"
    if source.kind == "env":
        return f"put the password in the variable {source.name} where dnsproxy is started, and restart it"
    # systemd copies a credential when the service starts, so a changed file has no effect before that.
    file = f"the file of the unit's LoadCredential={source.name}"
    if source.name == _CREDENTIAL_OF_INIT:
        file = f"/etc/dnsproxy/{source.name} (or {file}, if you have changed that)"
    return f"put the password in {file}, and run {_RESTART}"
