"""Pods, policies and the chart on a real cluster, and a way to ask what a pod can reach."""

import json
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import cycle
from pathlib import Path

import yaml
from helpers.guides.guide_end import assert_ends_well
from system.box import wait_for
from system.cluster import BUSYBOX, SITES, Cluster
from system.image import project_image

TREE = Path(__file__).parents[2]
NODES = ("n1", "n2")
GOOD, BAD = SITES["good.example"][0], SITES["bad.example"][0]
AGENTS = "-n", "kube-system", "-l", "app.kubernetes.io/component=agent"
SETTINGS = {"policy": {"private": ["203.0.113.0/24", "2001:db8::/32"]}}  # the test's internet is not public
SERVE = "httpd -p 81 -h /www; exec httpd -f -h /www"
DNS = """{toEndpoints: [{matchLabels: {"k8s:io.kubernetes.pod.namespace": kube-system, k8s-app: kube-dns}}],
          toPorts: [{ports: [{port: "53", protocol: ANY}], rules: {dns: [{matchPattern: "*"}]}}]}"""
DB = "{matchLabels: {io.kubernetes.pod.namespace: shop, app: db}}"
SHOP = """
{apiVersion: v1, kind: Namespace, metadata: {name: shop, labels: {team: sales}}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: db, namespace: shop}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: web, namespace: shop}}
"""


def pod(name, node, app, command=SERVE, namespace="default", container=(), **spec):
    ports = [{"name": "http", "containerPort": 80}]
    main = {
        "name": "main",
        "image": BUSYBOX,
        "command": ["sh", "-c", command],
        "ports": ports,
        **dict(container),
    }
    usual = {"nodeName": node, "terminationGracePeriodSeconds": 1, "automountServiceAccountToken": False}
    metadata = {"name": name, "namespace": namespace, "labels": {"app": app}}
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": metadata,
        "spec": {"containers": [main], **usual, **spec},
    }


def service(name):
    ports = [{"name": f"p{port}", "port": 8000 + port, "targetPort": port} for port in (80, 81)]
    spec = {"selector": {"app": name}, "ports": ports, "ipFamilyPolicy": "RequireDualStack"}
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": name, "namespace": "shop"},
        "spec": spec,
    }


def policy(app, rules, kind="CiliumNetworkPolicy"):
    version = "policy.dnsproxy/v1" if kind == "EgressPolicy" else "cilium.io/v2"
    spec = {"endpointSelector": {"matchLabels": {"app": app}}, **yaml.safe_load(f"{{{rules}}}")}
    return {"apiVersion": version, "kind": kind, "metadata": {"name": app}, "spec": spec}


def install(cluster, **settings):
    values = {
        "image": {"repository": "dnsproxy", "tag": "latest"},
        "agent": {"settings": SETTINGS | settings},
    }
    chart = TREE / "config/helm/dnsproxy"
    cluster.helm(
        "upgrade", "--install", "dnsproxy", chart, "-n", "kube-system", "-f", "-", input=json.dumps(values)
    )
    cluster.kubectl("-n", "kube-system", "rollout", "status", "ds/dnsproxy-agent", "--timeout=100s")
    wait_for(lambda: len(cluster.get("pods", *AGENTS)["items"]) == len(NODES), "the old agents to end")


@contextmanager
def cluster_with_pods(directory):
    """Two nodes with the image but no release. Each has the pods client and free, and db and web in shop."""
    image = project_image()
    with Cluster(directory, ("iptables", "bridge"), ("nftables", "ptp")) as cluster:
        servers = [
            pod(f"{app}-{node}", node, app, namespace="shop", serviceAccountName=app)
            for app in ("db", "web")
            for node in NODES
        ]
        clients = [pod(f"{app}-{node}", node, app) for app in ("client", "free") for node in NODES]
        cluster.apply(SHOP, service("db"), service("web"), *servers, *clients)
        cluster.load(image)
        for node in cluster.nodes.values():
            node.start("web", "busybox", "httpd", "-f", "-h", "/var/tmp")
        cluster.wait_until_ready("pods", "--all", "-A")
        pods = cluster.get("pods", "-A")["items"]
        cluster.addresses = {
            pod["metadata"]["name"]: [ip["ip"] for ip in pod["status"]["podIPs"]] for pod in pods
        }
        yield cluster


