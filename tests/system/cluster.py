"""A real Kubernetes in boxes: the API server alone, or with nodes, CoreDNS and a small internet."""

import json
import secrets
import subprocess
from contextlib import ExitStack
from pathlib import Path

import trustme
import yaml
from helpers.netns import entered
from system.box import Box, require, wait_for

SERVER = "192.168.50.1"
CLUSTER_DNS = "10.96.0.10"
POD_NETWORKS = "10.244.0.0/16", "fd00:244::/32"
SERVICE_NETWORKS = "10.96.0.0/16", "fd00:96::/112"
INTERNET_DNS = "198.51.100.53"
# Each of these answers on the ports 80 and 81.
SITES = {
    "good.example": ("203.0.113.1", "2001:db8::1"),
    "bad.example": ("203.0.113.2", "2001:db8::2"),
    "intranet.example": ("172.20.0.1", "fd00:20::1"),
}
# The names of the guides need addresses that count as public. They too exist only inside the box.
GUIDE_SITES = {"example.com": ("93.184.216.40",), "example.org": ("93.184.216.41",)}
# These names lead to SERVER, and are in its certificate.
SERVER_NAMES = "dyndns.provider.example", "provider.example"
WILDCARD_DOMAIN = "home.example"  # Each name below it has the address of bad.example.
BUSYBOX = "localhost/busybox:1"

# The kubelet would set these for the whole machine. It reads plain files instead.
_SYSCTLS = {
    "vm/overcommit_memory": 1, "vm/panic_on_oom": 0, "kernel/panic": 10, "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1_000_000, "kernel/keys/root_maxbytes": 25_000_000,
}  # fmt: skip
_CONTAINERD = f"""
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{BUSYBOX}"
restrict_oom_score_adj = true
disable_apparmor = true
cni.bin_dir = "/usr/lib/cni"
"""
_FORWARDING = (
    "sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1 net.ipv6.conf.default.accept_dad=0"
)


