"""Beside NetworkPolicies: the advice of `why` and that of the guide open what was asked, and nothing else."""

import re

import pytest
from system.box import wait_for
from system.pods import BAD, GOOD, TREE, ask_agent, policy, wrong

DENY_ALL = """
{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: deny-all},
 spec: {podSelector: {}, policyTypes: [Egress]}}
---
{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: closed, namespace: shop},
 spec: {podSelector: {}, policyTypes: [Ingress]}}
"""


def enforce(cluster):
    """Stand in for the network plugin of n1: turn the NetworkPolicies of these tests into rules."""
    pods = [pod for pod in cluster.get("pods", "-A")["items"] if not pod["spec"].get("hostNetwork")]

    def addresses(namespace, selector):
        wanted = selector.get("matchLabels", {}).items()
        for pod in pods:
            if pod["metadata"]["namespace"] == namespace and wanted <= pod["metadata"]["labels"].items():
                yield from (entry["ip"] for entry in pod["status"].get("podIPs", ()))

    def peers(rule, key):
        for peer in rule[key]:
            if "ipBlock" in peer:
                yield peer["ipBlock"]["cidr"]
            else:
                namespace = peer["namespaceSelector"]["matchLabels"]["kubernetes.io/metadata.name"]
                yield from addresses(namespace, peer["podSelector"])

    chains = []
    for direction, key, own, other in (
        ("egress", "to", "saddr", "daddr"),
        ("ingress", "from", "daddr", "saddr"),
    ):
        accepts, drops = ["ct state established,related accept", "meta l4proto ipv6-icmp accept"], []
        for item in cluster.get("networkpolicies", "-A")["items"]:
            spec = item["spec"]
            if direction.capitalize() not in spec["policyTypes"]:
                continue
            for address in addresses(item["metadata"]["namespace"], spec["podSelector"]):
                ip = "ip6" if ":" in address else "ip"
                drops.append(f"{ip} {own} {address} drop")
                accepts += [
                    f"{ip} {own} {address} {ip} {other} {peer} "
                    f"{port['protocol'].lower()} dport {port['port']} accept"
                    for rule in spec.get(direction, ())
                    for peer in peers(rule, key)
                    for port in rule["ports"]
                    if (":" in peer) == (":" in address)
                ]
        for hook in ("forward", "input"):
            rules = "\n".join(accepts + drops)
            chains.append(f"chain {direction}-{hook} {{ type filter hook {hook} priority 0; {rules}\n}}")
    table = "table inet plugin {\n" + "\n".join(chains) + "\n}"
    cluster.nodes["n1"].run(
        "nft", "-f", "-", input=f"add table inet plugin; delete table inet plugin; {table}"
    )


@pytest.fixture(autouse=True)
def default_deny(cluster):
    cluster.apply(DENY_ALL)
    enforce(cluster)
    yield
    cluster.kubectl("delete", "networkpolicies", "--all", "-A")
    cluster.nodes["n1"].run("nft", "delete table inet plugin")
    wait_for(lambda: ask_agent(cluster, "client-n1", "status").returncode == 0, "the end of the lost queries")


def follow_why(cluster, target, *policies):
    answer, advice, *_ = ask_agent(cluster, "client-n1", "why", target).stdout.splitlines()
    assert "refused by the NetworkPolic" in answer
    assert all(name in answer for name in policies)
    cluster.box.sh(advice)
    enforce(cluster)


def leave_refusals_over_ipv6(cluster):
    """`why` starts from a client's last refusal, which may be in another family than its own lookup."""
    cluster.nodes["n1"].run("nft", "flush table inet plugin")
    cluster.apply(policy("client", "allow: [good.example:81, db.shop.svc:81]", "EgressPolicy"))
    wait_for(lambda: "is denied" in ask_agent(cluster, "client-n1", "why", "x.test").stdout, "the policy")
    service = cluster.get("service", "--namespace", "shop", "db")["spec"]["clusterIPs"][1]
    attempts = f"""
        nslookup good.example.; nslookup db.shop.svc.cluster.local.
        ! nc -w 3 2001:db8::1 80 -e true && ! nc -w 3 {service} 8080 -e true
    """
    cluster.kubectl("exec", "client-n1", "--", "sh", "-c", attempts)
    enforce(cluster)


