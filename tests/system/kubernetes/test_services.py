"""Services in `allow`, and the edge between the cluster and the world."""

import json

import pytest
import yaml
from system.box import wait_for
from system.cluster import INTERNET_DNS, SERVER
from system.pods import BAD, GOOD, NODES, ask_agent, expect, pod, policy, service, to, wrong

STRAY = "172.20.0.1"  # the site `intranet`, which a test makes the address of a pod


def allow(*entries):
    return policy("client", f"allow: {list(entries)}", "EgressPolicy")


def variant(name, **spec):
    """Return another Service for the pods db."""
    document = service("db")
    document["metadata"] = {"name": name, "namespace": "shop", "labels": {"test": "services"}}
    document["spec"] |= spec
    return document


def backends(name, *addresses):
    labels = {"kubernetes.io/service-name": name, "test": "services"}
    return {
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"name": name, "namespace": "shop", "labels": labels},
        "addressType": "IPv4",
        "ports": [{"name": "p80", "port": 80}],
        "endpoints": [{"addresses": [address], "hostname": f"m{at}"} for at, address in enumerate(addresses)],
    }


def cluster_ip(cluster, name):
    return cluster.get("service", "-n", "shop", name)["spec"]["clusterIP"]


@pytest.fixture(autouse=True)
def no_object_stays(cluster):
    yield
    cluster.kubectl("delete", "services,endpointslices,pods", "-A", "-l", "test=services", "--force")


def test_a_service_and_the_api_server_are_open_without_a_lookup(cluster):
    cluster.apply(allow("db.shop.svc:8080", "kubernetes.default.svc:443"))
    db, web = cluster_ip(cluster, "db"), cluster_ip(cluster, "web")
    expect(cluster, f"{db}:8080 db:80 10.96.0.1:443", f"{db}:8081 db:81 {web}:8080 web:80 {SERVER}:80")
    for target, code in (("db.shop.svc:8080", 0), ("10.96.0.1:443", 0), ("db.shop.svc:8081", 1)):
        assert ask_agent(cluster, "client-n1", "why", target).returncode == code
    advice = ask_agent(cluster, "client-n1", "why", f"{web}:8080").stdout.splitlines()[1]
    assert advice.startswith('- "web.shop.svc.cluster.local:8080/TCP"')


def test_deny_closes_a_name_and_a_service_with_and_without_allow(cluster):
    deny, db = "deny: [bad.example, db.shop.svc]", cluster_ip(cluster, "db")
    allowing = f"allow: ['*.example:80', '*.shop.svc'], {deny}"
    cluster.apply(policy("client", allowing, "EgressPolicy"), policy("free", deny, "EgressPolicy"))
    denied = f"bad.example:80 dns:bad.example@{INTERNET_DNS} db.shop:8080 {db}:8080 db:80"
    for app in "client", "free":
        expect(cluster, "good.example:80 web.shop:8080", denied, app=app)
    advice = ask_agent(cluster, "client-n1", "why", "bad.example:80").stdout.splitlines()[1]
    assert advice == "# change EgressPolicy default/client spec.deny[0] (bad.example)"


def test_a_denied_service_is_closed_on_the_node_ports_of_all_nodes(cluster):
    ports = [{"port": 8080, "targetPort": 80, "nodePort": 30080}]
    other_ports = [ports[0] | {"nodePort": 30081}]
    cluster.apply(
        variant("exposed", type="NodePort", ports=ports),
        variant("other", type="NodePort", ports=other_ports, selector={"app": "web"}),
    )
    denied = "here:30080 there:30080 10.244.1.1:30080"  # the last one is the bridge of n1
    wait_for(lambda: not wrong(cluster, "client", "n2", denied, ""), "the node ports")
    cluster.apply(policy("client", "deny: [exposed.shop.svc]", "EgressPolicy"))
    expect(cluster, "here:30081 there:30081 there:80", denied)
    assert "spec.deny[0]" in ask_agent(cluster, "client-n1", "why", "192.168.50.12:30080").stdout