def attempts(cluster, node, targets):
    """Yield a command for each target: HOST:PORT, or ping:HOST, or dns:NAME@SERVER.

    The hosts `db` and `web` are those pods on both nodes, `here` and `there` the nodes, dual-stack.
    """
    hosts = {
        app: [ip for name in NODES for ip in cluster.addresses[f"{app}-{name}"]] for app in ("db", "web")
    }
    for name in NODES:
        hosts["here" if name == node else "there"] = [f"192.168.50.1{name[1]}", f"fd00:50::1{name[1]}"]
    hosts |= {name.partition(".")[0]: addresses for name, addresses in SITES.items()}
    for target in targets.split():
        match target.split(":"):
            case "ping", host:
                yield f"ping -c 1 -W 2 {hosts[host][0]}"
            case "dns", question:
                name, server = question.split("@")
                yield f"nslookup -type=a {name}. {cluster.addresses.get(server, [server])[0]}"
            case host, port:
                yield from (f"nc -w 3 {address} {port} -e true" for address in hosts.get(host, [host]))


def wrong(cluster, app, node, passing, refused):
    """Return the attempts of a pod that end otherwise than expected."""
    script = [
        f"{{ {command} >/dev/null 2>&1 || echo fails: {command}; }}"
        for command in attempts(cluster, node, passing)
    ]
    script += [
        f"{{ {command} >/dev/null 2>&1 && echo passes: {command}; }} &"
        for command in attempts(cluster, node, refused)
    ]
    lines = cluster.kubectl("exec", f"{app}-{node}", "--", "sh", "-c", "\n".join([*script, "wait"]))
    return [f"{app}-{node} {line}" for line in lines.splitlines()]


def expect(cluster, passing, refused="", app="client"):
    def holds():
        with ThreadPoolExecutor() as threads:
            found = [*threads.map(lambda node: wrong(cluster, app, node, passing, refused), NODES)]
        print(found)
        return not any(found)

    wait_for(holds, "the verdicts", 60)


@contextmanager
def plugin_rules(cluster, hook, rules):
    """Give some nodes a rule like those that a network plugin makes of a NetworkPolicy."""
    for name, rule in rules.items():
        chain = f"chain pods {{ type filter hook {hook} priority 0; {rule}; }}"
        cluster.nodes[name].run("nft", f"table ip plugin {{ {chain}; }}")
    try:
        yield
    finally:
        for name in rules:
            cluster.nodes[name].run("nft", "delete table ip plugin")


def dns_pods_only(cluster):
    """Like Calico, these rules judge a pod's packets for its node by their address after DNAT."""
    backend = cluster.addresses["coredns"][0]
    clients = {name: cluster.addresses[f"client-{name}"][0] for name in NODES}
    return {name: f"ip saddr {client} ip daddr != {backend} drop" for name, client in clients.items()}


def ask_agent(cluster, *arguments):
    done = cluster.box.run(TREE / "config/kubernetes/kubectl-dnsproxy", *arguments, check=False)
    print(done.stdout, done.stderr)
    return done


def assert_guide_ends_well(cluster, page, *log_options):
    log = cluster.kubectl("logs", *AGENTS, "--tail=-1", *log_options)
    in_agent = "-n", "kube-system", "exec", "ds/dnsproxy-agent", "--", "dnsproxy"
    assert_ends_well(page, lambda *words: cluster.kubectl(*in_agent, *words, check=False), log)


def to(peers, port=None):
    ports = f', toPorts: [{{ports: [{{port: "{port}"}}]}}]' if port else ""
    return f"egress: [{DNS}, {{{peers}{ports}}}]"


def start_jobs(cluster, count, first=0, nodes=NODES, **spec):
    both = f"wget -qO- {BAD} & wget -qO- good.example; echo -n $? >/tmp/r; wait $!; echo -n $? >>/tmp/r"
    result = {"terminationMessagePath": "/tmp/r"}
    pods = (
        pod(f"job-{number}", node, "job", both, container=result, restartPolicy="Never", **spec)
        for number, node in zip(range(first, first + count), cycle(nodes))
    )
    jobs = (
        {
            "metadata": job["metadata"],
            "spec": {"template": {"metadata": job["metadata"], "spec": job["spec"]}},
        }
        for job in pods
    )
    cluster.apply(*({"apiVersion": "batch/v1", "kind": "Job", **job} for job in jobs))


