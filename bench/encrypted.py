"""A forwarded query over UDP, TLS and HTTPS: `python bench/encrypted.py`, as root, with dnsdist and dnsperf.

The server is a dnsdist that answers by itself. No name is asked twice, and no answer has an address. The
figures are medians of the daemon's CPU time for one query, on an open connection.
"""

from __future__ import annotations

import os
from statistics import median

from intercept import ONE, ROUTER, SETTINGS, documents, network, start_daemon
from page import print_table

from dnsproxy.demo.lab import Lab, wait_for

UPSTREAMS = {
    "UDP": "127.0.0.1:5300",
    "TLS": "tls://127.0.0.1#dns.test",
    "HTTPS": "https://127.0.0.1#dns.test",
}
QUERIES, RATE, ROUNDS = 1_000, 500, 3
DNSDIST = """
setSecurityPollSuffix("")
setLocal("127.0.0.1:5300")
addTLSLocal("127.0.0.1:853", "{certificate}", "{key}")
addDOHLocal("127.0.0.1:443", "{certificate}", "{key}", "/dns-query")
addAction(AllRule(), RCodeAction(DNSRCode.NXDOMAIN))
"""


def query_cost(upstream: str) -> float:
    """Return the microseconds of CPU that the daemon takes for a new name."""
    with Lab() as lab:
        clients, router = network(lab, (ONE,))
        certificate, key = f"{lab.directory}/certificate.pem", f"{lab.directory}/key.pem"
        subject = "-subj", "/CN=dns.test", "-addext", "subjectAltName=DNS:dns.test"
        router.run("openssl", "req", "-x509", "-noenc", *subject, "-out", certificate, "-keyout", key)
        os.environ["SSL_CERT_FILE"] = certificate
        config = lab.directory / "dnsdist.conf"
        config.write_text(DNSDIST.format(certificate=certificate, key=key))
        router.popen("dnsdist", "--supervised", "--disable-syslog", "-C", str(config))
        SETTINGS["upstream"] = {"servers": [upstream]}
        daemon = start_daemon(lab, router, documents("one", ONE))
        wait_for(lambda: "NXDOMAIN" in clients.run("dig", f"@{ROUTER}", "first.test").stdout, 30, "an answer")
        questions, costs = lab.directory / "questions", []
        for turn in range(ROUNDS):
            questions.write_text("".join(f"n{turn}-{number}.test A\n" for number in range(QUERIES)))
            before = daemon.cpu()
            output = clients.run(
                "dnsperf", "-d", str(questions), "-s", ROUTER, "-Q", str(RATE), timeout=60
            ).stdout
            if f"NXDOMAIN {QUERIES} " not in output:
                raise SystemExit(f"some queries were not answered:\n{output}")
            costs.append((daemon.cpu() - before) / QUERIES * 1e6)
    return median(costs)


if __name__ == "__main__":
    rows = [[transport, f"{query_cost(upstream):.0f}"] for transport, upstream in UPSTREAMS.items()]
    print_table(["upstream server", "CPU for a query, µs"], rows)
