"""`dnsproxy uninstall`: removes the service. The Helm chart's hook runs the hidden subcommands."""

from __future__ import annotations

from pathlib import Path

import click

from dnsproxy.cli import options


@click.group(invoke_without_command=True, subcommand_metavar="")
@click.option("--yes", is_flag=True, help="Confirm that your policies and the state are deleted.")
def uninstall(*, yes: bool = False) -> None:
    """Remove the service with its rules and files.

    \b
      dnsproxy uninstall --yes

    This lifts all restrictions, and deletes the units, /etc/dnsproxy with your policies, the state and the
    logs. Restricted services keep running. The program itself stays installed.
    """
    if click.get_current_context().invoked_subcommand is not None:
        return
    if not yes:
        raise click.UsageError("this deletes /etc/dnsproxy with your policies, and the state: add --yes")
    from dnsproxy.install import removal

    for line in removal.uninstall():
        print(line, flush=True)


@uninstall.command(hidden=True)
@click.argument("done", type=click.Path(path_type=Path))
@options.config
def node(done: Path, config: Path) -> None:
    """Remove rules and state when this node's agent has ended, make the file DONE, and wait for a signal.

    \b
      dnsproxy uninstall node /run/dnsproxy/removed
    """
    import signal
    import sys

    from dnsproxy.daemon.uninstall import clean_node, settings_or_defaults

    signal.signal(signal.SIGTERM, lambda *_: sys.exit())  # process 1 has no default action
    clean_node(settings_or_defaults(config))
    done.touch()
    signal.pause()


@uninstall.command(hidden=True)
@click.argument("agents")
@click.argument("cleanup")
@click.option("--hook", is_flag=True, envvar="DNSPROXY_HOOK", help="Act only for Helm or Argo CD.")
def cluster(agents: str, cleanup: str, *, hook: bool = False) -> None:
    """Delete the DaemonSet AGENTS, and wait until the DaemonSet CLEANUP is ready.

    \b
      dnsproxy uninstall cluster dnsproxy-agent dnsproxy-cleanup
    """
    import asyncio

    from dnsproxy.daemon.uninstall import end_agents

    asyncio.run(end_agents(agents, cleanup, is_hook=hook))
