"""After `init router --now`, a new device is restricted by clicks alone, within the rights of the service."""

import pytest
from helpers.router.browser import chromium_behind, open_link
from system.box import Box, wait_for
from system.services import GATEWAY, UNITS, WAN
from system.systemd import DNSPROXY, Machine

HOSTS = "video", "ads", "mqtt"
VIDEO, ADS, MQTT = "video.example.com:80", "ads.example.com:80", "mqtt.example.com:8883"


class Router(Machine):
    """A router with a television behind it. The box plays the internet."""

    def __init__(self, box):
        super().__init__(box, ("wan", "lan"), self._plug_in)
        box.sh("ip netns add tv; ip route add local 93.184.216.0/24 dev lo")
        box.write("/etc/netns/tv/resolv.conf", f"nameserver {GATEWAY}\n")
        box.write("/run/www/index.html", "ok\n")
        for port in 80, 8883:
            box.start(f"web{port}", "busybox", "httpd", "-f", "-p", port, "-h", "/run/www")
        records = (f"--host-record={host}.example.com,93.184.216.{at}" for at, host in enumerate(HOSTS, 1))
        options = "-kRh", "--pid-file", "--conf-file=/dev/null", "--local-ttl=300", "--local=/#/"
        box.start("dns", "dnsmasq", *options, *records)
        self.network("wan", f"Address={WAN}/24", f"Gateway={GATEWAY}", f"DNS={GATEWAY}")
        self.network("lan", "Address=192.168.1.1/24", "IPForward=yes", "LinkLocalAddressing=no")
        self.offline("sh", "-ec", f"rm {UNITS}/dnsproxy*; ln -s {DNSPROXY} /usr/local/bin")

    def _plug_in(self):
        self._box.sh(f"""
            ip link set wan up; ip address add {GATEWAY}/24 dev wan; ip route add 192.168.1.0/24 via {WAN}
            ip link set lan netns tv; ip -n tv link set lan up
            ip -n tv address add 192.168.1.20/24 dev lan; ip -n tv route add default via 192.168.1.1
        """)

    def reached(self, *targets):
        curl = "ip", "netns", "exec", "tv", "curl", "--silent", "--noproxy", "*", "--max-time", "10"
        return [target for target in targets if self._box.succeeds(*curl, target)]

    def browser(self):
        pid = self._box.sh("pid=$(cat /run/box-machine.pid); cat /proc/$pid/task/$pid/children").strip()
        return chromium_behind([*self._box.enter, "nsenter", "--net", "--target", pid], self._box.directory)

    def log_in(self, browser):
        return open_link(browser, self.run(DNSPROXY, "ui").stdout.strip())


def click(place, name):
    place.get_by_role("button", name=name, exact=True).click()


