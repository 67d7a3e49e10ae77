"""The root of all commands, and how each of them ends: one message where it failed, and its exit code."""

from __future__ import annotations

import gc
import sys
from collections.abc import MutableMapping
from contextlib import redirect_stderr, redirect_stdout
from importlib import import_module
from typing import TYPE_CHECKING, Any, NoReturn

import click

from dnsproxy import __version__
from dnsproxy.cli import options, output
from dnsproxy.errors import DnsproxyError, DocumentError
from dnsproxy.sources import inputs
from dnsproxy.util import journal

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

HELP = """\
An egress firewall that works with names. It answers DNS for the names that a policy allows, and opens their
addresses in nftables.

\b
Examples:
  dnsproxy exec --allow github.com -- git fetch    restrict one command
  dnsproxy init sets|router|unit|host|docker       set up a service
  dnsproxy check                                   check your policies
  dnsproxy why github.com                          why is it blocked?
"""
EXIT_CODES = """\
\b
Exit codes:
  0 success         1 failure or denied     2 invalid usage   3 invalid files
  4 network error   5 missing capability    6 kernel error
  7 diff: a loss    8 diff: a loss cannot be ruled out
"""
TASKS = {
    "Get started": ("demo", "exec", "init", "run", "uninstall"),
    "Change what is allowed": ("check", "diff", "reload", "learn", "allow", "audit", "grants", "endpoints"),
    "Watch and troubleshoot": ("status", "monitor", "ui", "why", "doctor", "health"),
    "Inspect the internals": ("firewall", "sets", "cache", "names"),
    "DynDNS": ("dyndns", "domains", "controller"),
}
# The commands in other modules of this package, each as MODULE.ATTRIBUTE. A run imports only its own.
_ELSEWHERE = {
    "allow": "allow.allow",
    "cache": "cache.cache",
    "chart": "chart.chart",
    "check": "check.check",
    "controller": "controller.controller",
    "diff": "diff.diff",
    "doctor": "doctor.doctor",
    "domains": "domains.domains",
    "dyndns": "domains.dyndns",
    "endpoints": "state.endpoints",
    "exec": "exec.exec_",
    "firewall": "firewall.firewall",
    "gate": "gate.gate",
    "copy-resolv-conf": "resolv_conf.copy_resolv_conf",
    "audit": "allow.audit",
    "grants": "allow.grants",
    "health": "health.health",
    "init": "init.init",
    "learn": "learn.learn",
    "monitor": "monitor.monitor",
    "names": "cache.names",
    "package": "package.package",
    "reload": "state.reload",
    "sets": "state.sets",
    "status": "status.status",
    "ui": "ui.ui",
    "uninstall": "uninstall.uninstall",
    "why": "why.why",
}


class _ImportedAtUse(MutableMapping[str, click.Command]):
    """The commands of a group by name. Each is added to the group when it is first asked for."""

    def __init__(self, group: click.Group) -> None:
        self._group = group
        self._commands: dict[str, click.Command | str] = dict(_ELSEWHERE)

    def __getitem__(self, name: str) -> click.Command:
        found = self._commands[name]
        if isinstance(found, click.Command):
            return found
        module, _, attribute = found.partition(".")
        command: click.Command = getattr(import_module(f"dnsproxy.cli.{module}"), attribute)
        self._group.add_command(command, name)
        return command

    def __setitem__(self, name: str, command: click.Command) -> None:
        self._commands[name] = command

    def __delitem__(self, name: str) -> None:
        del self._commands[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._commands)

    def __len__(self) -> int:
        return len(self._commands)


class Commands(options.Group):
    """The top level, whose help lists the commands by task."""

    def __init__(self, *arguments: Any, **named: Any) -> None:  # noqa: ANN401 - click's own
        super().__init__(*arguments, **named)
        self.commands = _ImportedAtUse(self)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:  # noqa: ARG002
        """List the commands of each task, and then all others."""
        summaries = {
            name: command.short_help for name, command in self.commands.items() if not command.hidden
        }
        width = max(map(len, summaries))
        with_task = {name for names in TASKS.values() for name in names}
        for task, names in {**TASKS, "Other commands": sorted(summaries.keys() - with_task)}.items():
            with formatter.section(task):
                formatter.write_dl([(name.ljust(width), summaries[name] or "") for name in names])


@click.group(cls=Commands, help=HELP, epilog=EXIT_CODES)
@click.version_option(__version__, prog_name="dnsproxy", message="%(prog)s %(version)s")
def cli() -> None:
    """Hold the commands together."""


def main() -> NoReturn:
    """Run the command line; an error of ours is one message on standard error, and its exit code."""
    out, err = output.Outlet(sys.stdout), output.Outlet(sys.stderr)
    with redirect_stdout(out), redirect_stderr(err):
        try:
            code = _ended()
        except Exception as error:
            if err.queue is None:
                raise
            # Python would print the traceback past the queue, and wait for the reader without end.
            sys.excepthook(type(error), error, error.__traceback__)
            code = 1
        out.flush()
        err.flush()
        if err.queue is not None:
            err.queue.finish()
    sys.exit(code)


