"""What Helm and the API server make of the chart. These tests need no nodes."""

import json
import re

import pytest
import yaml
from system.cluster import Cluster
from system.pods import TREE
from system.released import released_chart

from dnsproxy import config
from dnsproxy.dyndns import detect, models

CHART = TREE / "config/helm/dnsproxy"
DOMAINS, GROUPS = "domains.dyndns.contrib.strato.com", "ciliumcidrgroups.cilium.io"
MANAGED = "--skip-crds", "--set=manageCRDs=true"


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster


@pytest.fixture
def cluster(server):
    yield server
    for release in server.helm("list", "--short").split():
        server.helm("uninstall", release, "--no-hooks")
    server.kubectl("delete", "crds", "--all")


def crds(cluster):
    return {item["metadata"]["name"]: item["spec"] for item in cluster.get("crds")["items"]}


def of_another_program(name):
    definition = yaml.safe_load((CHART / "crds" / f"{name.partition('.')[0]}.yaml").read_text())
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    definition["spec"]["versions"] = [definition["spec"]["versions"][0] | {"schema": schema}]
    return definition


def new_defaults(configmap):
    """Return whether the agent has a default of 0.3.0, and whether it has one of 0.4.0."""
    settings = config.read(configmap["data"]["dnsproxy.yaml"], "dnsproxy.yaml")
    return settings.firewall.transparent, settings.cache.renew


def installed(cluster, release, *options, chart=CHART):
    cluster.helm("upgrade", "--install", release, chart, *options)
    return cluster.get("configmap", f"{release}-agent")


def test_only_a_new_installation_has_the_new_defaults_and_it_keeps_them(cluster, tmp_path):
    def after(release, *options, chart=CHART):
        return new_defaults(installed(cluster, release, *options, chart=chart))

    assert after("old", chart=released_chart(tmp_path)) == (False, False)
    assert after("old", "--reuse-values") == after("old") == (False, False)
    assert after("old", "--set=agent.defaults=0.3.0") == (True, False)
    assert after("old", "--set=agent.defaults=0.4.0") == (True, True)
    assert after("new") == after("new") == after("new", "--reuse-values") == (True, True)
    assert after("new", "--set=agent.settings.firewall.transparent=false") == (False, True)


@pytest.mark.parametrize(
    ("version", "commit"),
    [
        ("0.3.0", "3185caf"),
        ("0.4.0", "59c5214"),
        ("0.5.0", "6fbe045a"),
        ("0.6.0", "8ebb1947"),
        ("0.7.0", "01cc0189"),
        ("0.8.0", "22cf6722"),
        ("0.9.0", "611ef9ce"),
        ("0.10.0", "f2771973"),
        ("0.11.0", "256e1380"),
    ],
)
def test_an_older_installation_or_image_gets_the_settings_of_its_chart(cluster, tmp_path, version, commit):
    released = installed(cluster, "old", chart=released_chart(tmp_path, commit))
    upgraded = installed(cluster, "old", "--reuse-values"), installed(cluster, "old")
    for configmap in (*upgraded, installed(cluster, "pinned", f"--set=image.tag={version}")):
        assert configmap["data"]["dnsproxy.yaml"] == released["data"]["dnsproxy.yaml"]
        assert configmap["metadata"]["annotations"]["dnsproxy/defaults"] == version


def test_only_a_new_controller_has_the_new_defaults_and_it_keeps_them(cluster, tmp_path):
    def after(release, *options, chart=CHART):
        alone = "--set=agent.enabled=false,controller.enabled=true", "--no-hooks"
        cluster.helm("upgrade", "--install", release, chart, *alone, *options)
        settings = cluster.get("configmap", f"{release}-controller")["data"]["dnsproxy.yaml"]
        return config.read(settings, "dnsproxy.yaml").defaults

    assert after("old", chart=released_chart(tmp_path, "6fbe045a")) is None
    assert after("old") is None
    assert after("pinned", "--set=image.tag=0.5.0") is None
    assert after("new") == after("new") == LATEST
    assert after("new", "--set=controller.settings.defaults=0.5.0") == "0.5.0"