def statuses(cluster, app):
    return [pod["status"] for pod in cluster.get("pods", "-l", f"app={app}")["items"]]


def job_results(cluster):
    """Return for each Job the exit codes of its allowed and of its forbidden request."""
    cluster.kubectl("wait", "--for=condition=Complete", "jobs", "--all", "--timeout=300s", timeout=330)
    results = [
        status["containerStatuses"][0]["state"]["terminated"]["message"]
        for status in statuses(cluster, "job")
    ]
    cluster.kubectl("delete", "jobs", "--all", "--wait=false")
    cluster.kubectl("delete", "pods", "-l", "app=job")
    return results


class Traffic:
    """Pods that keep trying, for the time of a `with`. Their files are read without the API server."""

    def __init__(self, cluster):
        self.cluster = cluster
        cluster.box.start("echo", "busybox", "nc", "-ll", "-p", "7", "-e", "cat")
        steps = {
            "busy": [
                f"! nc -w 1 {BAD} 80 -e true || echo forbidden $(date +%T)",
                "said=$(wget -qO/dev/null good.example 2>&1) || echo lookup $(date +%T) $said",
            ],
            "idle": ["said=$(wget -qO/dev/null bad.example 2>&1) || echo free $(date +%T) $said"],
        }
        volume = {"name": "log", "hostPath": {"path": "/var/tmp"}}
        mount = {"volumeMounts": [{"name": "log", "mountPath": "/log"}]}
        for app, commands in steps.items():
            loops = [
                f"for i in $(seq 9000); do {command}; sleep 0.2; done >>/log/errors &" for command in commands
            ]
            talk = f"for i in $(seq 9000); do echo; sleep 0.1; done | nc good.example 7 >/log/{app}"
            script = "\n".join([*loops, talk])
            cluster.apply(
                *(
                    pod(
                        f"{app}-{node}",
                        node,
                        app,
                        script,
                        container=mount,
                        volumes=[volume],
                        restartPolicy="Never",
                    )
                    for node in NODES
                )
            )
        self.folders = [node.directory / "var/tmp" for node in cluster.nodes.values()]
        self._reported_lines = dict.fromkeys(self.folders, 0)

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self.cluster.kubectl("delete", "pods", "-l", "app in (busy,idle)")
        self.cluster.box.stop("echo")
        for folder in self.folders:
            for name in ("busy", "idle", "errors"):
                (folder / name).unlink(missing_ok=True)

    def errors(self):
        """Wait for twenty more echoes on each open connection; return the kinds of new errors."""
        echoes = [folder / app for folder in self.folders for app in ("busy", "idle")]
        wait_for(lambda: all(path.exists() for path in echoes), "the connections")
        goals = {path: path.stat().st_size + 20 for path in echoes}
        wait_for(lambda: all(path.stat().st_size >= goal for path, goal in goals.items()), "echoes")
        found = set()
        for folder in self.folders:
            # The pods go on appending, so emptying the file could lose a line.
            lines = (folder / "errors").read_text().splitlines()
            for line in lines[self._reported_lines[folder] :]:
                print(f"{folder}: {line}")  # The report of a failed test needs the time and the cause.
                found.add(line.split()[0])
            self._reported_lines[folder] = len(lines)
        return found


def agent_of(node):
    """Return the process ID of a node's agent if it is ready."""
    script = "curl -sf --unix-socket /proc/$0/root/run/dnsproxy/admin.sock http://agent/readyz"
    found = re.search(r"pid=(\d+)", node.sh("ss -Hlunp sport = 334"))
    return found and node.succeeds("sh", "-c", script, found[1]) and found[1]


def kill_agents(cluster):
    """Kill the agent on each node, and wait until its successor is ready."""
    agents = {
        node: wait_for(lambda node=node: agent_of(node), "the agent") for node in cluster.nodes.values()
    }
    for node, pid in agents.items():
        node.sh(f"kill -KILL {pid}")
    wait_for(
        lambda: all(agent_of(node) not in (None, False, pid) for node, pid in agents.items()), "new agents"
    )
