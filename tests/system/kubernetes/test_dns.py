"""Port 53 of pods: beside the network plugin's policies, in audit mode, and with a server of their own."""

import itertools
import re

import pytest
import yaml
from system.box import wait_for
from system.cluster import CLUSTER_DNS, INTERNET_DNS
from system.pods import (
    BAD,
    DB,
    GOOD,
    NODES,
    ask_agent,
    dns_pods_only,
    expect,
    install,
    plugin_rules,
    pod,
    policy,
    to,
    wrong,
)

COMPANY_DNS, WIKI = "198.51.100.54", "wiki.corp.example"
ASKS_COMPANY = f"dns:{WIKI}@{COMPANY_DNS}"


@pytest.fixture(scope="module", autouse=True)
def company_dns(cluster):
    """A server that alone knows the wiki, and gives bad.example's address for good.example."""
    cluster.box.sh(f"ip address replace {COMPANY_DNS} dev lo")
    records = f"--host-record={WIKI},{BAD}", f"--host-record=good.example,{BAD}"
    server = "dnsmasq", "-dqRhz", "--conf-file=/dev/null", "--local=/#/", "-a", COMPANY_DNS
    cluster.box.start("company-dns", *server, *records)
    yield
    cluster.box.stop("company-dns")


def event(cluster, pod, text):
    return re.findall(f"DnsUnreachable.*{text}.*", cluster.kubectl("describe", "pod", pod))


def test_dns_passes_a_network_policy_and_kube_proxy_leaves_it_alone(cluster):
    with plugin_rules(cluster, "input", dns_pods_only(cluster)):
        cluster.apply(policy("client", "allow: [good.example:80]", "EgressPolicy"))
        expect(cluster, "good.example:80", "bad.example:80")
    for name, node in cluster.nodes.items():
        client = cluster.addresses[f"client-{name}"][0]
        options = "-p", "udp", "--orig-zone", "338", "-s", client, "-d", CLUSTER_DNS
        flows = node.run("conntrack", "-L", *options).stdout.splitlines()
        servers = {re.findall(r"src=(\S+)", flow)[1] for flow in flows}
        assert servers == {cluster.addresses["coredns"][0]}, "kube-proxy keeps flows that lead to a backend"


def test_an_event_gives_the_rule_if_the_dns_pods_admit_only_pods(cluster):
    dns_pod = cluster.addresses["coredns"][0]
    rule = f"ip saddr != {cluster.addresses['free-n2'][0]} ip daddr {dns_pod} ct state new drop"
    with plugin_rules(cluster, "forward", {"n1": rule}):
        cluster.apply(policy("client", "allow: [good.example:80]", "EgressPolicy"))
        (told,) = wait_for(lambda: event(cluster, "client-n2", "kube-system/kube-dns"), "the Event")
        advice = yaml.safe_load(told.partition("ingress: ")[2])
        assert advice["ports"] == [{"port": 53, "protocol": "UDP"}, {"port": 53, "protocol": "TCP"}]
        wait_for(
            lambda: "answer the node n2" in ask_agent(cluster, "client-n2", "status").stdout, "the status"
        )
        assert not event(cluster, "free-n2", "")
        assert not wrong(cluster, "free", "n2", "bad.example:80", "")

        sources = ", ".join(peer["ipBlock"]["cidr"] for peer in advice["from"])
        cluster.nodes["n1"].run("nft", f"insert rule ip plugin pods ip saddr {{ {sources} }} accept")
        wait_for(lambda: not wrong(cluster, "client", "n2", "good.example:80", ""), "the answers", 60)
        assert not wrong(cluster, "free", "n1", "", f"dns:good.example@{CLUSTER_DNS}")
    expect(cluster, "good.example:80", "bad.example:80")
    wait_for(lambda: ask_agent(cluster, "client-n2", "status").returncode == 0, "the report to end")


