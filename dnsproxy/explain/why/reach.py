"""Try whether a server accepts connections from this host."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from typing import Final

PATIENCE: Final = 2.0  # seconds for a connection


async def reach(address: str, port: int, patience: float = PATIENCE) -> str:
    """Connect to a TCP port and close the connection. Return the reason if that fails, else ""."""
    try:
        async with asyncio.timeout(patience):
            _, writer = await asyncio.open_connection(address, port)
    except TimeoutError:
        return f"no answer within {patience:g} s"
    except OSError as error:
        return os.strerror(error.errno) if error.errno else str(error)
    writer.close()
    with suppress(OSError):
        await writer.wait_closed()
    return ""