def test_a_device_is_restricted_by_clicks_alone(tmp_path):
    with Box(tmp_path / "box") as box:
        router = Router(box)
        router.boot()
        router.sh("dnsproxy init router --now")
        assert router.reached(VIDEO) == [VIDEO]
        with router.browser() as browser:
            page = router.log_in(browser)
            click(page.locator("#clients li").filter(has_text="192.168.1.20"), "Make an endpoint")
            page.get_by_label("Name of the endpoint").fill("tv")
            page.get_by_text("dnsproxy learn tv").wait_for()
            click(page, "Save")
            page.get_by_role("dialog").wait_for(state="hidden")
            assert router.reached(VIDEO, ADS) == [VIDEO, ADS]
            wait_for(lambda: router.sh("dnsproxy learn tv").count(":80/TCP") == 2, "the kernel's reports")

            click(page.locator("#audited li").filter(has_text="tv"), "Review")
            page.get_by_label("ads.example.com").uncheck()
            click(page, "Enforce")
            page.get_by_role("cell", name="video.example.com").first.wait_for()
            click(page, "Close")
            page.mouse.move(0, 0)
            assert router.reached(VIDEO, ADS, MQTT, "93.184.216.2") == [VIDEO]

            click(page.locator("#refused li").filter(has_text="mqtt.example.com"), "Make a rule")
            page.get_by_label("443 is a guess").fill("8883/mqtt")
            page.get_by_text("A port is a number").wait_for()
            page.get_by_label("443 is a guess").fill("8883")
            click(page, "Save")
            page.get_by_role("dialog").wait_for(state="hidden")
            assert router.reached(MQTT, "mqtt.example.com:80") == [MQTT]
            assert page.context.faults == []
            router.assert_ends_well("operations.md")

            router.sh("systemctl restart dnsproxy")
            assert router.reached(VIDEO, ADS, MQTT) == [VIDEO, MQTT]
            # The service can still change a file that root has written to.
            assert "saved_default_tv.yaml" in router.sh("dnsproxy allow 93.184.216.9:80 -e tv --save")
            page = router.log_in(browser)
            page.get_by_label("Find").fill("ads.ex")
            page.locator("#askers li").filter(has_text="tv").filter(has_text="refused").wait_for()
            page.get_by_label("Find").fill("")
            click(page.locator("#endpoints"), "tv")
            click(page.get_by_role("row").filter(has_text="8883"), "Remove")
            click(page, "Remove")
            page.get_by_role("table").wait_for()
            assert router.reached(VIDEO, ADS, MQTT) == [VIDEO]
            assert page.context.faults == []

        router.sh("dnsproxy learn tv --apply; systemctl restart dnsproxy")
        assert router.reached(VIDEO, ADS, MQTT) == [VIDEO]

        assert "still denies" not in router.sh("dnsproxy init router --undo")
        assert router.reached(VIDEO, ADS, MQTT) == [VIDEO, ADS, MQTT]


@pytest.mark.long
def test_a_grant_a_rule_a_timed_audit_and_a_deletion_need_no_write_to_etc(tmp_path):
    with Box(tmp_path / "box") as box:
        router = Router(box)
        router.boot()
        router.sh("dnsproxy init router --now")
        files_of_root = router.sh("ls -lR /etc/dnsproxy")
        assert router.reached(VIDEO) == [VIDEO]
        with router.browser() as browser:
            page = router.log_in(browser)
            dialog = page.get_by_role("dialog")

            def enforce_review():
                click(page.locator("#audited"), "Review")
                click(page, "Enforce")
                page.get_by_text("Its policy allows only").wait_for()
                click(page, "Close")
                page.mouse.move(0, 0)

            click(page.locator("#clients li").filter(has_text="192.168.1.20"), "Make an endpoint")
            page.get_by_label("Name of the endpoint").fill("tv")
            page.keyboard.press("Enter")
            dialog.wait_for(state="hidden")
            assert router.reached(VIDEO) == [VIDEO]
            wait_for(lambda: ":80/TCP" in router.sh("dnsproxy learn tv"), "the kernel's report")
            enforce_review()

            other_port = "video.example.com:8883"
            assert router.reached(VIDEO, other_port, MQTT) == [VIDEO]
            click(page.locator("#refused li").filter(has_text=other_port), "Allow 10 min")
            click(page.locator("#grants"), "Make a rule")
            assert router.reached(other_port) == [other_port]
            click(page, "Save")
            dialog.wait_for(state="hidden")
            click(page.locator("#grants"), "Revoke")
            page.locator("#grants").wait_for(state="hidden")
            assert router.reached(other_port, MQTT) == [other_port]
            assert other_port in router.sh("cat /var/lib/dnsproxy/saved.d/saved_default_tv.yaml")

            click(page.locator("#endpoints"), "tv")
            click(page, "Audit 30 min")
            dialog.wait_for(state="hidden")
            assert router.reached(MQTT) == [MQTT]
            wait_for(lambda: MQTT in router.sh("dnsproxy learn tv"), "the kernel's report")
            enforce_review()
            assert router.reached(MQTT, "mqtt.example.com:80", ADS) == [MQTT]

            click(page.locator("#endpoints"), "tv")
            click(page, "Delete endpoint")
            click(page, "Delete")
            dialog.wait_for(state="hidden")
            assert router.reached(ADS) == [ADS]
            assert page.context.faults == []
        assert not router.sh("ls /var/lib/dnsproxy/saved.d").strip()
        assert router.sh("ls -lR /etc/dnsproxy") == files_of_root
