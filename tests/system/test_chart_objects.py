"""What Helm and the API server make of the chart. These tests need no nodes."""

import json
import re

import pytest
import yaml
from releases.scenario import LAST_RELEASE, RELEASE_0_12
from system.cluster import Cluster
from system.pods import TREE
from system.released import OLDER_RELEASE, released_chart

from dnsproxy import __version__, config
from dnsproxy.dyndns import detect, models

CHART = TREE / "config/helm/dnsproxy"
DOMAINS, GROUPS = "domains.dyndns.contrib.strato.com", "ciliumcidrgroups.cilium.io"
MANAGED = "--skip-crds", "--set=manageCRDs=true"
CONTROLLER = "--set=controller.enabled=true"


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


def objects_of(manifest):
    """Return the objects of a release that are no hooks, by their kinds and names."""
    documents = filter(None, yaml.safe_load_all(manifest))
    return {
        (document["kind"], document["metadata"]["name"]): document
        for document in documents
        if "helm.sh/hook" not in document["metadata"].get("annotations", {})
    }


def installed(cluster, *options, chart=CHART):
    cluster.helm("upgrade", "--install", "test", chart, *options)
    return objects_of(cluster.helm("get", "manifest", "test"))


def rendered_objects(cluster, *options):
    return objects_of(cluster.helm("template", "test", CHART, *options))


def test_a_rendering_and_an_installation_have_the_same_agent_and_controller(cluster):
    objects = installed(cluster, CONTROLLER)
    assert objects == rendered_objects(cluster, CONTROLLER)
    text = objects["ConfigMap", "test-agent"]["data"]["dnsproxy.yaml"]
    settings = config.read(text, "dnsproxy.yaml")
    assert (settings.firewall.transparent, settings.cache.renew) == (True, True)


def test_the_settings_in_the_values_override_the_defaults(server):
    objects = rendered_objects(server, "--set=agent.settings.firewall.transparent=false")
    settings = config.read(objects["ConfigMap", "test-agent"]["data"]["dnsproxy.yaml"], "dnsproxy.yaml")
    assert (settings.firewall.transparent, settings.cache.renew) == (False, True)


@pytest.mark.parametrize("defaults", ["", "0.2.0", "0.12.0"])
def test_an_upgrade_gives_what_a_new_installation_has_whatever_the_defaults_were(cluster, tmp_path, defaults):
    installed(
        cluster, CONTROLLER, f"--set=agent.defaults={defaults}", chart=released_chart(RELEASE_0_12, tmp_path)
    )
    new = rendered_objects(cluster, CONTROLLER)
    assert installed(cluster, "--reuse-values") == new
    assert ("agent.defaults is ignored" in cluster.helm("get", "notes", "test")) == bool(defaults)
    assert installed(cluster, CONTROLLER) == new


def test_an_upgrade_that_reuses_an_old_image_tag_changes_nothing(cluster, tmp_path):
    before = installed(cluster, "--set=image.tag=0.12.0", chart=released_chart(RELEASE_0_12, tmp_path))
    refused = cluster.box.run("helm", "upgrade", "test", CHART, "--reuse-values", check=False)
    assert f"set image.tag to {__version__}, or remove it" in refused.stderr
    assert objects_of(cluster.helm("get", "manifest", "test")) == before
    assert installed(cluster, "--reuse-values", "--set=image.tag=") == rendered_objects(cluster)


def test_the_roles_of_a_namespace_get_rights_unless_the_option_is_false(cluster, tmp_path):
    def has_roles(*options, chart=CHART):
        installed(cluster, *options, chart=chart)
        return cluster.box.succeeds("kubectl", "get", "clusterroles", "test-view", "test-admin")

    released = released_chart(RELEASE_0_12, tmp_path)
    assert not has_roles("--set=aggregateRoles=false", chart=released)
    assert not has_roles("--reuse-values")
    # With its default of null, 0.12.0 gives no roles to an installation that lacks them.
    assert not has_roles("--reset-values", chart=released)
    assert has_roles("--reuse-values")
    assert not has_roles("--set=aggregateRoles=false")
    assert has_roles("--set=aggregateRoles=null")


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
    container, _gate = agents["spec"]["template"]["spec"]["containers"]
    for probe in (container["readinessProbe"], container["livenessProbe"]):
        assert kind in probe
        assert kind == "exec" or probe[kind]["port"] == 9400


@pytest.mark.parametrize(
    "options",
    ["", "--include-crds", "--include-crds --set=agent.enabled=false", "--api-versions=apps/v1/DaemonSet"],
)
def test_a_rendering_has_the_crds_of_the_last_release(server, tmp_path, options):
    # One more CRD would replace that of another program, and a missing one would be pruned with its objects.
    def names(chart, *more):
        documents = yaml.safe_load_all(server.helm("template", chart, *options.split(), *more))
        found = (item for item in documents if item and item["kind"] == "CustomResourceDefinition")
        return sorted(item["metadata"]["name"] for item in found)

    released = names(released_chart(LAST_RELEASE, tmp_path))
    assert len(released) == (5 if "--include-crds" in options else 0)
    assert names(CHART) == names(CHART, "--set=manageCRDs=true") == released


def test_helms_own_options_decide_on_the_crds(cluster, tmp_path):
    cluster.apply((released_chart(LAST_RELEASE, tmp_path) / "crds/domains.yaml").read_text())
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
    cluster.apply(older, (released_chart(OLDER_RELEASE, tmp_path) / "crds/domains.yaml").read_text())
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