def test_only_a_new_installation_or_the_option_gives_the_roles_of_a_namespace_rights(cluster, tmp_path):
    def has_roles(release, *options, chart=CHART):
        cluster.helm("upgrade", "--install", release, chart, *options)
        return cluster.box.succeeds("kubectl", "get", "clusterroles", f"{release}-view", f"{release}-admin")

    assert not has_roles("old", chart=released_chart(tmp_path, "3185caf"))
    assert not has_roles("old", "--reuse-values")
    assert not has_roles("old", "--set=agent.defaults=0.4.0")
    assert not has_roles("old", "--set=agent.enabled=false,controller.enabled=true", "--no-hooks")
    cluster.kubectl(
        "create", "clusterrole", "old-view", "--verb=list", "--resource=pods"
    )  # an operator's own
    assert not has_roles("old")
    cluster.kubectl("delete", "clusterrole", "old-view")
    assert has_roles("old", "--set=aggregateRoles=true")
    assert has_roles("new")
    assert has_roles("new")
    assert not has_roles("new", "--set=aggregateRoles=false")
    for version, count in (("", 0), ("0.3.0", 0), ("0.4.0", 2)):
        assert (
            cluster.helm("template", CHART, f"--set=agent.defaults={version}").count("aggregate-to-") == count
        )


@pytest.mark.parametrize(
    ("values", "kind"),
    [
        ("agent.metricsPort=9400", "httpGet"),
        ("agent.metricsPort=0", "exec"),
        ("agent.settings.metrics.listen=127.0.0.2:9000", "exec"),
        ("agent.settings.admin.socket=/run/dnsproxy/other.sock", "exec"),
    ],
)
def test_the_probes_use_the_metrics_port_unless_the_values_move_what_they_need(server, values, kind):
    documents = yaml.safe_load_all(server.helm("template", CHART, f"--set={values}"))
    (agents,) = (document for document in documents if document["kind"] == "DaemonSet")
    (container,) = agents["spec"]["template"]["spec"]["containers"]
    for probe in (container["readinessProbe"], container["livenessProbe"]):
        assert kind in probe
        assert kind == "exec" or probe[kind]["port"] == 9400


@pytest.mark.parametrize(
    ("version", "expected"), [("", (False, False)), ("0.3.0", (True, False)), ("0.4.0", (True, True))]
)
def test_a_rendering_has_the_defaults_that_its_values_name(server, version, expected):
    documents = yaml.safe_load_all(server.helm("template", CHART, f"--set=agent.defaults={version}"))
    assert [new_defaults(document) for document in documents if document["kind"] == "ConfigMap"] == [expected]


@pytest.mark.parametrize(
    "options",
    ["", "--include-crds", "--include-crds --set=agent.enabled=false", "--api-versions=apps/v1/DaemonSet"],
)
def test_a_rendering_has_the_crds_that_it_had_with_0_2_0(server, tmp_path, options):
    # One more CRD would replace that of another program, and a missing one would be pruned with its objects.
    def names(chart, *more):
        documents = yaml.safe_load_all(server.helm("template", chart, *options.split(), *more))
        found = (item for item in documents if item and item["kind"] == "CustomResourceDefinition")
        return sorted(item["metadata"]["name"] for item in found)

    released = names(released_chart(tmp_path))
    assert len(released) == (5 if "--include-crds" in options else 0)
    assert names(CHART) == names(CHART, "--set=manageCRDs=true") == released


def test_helms_own_options_decide_on_the_crds_as_with_0_2_0(cluster, tmp_path):
    cluster.apply((released_chart(tmp_path) / "crds/domains.yaml").read_text())
    before = crds(cluster)
    cluster.helm("install", "test", CHART, "--skip-crds", "--set=controller.enabled=true")
    cluster.helm("upgrade", "test", CHART, "--set=controller.enabled=true")
    assert (crds(cluster), cluster.get("jobs")["items"]) == (before, [])
    cluster.kubectl("delete", "crds", "--all")
    cluster.helm("install", "second", CHART)
    assert len(crds(cluster)) == 5


