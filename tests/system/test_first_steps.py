"""The README's commands and the kernel tests on a new Debian 13: `make test-release PARTS=first-steps`.

It has only git, make and Python. The commands install packages, so they share this machine's network and
trust its certificate authorities.
"""

import shutil
from contextlib import contextmanager

import pytest
from system.box import run
from system.cache import WITH_MIRROR, debian
from system.systemd import TREE

from dnsproxy import __version__

pytestmark = pytest.mark.release

AUTHORITIES = "/etc/ssl/certs/ca-certificates.crt"
# The kernel refuses user namespaces in a chroot, and `exec` needs one.
ENTER = """
    mount --bind "$0" "$0"; cd "$0"
    mount -t proc proc proc; mount --rbind /dev dev; mount --rbind /sys sys
    pivot_root . mnt; umount --lazy /mnt; cd "/root/my clone"
    exec env -i HOME=/root PATH=/usr/sbin:/usr/bin SSL_CERT_FILE=/root/ca.crt PIP_CERT=/root/ca.crt "$@"
"""
# These are the capabilities that Docker gives to root by default.
CONTAINER = (
    "-all,+chown,+dac_override,+fowner,+fsetid,+kill,+setgid,+setuid,+setpcap,+net_bind_service,+net_raw,"
    "+sys_chroot,+mknod,+audit_write,+setfcap"
)
ENABLED_SERVICES = "find /etc/systemd /etc/rc?.d -type l -not -name 'K*' | sort"


@contextmanager
def new_machine(root):
    """Yield a function that runs a script in a clone on a new Debian 13."""
    run("cp", "--archive", debian("trixie", "git", "make", "python3"), root)
    shutil.copy(AUTHORITIES, root / "root/ca.crt")
    clone = root / "root/my clone"
    clone.mkdir()
    copy = 'git ls-files -z --cached --others --exclude-standard | xargs -0 cp -a --parents -t "$0"'
    run("sh", "-c", copy, clone, cwd=TREE)

    def run_script(script, timeout=1500):
        # With `exit`, the shell stays process 1 and reaps orphans.
        command = "bash", "-ec", f"exec 2>&1\n{script}\nexit"
        output = run(*WITH_MIRROR, "sh", "-ec", ENTER, root, *command, timeout=timeout).stdout
        print(output)
        return output

    try:
        yield run_script
    finally:
        shutil.rmtree(root)


@pytest.fixture(scope="module")
def shell(tmp_path_factory):
    with new_machine(tmp_path_factory.mktemp("first-steps") / "root") as run_script:
        before = run_script(ENABLED_SERVICES)
        yield run_script
        assert run_script(ENABLED_SERVICES) == before


def test_make_run_answers(shell):
    ask = "import dns.resolver; print(dns.resolver.resolve_at('127.0.0.1', 'www.demo.test', port=5300)[0])"
    output = shell(f"""
        touch /root/log; make run >/root/log 2>&1 &
        until grep -qw ready /root/log; do
            kill -0 $! || {{ cat /root/log; exit 1; }}
            sleep 0.2
        done
        .venv/bin/python -c "{ask}"
    """)
    assert output == "198.51.100.10\n"


def test_make_test_passes_and_says_what_it_installs(shell):
    output = shell("make test")
    assert "nftables" in output.splitlines()[0]
    skipped = [line for line in output.splitlines() if line.startswith("SKIPPED")]
    assert [line for line in skipped if "namespace" in line or " nft" in line] == []


def test_make_test_passes_as_root_of_a_container(shell):
    """The tests cannot isolate themselves here, so they meet the machine's resolver and its lack of IPv6."""
    script = f"sysctl -w net.ipv6.conf.all.disable_ipv6=1; setpriv --bounding-set={CONTAINER} make test"
    # The first two commands need the network.
    output = shell(f"tools/parts test; make lint; tools/beside-resolver sh -ec '{script}'")
    assert "cannot create namespaces" in output
    assert "cannot use the address ::1" in output


@pytest.mark.timeout(3700)
def test_make_test_kernel_passes(tmp_path):
    """This Debian has a newer nft, and newer programs around us, than the one of the gate."""
    # It needs a machine of its own, because those programs bring systemd, which enables some units.
    with new_machine(tmp_path / "root") as shell:
        output = shell("DNSPROXY_KERNEL_TESTS=required make test-kernel", timeout=3600)
    assert " passed" in output.splitlines()[-1]


def test_make_deb_gives_a_package_that_installs(shell):
    shell("make deb; apt-get install --yes ./dist/dnsproxy-egress_*.deb")
    assert __version__ in shell("dnsproxy exec -- dnsproxy version")