def test_why_names_the_network_policy_and_its_advice_opens_one_way_for_one_workload(cluster):
    leave_refusals_over_ipv6(cluster)
    # Our own policy allows all of these, so only the NetworkPolicies keep them closed.
    allowed = f"allow: ['*.example', '*.shop.svc', {GOOD}, {BAD}]"
    cluster.apply(policy("client", allowed, "EgressPolicy"))
    wait_for(lambda: "*.example" in ask_agent(cluster, "client-n1", "why", "a.example").stdout, "the policy")
    assert not wrong(cluster, "client", "n1", "", f"{GOOD}:80 db:80")

    follow_why(cluster, "good.example:80", "default/deny-all")  # for its queries
    assert not wrong(cluster, "client", "n1", "", "good:80")
    assert "2001:db8::1" in cluster.kubectl("exec", "client-n1", "--", "nslookup", "good.example.")
    follow_why(cluster, "good.example:80", "default/deny-all")
    follow_why(cluster, "db.shop.svc:8080", "default/deny-all", "shop/closed")
    assert not wrong(cluster, "client", "n1", "good:80 db.shop:8080 db:80", "good:81 bad:80 db:81 web:80")
    assert not wrong(cluster, "free", "n1", "", "good:80 db:80")
    assert ask_agent(cluster, "client-n1", "why", "db.shop.svc:8080").returncode == 0


def test_the_network_policy_of_the_guide_leaves_the_names_to_our_policy(cluster):
    guide = (TREE / "docs/kubernetes.md").read_text()
    (ours,) = re.findall(r"<<EOF\n(.*?)EOF", guide.replace("github.com", "good.example"), re.DOTALL)
    theirs = (TREE / "config/networkpolicy.yaml").read_text()
    cluster.kubectl("delete", "networkpolicy", "-n", "shop", "closed")
    cluster.apply(
        ours.replace("443", "80").replace("5432", "8081"), theirs.replace("443", "80").replace("5432", "81")
    )
    enforce(cluster)
    passing, refused = "good.example:80 db.shop:8081", "bad:80 good:81 db:80 web:80 web:81"
    wait_for(lambda: not wrong(cluster, "client", "n1", passing, refused), "the verdicts", 60)
    assert not wrong(cluster, "free", "n1", "", "good:80 db:81")


def test_why_does_not_open_the_dns_pods_for_a_pod_whose_queries_come_from_its_node(cluster):
    cluster.kubectl("delete", "networkpolicies", "--all", "-A")
    enforce(cluster)
    cluster.apply(
        DENY_ALL.partition("---")[2].replace("shop", "kube-system"),
        policy("client", "allow: [good.example:80]", "EgressPolicy"),
    )
    wait_for(lambda: "is denied" in ask_agent(cluster, "client-n1", "why", "x.test").stdout, "the policy")
    assert "kube-system/closed" in ask_agent(cluster, "free-n1", "why", "good.example:80").stdout
    restricted = ask_agent(cluster, "client-n1", "why", "good.example:80").stdout
    assert "good.example" in restricted
    assert "kube-system/closed" not in restricted


def test_why_names_a_network_policy_that_only_the_node_of_the_server_enforces(cluster):
    cluster.kubectl("delete", "networkpolicy", "deny-all")
    enforce(cluster)
    server = cluster.addresses["db-n1"][0]
    answer, advice, *_ = ask_agent(cluster, "free-n2", "why", f"{server}:80").stdout.splitlines()
    assert "shop/closed (ingress)" in answer
    cluster.box.sh(advice)
    enforce(cluster)
    assert not wrong(cluster, "free", "n2", f"{server}:80", f"{server}:81")
    assert not wrong(cluster, "client", "n2", "", f"{server}:80")
