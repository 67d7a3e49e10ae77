"""`dnsproxy controller`: DynDNS for the Domain objects of a Kubernetes cluster."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from dnsproxy.cli import options, output
from dnsproxy.sources import inputs

if TYPE_CHECKING:
    from collections.abc import Sequence


@click.command()
@click.option(
    "--kubeconfig",
    metavar="FILE",
    type=click.Path(path_type=Path),
    help="Use this kubeconfig instead of the pod's account or $KUBECONFIG.",
)
@click.option("--namespace", metavar="NAME", default="", help="Manage only the Domains in this namespace.")
@click.option("--endpoint", metavar="URL", help="The default update service for Domains. Default: STRATO's.")
@click.option(
    "--other-endpoint", metavar="URL", multiple=True, help="Another update service that Domains may use."
)
@click.option(
    "--ipv4-source", metavar="SOURCE", multiple=True, help="Where to detect the public IPv4 address."
)
@click.option(
    "--ipv6-source", metavar="SOURCE", multiple=True, help="Where to detect the public IPv6 address."
)
@options.config
def controller(
    config: Path,
    *,
    kubeconfig: Path | None,
    namespace: str,
    endpoint: str | None,
    other_endpoint: Sequence[str],
    ipv4_source: Sequence[str],
    ipv6_source: Sequence[str],
) -> int:
    """Update DynDNS records for a cluster's Domain objects.

    \b
      dnsproxy controller
      dnsproxy controller --namespace home --ipv4-source fritzbox:192.168.178.1

    A Domain can use only the sources and update services that these options name. The default sources are
    the built-in web and DNS services. Of the settings, only the sections log, admin, metrics and dyndns
    apply.
    """
    from dnsproxy.config import read
    from dnsproxy.daemon import controller as replica
    from dnsproxy.dyndns.detect import BUILT_IN
    from dnsproxy.dyndns.models import ENDPOINT, Endpoint, Source
    from dnsproxy.kubernetes.api import credentials
    from dnsproxy.kubernetes.dyndns.objects import Allowed

    endpoints = [
        *_checked("--endpoint", [endpoint or ENDPOINT], Endpoint),
        *_checked("--other-endpoint", other_endpoint, Endpoint),
    ]
    outside = [source for source in BUILT_IN[4] if source != "gateway"]  # a pod's gateway is its node
    sources = {
        "ipv4": _checked("--ipv4-source", ipv4_source, Source) or outside,
        "ipv6": _checked("--ipv6-source", ipv6_source, Source) or BUILT_IN[16],
    }
    named = click.get_current_context().get_parameter_source("config") is not ParameterSource.DEFAULT
    has_settings = named or os.access(config, os.R_OK)  # Those of a service may be closed to this user.
    settings = inputs.settings(config) if has_settings else read("admin: {socket: null}", "")
    output.queue_log()
    return replica.run(settings, credentials.find(kubeconfig), Allowed(endpoints, sources), namespace)


def _checked(option: str, values: Sequence[str], kind: Any) -> Sequence[str]:  # noqa: ANN401 - an annotated type
    from pydantic import TypeAdapter, ValidationError

    try:
        return [TypeAdapter(kind).validate_python(value) for value in values]
    except ValidationError as error:
        raise click.BadParameter(str(error.errors()[0]["ctx"]["error"]), param_hint=option) from None
