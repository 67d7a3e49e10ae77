"""Verdicts, reports and failures of the agent."""

import json
import os
import re
from datetime import UTC, datetime

import pytest
from system.api_proxy import ApiProxy
from system.box import wait_for
from system.cluster import BUSYBOX, INTERNET_DNS, SERVER
from system.pods import (
    BAD,
    DB,
    GOOD,
    NODES,
    TREE,
    Traffic,
    ask_agent,
    assert_guide_ends_well,
    expect,
    install,
    job_results,
    kill_agents,
    pod,
    policy,
    service,
    start_jobs,
    statuses,
    to,
)

PEERS = {
    "names": (
        to(
            "toFQDNs: [{matchName: good.example}, {matchName: intranet.example},"
            " {matchPattern: '**.cluster.local'}]",
            80,
        ),
        "good.example:80 good:80 intranet.example:80 intranet:80",
        "good:81 bad.example:80 bad:80 db:80",
    ),
    "pods": (to(f"toEndpoints: [{DB}]", 80), "db:80 db.shop:8080", "db:81 db.shop:8081 web:80 web.shop:8080"),
    "labels that Cilium adds": (
        to("""toEndpoints: [{}, {matchLabels: {io.cilium.k8s.namespace.labels.team: sales,
              io.cilium.k8s.policy.serviceaccount: web, io.cilium.k8s.policy.cluster: default}}]"""),
        "web:80 web:81",
        "db:80",
    ),
    "named ports": (to(f"toEndpoints: [{DB}]", "http"), "db:80 db.shop:8080", "db:81 web:80"),
    "kube-apiserver": (
        to("toEntities: [kube-apiserver]", 6443),
        f"10.96.0.1:443 {SERVER}:6443",
        f"{SERVER}:80 there:80",
    ),
    "remote-node": (to("toEntities: [remote-node]"), "there:80", "here:80 good:80"),
    "host": (to("toEntities: [host]"), "here:80", "there:80"),
    "Services": (
        to("toServices: [{k8sService: {serviceName: db, namespace: shop}}]", 8080),
        "db.shop:8080",
        "db.shop:8081 web.shop:8080",
    ),
    "backends": (
        to("toServices: [{k8sService: {serviceName: web, namespace: shop}}]"),
        "web:80 web.shop:8081",
        "db:80",
    ),
    "cluster": (
        "egress: [{toEntities: [cluster]}]",
        "db:80 web.shop:8080 here:80 there:80 10.96.0.1:443",
        "good:80",
    ),
    "world": (
        to("toEntities: [world]"),
        "bad:80 intranet:80 10.96.0.1:443",  # this API server is no node
        "db:80 db.shop:8080 here:80 there:80",
    ),
    "CIDR groups": (to("toCIDRSet: [{cidrGroupRef: partners}]"), "good:80", "bad:80 db:80"),
    "toCIDR": (to("toCIDR: [0.0.0.0/0, '::/0']"), "bad:80", "db:80 db.shop:8080 here:80 there:80"),
    "icmps": (to(f"toEndpoints: [{DB}], icmps: [{{fields: [{{type: 8}}]}}]"), "ping:db", "ping:web db:80"),
    "denials": (
        f"egress: [{{toEntities: [all]}}], egressDeny: [{{toEndpoints: [{DB}]}}]",
        "web:80",
        "db:80 db.shop:8080",
    ),
    "other DNS servers": (
        to(f"toCIDR: [{INTERNET_DNS}/32]", 53).replace('"*"', "good.example"),
        f"dns:bad.example@{INTERNET_DNS} dns:good.example@10.96.0.10",
        "dns:bad.example@10.96.0.10 dns:bad.example@coredns",
    ),
}
EVERYTHING = " ".join(
    sorted({target for _, *targets in PEERS.values() for target in " ".join(targets).split()})
)


def test_without_a_policy_there_is_no_rule(cluster):
    for node in cluster.nodes.values():
        tables = "nft list table inet dnsproxy; nft list table bridge dnsproxy || true"
        wait_for(lambda node=node, tables=tables: "chain" not in node.sh(tables), "the rules to go")
    expect(cluster, EVERYTHING)
    assert "dnsproxy_sets_state" in cluster.box.sh("curl -sf http://192.168.50.11:9353/metrics")


def test_why_knows_the_pods_behind_a_service_without_a_connection(cluster):
    cluster.apply(
        service("db") | {"metadata": {"name": "unused", "namespace": "shop"}},
        policy("client", PEERS["pods"][0]),
    )
    expect(cluster, "db:80", "db:81")
    codes = [
        ask_agent(cluster, "client-n1", "why", f"unused.shop.svc:{port}").returncode for port in (8080, 8081)
    ]
    assert codes == [0, 1]


