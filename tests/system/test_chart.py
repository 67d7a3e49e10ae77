"""The life of a release on two real nodes: upgrades, slips, the options for nodes, and removal."""

import json
import re
import shlex
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from itertools import product

import pytest
import yaml
from releases.scenario import RELEASE_0_12
from system.box import wait_for
from system.pods import (
    AGENTS,
    BAD,
    NODES,
    SETTINGS,
    TREE,
    Traffic,
    assert_guide_ends_well,
    cluster_with_pods,
    dns_pods_only,
    expect,
    job_results,
    kill_agents,
    plugin_rules,
    pod,
    policy,
    start_jobs,
    statuses,
    to,
    wrong,
)
from system.released import OLDER_RELEASE, released_chart, released_image

from dnsproxy import __version__
from dnsproxy.state.journal import Batch
from dnsproxy.state.store import Store
from dnsproxy.wire.names import from_text

CHART = TREE / "config/helm/dnsproxy"
SYSTEM = "-n", "kube-system"
IMAGE = {"repository": "dnsproxy", "tag": "latest", "pullPolicy": "Never"}
VALUES = {"image": IMAGE, "agent": {"settings": SETTINGS}}
MANAGED = "--skip-crds", "--set=manageCRDs=true"
ONE_SITE = policy("client", "allow: [good.example:80]", "EgressPolicy")
RESTRICTED = "good.example:80", "bad.example:80 bad:80"
TAINT = {"key": "dnsproxy/agent-not-ready", "effect": "NoSchedule"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with cluster_with_pods(tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def logs(cluster):
    yield
    print(cluster.kubectl("get", "pods", "-A", "-o", "wide"))
    ours = *SYSTEM, "-l", "app.kubernetes.io/name=dnsproxy"
    print(cluster.kubectl("logs", *ours, "--all-containers", "--tail=15", "--prefix", check=False))


def helm(cluster, *options, chart=CHART, **more):
    command = "helm", "upgrade", "--install", "dnsproxy", chart, *SYSTEM, "-f", "-", *options
    return cluster.box.run(*command, input=json.dumps(VALUES), timeout=400, **more)


def wait_for_agents(cluster, count=2):
    cluster.kubectl(*SYSTEM, "rollout", "status", "ds/dnsproxy-agent", "--timeout=110s")
    wait_for(lambda: len(cluster.get("pods", *AGENTS)["items"]) == count, "the old agents to end")


def restrict(cluster, *options):
    helm(cluster, *options)
    cluster.apply(ONE_SITE)
    wait_for_agents(cluster)
    expect(cluster, *RESTRICTED)


def assert_clean(cluster, *names):
    for name in names:
        assert "dnsproxy" not in cluster.nodes[name].sh("nft list tables")
        assert cluster.nodes[name].sh("ls -A /var/lib/dnsproxy") == ""
        assert not wrong(cluster, "client", name, "bad.example:80 db.shop:8080", "")
    assert cluster.get("egp", "client")["spec"] == ONE_SITE["spec"]


def columns(cluster, kind, name):
    """Return the columns ACCEPTED and REASON."""
    return cluster.kubectl("get", kind, name, "--no-headers").split()[1:-1]


def events(cluster, name):
    found = cluster.get("events", "--field-selector", f"involvedObject.name={name}")["items"]
    return {(event["type"], event["reason"]): event.get("message") for event in found}


def taints(cluster, name):
    return cluster.get("node", name)["spec"].get("taints", [])


def image_on(node):
    """Return the full name of today's image in a node's runtime."""
    images = node.run("ctr", "-n", "k8s.io", "images", "list", "--quiet").stdout.split()
    (image,) = (name for name in images if name.endswith("/library/dnsproxy:latest"))
    return image


def follow_guide(cluster, heading):
    """Run the first commands below a heading of the guide, with the test's image and settings."""
    section = (TREE / "docs/kubernetes.md").read_text().partition(f"# {heading}\n")[2]
    commands = re.search(r"```sh\n(.*?)```", section, re.DOTALL)[1]
    cluster.box.write("/run/guide/values.yaml", yaml.safe_dump(VALUES))
    script = f"cd /run/guide; ln -sfn {shlex.quote(str(TREE / 'config'))} config; set -o pipefail\n{commands}"
    cluster.box.sh(script, timeout=400)


@pytest.fixture(scope="module")
def images_by_version(cluster):
    """Give the nodes the images under the tags that their charts choose by themselves."""
    for release in RELEASE_0_12, OLDER_RELEASE:
        cluster.load(released_image(release))
    for node in cluster.nodes.values():
        image = image_on(node)
        node.run("ctr", "-n", "k8s.io", "images", "tag", image, image.replace(":latest", f":{__version__}"))


@pytest.fixture
def released_values(cluster, images_by_version, release, tmp_path):
    """Install a release anew, with its own CRDs and two policies. Return the file of its values."""
    cluster.helm("uninstall", "dnsproxy", *SYSTEM, "--ignore-not-found")
    cluster.kubectl("delete", "crds", "--all")
    values = tmp_path / "values.yaml"
    values.write_text(yaml.safe_dump(VALUES | {"image": {"repository": "dnsproxy", "pullPolicy": "Never"}}))
    cluster.helm("install", "dnsproxy", released_chart(release, tmp_path), *SYSTEM, "-f", values, *MANAGED)
    cluster.kubectl("wait", "--for=condition=Established", "crds", "--all")
    cluster.apply(ONE_SITE, policy("busy", to("toFQDNs: [{matchName: good.example}]")))
    # These rules cut the clients off from DNS if an agent of 0.12.0 falls back to the defaults of 0.2.0.
    with plugin_rules(cluster, "input", dns_pods_only(cluster)):
        assert_agents_enforce(cluster, release.version)
        yield values
    cluster.kubectl("delete", "cnp/busy")


def assert_agents_enforce(cluster, version):
    wait_for_agents(cluster)
    for agent in cluster.get("pods", *AGENTS)["items"]:
        in_agent = *SYSTEM, "exec", agent["metadata"]["name"], "--"
        assert version in cluster.kubectl(*in_agent, "dnsproxy", "version")
    expect(cluster, *RESTRICTED)


@pytest.mark.parametrize(
    ("release", "reuses_values"),
    [(RELEASE_0_12, True), (OLDER_RELEASE, True), (OLDER_RELEASE, False)],
    ids=["reused values of 0.12.0", "reused values", "given values"],
)
def test_an_upgrade_and_its_rollback_lose_no_policy_lookup_or_connection(
    cluster, release, released_values, reuses_values
):
    def stored():
        objects = cluster.get("egp,cnp", "-A")["items"]
        return [(item["metadata"]["uid"], item["spec"]) for item in objects]

    before = stored()
    options = ["--reuse-values"] if reuses_values else ["-f", released_values, *MANAGED]
    with Traffic(cluster) as traffic:
        assert not traffic.errors()
        cluster.helm("upgrade", "dnsproxy", CHART, *SYSTEM, *options)
        assert_agents_enforce(cluster, __version__)
        cluster.kubectl(*SYSTEM, "wait", "--for=condition=Complete", "job/dnsproxy-crds-2", "--timeout=110s")
        assert f"Defined by dnsproxy {__version__}" in str(
            cluster.get("crd", "egresspolicies.policy.dnsproxy")
        )
        cluster.kubectl("wait", "--for=condition=Accepted", "egp/client", "cnp/busy", "--timeout=110s")
        for address in ("192.168.50.11", "[fd00:50::11]"):
            url = f"http://{address}:9353/metrics"
            wait_for(lambda url=url: cluster.box.succeeds("curl", "-sf", url), "the metrics")
        assert not traffic.errors()

        cluster.helm("rollback", "dnsproxy", *SYSTEM)
        assert_agents_enforce(cluster, release.version)
        assert not traffic.errors()
    assert stored() == before


@pytest.mark.parametrize("release", [RELEASE_0_12], ids=["0.12.0"])
def test_an_old_agent_keeps_its_defaults_beside_the_new_configmap(cluster, release, released_values):
    def has_new_configmap(name):
        path = "/etc/dnsproxy-agent/dnsproxy.yaml"
        return "defaults" not in cluster.kubectl(*SYSTEM, "exec", name, "--", "cat", path)

    # The nodes lack this image, so the rollout is stuck, and the old agents stay.
    old_agents = [agent["metadata"]["name"] for agent in cluster.get("pods", *AGENTS)["items"]]
    upgrade = "upgrade", "dnsproxy", CHART, *SYSTEM, "-f", released_values
    cluster.helm(*upgrade, "--set=image.tag=missing")
    # The kubelet refreshes the volumes of a pod that has changed at once, and otherwise once a minute.
    cluster.kubectl(*SYSTEM, "annotate", "pods", *old_agents, "refresh=now")
    wait_for(lambda: all(map(has_new_configmap, old_agents)), "the new ConfigMap in the old pods", 180)
    kill_agents(cluster)
    expect(cluster, *RESTRICTED)

    with Traffic(cluster) as traffic:
        cluster.helm(*upgrade)
        assert_agents_enforce(cluster, __version__)
        assert not traffic.errors()
        cluster.kubectl(*SYSTEM, "rollout", "undo", "ds/dnsproxy-agent", "--to-revision=1")
        assert_agents_enforce(cluster, release.version)
        assert has_new_configmap("ds/dnsproxy-agent")
        assert not traffic.errors()
    cluster.helm(*upgrade, "--force-conflicts")
    assert_agents_enforce(cluster, __version__)


def store_a_week(folder, keys):
    """Give each of some pods 9,000 addresses in the state of an agent that is down."""
    batch, now = Batch(whole=True), time.time()
    for key, number in product(keys, range(1125)):
        name = from_text(f"n{number}.aged.example")
        addresses = tuple(bytes((20, *number.to_bytes(2), last)) for last in range(8))
        batch.tables["lookups"].rows[key, name] = [(key, name, now + 3600, now, 3600, addresses)]
    with closing(Store(folder)) as store:
        store.write(batch)


def absent_node(number):
    """Return a node that has only a network. Without the label for Linux, it gets no agent."""
    metadata = {"name": f"absent-{number}", "labels": {"absent": "yes"}}
    return {
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": metadata,
        "spec": {"podCIDR": f"10.245.{3 * number}.0/24"},
    }


def test_jobs_that_start_during_an_upgrade_of_an_aged_node_succeed_and_inherit_nothing(cluster):
    node, aged = cluster.nodes["n1"], [f"aged-{number}" for number in range(8)]

    def rewind_addresses():
        node.write("/var/lib/cni/networks/pods/last_reserved_ip.0", "10.244.1.100")

    restrict(cluster)
    cluster.apply(
        policy("aged", to("toFQDNs: [{matchPattern: '*.aged.example'}]", 443)),
        policy("wide", "egress: [{toEntities: [world]}]"),
        policy("job", "allow: [good.example:80]", "EgressPolicy"),
        *(pod(name, "n1", "aged") for name in aged),
        *map(absent_node, range(48)),
    )
    cluster.wait_until_ready("pods", "-l", "app=aged")
    rewind_addresses()
    cluster.apply(*(pod(f"wide-{number}", "n1", "wide") for number in range(4)))
    cluster.wait_until_ready("pods", "-l", "app=wide")
    former = {status["podIP"] for status in statuses(cluster, "wide")}
    wait_for(lambda: "ep.default.aged-7.port4" in node.sh("nft -t list sets"), "the sets of the pods")
    cluster.kubectl(*SYSTEM, "delete", "daemonset/dnsproxy-agent", "--cascade=foreground")
    store_a_week(node.directory / "var/lib/dnsproxy", [f"default/{name}" for name in aged])
    restrict(cluster)
    elements = node.sh("nft list table inet dnsproxy").count("aged.example")
    assert elements == len(aged) * 9000 * 3  # for TCP, UDP and SCTP

    def upgrade():
        helm(cluster, "--set=agent.podAnnotations.upgrade=aged")
        wait_for_agents(cluster)
        (successor,) = cluster.get("pods", *AGENTS, "--field-selector=spec.nodeName=n1")["items"]
        log = *SYSTEM, "logs", successor["metadata"]["name"]
        wait_for(lambda: "took over" in cluster.kubectl(*log), "the end of the take-over")

    with ThreadPoolExecutor(1) as thread:
        upgrading, count = thread.submit(upgrade), 0
        while not upgrading.done():
            # The first Jobs get the addresses of pods that may reach everything.
            cluster.kubectl("delete", "pod", f"wide-{count}", "--ignore-not-found")
            rewind_addresses()
            # With the usual `ndots`, the search list would let a lookup survive a longer wait.
            resolver = {"options": [{"name": "ndots", "value": "1"}]}
            start_jobs(cluster, 1, first=count, nodes=["n1"], dnsConfig=resolver)
            count += 1
            wait_for(lambda n=count: sum("podIP" in each for each in statuses(cluster, "job")) == n, "a Job")
    upgrading.result()
    assert former & {status["podIP"] for status in statuses(cluster, "job")}
    assert job_results(cluster) == ["01"] * count
    cluster.kubectl("delete", "pods", "-l", "app in (aged,wide)")
    cluster.kubectl("delete", "cnp/aged", "cnp/wide", "egp/job")
    cluster.kubectl("delete", "nodes", "-l", "absent")


def test_kubectl_shows_what_became_of_a_policy(cluster):
    restrict(cluster)
    names = to("toFQDNs: [{matchName: good.example}]")
    http = "egress: [{toPorts: [{ports: [{port: '80', protocol: TCP}], rules: {http: [{path: /}]}}]}]"
    cluster.apply(
        policy("inward", f"{names}, ingress: [{{fromEntities: [world]}}]"),
        policy("paths", f"{http}, ingress: [{{}}]"),
        policy("typo", "allow: ['good.example:99999']", "EgressPolicy"),
        policy("probe", "allow: []", "EgressPolicy"),
        pod("probe-1", "n1", "probe", "sleep 600", hostNetwork=True),
    )
    shown = {
        ("egp", "client"): ["True", "Accepted"],
        ("cnp", "inward"): ["True", "EgressOnly"],
        ("cnp", "paths"): ["True", "PartlyEnforced"],
        ("egp", "typo"): ["False", "InvalidPolicy"],
    }
    wait_for(lambda: {key: columns(cluster, *key) for key in shown} == shown, "the conditions")
    assert "99999" in cluster.kubectl("get", "egp", "typo", "-o", "wide")
    assert [*wait_for(lambda: events(cluster, "inward"), "an Event")] == [("Normal", "PartlyEnforced")]
    assert [*wait_for(lambda: events(cluster, "paths"), "an Event")] == [("Warning", "PartlyEnforced")]
    assert wait_for(lambda: events(cluster, "probe"), "an Event") == {
        ("Warning", "HostNetwork"): "These pods use hostNetwork, so they are not restricted: default/probe-1"
    }
    cluster.apply(policy("typo", "allow: []", "EgressPolicy"))
    wait_for(lambda: columns(cluster, "egp", "typo") == ["True", "Accepted"], "the new condition")
    cluster.kubectl(
        "delete", "cnp/inward", "cnp/paths", "egp/typo", "egp/probe", "pod/probe-1", "--wait=false"
    )


def share_plugins(node):
    """Put a node's plugins into the usual folder. The runtime's own folder belongs to the host."""
    if not node.succeeds("test", "/opt/cni/bin", "-ef", "/usr/lib/cni"):
        node.sh("mkdir -p /opt/cni; cp -aT /usr/lib/cni /opt/cni/bin; mount --bind /opt/cni/bin /usr/lib/cni")
    node.sh("rm -f /etc/containerd/config.toml")  # It is not the one in use, and names that other folder.


def test_after_a_boot_no_pod_starts_or_is_scheduled_before_the_agent(cluster):
    node = cluster.nodes["n1"]
    share_plugins(node)  # The runtime of n2 keeps its plugins in another folder.
    restrict(cluster, "--set=agent.taintNodes=true")
    has_gate = "test", "-e", "/etc/cni/net.d/00-z-dnsproxy.conflist"
    wait_for(lambda: node.succeeds(*has_gate), "the gate")
    wait_for(lambda: not taints(cluster, "n1") and not taints(cluster, "n2"), "nodes without taints")
    warning = wait_for(lambda: events(cluster, "n2").get(("Warning", "PodsNotHeld")), "an Event")
    assert "agent.cniBinDirectory" in warning
    assert not cluster.nodes["n2"].succeeds(*has_gate)

    # No policy of the cluster can select a pod in `hooks`.
    cluster.kubectl("create", "namespace", "hooks")
    wait_for(lambda: "hooks" in node.sh("cat /var/lib/dnsproxy/cni-gate").split(), "the list of the gate")

    # A boot empties /run and the firewall, and the network plugin writes its file again. The agent is late,
    # because its image is missing.
    image = image_on(node)
    node.sh(f"ctr -n k8s.io images tag {image} localhost/kept:1; ctr -n k8s.io images rm {image}")
    cluster.kubectl("delete", "pods", *AGENTS, "--field-selector=spec.nodeName=n1")
    node.sh("nft delete table inet dnsproxy; nft delete table bridge dnsproxy; rm /run/dnsproxy-gate/opened")
    node.sh("file=/etc/cni/net.d/10-pods.conflist; jq . $file >/run/new; cp /run/new $file")
    script = f"wget -qO- good.example && ! nc -w 1 {BAD} 80 -e true"
    cluster.apply(pod("early", "n1", "client", script, restartPolicy="Never"))
    cluster.kubectl("create", "namespace", "unknown")
    for namespace in "hooks", "unknown":
        wait_for(partial(cluster.kubectl, "get", "sa", "-n", namespace, "-o", "name"), "a service account")
        cluster.apply(pod(f"in-{namespace}", "n1", "client", namespace=namespace))
    wait_for(lambda: taints(cluster, "n1") == [TAINT], "the taint")
    cluster.apply(pod("placed", None, "client", nodeSelector={"kubernetes.io/hostname": "n1"}))
    wait_for(lambda: "untolerated taint" in str(events(cluster, "placed")), "the scheduler's refusal")
    wait_for(
        lambda: "has not loaded its rules since the boot" in str(events(cluster, "early")),
        "the gate's refusal",
    )
    assert cluster.get("pod", "early")["status"]["phase"] == "Pending"
    cluster.wait_until_ready("pod/in-hooks", "-n", "hooks")
    refusal = "delete the file /var/lib/dnsproxy/cni-gate"
    wait_for(lambda: refusal in str(cluster.get("events", "-n", "unknown")), "the refusal of a new namespace")
    assert not taints(cluster, "n2")

    node.sh(f"ctr -n k8s.io images tag localhost/kept:1 {image}")
    cluster.kubectl("delete", "pods", *AGENTS, "--field-selector=spec.nodeName=n1", "--wait=false")
    cluster.kubectl("wait", "--for=jsonpath={.status.phase}=Succeeded", "pod/early", "--timeout=110s")
    cluster.wait_until_ready("pod/placed")
    assert not taints(cluster, "n1")

    # The gate also opens while no upstream server answers.
    helm(cluster, "--set=agent.settings.upstream.servers={192.168.50.99}")
    cluster.kubectl("delete", "pods", *AGENTS, "--field-selector=spec.nodeName=n1")
    node.sh("rm /run/dnsproxy-gate/opened")
    cluster.kubectl("delete", "pods", *AGENTS, "--field-selector=spec.nodeName=n1")
    cluster.apply(pod("offline", "n1", "free"))
    cluster.wait_until_ready("pod/offline")
    assert node.succeeds(*has_gate)

    # Without an enforced policy, no pod waits.
    restrict(cluster)
    cluster.kubectl("delete", "egp,cnp", "--all", "--all-namespaces")
    wait_for(lambda: not node.succeeds(*has_gate), "the gate to go")
    cluster.apply(ONE_SITE)
    wait_for(lambda: node.succeeds(*has_gate), "the gate")

    restrict(cluster, "--set=agent.bootGate=false")
    cluster.apply(pod("late", "n1", "free"))
    cluster.wait_until_ready("pod/late")
    assert not node.succeeds(*has_gate)
    cluster.kubectl("delete", "pods", "early", "placed", "offline", "late", "--wait=false")
    for namespace in "hooks", "unknown":
        cluster.kubectl("delete", "pods", "--all", "-n", namespace, "--wait=false")


# Like Multus, it opens the file of `clusterNetwork` for each pod, and runs the plugins in it.
MULTUS = """#!/bin/bash
[ "$CNI_COMMAND" = VERSION ] && exec /opt/cni/bin/bridge
set -e
file=$(jq -r .clusterNetwork); file=${file#/host}
count=$(jq '.plugins | length' "$file"); result=null
for ((number = 0; number < count; number++)); do
    request=$(jq -cS --argjson result "${result:-null}" ".plugins[$number] + {cniVersion, name} +
        if \\$result then {prevResult: \\$result} else {} end" "$file")
    result=$("/opt/cni/bin/$(jq -r .type <<<"$request")" <<<"$request") || { echo "$result"; exit 1; }
done
echo "$result"
"""


@pytest.mark.long
def test_beside_multus_pods_are_held_or_the_node_says_so_and_they_start_without_the_gate(cluster):
    node, copy = cluster.nodes["n1"], "/etc/cni/net.d/00-z-dnsproxy.conflist"

    def start_multus(network):
        settings = {"cniVersion": "1.0.0", "name": "pods", "type": "multus-shim"}
        node.write("/run/multus.conf", json.dumps(settings | {"clusterNetwork": f"/host{network}"}))
        node.sh("cp /run/multus.conf /etc/cni/net.d/new; mv /etc/cni/net.d/new /etc/cni/net.d/00-multus.conf")

    def assert_a_pod_starts(name):
        cluster.apply(pod(name, "n1", "free"))
        cluster.wait_until_ready(f"pod/{name}")

    share_plugins(node)
    node.write("/opt/cni/bin/multus-shim", MULTUS)
    node.sh("chmod +x /opt/cni/bin/multus-shim")
    restrict(cluster)
    wait_for(lambda: node.succeeds("test", "-e", copy), "the gate")
    start_multus("/etc/cni/net.d/10-pods.conflist")
    # The node may have an older Event with this reason.
    warnings = "events", "--field-selector", "involvedObject.name=n1,type=Warning,reason=PodsNotHeld"
    wait_for(lambda: "Restart the pod of Multus" in str(cluster.get(*warnings)), "an Event")

    start_multus(copy)
    assert_a_pod_starts("before-boot")
    node.sh("rm /run/dnsproxy-gate/opened")
    cluster.apply(pod("held", "n1", "client"))
    wait_for(lambda: "has not loaded its rules" in str(events(cluster, "held")), "the gate's refusal")

    cluster.kubectl("delete", "egp,cnp", "--all", "--all-namespaces")
    wait_for(lambda: node.succeeds("test", "-L", copy), "the link")
    assert_a_pod_starts("no-policy")
    cluster.apply(ONE_SITE)
    wait_for(lambda: node.succeeds("grep", "dnsproxy-gate", copy), "the gate")
    cluster.helm("uninstall", "dnsproxy", *SYSTEM)
    for name in "no-agent", "no-plugin":
        assert_a_pod_starts(name)
        assert node.sh(f"readlink {copy}").strip() == "10-pods.conflist"
    node.sh(f"rm /etc/cni/net.d/00-multus.conf {copy}")
    cluster.kubectl(
        "delete", "pods", "before-boot", "held", "no-policy", "no-agent", "no-plugin", "--wait=false"
    )


def test_an_undone_template_has_its_own_settings_until_the_configmap_is_replaced(cluster):
    restrict(cluster)
    configmap = cluster.get("configmap", "dnsproxy-agent", *SYSTEM)
    helm(cluster, "--set=agent.settings.kubernetes.unknwon=allow")
    wait_for(lambda: "unknwon" in cluster.kubectl("logs", *AGENTS, check=False), "a new agent's error")
    cluster.kubectl(*SYSTEM, "rollout", "undo", "ds/dnsproxy-agent")
    wait_for_agents(cluster)

    # After a boot, the node has no rules, and the agent's volumes are mounted anew.
    cluster.kubectl("delete", "pods", *AGENTS, "--field-selector=spec.nodeName=n1", "--wait=false")
    # The table can be deleted only between two agents, and the next one may start before kubectl has noticed.
    cluster.nodes["n1"].sh(
        "timeout 60 sh -c 'until nft delete table inet dnsproxy 2>&-; do sleep 0.02; done'"
    )
    wait_for_agents(cluster)
    expect(cluster, *RESTRICTED)

    settings = yaml.safe_load(configmap["data"]["dnsproxy.yaml"])
    settings["policy"]["enforcement"] = "audit"
    configmap["data"] = {"dnsproxy.yaml": yaml.safe_dump(settings)}
    del configmap["metadata"]["resourceVersion"]
    cluster.kubectl("replace", "-f", "-", input=json.dumps(configmap))
    cluster.kubectl(*SYSTEM, "rollout", "restart", "ds/dnsproxy-agent")
    wait_for_agents(cluster)
    expect(cluster, "good.example:80 bad.example:80")

    helm(cluster, "--force-conflicts")
    cluster.kubectl(*SYSTEM, "rollout", "restart", "ds/dnsproxy-agent")
    wait_for_agents(cluster)
    expect(cluster, *RESTRICTED)


def test_a_node_that_is_no_longer_selected_loses_its_rules(cluster):
    restrict(cluster)
    helm(cluster, r"--set=agent.nodeSelector.kubernetes\.io/hostname=n1")
    wait_for_agents(cluster, 1)
    assert_clean(cluster, "n2")
    assert not wrong(cluster, "client", "n1", *RESTRICTED)


def test_disabling_the_agent_removes_the_rules(cluster):
    restrict(cluster)
    helm(cluster, "--set=agent.enabled=false")
    assert_clean(cluster, *NODES)


def test_uninstall_needs_no_valid_settings(cluster):
    restrict(cluster)
    helm(cluster, "--set=agent.settings.kubernetes.unknwon=allow")
    cluster.helm("uninstall", "dnsproxy", *SYSTEM)
    assert_clean(cluster, *NODES)
    assert not cluster.get("daemonsets,jobs", *SYSTEM)["items"]


def test_rendered_manifests_install_and_only_the_guides_removal_frees_the_pods(cluster):
    cluster.helm("uninstall", "dnsproxy", *SYSTEM, "--ignore-not-found")
    # With a cluster to look at, the hooks are rendered too. Their Job sees that Helm has not started it.
    render = "template", "dnsproxy", CHART, *SYSTEM, "--dry-run=server", "-f", "-"
    cluster.apply(cluster.helm(*render, input=json.dumps(VALUES)))
    cluster.kubectl(*SYSTEM, "wait", "--for=condition=Complete", "job/dnsproxy-uninstall", "--timeout=110s")
    cluster.kubectl(*SYSTEM, "delete", "job/dnsproxy-uninstall")
    cleanup = *SYSTEM, "-l", "app.kubernetes.io/component=cleanup"
    wait_for(lambda: not cluster.get("pods", *cleanup)["items"], "the cleanup pods to end")
    assert cluster.kubectl(*SYSTEM, "get", "daemonsets", "-o", "name") == "daemonset.apps/dnsproxy-agent\n"

    follow_guide(cluster, "GitOps")
    assert cluster.kubectl(*SYSTEM, "get", "ds,jobs", "-o", "name") == "daemonset.apps/dnsproxy-agent\n"
    cluster.apply(ONE_SITE)
    wait_for_agents(cluster)
    expect(cluster, *RESTRICTED)
    assert_guide_ends_well(cluster, "kubernetes.md")

    cluster.kubectl(*SYSTEM, "delete", "daemonset/dnsproxy-agent", "--cascade=foreground")
    expect(cluster, "good:80", "bad:80")
    follow_guide(cluster, "Removal without Helm")
    assert_clean(cluster, *NODES)
    assert "dnsproxy" not in cluster.kubectl(*SYSTEM, "get", "ds,jobs,cm,sa,roles,clusterroles", "-o", "name")