@pytest.mark.parametrize(
    ("kind", "rules"),
    [
        ("CiliumNetworkPolicy", to("toCIDR: [198.51.100.54/31]", 53)),
        ("EgressPolicy", 'allow: ["198.51.100.54/31", "10.96.0.0/16:53"]'),
    ],
    ids=["port 53", "all ports"],
)
def test_a_pod_without_names_gets_the_answer_of_its_server(cluster, kind, rules):
    cluster.apply(policy("client", rules, kind))
    passing = f"{ASKS_COMPANY} dns:good.example@{CLUSTER_DNS}"
    expect(cluster, passing, f"dns:good.example@{INTERNET_DNS} bad:80")
    servers = COMPANY_DNS, INTERNET_DNS
    assert [ask_agent(cluster, "client-n1", "why", f"{ip}:53/UDP").returncode for ip in servers] == [0, 1]


def test_a_pod_with_names_reaches_its_server_whose_answers_open_nothing(cluster):
    world = '{toEntities: [world], toPorts: [{ports: [{port: "53"}]}]}'
    rules = to("toFQDNs: [{matchName: good.example}]", 80).replace("egress: [", f"egress: [{world}, ")
    cluster.apply(policy("client", rules))
    expect(cluster, f"{ASKS_COMPANY} dns:good.example@{COMPANY_DNS} {GOOD}:80", "bad:80")
    advice = f'toCIDR: ["{COMPANY_DNS}/32"]'
    wait_for(lambda: advice in cluster.kubectl("describe", "pod", "client-n1"), "the Event")
    assert "open no address" in ask_agent(cluster, "client-n1", "why", f"{COMPANY_DNS}:53/UDP").stdout


def test_a_name_keeps_the_address_of_a_node_that_the_policy_opens(cluster):
    cluster.apply(policy("client", to("toEntities: [cluster]")))
    expect(cluster, "n1.example.com:80", "bad:80")
    assert ask_agent(cluster, "client-n1", "why", "n1.example.com:80").returncode == 0


def test_the_dns_pods_with_a_policy_still_resolve_for_the_cluster(cluster):
    rules = (
        'egress: [{toEntities: [world], toPorts: [{ports: [{port: "53"}]}]}, {toEntities: [kube-apiserver]}, '
        "{toFQDNs: [{matchName: good.example}]}]"
    )
    restriction = policy("coredns", rules, "CiliumClusterwideNetworkPolicy")
    restriction["spec"]["endpointSelector"] = {"matchLabels": {"k8s-app": "kube-dns"}}
    cluster.apply(restriction)
    in_coredns = "kubectl", "-n", "kube-system", "exec", "coredns", "--"
    wait_for(lambda: not cluster.box.succeeds(*in_coredns, "nc", "-w", "3", BAD, "80", "-e", "true"), "rules")
    assert cluster.box.succeeds(*in_coredns, "nslookup", "-type=a", f"{WIKI}.", COMPANY_DNS)
    expect(cluster, "good.example:80 db.shop:8080", app="free")


def test_port_53_of_other_pods_allows_nothing_at_the_clusters_dns(cluster):
    ports = '[{ports: [{port: "53"}, {port: "80"}]}]'
    cluster.apply(policy("client", f"egress: [{{toEndpoints: [{DB}], toPorts: {ports}}}]"))
    expect(cluster, "db:80", f"dns:good.example@{CLUSTER_DNS} web:80")
    assert ask_agent(cluster, "client-n1", "why", f"{cluster.addresses['db-n2'][0]}:53/UDP").returncode == 0


def test_an_audited_pod_keeps_its_server_and_learn_proposes_it(cluster):
    cluster.apply(policy("client", "mode: audit, allow: [good.example:80]", "EgressPolicy"))

    def learned():
        expect(cluster, ASKS_COMPANY)
        text = ask_agent(cluster, "client-n1", "learn").stdout
        return f"{COMPANY_DNS}:53" in text and text

    text = wait_for(learned, "the server", 60)
    cluster.kubectl("delete", "egp", "client")
    cluster.apply(text)
    expect(cluster, ASKS_COMPANY, "web:81")