@pytest.mark.parametrize("kind", PEERS)
def test_a_kind_of_peer(cluster, kind):
    rules, passing, refused = PEERS[kind]
    networks = {"externalCIDRs": [f"{GOOD}/32", "2001:db8::1/128", "10.244.0.0/16"]}
    group = {
        "apiVersion": "cilium.io/v2",
        "kind": "CiliumCIDRGroup",
        "metadata": {"name": "partners"},
        "spec": networks,
    }
    cluster.apply(group, policy("client", rules))
    expect(cluster, passing, refused)


def test_the_guide_restricts_a_pod_explains_it_and_leaves_others_alone(cluster):
    start = datetime.now(UTC).isoformat()
    example = re.search(r"<<EOF\n(.*?)EOF", (TREE / "docs/kubernetes.md").read_text(), re.DOTALL)[1]
    cluster.apply(example.replace("github.com:443", "good.example:80").replace(":5432", ":8080"))
    expect(cluster, "good.example:80 db.shop:8080", "bad.example:80 db.shop:8081 web.shop:8080 db:81")
    expect(cluster, EVERYTHING, app="free")
    assert ask_agent(cluster, "client-n1", "why", "db.shop.svc.cluster.local:8080").returncode == 0
    denied = ask_agent(cluster, "default/client-n2", "why", "bad.example:80")
    assert (denied.returncode, "bad.example is denied to default/client-n2" in denied.stdout) == (1, True)
    assert ask_agent(cluster, "client-n1", "status").returncode == 0
    described = wait_for(
        lambda: re.findall("NameDenied.*", cluster.kubectl("describe", "pod", "client-n1")), "an Event"
    )
    assert "bad.example" in described[0]
    assert "example.svc" not in str(described)
    assert_guide_ends_well(cluster, "kubernetes.md", f"--since-time={start}")


def test_the_admin_of_a_namespace_writes_its_policies_and_an_editor_reads_them(cluster):
    for role in ("admin", "edit"):
        cluster.kubectl("create", "rolebinding", role, f"--clusterrole={role}", f"--user={role}")
    text = json.dumps(policy("client", "allow: [good.example:80]", "EgressPolicy"))

    def may(user, *words):
        return cluster.box.run("kubectl", f"--as={user}", *words, input=text, check=False).returncode == 0

    assert may("edit", "get", "egp,cnp")
    assert not may("edit", "apply", "-f", "-")
    assert may("admin", "apply", "-f", "-")
    assert not may("admin", "get", "egp", "-n", "shop")
    assert not may("admin", "get", "ccnp")
    expect(cluster, "good.example:80", "bad:80")


def test_errors_and_unenforced_parts_show_below_the_policy(cluster):
    kind = "CiliumClusterwideNetworkPolicy"
    cluster.apply(
        policy("client", to("toFQDNs: [{matchName: good.example}]") + ", ingress: [{odd: 1}]", kind)
    )

    def events():
        return cluster.kubectl("describe", "ccnp").partition("Events:")[2]

    wait_for(lambda: "spec.ingress: not enforced" in events(), "the note")
    cluster.apply(policy("client", to("toFQDN: [{matchName: bad.example}]", 80), kind))
    wait_for(lambda: "did you mean 'toFQDNs'" in events(), "the error")
    expect(cluster, "good.example:80", "bad.example:80")
    assert len(cluster.get("events", "--field-selector", f"involvedObject.kind={kind}")["items"]) == 2


def test_a_learned_policy_goes_through_kubectl_and_selects_the_workload(cluster):
    cluster.apply(policy("free", "mode: audit, allow: []", "EgressPolicy"))
    cluster.kubectl("label", "pod", "free-n1", "pod-template-hash=1")

    def learned():
        expect(cluster, "intranet.example:80 db.shop:8080", app="free")
        text = ask_agent(cluster, "free-n1", "learn").stdout
        return "8080" in text and "intranet" in text and text

    text = wait_for(learned, "both connections", 60)
    assert "example.svc" not in text
    assert "cidrs" not in text
    cluster.apply(text)
    expect(cluster, "intranet.example:80 db.shop:8080", "good.example:80 web.shop:8080", app="free")


def test_init_containers_hooks_and_probes_work_from_start_to_end(cluster):
    cluster.apply(policy("life", "allow: [good.example:80]", "EgressPolicy"))
    allowed, both = "wget -qO- good.example", f"wget -qO- good.example && ! wget -qO- {BAD}"
    pods = []
    for node, app, first in (("n1", "life", both), ("n2", "life", both), ("n1", "plain", allowed)):
        more = {
            "lifecycle": {"postStart": {"exec": {"command": ["sh", "-c", first]}}},
            "readinessProbe": {"httpGet": {"port": 80}, "periodSeconds": 1},
        }
        init = [{"name": "init", "image": BUSYBOX, "command": ["sh", "-c", first]}] if node == "n2" else []
        spec = {"initContainers": init, "restartPolicy": "Never", "terminationGracePeriodSeconds": 600}
        pods.append(pod(f"{app}-{node}", node, app, container=more, **spec))
    cluster.apply(*pods)
    cluster.wait_until_ready("pod/life-n1", "pod/life-n2", "pod/plain-n1")
    cluster.kubectl(
        "delete", "pods", "-l", "app in (life,plain)", "--wait=false"
    )  # process 1 ignores SIGTERM
    expect(cluster, "good.example:80", "bad:80", app="life")