class Cluster:
    """Runs for the time of a `with`. Each node is (mode of kube-proxy, CNI plugin); they are n1, n2, ..."""

    def __init__(self, directory, *nodes):
        self.directory = Path(directory)
        self.kubeconfig = self.directory / "admin.conf"
        self.authority, self.certificate = self.directory / "ca.pem", self.directory / "server.pem"
        self.nodes = {}
        self._kinds = nodes

    def __enter__(self):
        require("etcd", "kube-apiserver", "kubectl", "helm", "openssl")
        with ExitStack() as stack:
            self.box = stack.enter_context(Box(self.directory / "control"))
            self._start_control_plane()
            if self._kinds:
                self._start_nodes(stack)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *error):
        self._stack.close()

    def network(self):
        """A context in which this thread reaches the API server."""
        return entered(f"/proc/{(self.box.directory / 'pid').read_text().strip()}/ns/net")

    def kubectl(self, *arguments, **options):
        return self.box.run("kubectl", *arguments, **options).stdout

    def helm(self, *arguments, **options):
        return self.box.run("helm", *arguments, timeout=400, **options).stdout

    def get(self, *arguments):
        return json.loads(self.kubectl("get", *arguments, "-o", "json"))

    def apply(self, *documents):
        """Apply YAML texts or mappings."""
        texts = (
            document if isinstance(document, str) else yaml.safe_dump(document) for document in documents
        )
        self.kubectl("apply", "-f", "-", input="\n---\n".join(texts))

    def write_kubeconfig(self, path, user, server=f"https://{SERVER}:6443"):
        config = {
            "current-context": "test",
            "clusters": [
                {"name": "test", "cluster": {"server": server, "certificate-authority": str(self.authority)}}
            ],
            "users": [{"name": "test", "user": user}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        }
        path.write_text(yaml.safe_dump(config))
        return path

    def load(self, archive):
        """Give every node an image."""
        for node in self.nodes.values():
            node.run("ctr", "-n", "k8s.io", "images", "import", archive, timeout=600)

    def _start_control_plane(self):
        authority, self.token = trustme.CA(), secrets.token_hex(16)
        authority.cert_pem.write_to_path(self.authority)
        issued = authority.issue_cert(SERVER, "10.96.0.1", *SERVER_NAMES, common_name="cluster")
        issued.private_key_and_cert_chain_pem.write_to_path(self.certificate)
        self.write_kubeconfig(self.kubeconfig, {"token": self.token})
        self.box.sh(f"""
            {_FORWARDING} net.bridge.bridge-nf-call-iptables=0 net.bridge.bridge-nf-call-ip6tables=0
            sysctl -qw net.ipv4.conf.all.send_redirects=0 net.ipv4.conf.default.send_redirects=0
            ip link add lan up address 02:00:00:00:50:01 type bridge
            ip address add {SERVER}/24 dev lan
            ip address add fd00:50::1/64 dev lan nodad
            echo {self.token},admin,admin,system:masters >/run/tokens.csv
            openssl genrsa -out /run/accounts.key 2048
            install -D -m 600 {self.kubeconfig} ~/.kube/config
        """)
        # An old etcd tells of its progress only by this timer, and watches of the API server wait for that.
        self.box.start(
            "etcd", "etcd", "--data-dir=/run/etcd", "--experimental-watch-progress-notify-interval=500ms"
        )
        self.start_api_server()
        wait_for(lambda: self.box.succeeds("kubectl", "create", "serviceaccount", "default"), "a namespace")

    def start_api_server(self):
        """Start it, also again after `box.stop("api-server")`."""
        options = f"""
            --etcd-servers=http://127.0.0.1:2379 --advertise-address={SERVER} --feature-gates=WatchList=false
            --service-cluster-ip-range={",".join(SERVICE_NETWORKS)} --authorization-mode=RBAC
            --tls-cert-file={self.certificate} --tls-private-key-file={self.certificate}
            --token-auth-file=/run/tokens.csv --client-ca-file={self.authority}
            --service-account-issuer=https://10.96.0.1 --service-account-key-file=/run/accounts.key
            --service-account-signing-key-file=/run/accounts.key --kubelet-preferred-address-types=InternalIP
            --kubelet-client-certificate={self.certificate} --kubelet-client-key={self.certificate}
        """
        self.box.start("api-server", "kube-apiserver", *options.split())
        ready = "curl", "-sf", "--cacert", self.authority, f"https://{SERVER}:6443/readyz"
        wait_for(lambda: self.box.succeeds(*ready), "the API server", 300)

    def _start_nodes(self, stack):
        require("kubelet", "kube-proxy", "containerd", "coredns", "busybox", "iptables", "dnsmasq")
        common = f"--kubeconfig={self.kubeconfig}", "--leader-elect=false", "--secure-port=0"
        more = f"--root-ca-file={self.authority}", "--flex-volume-plugin-dir=/var/lib/volume-plugins"
        self.box.start("controllers", "kube-controller-manager", *common, *more)
        self.box.start("scheduler", "kube-scheduler", *common)
        self._start_internet()
        image = self.directory / "busybox.tar"
        with image.open("wb") as archive:
            script = Path(__file__).with_name("busybox-image.sh")
            subprocess.run([script, BUSYBOX, "coredns"], stdout=archive, check=True, timeout=120)
        for number, (mode, plugin) in enumerate(self._kinds, 1):
            node = self.nodes[f"n{number}"] = stack.enter_context(
                Box(self.directory / f"n{number}", self.box)
            )
            self._connect(node, number, plugin)
            self._start_kubelet(node, number, mode, image)
        self.apply(Path(__file__).with_name("coredns.yaml").read_text())
        self.wait_until_ready("node", "--all")
        self.wait_until_ready("-n", "kube-system", "pod/coredns")

    def wait_until_ready(self, *objects):
        self.kubectl("wait", "--for=condition=Ready", "--timeout=300s", *objects, timeout=330)

    def _start_internet(self):
        sites = SITES | GUIDE_SITES
        addresses = [INTERNET_DNS, *(address for site in sites.values() for address in site)]
        self.box.sh("\n".join(f"ip address add {address} dev lo" for address in addresses))
        records = (f"--host-record={name},{','.join(site)},30" for name, site in sites.items())
        # The last record is like that of a LoadBalancer on a node.
        records = (*records, "--host-record=n1.example,n1.example.com,192.168.50.11,30")
        records += (
            f"--host-record={','.join(SERVER_NAMES)},{SERVER},30",
            f"--address=/{WILDCARD_DOMAIN}/{SITES['bad.example'][0]}",
        )
        # With -d, dnsmasq would answer nobody for the ten seconds that CoreDNS keeps a TCP connection.
        foreground = "--keep-in-foreground", "--log-facility=-", "--pid-file=", "--user=root"
        server = "dnsmasq", *foreground, "-qRhz", "--conf-file=/dev/null", "--local=/#/", "-a", INTERNET_DNS
        self.box.start("internet-dns", *server, *records)
        self.box.write("/run/www/index.html", "ok\n")
        for port in (80, 81):
            self.box.start(f"web-{port}", "busybox", "httpd", "-f", "-p", port, "-h", "/run/www")

    def _connect(self, node, number, plugin):
        self.box.sh(f"""
            ip link add n{number} up master lan type veth peer eth0 netns $(cat {node.directory}/pid)
            ip route add 10.244.{number}.0/24 via 192.168.50.1{number}
            ip route add fd00:244:{number}::/64 via fd00:50::1{number}
        """)
        node.sh(f"""
            {_FORWARDING} net.bridge.bridge-nf-call-iptables=1 net.bridge.bridge-nf-call-ip6tables=1
            ip link set eth0 up
            ip address add 192.168.50.1{number}/24 dev eth0
            ip address add fd00:50::1{number}/64 dev eth0 nodad
            ip route add default via {SERVER}
            ip route add default via fd00:50::1
            iptables -t nat -A POSTROUTING -s {POD_NETWORKS[0]} ! -d {POD_NETWORKS[0]} -j MASQUERADE
            echo nameserver {INTERNET_DNS} >/etc/resolv.conf
            rm -rf /etc/cni/net.d
        """)
        networks = [f"10.244.{number}.0/24", f"fd00:244:{number}::/64"]
        ipam = {
            "type": "host-local",
            "ranges": [[{"subnet": network}] for network in networks],
            "routes": [{"dst": "0.0.0.0/0"}, {"dst": "::/0"}],
        }
        plugins = [{"type": plugin, "isGateway": True, "hairpinMode": True, "ipam": ipam}]
        node.write(
            "/etc/cni/net.d/10-pods.conflist",
            json.dumps({"cniVersion": "1.0.0", "name": "pods", "plugins": plugins}),
        )
        spec = {"podCIDR": networks[0], "podCIDRs": networks}
        self.apply({"apiVersion": "v1", "kind": "Node", "metadata": {"name": f"n{number}"}, "spec": spec})

    def _start_kubelet(self, node, number, mode, image):
        for key, value in _SYSCTLS.items():
            node.sh(f"file=$(mktemp -p /run); echo {value} >$file; mount --bind $file /proc/sys/{key}")
        node.write("/etc/containerd.toml", _CONTAINERD)
        node.start("containerd", "containerd", "-c", "/etc/containerd.toml")
        wait_for(lambda: node.succeeds("ctr", "-n", "k8s.io", "images", "import", image), "containerd")
        settings = {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "authentication": {"x509": {"clientCAFile": str(self.authority)}},
            "authorization": {"mode": "AlwaysAllow"},
            "clusterDNS": [CLUSTER_DNS],
            "clusterDomain": "cluster.local",
            "protectKernelDefaults": True,
            "oomScoreAdj": 0,
            "failSwapOn": False,
            "failCgroupV1": False,
            "evictionHard": {"memory.available": "1Mi"},
            "imageGCHighThresholdPercent": 100,
            "volumePluginDir": "/var/lib/volume-plugins",
        }
        node.write("/etc/kubelet.yaml", json.dumps(settings))
        access, addresses = f"--kubeconfig={self.kubeconfig}", f"192.168.50.1{number},fd00:50::1{number}"
        node.start("kubelet", "kubelet", "--config=/etc/kubelet.yaml", access, f"--node-ip={addresses}")
        options = f"--proxy-mode={mode}", f"--cluster-cidr={','.join(POD_NETWORKS)}"
        node.start(
            "kube-proxy", "kube-proxy", access, *options, "--conntrack-max-per-core=0", "--oom-score-adj=0"
        )
