"""Debian's Chromium and Firefox, in the network namespace of a router that runs the proxy."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import socket
from contextlib import contextmanager, suppress

import pytest

from helpers import needs
from helpers.patience import PATIENCE, wait_for

CHROMIUM = shutil.which("chromium")
TAKE_OFFERS = """setInterval(() => document.querySelector("#refresh:not([hidden])")?.click(), 50);"""


def chromium(site):
    """Start a browser that reaches the loopback ports of a site's router."""
    return chromium_behind(site.router.enter(), site.directory)


@contextmanager
def chromium_behind(enter, directory):
    """Start a browser behind a command that enters a network namespace."""
    if CHROMIUM is None:
        pytest.skip("no chromium is installed (Debian: chromium)")
    sync_api = pytest.importorskip("playwright.sync_api")
    starter = directory / "chromium"
    starter.write_text(f'#!/bin/sh\nexec {shlex.join([*enter, CHROMIUM])} "$@"\n')
    starter.chmod(0o755)
    # Even with a temporary profile, Chromium keeps crash reports and certificates in the home folder.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("XDG_")}
    environment["HOME"] = str(directory)
    with sync_api.sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=str(starter), env=environment)
        try:
            yield browser
        finally:
            browser.close()


def log_in(site, browser, **options):
    """Open the page by a link from `dnsproxy ui`; errors of its script fail the test."""
    return open_link(browser, site.dnsproxy("ui", "--config", str(site.config)).stdout.strip(), **options)


def open_link(browser, link, *, refreshes=True, **options):
    """Open the page. With `refreshes`, its user takes each offer of new rows at once."""
    context = browser.new_context(**options)
    if refreshes:
        context.add_init_script(TAKE_OFFERS)
    context.set_default_timeout(PATIENCE * 1000)
    context.faults = []
    context.on("weberror", lambda fault: context.faults.append(str(fault.error)))
    page = context.new_page()
    page.goto(link)
    page.locator("#refused h2").wait_for()  # It is shown once the page has its lists.
    return page


class Marionette:
    """Firefox's own protocol for tests. Playwright drives only a patched Firefox."""

    def __init__(self, stream):
        self._stream = stream
        self._read()  # the greeting
        self.call("NewSession")

    def _read(self):
        length = b""
        while (digit := self._stream.read(1)).isdigit():
            length += digit
        return json.loads(self._stream.read(int(length)))

    def call(self, command, **parameters):
        message = json.dumps([0, 1, f"WebDriver:{command}", parameters])
        self._stream.write(f"{len(message)}:{message}".encode())
        self._stream.flush()
        _, _, error, result = self._read()
        assert error is None, error
        return result

    def wait_for_text(self, selector, text):
        """Return the first element of a selector that shows a text."""

        def find():
            for reference in self.call("FindElements", using="css selector", value=selector):
                (element,) = reference.values()
                if text in self.call("GetElementText", id=element)["value"]:
                    return element
            return None

        return wait_for(find, f"{text!r} in {selector}")

    def click(self, selector, text):
        self.call("ElementClick", id=self.wait_for_text(selector, text))


@contextmanager
def firefox(site):
    """Start Firefox in a site's router, and open the page by a link from `dnsproxy ui`."""
    needs.programs("firefox-esr")
    profile = site.directory / "firefox"
    profile.mkdir()
    # Its own lookups would be traffic for the daemon.
    (profile / "user.js").write_text('user_pref("network.dns.disabled", true);\n')
    command = shutil.which("firefox-esr"), "--headless", "--marionette", "--profile", str(profile)
    process = site.router.popen("env", "-i", f"HOME={profile}", *command, log=profile / "log")

    def connect():
        with suppress(ConnectionRefusedError):
            return site.router.call(lambda: socket.create_connection(("127.0.0.1", 2828), PATIENCE))

    try:
        with wait_for(connect, "Firefox") as sock, sock.makefile("rwb") as stream:
            browser = Marionette(stream)
            browser.call("Navigate", url=site.dnsproxy("ui", "--config", str(site.config)).stdout.strip())
            browser.call("ExecuteScript", script=TAKE_OFFERS, args=[])
            yield browser
    finally:
        process.terminate()
        process.wait(PATIENCE)