def test_the_external_ips_of_a_denied_service_are_closed_and_close_no_other_service(cluster):
    claimed = [BAD, *(cluster.addresses[f"web-{node}"][0] for node in NODES)]
    cluster.apply(variant("claims", ports=[{"port": 80}], externalIPs=claimed))
    cluster.apply(policy("client", "deny: [claims.shop.svc]", "EgressPolicy"))
    web = cluster.get("service", "-n", "shop", "web")["spec"]["clusterIP"]
    try:
        expect(cluster, f"{web}:8080 {BAD}:81", f"{BAD}:80")
    finally:
        cluster.kubectl("delete", "service", "-n", "shop", "claims")


def test_a_pod_reaches_itself_through_its_service_unless_that_is_denied(cluster):
    for node in NODES:
        server = pod(f"self-{node}", node, "self")
        server["metadata"]["labels"] |= {"test": "services", "node": node}
        own = variant(f"self-{node}", selector={"app": "self", "node": node})
        own["metadata"]["namespace"] = "default"
        cluster.apply(server, own)
    cluster.wait_until_ready("pods", "-l", "app=self")
    n1, n2 = (cluster.get("service", f"self-{node}")["spec"]["clusterIPs"] for node in NODES)

    def await_verdicts(node, passing, refused):
        script = "; ".join(
            f"nc -w 3 {address} 8080 -e true && echo {address}" for address in passing + refused
        )
        run = "exec", f"self-{node}", "--", "sh", "-c", f"{script}; true"
        wait_for(lambda: cluster.kubectl(*run).split() == passing, "the verdicts", 60)

    await_verdicts("n1", n1 + n2, [])
    cluster.apply(policy("self", "allow: []", "EgressPolicy"))
    await_verdicts("n1", n1, n2)
    await_verdicts("n2", n2, n1)
    assert [ask_agent(cluster, "self-n1", "why", f"{ips[0]}:8080").returncode for ips in (n1, n2)] == [0, 1]
    cluster.apply(policy("self", "allow: [], deny: [self-n1]", "EgressPolicy"))
    await_verdicts("n1", [], n1)


def test_a_member_of_a_headless_service_closes_when_it_leaves(cluster):
    first, second = (cluster.addresses[f"web-{node}"][0] for node in NODES)
    headless = variant("members", clusterIP="None", selector=None, ipFamilyPolicy="SingleStack")
    cluster.apply(headless, backends("members", first, second), allow("members.shop.svc:80"))
    expect(cluster, "members.shop:80 m0.members.shop:80 m1.members.shop:80", f"{second}:81 db:80")
    cluster.apply(backends("members", first))
    expect(cluster, f"{first}:80", f"{second}:80")


def test_a_tenant_cannot_make_a_node_the_backend_of_an_allowed_service(cluster):
    manual = {"selector": None, "ipFamilyPolicy": "SingleStack"}
    cluster.apply(
        *(variant(name, **manual) for name in ("node", "site")),
        backends("node", "192.168.50.11"),
        backends("site", GOOD),
    )
    expect(cluster, "node.shop:8080 site.shop:8080", app="free")
    cluster.apply(allow("node.shop.svc", "site.shop.svc"))
    expect(cluster, "site.shop:8080", "node.shop:8080 192.168.50.11:80")
    assert "it leads to 192.168.50.11" in ask_agent(cluster, "client-n2", "why", "node.shop.svc:8080").stdout


def test_a_name_leads_to_a_load_balancer_on_the_address_of_a_node(cluster):
    cluster.apply(variant("balanced", type="LoadBalancer"))
    status = {"status": {"loadBalancer": {"ingress": [{"ip": "192.168.50.11"}]}}}
    patch = "patch", "service", "-n", "shop", "balanced", "--subresource=status", "-p", json.dumps(status)
    cluster.kubectl(*patch)
    expect(cluster, "n1.example:8080 n1.example:8081 n1.example:80", app="free")
    cluster.apply(allow("n1.example:8080", "n1.example:80"))
    expect(cluster, "n1.example:8080", "n1.example:8081 n1.example:80")


