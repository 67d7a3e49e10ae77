"""The work of a service that runs outside its slice, and so outside its policy: containers and sessions.

`shown` are the properties of a service, as `systemctl show` prints them.
"""

from __future__ import annotations

import pwd
import re
import shlex
from typing import TYPE_CHECKING, Final, NamedTuple

from dnsproxy.errors import Finding
from dnsproxy.linux import sessions, systemd, unit_commands
from dnsproxy.rules.endpoints import Caveat
from dnsproxy.rules.units import template_of

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from dnsproxy.linux.systemd import Properties
    from dnsproxy.linux.unit_commands import Command
    from dnsproxy.rules.endpoints import EndpointTable
    from dnsproxy.rules.policy import Policy

PROPERTIES: Final = "User", "DynamicUser", *unit_commands.PROPERTIES
_ENGINES: Final = "docker", "docker-compose", "podman", "podman-compose", "nerdctl"
_STARTING_VERBS: Final = "run", "start", "up", "play"


class Remark(NamedTuple):
    """What an operator should know about an endpoint. Unlike a Caveat, it leaves the policy in effect."""

    problem: str
    fix: str
    is_warning: bool = True
    dns_filter_of: str = ""  # the service whose own packet filter drops its queries

    def finding(self, keys: Sequence[str]) -> Finding:
        """Return one finding for all endpoints to which this applies."""
        subject = ", ".join(keys)
        who = subject if len(keys) == 1 else f"each of {subject}"
        message = f"{who} {self.problem}; {self.fix}"
        return Finding("unit-uncovered", "warning" if self.is_warning else "note", subject, message, self.fix)


# Most services get this note. It names no unit, so that `status` can say it once for all of them.
STARTS_AS_ROOT: Final = Remark(
    "can use root's rights, so anything started with `su` or in a container would leave the policy",
    "`dnsproxy init user` and `dnsproxy init docker` restrict such work",
    is_warning=False,
)


class Coverage(NamedTuple):
    """What else has policies on this machine. `users` has the key of an endpoint for each user ID."""

    users: Mapping[int, str]
    containers: bool = False


def users_with_policy(endpoints: EndpointTable, policy: Policy) -> dict[int, str]:
    """Return the key of the endpoint for each user ID that has a policy."""
    found: dict[int, str] = {}
    for endpoint in endpoints.local:
        if policy.selection(endpoint).deciding or policy.restricts(endpoint):
            found |= dict.fromkeys(endpoint.uids, endpoint.key)
    return found


def is_container(shown: Properties) -> bool:
    """Tell whether the service itself is a container whose packets do not come from the service's slice."""
    for command in unit_commands.of_service(shown):
        starts_container = _engine_verb(command) in _STARTING_VERBS and not _is_rootless(command, shown)
        if starts_container and command.is_main and command.is_certain:
            return True
    return False


def findings(unit: str, shown: Properties, coverage: Coverage) -> Iterator[Caveat | Remark]:
    """Yield what is known about the work that a service with these properties hands to others."""
    if is_container(shown):
        problem = f"has {unit}, which runs a container that its policy does not apply to"
        fix = (
            f"run `dnsproxy init unit {unit} --undo`, and restrict the container with `dnsproxy init docker`"
        )
        yield Caveat(problem, fix, gap=True)
        return
    is_root = _user(shown) == "root"
    found: list[Caveat | Remark] = []
    for command in unit_commands.of_service(shown):
        if _engine_verb(command):
            found.append(_of_container(unit, command, shown, coverage))
        elif is_root and (session := sessions.opened_by(command)):
            found.append(_of_session(unit, session, coverage))
    for starter, session in sessions.running():
        if unit in (starter, template_of(starter)):
            found.append(_of_session(unit, session, coverage))
    yield from dict.fromkeys(found)
    if is_root and not found:
        yield STARTS_AS_ROOT


def _user(shown: Properties) -> str:
    user = "".join(systemd.words(shown, "User"))
    return "root" if user in ("", "0") and shown.get("DynamicUser") != ["yes"] else user


def _account(user: str) -> pwd.struct_passwd | None:
    try:
        return pwd.getpwuid(int(user)) if user.isdecimal() else pwd.getpwnam(user)
    except (KeyError, ValueError):
        return None


def _is_rootless(command: Command, shown: Properties) -> bool:
    return command.program.startswith("podman") and _user(shown) != "root"


def _engine_verb(command: Command) -> str:
    """Return the verb with which a command runs something in a container outside the slice, or ""."""
    if command.program not in _ENGINES:
        return ""
    options = " ".join(command.arguments)
    networks = re.findall(r"--net(?:work)?[ =](\S+)", options)
    # Podman can leave a container in the service's control group, as it does for a Quadlet.
    stays_in_slice = re.search(r"--cgroups[ =](split|disabled)\b", options)
    if networks == ["none"] or (networks == ["host"] and stays_in_slice):
        return ""
    return next((word for word in command.arguments if word in (*_STARTING_VERBS, "exec")), "")


def _of_container(unit: str, command: Command, shown: Properties, coverage: Coverage) -> Caveat | Remark:
    """Return the finding for a command that uses a container. Only a certain way out is a Caveat."""
    if _is_rootless(command, shown):
        # Podman moves to the user's own systemd instance if there is one.
        problem = f"has {unit}, whose rootless containers may leave its policy"
        account = _account(_user(shown))
        if account and (key := coverage.users.get(account.pw_uid)):
            return Remark(problem, f"they then follow the policy of {key}", is_warning=False)
        return Remark(problem, f"restrict their user with `dnsproxy init user {shlex.quote(_user(shown))}`")
    verb = _engine_verb(command)
    problem = (
        f"has {unit}, which uses `{command.program} {verb}`, and its policy does not apply to containers"
    )
    if coverage.containers:
        return Remark(problem, "make sure that they have policies of their own")
    fix = "restrict them with `dnsproxy init docker`"
    # A backup may well stop, start or enter a container that is not its own work.
    if verb in ("start", "exec") or not command.is_certain:
        return Remark(problem, fix)
    return Caveat(problem, fix, gap=True)


def _of_session(unit: str, session: sessions.Session, coverage: Coverage) -> Caveat | Remark:
    """Return the finding for a login session, as `su` opens one, which moves programs out of the slice."""
    program, user, is_certain = session
    account = _account(user)
    if account is None:  # It may be a variable, so nobody can tell whether it has a policy.
        problem = f"has {unit}, which uses `{program}`, and what that starts leaves its policy"
        return Remark(problem, "restrict that user too, with `dnsproxy init user NAME`")
    name = shlex.quote(account.pw_name)
    runs = "runs" if is_certain else "may run"
    problem = f"has {unit}, which {runs} programs as {name} with `{program}`, outside its policy"
    if key := coverage.users.get(account.pw_uid):
        return Remark(problem, f"they follow the policy of {key}", is_warning=False)
    fix = f"start them with `runuser -u {name} --`, which opens no session"
    if account.pw_uid != 0:
        fix = f"run `dnsproxy init user {name}`, or {fix}"
    return Caveat(problem, fix, gap=True) if is_certain else Remark(problem, fix)
