"""Containers with musl, which asks all DNS servers at once, find each other after `init docker`."""

import json
import re

from system.box import require, wait_for
from system.containers import Host
from system.internet import DNS

DNS6 = "fd01::53"
FAILED_LOOKUPS = """
#include <netdb.h>
#include <stdio.h>
int main(void) {
    int failed = 0;
    for (int i = 0; i < 200; i++) failed += !gethostbyname("peer");
    printf("%d", failed);
}
"""


def failed_lookups(host):
    host.box.sh("docker ps -aq | xargs -r docker rm -f")
    host.serve("peer", "--network=dual")
    label = f"--label=dnsproxy.allow=good.example:80 [{DNS6}]:80"
    host.serve("app", "--network=dual", label, "--volume=/run/lookups:/lookups")
    wait_for(lambda: host.fetch("app", "good.example", f"[{DNS6}]") == ["ok", "ok"], "IPv4 and IPv6", 30)
    return int(host.engine("exec", "app", "/lookups"))


def test_doctor_names_the_servers_of_0_8_0_where_they_do_harm_and_init_writes_the_cure(box):
    require("musl-gcc")
    box.write("/run/lookups.c", FAILED_LOOKUPS)
    box.sh("musl-gcc -static -o /run/lookups /run/lookups.c")
    released = {"dns": [DNS, DNS6]}
    host = Host(box, "docker", filtered=False, engine=released, settings={"docker": released})
    box.sh(f"ip address add {DNS6} dev lo; busybox httpd -h /run/www")
    host.engine("network", "create", "--ipv6", "--subnet=fd02::/64", "dual")
    is_old = int(host.engine("version", "--format={{.Server.Version}}").partition(".")[0]) < 26

    before = box.run("dnsproxy", "doctor", check=False)
    assert (f'set "dns": ["{DNS}"]' in " ".join(before.stdout.split())) == is_old
    if is_old:  # Docker's resolver and the proxy race for each lookup.
        print("failed lookups:", wait_for(lambda: failed_lookups(host), "a failed lookup", 60))

    box.write("/etc/docker/daemon.json", "{}")
    box.write("/etc/resolv.conf", f"nameserver {DNS}\nnameserver {DNS6}\n")
    written = re.search(r'\{"dns": .*?\}', host.dnsproxy("init", "docker", "--root", "/run/trial"))[0]
    assert json.loads(written) == ({"dns": [DNS]} if is_old else released)
    box.stop("dnsproxy")
    box.sh("docker ps -aq | xargs -r docker rm -f")
    box.stop("dockerd")
    box.write("/etc/docker/daemon.json", written)
    box.write("/etc/dnsproxy/dnsproxy.yaml", json.dumps(host.settings | {"docker": json.loads(written)}))
    host.engine.start()
    host.start_daemon()

    after = box.run("dnsproxy", "doctor", check=False)
    assert "musl" not in after.stdout
    assert before.returncode == after.returncode == 0, after.stdout
    assert failed_lookups(host) == 0