def test_a_network_has_an_api_server_that_is_no_node(cluster):
    cluster.apply(policy("client", to("toCIDR: [192.168.50.0/24]")))
    expect(cluster, f"{SERVER}:6443 10.96.0.1:443", "there:80")
    cluster.apply(
        policy("client", f"egress: [{{toEntities: [all]}}], egressDeny: [{{toCIDR: [{SERVER}/32]}}]")
    )
    expect(cluster, "there:80", f"{SERVER}:6443 10.96.0.1:443")


def test_the_world_has_no_pod_also_outside_every_pod_network(cluster):
    cluster.apply(policy("client", to("toEntities: [world]")))
    expect(cluster, f"{STRAY}:80", "db:80")
    # No node takes this pod, so its status stays as it is written here.
    overrides = json.dumps({"spec": {"nodeSelector": {"no": "node"}}})
    cluster.kubectl("run", "stray", "--image=none", "--labels=test=services", f"--overrides={overrides}")
    status = json.dumps({"status": {"podIP": STRAY, "podIPs": [{"ip": STRAY}]}})
    cluster.kubectl("patch", "pod", "stray", "--subresource=status", "-p", status)
    expect(cluster, "bad:80", f"{STRAY}:80")


def test_learn_proposes_services_and_no_addresses_of_pods(cluster):
    cluster.apply(
        pod("learner-n1", "n1", "learner"),
        pod("learner-n2", "n2", "learner"),
        policy("learner", "mode: audit, allow: []", "EgressPolicy"),
    )
    cluster.kubectl("label", "pods", "-l", "app=learner", "test=services")
    cluster.wait_until_ready("pods", "-l", "app=learner")
    lone_pod = cluster.addresses["free-n2"][0]

    def learned():
        expect(cluster, f"db:80 10.96.0.1:443 {lone_pod}:80", app="learner")
        text = ask_agent(cluster, "learner-n1", "learn").stdout
        return all(part in text for part in ("db.shop.svc", "kubernetes.default.svc", "toEndpoints")) and text

    text = wait_for(learned, "all connections", 60)
    entries = yaml.safe_load(text)["spec"]["allow"]
    assert entries == ["kubernetes.default.svc.cluster.local:443/TCP", "db.shop.svc.cluster.local:8080/TCP"]
    cluster.apply(text)
    expect(cluster, "db:80 10.96.0.1:443", f"db:81 web:80 {lone_pod}:80", app="learner")


def test_a_missing_cidr_group_is_reported(cluster):
    rules = "egress: [{toEntities: [all]}], egressDeny: [{toCIDRSet: [{cidrGroupRef: blocked}]}]"
    cluster.apply(policy("client", rules))
    wait_for(lambda: "CIDR group blocked" in cluster.kubectl("describe", "cnp", "client"), "the Event")
    group = {"apiVersion": "cilium.io/v2", "kind": "CiliumCIDRGroup", "metadata": {"name": "blocked"}}
    cluster.apply(group | {"spec": {"externalCIDRs": [f"{GOOD}/32"]}})
    try:
        expect(cluster, "bad:80", f"{GOOD}:80")
    finally:
        cluster.kubectl("delete", "ciliumcidrgroup", "blocked")


def test_verdicts_hold_when_the_interface_of_ipvs_comes_and_goes(cluster):
    """IPVS itself needs another kernel: see tests/system/test_kube_proxy.py."""

    def judged_late():
        return ["dnsproxy/ipvs" in node.sh("nft list chains inet") for node in cluster.nodes.values()]

    cluster.apply(policy("client", to("toEntities: [host]", 80)))
    try:
        for node in cluster.nodes.values():
            node.sh("ip link add kube-ipvs0 type bridge; ip address add 10.96.255.1/32 dev kube-ipvs0")
        wait_for(lambda: all(judged_late()), "the chains behind IPVS")
        expect(cluster, "here:80 dns:good.example@10.96.0.10", "here:10250 there:80 db.shop:8080")
        assert ask_agent(cluster, "client-n1", "status").returncode == 0
    finally:
        for node in cluster.nodes.values():
            node.run("ip", "link", "delete", "kube-ipvs0", check=False)
    wait_for(lambda: not any(judged_late()), "the usual chains")
    expect(cluster, "here:80", "here:10250")
