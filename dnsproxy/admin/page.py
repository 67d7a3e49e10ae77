"""The page: its file, the headers that confine it, and the browsers that are logged in.

`dnsproxy ui` asks for a link through the admin socket. The link has a code after its `#`, which a browser
sends to nobody; the script of the page exchanges it, once, for two secrets. A request needs both:

    cookie   scripts cannot read it, but a browser sends it to every port of this host, also to those of
             other users
    key      the script keeps it for this port alone

Both end with this process. So they are worth nothing to a program that gets the port afterwards.
"""

from __future__ import annotations

import hmac
import re
from base64 import b64encode
from functools import cache
from hashlib import sha256
from pathlib import Path
from secrets import token_urlsafe
from typing import Final

FILE: Final = Path(__file__).with_name("page.html")
PARTS: Final = Path(__file__).with_name("dashboard")
SCRIPTS: Final = (
    "common.js",
    "steady.js",
    "overview.js",
    "lookups.js",
    "endpoints.js",
    "actions.js",
    "rules.js",
    "search.js",
    "keyboard.js",
    "stream.js",
)
LINK: Final = 600.0  # seconds until a link that nobody used ends
BROWSERS: Final = 32  # logged in at the same time; one more ends the oldest login


class Logins:
    """The link that logs in one browser, and the browsers that are logged in. A new link ends the former."""

    def __init__(self) -> None:
        self._code, self._until = "", 0.0
        self._keys: dict[str, str] = {}  # by cookie

    def invite(self, now: float) -> str:
        """Return the code of a new link."""
        self._code, self._until = token_urlsafe(), now + LINK
        return self._code

    def enter(self, code: str, now: float) -> tuple[str, str] | None:
        """Return the cookie and the key of a browser that has the code; None if it is wrong, used or old."""
        if now >= self._until or not _equal(code, self._code):
            return None
        self._until = 0.0
        if len(self._keys) >= BROWSERS:
            del self._keys[next(iter(self._keys))]
        cookie, key = token_urlsafe(), token_urlsafe()
        self._keys[cookie] = key
        return cookie, key

    def knows(self, cookie: str, key: str) -> bool:
        """Tell whether a cookie and a key belong to one browser that is logged in."""
        return cookie in self._keys and _equal(key, self._keys[cookie])


def _equal(given: str, secret: str) -> bool:
    return hmac.compare_digest(given.encode("utf-8", "surrogateescape"), secret.encode())


@cache
def document() -> tuple[str, dict[str, str]]:
    """Return the page, and headers by which a browser runs its own script and style and nothing else."""
    html = FILE.read_text(encoding="utf-8")
    for tag, parts in ("style", ["style.css"]), ("script", SCRIPTS):
        text = "\n".join((PARTS / part).read_text(encoding="utf-8") for part in parts)
        html = html.replace(f"<{tag}></{tag}>", f"<{tag}>{text}</{tag}>")
    allowed = {tag: _hash(html, tag) for tag in ("script", "style")}
    policy = (
        f"default-src 'none'; script-src {allowed['script']}; style-src {allowed['style']}; img-src data:; "
        "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
        "require-trusted-types-for 'script'; trusted-types 'none'"
    )
    return html, {
        "Content-Security-Policy": policy,
        "Cross-Origin-Opener-Policy": "same-origin",
        "Cross-Origin-Resource-Policy": "same-origin",
        "Referrer-Policy": "no-referrer",
        "X-Content-Type-Options": "nosniff",
        "Cache-Control": "no-cache",
    }


def _hash(html: str, tag: str) -> str:
    """Return the source expression that allows the one element of this tag."""
    (text,) = re.findall(f"<{tag}>(.*?)</{tag}>", html, re.DOTALL)
    return f"'sha256-{b64encode(sha256(text.encode()).digest()).decode()}'"
