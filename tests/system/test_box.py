"""The box keeps real programs away from the machine that runs the tests."""

from pathlib import Path

from helpers.router.firewall_world import control_group
from system.box import Box, wait_for


def test_a_box_has_no_link_and_changes_no_file_or_setting_of_the_host(box):
    box.write("/etc/dnsproxy-box-test", "inside")
    assert box.sh("cat /etc/dnsproxy-box-test") == "inside"
    assert not Path("/etc/dnsproxy-box-test").exists()
    assert box.sh("ip route; ip -brief link show up | cut -d' ' -f1") == "lo\n"
    assert not box.succeeds("test", "-w", "/proc/sys/vm/overcommit_memory")
    assert box.succeeds("test", "-w", "/proc/sys/net/ipv4/ip_forward")


def test_programs_end_with_their_box_also_in_a_nested_one(box, tmp_path):
    with Box(tmp_path / "inner", parent=box) as inner:
        process = inner.start("sleeper", "sh", "-c", "hostname; exec sleep 600")
        wait_for(lambda: inner.log("sleeper") == "inner\n", "the program")
    assert process.poll() is not None
    assert "sleep" not in box.sh("cat /proc/[0-9]*/comm")
    assert box.sh("find /sys/fs/cgroup -name 'box-*'") == ""


def test_a_box_sees_no_cgroups_that_another_test_has_mounted(tmp_path):
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    with control_group(elsewhere), Box(tmp_path / "outer") as outer, Box(tmp_path / "inner", outer) as inner:
        assert str(elsewhere) not in inner.sh("findmnt -t cgroup2")
