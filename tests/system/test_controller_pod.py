"""The controller as a real pod from the chart, with unchanged times."""

import json

from system.box import wait_for
from system.cluster import SERVER, SERVER_NAMES, WILDCARD_DOMAIN, Cluster
from system.domains import CHART, FIRST, PASSWORD, Provider, domain, secret, values
from system.image import project_image

TRUST = [{"name": "SSL_CERT_FILE", "value": "/var/run/secrets/kubernetes.io/serviceaccount/ca.crt"}]


def test_a_domain_of_the_original_gets_one_update_and_six_columns(tmp_path):
    image = project_image()
    with Cluster(tmp_path, ("nftables", "ptp")) as cluster, Provider(cluster) as provider:
        cluster.load(image)
        # As in many home labs, the node's search domain has a wildcard record.
        cluster.nodes["n1"].sh(f"echo search {WILDCARD_DOMAIN} >>/etc/resolv.conf")
        three_labels, two_labels = SERVER_NAMES
        provider.endpoint = provider.endpoint.replace(SERVER, three_labels)
        provider.source = provider.source.replace(SERVER, f"{two_labels}.")
        cluster.kubectl("create", "namespace", "dnsproxy")
        cluster.kubectl("label", "namespace", "dnsproxy", "pod-security.kubernetes.io/enforce=restricted")
        cluster.helm(
            "install", "dnsproxy", CHART, "-n", "dnsproxy", "--wait", *values(provider),
            "--set=image.repository=dnsproxy,image.tag=latest,image.pullPolicy=Never",
            f"--set-json=controller.env={json.dumps(TRUST)}",
        )  # fmt: skip
        cluster.apply(secret(), domain("www", enabled=True, interval=5))
        cluster.wait_until_ready("domain/www")

        *columns, last_run, enabled = cluster.kubectl("get", "domains", "-A", "--no-headers").split()
        assert [*columns, enabled] == ["default", "www", "www.example.de", FIRST, "Dynamic", "true", "true"]
        assert last_run.endswith("Z")
        wait_for(lambda: "DynDnsUpdateCompleted" in cluster.kubectl("describe", "domain/www"), "the Event")

        (pod,) = cluster.get("-n", "dnsproxy", "pods")["items"]
        where = "-n", "dnsproxy", pod["metadata"]["name"]
        assert "www.example.de" in cluster.box.sh(f"curl -sf http://{pod['status']['podIP']}:9353/metrics")
        assert FIRST in cluster.kubectl("exec", *where, "--", "dnsproxy", "domains", "list")
        assert f"CapPrm:\t{0:016}" in cluster.kubectl("exec", *where, "--", "cat", "/proc/1/status")
        assert PASSWORD not in cluster.kubectl("logs", *where)
        assert [update[1:] for update in provider.updates] == [("www.example.de", FIRST)]

        assert WILDCARD_DOMAIN in cluster.kubectl("exec", *where, "--", "cat", "/etc/resolv.conf")
        # The short name of the second Service is a public name too, as that of `ntfy.tools` could be.
        cluster.kubectl("create", "namespace", "example")
        for namespace, names in ("dnsproxy", ["good"]), ("example", ["good.example", "good.example.svc"]):
            cluster.kubectl("-n", namespace, "create", "service", "clusterip", "good", "--tcp=80")
            address = cluster.get("-n", namespace, "service/good")["spec"]["clusterIP"]
            for name in names:
                assert cluster.kubectl("exec", *where, "--", "getent", "ahosts", name).split()[0] == address
