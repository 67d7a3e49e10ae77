"""The sidecar of docs/kubernetes.md, word for word, on two real nodes without the agent."""

import re
import time

import pytest
import yaml
from helpers.guides.guide_end import assert_ends_well
from helpers.guides.sets_guide import blocks
from system.box import wait_for
from system.cluster import GUIDE_SITES, SITES
from system.image import IMAGE, busybox_image
from system.pods import BAD, NODES, TREE, cluster_with_pods, wrong

from dnsproxy import __version__

GUIDE = TREE / "docs/kubernetes.md"
ALLOWED = GUIDE_SITES["example.com"][0]
IN_GUIDE = "cd /run/guide"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with cluster_with_pods(tmp_path_factory.mktemp("cluster")) as cluster:
        cluster.load(busybox_image("busybox:1"))
        images = "ctr -n k8s.io images"
        for node in cluster.nodes.values():
            node.sh(f"{images} tag $({images} ls -q | grep {IMAGE}) localhost/dnsproxy:{__version__}")
        cluster.box.sh(f"mkdir /run/guide; {IN_GUIDE}; ln -s {TREE}/config")
        steps = blocks("Start the sidecar", "sh", GUIDE)
        cluster.resolv_conf, cluster.said = (follow(cluster, each) for each in steps)
        yield cluster


@pytest.fixture(autouse=True)
def logs(cluster):
    yield
    print(cluster.kubectl("logs", "-l", "app=app", "--all-containers", "--tail=30", "--prefix", check=False))


def follow(cluster, block):
    """Run each command once, and return their output. Only those may fail whose comment says so."""
    output = ""
    for line in block.splitlines():
        done = cluster.box.run("bash", "-c", f"{IN_GUIDE}; {line}", check=False, timeout=200)
        print(line, done.stdout, done.stderr, sep="\n")
        assert done.returncode == (1 if "# fails" in line else 0)
        output += done.stdout
    return output


def in_workload(cluster, script):
    return cluster.kubectl("exec", "deploy/app", "--", "sh", "-c", script)


def in_sidecar(cluster, *arguments):
    return cluster.kubectl("exec", "deploy/app", "-c", "dnsproxy", "--", "dnsproxy", *arguments, check=False)


def connects(cluster, host, port=80):
    return in_workload(cluster, f"nc -w 3 {host} {port} -e true; echo $?") == "0\n"


def the_pod(cluster):
    (pod,) = cluster.get("pods", "-l", "app=app")["items"]
    return pod


def documents(cluster):
    return yaml.safe_load_all(cluster.box.sh(f"{IN_GUIDE}; cat app.yaml"))


def test_the_guide_finds_the_values_of_the_manifest_and_ends_well(cluster):
    files, _ = documents(cluster)
    (server,) = yaml.safe_load(files["data"]["dnsproxy.yaml"])["upstream"]["servers"]
    own = in_workload(cluster, "cat /etc/resolv.conf")
    assert re.findall("nameserver (.*)", own) == ["127.0.0.1"]
    assert own.replace("127.0.0.1", server) in cluster.resolv_conf
    assert "example.org is denied" in cluster.said
    log = cluster.kubectl("logs", "deploy/app", "-c", "dnsproxy")
    assert_ends_well(
        "kubernetes.md", lambda *words: in_sidecar(cluster, *words), log, ["refused for the first time"]
    )


def test_only_this_pod_is_restricted(cluster):
    for address in (*SITES["bad.example"], *cluster.addresses["web-n1"], *cluster.addresses["web-n2"]):
        assert not connects(cluster, address)
    assert f"CapBnd:\t{0:016}" in in_workload(cluster, "cat /proc/1/status")
    for name in NODES:
        assert not wrong(cluster, "free", name, "bad.example:80 bad:80 web.shop:8080 web:80", "")
        assert not re.search("dnsproxy|allowlist", cluster.nodes[name].sh("nft list tables"))
    assert cluster.get("crds")["items"] == []


def test_the_advice_suits_a_service_and_a_config_map(cluster):
    assert not connects(cluster, "web.shop", 8080)
    assert "web.shop.svc.cluster.local, with `cidrs`" in in_sidecar(cluster, "why", "web.shop")
    assert "for now: " in cluster.said
    assert "--save" not in cluster.said
    entry = '- \\"example.org:443\\"'
    wait_for(lambda: entry in cluster.kubectl("logs", "deploy/app", "-c", "dnsproxy"), "the notice")