def test_thirty_jobs_are_governed_from_their_first_packet(cluster):
    cluster.apply(policy("job", "allow: [good.example:80]", "EgressPolicy"))
    start_jobs(cluster, 30)
    assert job_results(cluster) == ["01"] * 30


@pytest.fixture(scope="module")
def proxy(cluster):
    """A proxy in front of the API server, and on each node a kubeconfig that names it."""
    with ApiProxy(cluster) as proxy:
        account = "/var/run/secrets/kubernetes.io/serviceaccount"
        path = cluster.write_kubeconfig(
            cluster.directory / "proxied", {"tokenFile": f"{account}/token"}, proxy.url
        )
        for node in cluster.nodes.values():
            node.write(
                "/var/lib/dnsproxy/proxied",
                path.read_text().replace(str(cluster.authority), f"{account}/ca.crt"),
            )
        yield proxy
        install(cluster)  # the agents of the next tests must not need this proxy


def test_a_tenant_with_many_ports_harms_nobody_also_after_a_restart(cluster):
    cluster.apply(policy("busy", to("toFQDNs: [{matchName: good.example}]")))
    with Traffic(cluster) as traffic:
        ports = [
            {"ports": [{"port": str(port)} for port in range(first, first + 80, 2)]}
            for first in (80, 160, 240)
        ]
        rule = {"toCIDR": [f"{GOOD}/32", "2001:db8::1/128"], "toPorts": ports}
        cluster.apply(policy("client", f"egress: [{json.dumps(rule)}]"))
        expect(cluster, "good:80", "good:81 bad:80")
        assert not traffic.errors()
    kill_agents(cluster)
    expect(cluster, "good:80", "good:81 bad:80")


@pytest.mark.usefixtures("proxy")
def test_traffic_outlives_an_upgrade_a_stopped_api_server_and_a_killed_agent(cluster):
    cluster.apply(
        policy("busy", to("toFQDNs: [{matchName: good.example}]")),
        policy("client", to(f"toEndpoints: [{DB}]")),
    )
    with Traffic(cluster) as traffic:
        assert not traffic.errors()
        install(cluster, kubernetes={"kubeconfig": "/var/lib/dnsproxy/proxied"})
        assert not traffic.errors()
        cluster.box.stop("api-server", "KILL")
        try:
            assert not traffic.errors()
            kill_agents(cluster)
            assert traffic.errors() <= {"lookup"}
            wait_for(
                lambda: (
                    not (errors := traffic.errors()) or (errors != {"lookup"} and pytest.fail(str(errors)))
                ),
                "lookups",
            )
            for node in cluster.nodes.values():
                assert cluster.addresses["db-n1"][0] in node.sh(
                    "nft list table inet dnsproxy | grep -A3 'set dnsproxy/addresses'"
                )
        finally:
            cluster.start_api_server()
        expect(cluster, "db:80", "web:80")
        assert not traffic.errors()


@pytest.mark.parametrize("count", [10, 10, 10] if os.environ.get("DNSPROXY_DEEP") else [4])
def test_a_reused_address_inherits_nothing_while_the_watch_is_late(cluster, proxy, count):
    def rewind_addresses():
        for name, node in cluster.nodes.items():
            node.write("/var/lib/cni/networks/pods/last_reserved_ip.0", f"10.244.{name[1]}.100")

    install(cluster, kubernetes={"kubeconfig": "/var/lib/dnsproxy/proxied"})
    cluster.apply(
        policy("wide", "egress: [{toEntities: [world]}]"),
        policy("job", "allow: [good.example:80]", "EgressPolicy"),
    )
    rewind_addresses()
    cluster.apply(*(pod(f"wide-n{number + 1}", NODES[number % 2], "wide") for number in range(count)))
    cluster.wait_until_ready("pods", "-l", "app=wide")
    expect(cluster, "bad:80", "db:80", app="wide")
    wait_for(lambda: proxy.watches >= 10 * len(NODES), "all watches to be open again")
    former = {status["podIP"] for status in statuses(cluster, "wide")}
    proxy.flowing.clear()
    try:
        cluster.kubectl("delete", "pods", "-l", "app=wide")
        rewind_addresses()
        start_jobs(cluster, count, dnsConfig={"options": [{"name": "attempts", "value": "5"}]})
        wait_for(
            lambda: {status.get("podIP") for status in statuses(cluster, "job")} == former,
            "the same addresses",
        )
    finally:
        proxy.flowing.set()
    assert job_results(cluster) == ["01"] * count
