"""The real daemon answers while the reader of its log, or the directory of users, stands still."""

from __future__ import annotations

import signal
from contextlib import closing

import pytest
from helpers.commands.log_pipe import LogPipe
from helpers.patience import PATIENCE, wait_for
from helpers.router import sites
from helpers.router.local_programs import documents
from helpers.router.unit_site import ALICE_ID, look_up, policies, unit_site
from helpers.users import as_another_user

pytestmark = pytest.mark.kernel

# While the file `stalled` exists, a lookup hangs as it does at a dead directory server.
DIRECTORY = """
import pathlib, pwd, time
from dnsproxy.linux import subuid
folder = pathlib.Path({folder!r})
subuid.FILE = folder / "subuid"
def getpwuid(uid):
    while (folder / "stalled").exists():
        (folder / f"asked-{{uid}}").touch()
        time.sleep(0.02)
    return pwd.struct_passwd((f"remote{{uid}}", "x", uid, uid, "", "/", ""))
pwd.getpwuid = getpwuid
"""


def test_a_stalled_log_stops_no_answer_and_no_handover():
    with sites.site() as site, closing(LogPipe(site.directory / "pipe")) as pipe:

        def assert_answers(number):
            assert look_up(site.client, f"n{number}.open.test", "10.1.0.1") == f"198.51.100.{number}"

        site.nsd({"open.test": sites.numbered(5), "granted.test": "@ A 198.51.100.9"})
        site.write()
        former = pipe.start("run", "--config", site.config, inside=site.router)
        pipe.stall()

        site.admin("POST", "/v1/reload")
        assert_answers(1)
        site.admin("POST", "/v1/grants?name=granted.test&seconds=600&endpoint=client")
        assert look_up(site.client, "granted.test", "10.1.0.1") == "198.51.100.9"
        site.router.run("nft", f"flush set inet dnsproxy {sites.LEARNED}")
        wait_for(lambda: "198.51.100.1" in site.addresses(), "the repair")
        assert_answers(2)
        pipe.read_until("granted.test")

        pipe.stall()
        site.successor()
        site.await_log("ready")
        assert former.wait(PATIENCE) == 0
        assert_answers(3)


def test_a_stalled_directory_of_users_stops_no_answer(tmp_path):
    with unit_site(tmp_path, started=False) as site:
        site.router.run("nft", "table ip mine { set open { type ipv4_addr; }; }")
        entry = {"matchName": "alice.test", "set": "ip#mine#open"}
        (site.policies / "policy.yaml").write_text(policies(alice={"allow": [entry]}))
        (site.directory / "subuid").write_text("remote54400:700000:10\n")
        site.start(patch=DIRECTORY.format(folder=str(site.directory)))
        site.directory.chmod(0o755)
        (site.directory / "admin.sock").chmod(0o666)

        def grant():
            target = "/v1/grants?name=job.test&seconds=600&endpoint=alice"
            as_another_user(
                lambda: sites.ask_admin(site.directory / "admin.sock", "POST", target), user=ALICE_ID
            )
            return site.admin("GET", "/v1/grants")[0]["by"]

        def is_repaired():
            return "198.51.100.13" in site.router.run("nft", "list set ip mine open").stdout

        (site.directory / "stalled").touch()
        # The reload has to wait, because the first rules for a new user need its subordinate IDs.
        (site.policies / "bob.yaml").write_text(documents("a-bob", allow=[], users=[54_400]))
        site.proxy.send_signal(signal.SIGHUP)
        wait_for((site.directory / "asked-54400").exists, "the lookup of the new user")
        assert look_up(site.alice, "alice.test") == "198.51.100.13"
        assert look_up(site.alice, "job.test") == "NXDOMAIN"  # The daemon wants to name the sender.
        assert grant() == f"user {ALICE_ID}"
        assert look_up(site.alice, "job.test") == "198.51.100.12"
        site.router.run("nft", "flush set ip mine open")
        wait_for(is_repaired, "the repair")
        assert look_up(site.web, "web.test") == "198.51.100.11"

        (site.directory / "stalled").unlink()
        wait_for(lambda: "700000" in site.router.run("nft", "list ruleset").stdout, "the new user's IDs")
        assert grant() == f"remote{ALICE_ID}"