@pytest.mark.parametrize(
    ("installer", "writer", "removes"),
    [("kubectl", "argocd-application-controller", True), ("helm", "kubectl-client-side-apply", False)],
)
def test_the_uninstall_hook_acts_for_argo_cd_but_not_for_kubectl(cluster, installer, writer, removes):
    # Argo CD renders with the kinds of the cluster, and creates these hooks when an application is deleted.
    rendered = list(yaml.safe_load_all(cluster.helm("template", "test", CHART, "-a", "apps/v1/DaemonSet")))
    hooks = [item for item in rendered if "helm.sh/hook" in item["metadata"].get("annotations", {})]
    if installer == "helm":
        cluster.helm("install", "test", CHART)
    else:
        cluster.apply(*(item for item in rendered if item not in hooks))
    cluster.kubectl("create", f"--field-manager={writer}", "-f", "-", input=yaml.safe_dump_all(hooks))
    try:
        status = json.dumps({"status": {"observedGeneration": 1}})
        cluster.kubectl("patch", "ds/test-cleanup", "--subresource=status", "-p", status)
        (job,) = cluster.get("jobs")["items"]
        (container,) = job["spec"]["template"]["spec"]["containers"]
        variables = (f"{variable['name']}={variable['value']}" for variable in container["env"])
        cluster.box.run("env", *variables, "dnsproxy", *container["args"])
        assert cluster.box.succeeds("kubectl", "get", "ds/test-agent") != removes
    finally:
        cluster.kubectl("delete", "--ignore-not-found", "-f", "-", input=yaml.safe_dump_all(rendered))


def test_managed_crds_of_others_are_left_alone_and_none_is_deleted(cluster):
    cluster.apply(of_another_program(DOMAINS), of_another_program(GROUPS))
    foreign = crds(cluster)
    cluster.helm("install", "test", CHART, *MANAGED, "--set=agent.enabled=false,controller.enabled=true")
    assert crds(cluster) == foreign
    cluster.helm("upgrade", "test", CHART, *MANAGED, "--set=controller.enabled=true")
    installed = crds(cluster)
    assert len(installed) == 5
    cluster.helm("upgrade", "test", CHART, *MANAGED, "--set=controller.enabled=true")
    assert not cluster.get("jobs")["items"]
    cluster.helm("rollback", "test", "1")
    cluster.helm("uninstall", "test")
    assert crds(cluster) == installed | foreign


