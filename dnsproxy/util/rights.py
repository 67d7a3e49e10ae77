"""Advice for a process that lacks a right."""

import os


def how_to_get(capability: str, for_user: str = "run as root") -> str:
    """Return what gives a capability such as NET_ADMIN. If root lacks one, it is usually in a container."""
    return for_user if os.geteuid() else f"start the container with `--cap-add {capability}`"