def test_a_grant_opens_only_its_port_and_its_connection_ends_with_it(cluster):
    cluster.box.start("granted-echo", "busybox", "nc", "-ll", "-p", "8", "-e", "cat")
    in_sidecar(cluster, "allow", "example.org:8", "--for", "10s")
    assert not connects(cluster, "example.org", 80)
    talk = "for i in $(seq 400); do echo hello; sleep 0.1; done | nc example.org 8 | wc -l"
    started = time.monotonic()
    assert int(in_workload(cluster, talk)) > 0
    assert time.monotonic() - started < 35, "the connection has stalled, or has gone on"


def test_a_killed_sidecar_loses_no_connection_or_address_and_opens_nothing(cluster):
    def sidecar():
        return the_pod(cluster)["status"]["initContainerStatuses"][1]

    def wait_for_traffic():
        def counts():
            return [len(in_workload(cluster, f"cat /tmp/{name} || true")) for name in ("echoes", "rounds")]

        before = counts()
        wait_for(lambda: all(new > old + 20 for old, new in zip(before, counts(), strict=True)), "traffic")

    # The Service has no open connection, which would keep its address even if the state were lost.
    service = cluster.get("-n", "shop", "service/db")["spec"]["clusterIP"]
    assert connects(cluster, "db.shop", 8080)
    assert connects(cluster, "example.com")
    cluster.box.start("echo", "busybox", "nc", "-ll", "-p", "7", "-e", "cat")
    loop = "for i in $(seq 3000); do test -e /tmp/end && break; echo; sleep 0.1"
    script = f"""
        {loop}; done | nc {ALLOWED} 7 >/tmp/echoes &
        {loop}
            nc -w 3 {BAD} 80 -e true 2>/dev/null && echo forbidden >&2
            nc -w 3 {ALLOWED} 80 -e true || echo lost >&2
        done >/tmp/rounds 2>/tmp/errors
    """
    cluster.box.start("traffic", "kubectl", "exec", "deploy/app", "--", "sh", "-c", script)
    wait_for_traffic()
    node, container = the_pod(cluster)["spec"]["nodeName"], sidecar()["containerID"].partition("//")[2]
    cluster.nodes[node].run("ctr", "-n", "k8s.io", "tasks", "kill", "--signal=KILL", container)
    wait_for(lambda: (status := sidecar())["restartCount"] == 1 and status["started"], "the next sidecar")
    wait_for_traffic()
    assert in_workload(cluster, "touch /tmp/end; cat /tmp/errors") == ""
    assert connects(cluster, service, 8080)
    # The set alone would hide a lost state for a while.
    assert service in in_sidecar(cluster, "cache", "list", "--source=lookup")
    assert connects(cluster, "example.com")


def test_edits_apply_without_a_restart_and_a_job_is_restricted_from_its_first_request(cluster):
    targets = ("example.org", 80), ("$KUBERNETES_SERVICE_HOST", 443)
    before = the_pod(cluster)["status"]["initContainerStatuses"]
    assert not any(connects(cluster, *target) for target in targets)
    for block in blocks("Change the names", "sh", GUIDE):
        follow(cluster, block)
    wait_for(lambda: all(connects(cluster, *target) for target in targets), "the new names")
    assert the_pod(cluster)["status"]["initContainerStatuses"] == before

    assert "db.shop.svc.cluster.local" in in_sidecar(cluster, "why", "db.shop:8080").splitlines()[0]

    attempts = {f"{BAD} 80": 1, "example.com 80": 0, "db.shop 8080": 0, "$KUBERNETES_SERVICE_HOST 443": 0}
    script = "".join(
        f"(nc -w 5 {target} -e true 2>/dev/null; test $? = {code} || echo wrong: {target}) & "
        for target, code in attempts.items()
    )
    _, deployment = documents(cluster)
    spec = deployment["spec"]["template"]["spec"]
    spec["containers"][0]["command"] = ["sh", "-c", f"{script} wait; echo done"]
    for node in NODES:
        job = {"backoffLimit": 0, "template": {"spec": spec | {"restartPolicy": "Never", "nodeName": node}}}
        cluster.apply({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": node}, "spec": job})
    cluster.kubectl("wait", "--for=condition=Complete", "jobs", "--all", "--timeout=180s", timeout=400)
    assert [cluster.kubectl("logs", f"job/{node}") for node in NODES] == ["done\n"] * 2
    for pod in cluster.get("pods", "-l", "job-name")["items"]:
        assert pod["status"]["initContainerStatuses"][1]["state"]["terminated"]["exitCode"] == 0