def test_older_crds_of_ours_get_a_job_that_may_change_only_them(cluster, tmp_path):
    older = yaml.safe_load((CHART / "crds/egresspolicies.yaml").read_text())
    older["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["description"] = "Defined by dnsproxy 0.2.9"
    cluster.apply(older, (released_chart(tmp_path) / "crds/domains.yaml").read_text())
    cluster.apply(of_another_program(GROUPS))
    cluster.helm("install", "test", CHART, *MANAGED, "--set=controller.enabled=true")
    (job,) = cluster.get("jobs")["items"]
    arguments = job["spec"]["template"]["spec"]["containers"][0]["args"]
    token = cluster.kubectl("create", "token", "test-crds").strip()
    access = f"KUBECONFIG={cluster.write_kubeconfig(tmp_path / 'job', {'token': token})}"
    cluster.box.run("env", access, "dnsproxy", *arguments)
    assert "403" in cluster.box.run("env", access, "dnsproxy", "chart", "crds", GROUPS, check=False).stderr
    for name in (DOMAINS, older["metadata"]["name"]):
        current = yaml.safe_load((CHART / "crds" / f"{name.partition('.')[0]}.yaml").read_text())
        assert crds(cluster)[name]["versions"] == current["spec"]["versions"]
    cluster.helm("upgrade", "test", CHART, *MANAGED, "--set=controller.enabled=true")
    assert "test-crds" not in cluster.kubectl("get", "jobs,clusterroles")


SELECTORS = {
    "{}": True,
    "{matchLabels: {app: web}}": True,
    "{matchLabels: {}, matchExpressions: [{key: app, operator: NotIn, values: [db]}]}": True,
    "{matchExpressions: [{key: app, operator: Exists}, {key: a, operator: DoesNotExist, values: []}]}": True,
    "{matchLabel: {app: web}}": False,
    "{app: web}": False,
    "{matchLabels: {app: web}, matchExpression: []}": False,
    "{matchLabels: {version: 2}}": False,
    "{matchExpressions: [{key: app, operator: In, value: [web]}]}": False,
    "{matchExpressions: [{key: app, operator: In, values: []}]}": False,
    "{matchExpressions: [{key: app, operator: Exists, values: [web]}]}": False,
}


@pytest.mark.parametrize("validation", ["--validate=strict", "--validate=false"])
def test_a_selector_that_the_agent_could_not_read_is_refused(cluster, validation):
    cluster.kubectl("apply", "-f", CHART / "crds")
    cluster.kubectl("wait", "--for=condition=Established", "crds", "--all")
    cilium = "apiVersion: cilium.io/v2, kind: CiliumClusterwideNetworkPolicy"
    forms = (
        cilium + ", spec: {endpointSelector: %s, egress: [{}]}",
        cilium + ", specs: [{endpointSelector: {}, egressDeny: [{toEndpoints: [%s]}]}]",
        "apiVersion: policy.dnsproxy/v1, kind: EgressPolicy, spec: {endpointSelector: %s, allow: []}",
    )
    cases = [(form % selector, is_valid) for form in forms for selector, is_valid in SELECTORS.items()]
    cases += [
        (cilium + ", spec: {endpointSelecter: {matchLabels: {app: web}}, egress: [{}]}", False),
        (cilium + ", spec: {endpointSelector: {}, Ingress: [{}]}", False),
    ]
    text = "".join(
        f"---\n{{metadata: {{name: '{place}'}}, {case}}}\n" for place, (case, _) in enumerate(cases)
    )
    done = cluster.box.run("kubectl", "apply", validation, "-o", "name", "-f", "-", input=text, check=False)
    taken = {int(line.rpartition("/")[2]) for line in done.stdout.split()}
    assert [(case, place in taken) for place, (case, _) in enumerate(cases)] == cases
    assert "spec.endpointSelector.matchLabels: Required value" in done.stderr


def test_the_server_keeps_a_label_without_a_value_and_serves_both_versions_of_groups(cluster):
    cluster.helm("install", "test", CHART)
    cluster.kubectl("wait", "--for=condition=Established", "crds", "--all")
    spec = {"endpointSelector": {"matchLabels": {"app": None}}, "allow": []}
    head = {"apiVersion": "policy.dnsproxy/v1", "kind": "EgressPolicy", "metadata": {"name": "a"}}
    cluster.kubectl("create", "-f", "-", input=json.dumps(head | {"spec": spec}))
    assert cluster.get("egp", "a")["spec"]["endpointSelector"] == {"matchLabels": {"app": ""}}
    spec = {"externalCIDRs": ["192.0.2.0/24"]}
    cluster.apply(head | {"apiVersion": "cilium.io/v2alpha1", "kind": "CiliumCIDRGroup", "spec": spec})
    assert cluster.get("ciliumcidrgroups.v2.cilium.io", "a")["spec"] == spec


@pytest.mark.parametrize("pages", [("kubernetes.md", "dyndns.md"), ("dyndns.md", "kubernetes.md")])
def test_the_guides_for_the_agent_and_for_dyndns_work_in_either_order(cluster, pages):
    try:
        for page in pages:
            text = (TREE / "docs" / page).read_text().replace("\\\n", "")
            command = re.search("(?m)^helm install .*", text)[0]
            cluster.box.sh(f"cd {TREE}; {command.replace(' --wait', '')}")  # No pod starts without nodes.
        assert {DOMAINS, GROUPS} <= crds(cluster).keys()
    finally:
        for release in json.loads(cluster.helm("list", "--all-namespaces", "-o", "json")):
            cluster.helm("uninstall", release["name"], "-n", release["namespace"], "--no-hooks")


def test_the_controller_asks_for_its_built_in_names_before_it_tries_a_search_domain(server):
    rendered = server.helm("template", CHART, "--set=controller.enabled=true")
    ndots = int(re.search(r'name: ndots, value: "(\d)"', rendered)[1])
    hosts = re.findall(r"https://([\w.-]+)", f"{models.ENDPOINT} {detect.BUILT_IN}")
    assert min(host.count(".") for host in hosts) >= ndots