def _ended() -> int:
    """Run the command that is asked for and return its exit code."""
    try:
        return cli(prog_name="dnsproxy", standalone_mode=False) or 0
    except DnsproxyError as error:
        return _failed([error])
    except ExceptionGroup as group:
        ours, others = group.split(DnsproxyError)
        if ours is None or others is not None:
            raise  # a bug must not look like a mistake of the user
        return _failed(list(_leaves(ours)))
    except click.ClickException as error:
        error.show()
        return error.exit_code
    except click.Abort:
        print("dnsproxy: this command was cancelled", file=sys.stderr)
        return 1


def _leaves(group: ExceptionGroup[DnsproxyError]) -> Iterator[DnsproxyError]:
    for each in group.exceptions:
        if isinstance(each, ExceptionGroup):
            yield from _leaves(each)
        else:
            yield each


def _failed(errors: Sequence[DnsproxyError]) -> int:
    """Print each error once; return the exit code of the first."""
    lines = [
        output.wrapped(line, indent=2)
        for error in errors
        for line in (
            map(str, output.in_order(error.problems))
            if isinstance(error, DocumentError)
            else [f"dnsproxy: {error}"]
        )
    ]
    lines += [f"dnsproxy: {note}" for error in errors for note in getattr(error, "__notes__", ())]
    text = "\n".join(dict.fromkeys(lines))
    sys.stdout.flush()  # In a pipe, the error would otherwise come before the output that led to it.
    print(journal.with_level("error", text) if journal.is_stderr() else text, file=sys.stderr)
    return errors[0].exit_code


_FIRST_FILES = """
\b
The smallest settings, such as dnsproxy.yaml:
  listen: ["127.0.0.1:5300"]            # for resolv.conf, port 53
  upstream: {servers: [192.168.1.1]}    # your DNS server

\b
Without root, add these lines. Sets are then only printed:
  sets: {backend: show}
  state: {directory: state}
  admin: {socket: admin.sock}

\b
Beside the settings, put a policy, such as policies.d/host.yaml:
  clients: [host]       # this machine; or addresses and networks
  allow: [example.com]
"""


@cli.command(epilog=_FIRST_FILES)
@click.option(
    "--take-over", is_flag=True, help="Take over the sockets of the running instance, which then exits."
)
@click.option(
    "--linger",
    is_flag=True,
    help="When replaced, wait for a signal, so that a kubelet does not start it again.",
)
# The chart sets these two through the environment.
@click.option(
    "--daemon-set", envvar="DNSPROXY_DAEMON_SET", hidden=True, help="NAMESPACE/NAME of this agent's."
)
@click.option("--cni-gate", envvar="DNSPROXY_CNI_GATE", is_flag=True, hidden=True, help="Keep the CNI gate.")
@options.config
def run(
    config: Path,
    *,
    take_over: bool,
    linger: bool = False,
    daemon_set: str | None = None,
    cni_gate: bool = False,
) -> int:
    """Run the proxy in the foreground.

    \b
      dnsproxy run --config config/demo.yaml
      dnsproxy run --take-over               replace a running daemon while its queries wait

    SIGHUP reloads the settings and policies, SIGUSR1 logs statistics, and SIGUSR2 reopens the query log.
    SIGTERM and Ctrl-C stop the proxy, and leave its firewall in place.
    """
    gc.disable()  # until the start has ended: it would find nothing, in a fifth of the time of the start
    settings = inputs.settings(config)  # before the long import, so that a fault is told at once
    from dnsproxy.daemon import app

    output.queue_log()
    if daemon_set is None:
        return app.run(settings, config_path=config, take_over=take_over, linger=linger)
    from dnsproxy.daemon.uninstall import as_agent

    with as_agent(settings, daemon_set, keep_gate=cni_gate):
        return app.run(settings, config_path=config, take_over=take_over, linger=linger)


@cli.command()
def demo() -> int:
    """Show a demonstration in temporary network namespaces.

    Needs root, or a system that allows unprivileged user namespaces. Shows each step with the real commands
    and their output, and cleans up, also on Ctrl-C.
    """
    from dnsproxy.demo import walk

    return walk.main()


@cli.command()
def version() -> None:
    """Print the version."""
    print(f"dnsproxy {__version__}")


@cli.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion(shell: str) -> None:
    """Print a shell completion script.

    \b
      dnsproxy completion bash > /usr/share/bash-completion/completions/dnsproxy
      dnsproxy completion zsh > /usr/share/zsh/vendor-completions/_dnsproxy
      dnsproxy completion fish > ~/.config/fish/completions/dnsproxy.fish
    """
    from click.shell_completion import get_completion_class

    made = get_completion_class(shell)
    if made is not None:  # click knows all three
        print(made(cli, {}, "dnsproxy", "_DNSPROXY_COMPLETE").source())