def test_why_names_the_server_in_the_dns_config_of_a_pod(cluster):
    def why():
        said = ask_agent(cluster, "lan", "why", f"{WIKI}:80").stdout
        assert CLUSTER_DNS not in said
        return said

    cluster.apply(pod("lan", "n1", "lan", dnsPolicy="None", dnsConfig={"nameservers": [COMPANY_DNS]}))
    try:
        cluster.apply(policy("lan", f"allow: [{WIKI}:80]", "EgressPolicy"))
        cluster.wait_until_ready("pod/lan")
        wait_for(lambda: f"it asks {COMPANY_DNS}, but the upstream" in why(), "the redirect", 60)
        cluster.apply(policy("lan", f"mode: audit, allow: [{WIKI}:80]", "EgressPolicy"))
        wait_for(lambda: f"it asks {COMPANY_DNS}, so" in why(), "the audit", 60)
        cluster.kubectl("exec", "lan", "--", "nc", "-w", "3", WIKI, "80", "-e", "true")
        assert BAD in why()
    finally:
        cluster.kubectl("delete", "pod/lan")


def limited_policy(rules, **annotations):
    document = policy("client", rules)
    document["metadata"]["annotations"] = {f"dnsproxy/dns-{key}": text for key, text in annotations.items()}
    return document


@pytest.mark.parametrize(
    ("limit", "reason"),
    [({"strict": "true"}, "dns.strict"), ({"budget": "512"}, "DNS budget of 512")],
    ids=["strict", "budget"],
)
def test_services_and_the_search_list_work_where_a_tunnel_does_not(cluster, limit, reason):
    rules = to("toFQDNs: [{matchName: good.example}]", 80)
    cluster.apply(limited_policy(rules.replace("egress: [", f"egress: [{{toEndpoints: [{DB}]}}, "), **limit))
    rounds = itertools.count()

    def is_stopped(pod):
        zone = f"{next(rounds)}.{'x' * 60}.bad.example."
        tunnel = f"for i in $(seq 8); do nslookup -type=a $i.{zone}; done; true"
        cluster.kubectl("exec", pod, "--", "sh", "-c", tunnel)
        return reason in ask_agent(cluster, pod, "why", f"8.{zone}").stdout

    for node in NODES:
        wait_for(lambda node=node: is_stopped(f"client-{node}"), "the limit")
    services = "db.shop:8080 db.shop.svc:8080 db.shop.svc.cluster.local:8080"
    expect(cluster, f"{services} good.example:80", "web.shop:8080")


def test_a_pod_without_names_cannot_go_around_strict_by_another_server(cluster):
    rules = to("toCIDR: [198.51.100.54/31]", 53)
    cluster.apply(limited_policy(rules, strict="true"))
    service = f"dns:db.shop.svc.cluster.local@{CLUSTER_DNS}"
    expect(cluster, service, f"{ASKS_COMPANY} dns:good.example@{COMPANY_DNS} dns:good.example@{CLUSTER_DNS}")


def test_settings_can_keep_port_53_at_the_proxy_and_nat_reports_a_network_policy(cluster):
    install(cluster, firewall={"transparent": False}, kubernetes={"port_53": "proxy"})
    try:
        cluster.apply(policy("client", to("toCIDR: [198.51.100.54/31]", 53)))
        expect(cluster, f"dns:bad.example@{COMPANY_DNS}", f"{ASKS_COMPANY} bad:80")
        with plugin_rules(cluster, "input", dns_pods_only(cluster)):

            def told():
                lookup = "kubectl", "exec", "client-n2", "--", "timeout", "1", "nslookup", "good.example."
                return not cluster.box.succeeds(*lookup) and event(
                    cluster, "client-n2", "firewall.transparent"
                )

            wait_for(told, "the Event")
    finally:
        install(cluster)
