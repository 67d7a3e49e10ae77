"""The section "Lists in files" of the manual, with a real daemon."""

import json

import pytest
from helpers.patience import wait_for
from helpers.router import sites

pytestmark = pytest.mark.kernel

ADDRESS, PROXY = "198.51.100.10", "10.1.0.1"
NAMES = "video", "www.video", "ads.video", "x.ads.video", "music", "www.music"
UNUSED = "".join(f"full:n{number}.unused.test\n" for number in range(1_500))
POLICY = """
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: with-lists}
spec:
  endpointSelector: {matchLabels: {app: test}}
  allow:
  - {file: lists/video.txt, ports: [443], subdomains: true}
  deny:
  - {file: lists/ads.txt, subdomains: true}
"""


def test_downloaded_lists_are_applied_shown_and_never_replaced_by_an_error_page():
    with sites.site() as site, site.serve():
        site.nsd({"example.com": "\n".join(f"{name} A {ADDRESS}" for name in NAMES)})
        lists = site.policies / "lists"
        lists.mkdir()

        def download(name, text):
            (lists / "download").write_text(text)
            (lists / "download").rename(lists / name)

        def resolving():
            dig = "dig", "+short", f"@{PROXY}"
            return [name for name in NAMES if site.client.run(*dig, f"{name}.example.com").stdout]

        def said(*arguments):
            result = site.dnsproxy(*arguments, "--config", site.config, check=False)
            return " ".join((result.stdout + result.stderr).split())

        download("video.txt", f"video.example.com\nfull:music.example.com\nkeyword:tube\n{UNUSED}")
        download("ads.txt", "! Title: ads\n*.ads.video.example.com\n")
        site.write(POLICY, firewall={"inside": ["client", "other"]})
        site.start()
        assert resolving() == ["video", "www.video", "music"]
        assert "ads.txt:2" in said("why", "ads.video.example.com", "-e", "client")
        for command in "check", "status":
            assert "1 line is skipped, 'keyword:tube'" in said(command)

        table = said("endpoints", "show", "client")
        assert "lists/video.txt (2 of 1502 lines used)" in table
        assert "lists/ads.txt (1 line)" in table
        assert "unused.test" not in table
        rules = json.loads(said("endpoints", "show", "client", "-o", "json"))["rules"]
        assert len({rule["text"] for rule in rules if rule["text"].endswith(".unused.test")}) == 1_500
        assert "too early to tell for 1500 entries" in said("endpoints", "show", "client", "--unused", "1h")

        download("ads.txt", "[Adblock Plus 2.0]\n||music.example.com^\n")
        wait_for(lambda: resolving() == list(NAMES[:4]), "the new list")
        download("ads.txt", "<html>503</html>\n")
        assert "HTML page" in said("reload")
        assert resolving() == list(NAMES[:4])

        site.stop()
        site.start()  # with the rules that loaded last
        assert resolving() == list(NAMES[:4])


def test_a_list_survives_typing_errors_and_cut_downloads_and_gets_the_exception_that_why_prints():
    with sites.site() as site, site.serve():
        site.nsd(
            {"example.com": "\n".join([*(f"{name} A {ADDRESS}" for name in NAMES), "tv CNAME ads.video"])}
        )
        lists = site.policies / "lists"
        lists.mkdir()
        settings = {"firewall": {"inside": ["client", "other"]}}
        ads = f"||video.example.com^\n@@||www.video.example.com^\nshop.example/ads\n{UNUSED}"

        def download(text):
            (lists / "download").write_text(text)
            (lists / "download").rename(lists / "ads.txt")

        def resolving():
            dig = "dig", "+short", f"@{PROXY}"
            return [name for name in (*NAMES, "tv") if site.client.run(*dig, f"{name}.example.com").stdout]

        def said(*arguments):
            result = site.dnsproxy(*arguments, "--config", site.config, check=False)
            return " ".join((result.stdout + result.stderr).split())

        (lists / "video.txt").write_text("video.example.com\ntv.example.com\ncom")
        download(ads)
        site.write(POLICY, **settings)
        site.start()
        assert resolving() == ["www.video"]
        line = 'except: ["ads.video.example.com"]'
        assert line in said("why", "tv.example.com", "-e", "client")

        download("Forbidden")
        wait_for(lambda: "has lost 1,500 of its 1,501 names" in said("status"), "the finding")
        site.write(POLICY.replace("ads.txt,", f"ads.txt, {line},"), **settings)
        wait_for(lambda: resolving() == ["www.video", "ads.video", "tv"], "the exception")
        said("allow", "music.example.com:443", "-e", "client", "--save")
        assert resolving() == ["www.video", "ads.video", "music", "tv"]

        download("")
        wait_for(lambda: "has lost 1,501 of its 1,501 names" in said("status"), "the empty list")
        assert "as it is" not in said("status")
        assert "is empty" in said("reload")
        assert "is empty" in said("check")
        assert "saved: new.example.com" in said("allow", "new.example.com:443", "-e", "client", "--save")
        assert resolving() == ["www.video", "ads.video", "music", "tv"]

        site.stop()
        download("<html>503</html>\n")
        site.start()  # with the rules that loaded last
        assert resolving() == ["www.video", "ads.video", "music", "tv"]

        download("Forbidden")
        assert "has lost 1,500 of its 1,501 names" in said("reload")
        assert resolving() == [*NAMES[:5], "tv"]
        assert "has lost" not in said("status")
