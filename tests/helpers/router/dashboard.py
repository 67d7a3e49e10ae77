"""The dashboard of a router with two devices, for tests that judge by what these devices then reach."""

from __future__ import annotations

from contextlib import contextmanager

import yaml

from helpers.router.browser import chromium, log_in
from helpers.router.home import connects, document
from helpers.router.sites import ENDPOINTS, POLICY, site

WWW, OTHER, CDN, PRIVATE = "198.51.100.1", "198.51.100.2", "198.51.100.3", "192.168.77.7"
ZONES = {
    "open.test": f"* A {WWW}",
    "shut.test": f"* A {OTHER}\nnas A {PRIVATE}\nshop CNAME cdn\ncdn A {CDN}",
}
LEASES = "0 * 10.1.0.5 kitchen *\n"
PHONE = {"viewport": {"width": 390, "height": 844}, "has_touch": True, "is_mobile": True}
DESKTOP = {"viewport": {"width": 1280, "height": 800}}
GUESTS = document("Endpoint", "guests", addresses=["10.1.0.0/24"])
PLACES = """buttons => buttons.map(button => {
  const {x, y} = button.getBoundingClientRect();
  return [button.closest("li").dataset.key, button.textContent, x, y];
})"""


def policy(name="rules", app="test", **spec):
    return document("EgressPolicy", name, endpointSelector={"matchLabels": {"app": app}}, **spec)


AUDIT = policy(mode="audit", allow=[])


class Dashboard:
    """A router without `policy.saved`, as in the demo. Each test gets a new daemon and a new tab."""

    def __init__(self, made, browser):
        self.site, self.browser, self.page = made, browser, None

    def start(self, rules=POLICY, endpoints=ENDPOINTS, leases=LEASES, **settings):
        base = {"firewall": {"inside": ["client", "other"]}, "state": {"directory": None}}
        (self.site.directory / "leases").write_text(leases)
        self.site.write(rules, admin={"leases": ["leases"]}, **base | settings)
        (self.site.policies / "endpoints.yaml").write_text(endpoints or "# There are only short files.\n")
        self.site.log = self.site.directory / f"dnsproxy-{len(self.site.router.processes)}.log"
        self.site.start()

    def open(self, screen=PHONE, *, refreshes=True):
        self.page = log_in(self.site, self.browser, refreshes=refreshes, **screen)
        return self.page

    def stop(self):
        if self.page:
            self.page.context.close()
        if self.site.proxy.poll() is None:
            self.site.stop()
        self.site.router.run("nft", "flush", "ruleset")
        for file in self.site.policies.iterdir():
            file.unlink()

    def ask(self, *names, device=None):
        """Return the addresses that the client, or another device, gets for some names."""
        dig = "dig", "@10.1.0.1", "+short", "+tries=1", "+time=10"
        words = (device or self.site.client).run(*dig, *names).stdout
        return [word for word in words.split() if not word.endswith(".")]

    def reaches(self, name, port=443, *, device=None):
        device = device or self.site.client
        return any(connects(device, address, port) for address in self.ask(name, device=device))

    def who_reaches(self, name, port=443):
        """Return which of the devices `client` and `other` can resolve a name, and connect to it."""
        devices = self.site.client, self.site.other
        return [device.name for device in devices if self.reaches(name, port, device=device)]

    def edit(self, file, text):
        """Change a policy file as root would."""
        (self.site.policies / file).write_text(text)
        self.site.admin("POST", "/v1/reload")

    def refresh(self):
        """Take the page's offer of new rows, once it has the daemon's present lists."""
        self.requests_so_far()
        self.page.locator("#refresh").click()

    def saved(self, kind):
        """Return the entries of `allow` in the one file of a kind."""
        (file,) = self.site.policies.glob(f"{kind}_*")
        return yaml.safe_load(file.read_text())["spec"]["allow"]

    def granted(self):
        return [grant["name"] for grant in self.site.admin("GET", "/v1/grants")]

    def row(self, section, text):
        return self.page.locator(f"#{section} li").filter(has_text=text)

    def button(self, section, text, label):
        return self.row(section, text).get_by_role("button", name=label)

    def act(self, *labels):
        for label in labels:
            self.page.locator("#dialog").get_by_role("button", name=label, exact=True).click()

    def act_and_close(self, *labels):
        self.act(*labels)
        self.page.locator("#dialog").wait_for(state="hidden")

    def enforce(self):
        self.act("Enforce")
        self.page.get_by_text("Its policy allows only").wait_for()

    def requests_so_far(self):
        """Wait until the daemon has handled what the page has sent."""
        self.page.evaluate("getLists().then(share)")


@contextmanager
def router_with_browser():
    """Yield the arguments of `Dashboard`, which the tests of a file can share."""
    with site() as made, chromium(made) as browser:
        made.nsd(ZONES)
        made.router.route(f"{PRIVATE}/32", "192.0.2.53")
        made.world.run("ip", "route", "add", "local", PRIVATE, "dev", "lo")
        with made.serve(), made.serve(8883):
            yield made, browser


@contextmanager
def dashboard(made, browser):
    """Yield a dashboard for one test. An error of the page's script fails that test."""
    board = Dashboard(made, browser)
    try:
        yield board
        faults = board.page.context.faults if board.page else []
    finally:
        board.stop()
    assert faults == []


def middle(locator):
    box = locator.bounding_box()
    return box["x"] + box["width"] / 2, box["y"] + box["height"] / 2


def places(page):
    """Return where each button of a row is on the screen."""
    return page.locator("main [data-do]").evaluate_all(PLACES)
