"""An asyncio DNS proxy that enforces names and opens nftables sets before an answer is delivered.

The names in `__all__` are the Python API, which docs/python.md describes. Each is imported at its first use,
so that the commands start fast.
"""

from importlib import import_module

__version__ = "0.15.0"
__all__ = ["DnsproxyError", "DocumentError", "Endpoint", "Event", "Policies", "Proxy", "Verdict", "serve"]

TYPE_CHECKING = False  # Type checkers know this name, and importing `typing` for it would take time.
if TYPE_CHECKING:
    from dnsproxy._api.endpoints import Endpoint
    from dnsproxy._api.events import Event
    from dnsproxy._api.policies import Policies, Verdict
    from dnsproxy._api.proxy import Proxy, serve
    from dnsproxy.errors import DnsproxyError, DocumentError
else:
    _HOMES = {
        "DnsproxyError": "errors",
        "DocumentError": "errors",
        "Endpoint": "_api.endpoints",
        "Event": "_api.events",
        "Policies": "_api.policies",
        "Proxy": "_api.proxy",
        "Verdict": "_api.policies",
        "serve": "_api.proxy",
    }

    def __getattr__(name: str) -> object:
        if name not in _HOMES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"dnsproxy.{_HOMES[name]}"), name)

    def __dir__() -> list[str]:
        return [*globals(), *__all__]
