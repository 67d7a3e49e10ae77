"""A server with nginx, a timer, a template and a user, each of which needs one web site of its own."""

from contextlib import contextmanager

from system.box import wait_for
from system.systemd import DNSPROXY, Machine, Server

# Public addresses, since the policies of `init` permit no others. They are local to the box.
GATEWAY, WAN = "93.184.215.53", "93.184.215.2"
PEER = "93.184.216.100"  # the other end of a tunnel
CLIENTS = "nginx", "backup", "worker", "alice", "host"
NAMES = {client: f"{client}.example.com" for client in CLIENTS}
ADDRESSES = {client: f"93.184.216.{number}" for number, client in enumerate(CLIENTS, 1)}
UNITS = "/etc/systemd/system"

# nginx resolves the first name once, with glibc, and the others for each request, with its own resolver.
NGINX = f"""
server {{
    listen 80;
    resolver {GATEWAY} ipv6=off valid=1s; resolver_timeout 3s; proxy_connect_timeout 5s;
    location = /{NAMES["nginx"]} {{ proxy_pass http://{NAMES["nginx"]}/; }}
    location ~ ^/(.+)$ {{ proxy_pass http://$1/; }}
}}
"""
# Prints a word for each web server: ok, denied (its name), refused or silent.
VISIT = """#!/bin/sh
for host; do
    curl --silent --fail --ipv4 --max-time 15 --output /dev/null "$host"
    case $? in 0) echo ok;; 6) echo denied;; 7) echo refused;; *) echo silent;; esac
done
"""
JOB = "[Service]\nType=oneshot\nExecStart=/bin/sh /etc/{0}.sh\nStandardOutput=truncate:/run/{0}.out\n"
TIMER = "[Timer]\nOnActiveSec=1ms\nAccuracySec=1ms\n[Install]\nWantedBy=multi-user.target\n"


class Services:
    """The part that both releases of Debian share. Docker and ufw run from the start."""

    more_packages = (
        "nginx-light", "curl", "libpam-systemd", "libnss-systemd", "wireguard-go", "wireguard-tools",
        "procps", "uidmap",
    )  # fmt: skip

    def __init__(self, box):
        super().__init__(box, ("wan",), self._plug_in)
        self.box = box
        box.sh(f"ip route add local 93.184.216.0/24 dev lo; ip address add {PEER} dev lo")
        box.write("/run/www/index.html", "ok\n")
        box.start("web", "busybox", "httpd", "-f", "-h", "/run/www")
        records = (f"--host-record={NAMES[client]},{ADDRESSES[client]}" for client in CLIENTS)
        options = "-kRhq", "--pid-file", "--conf-file=/dev/null", "--local-ttl=300", "--local=/#/"
        box.start("dns", "dnsmasq", *options, "--log-facility=-", *records)

        addresses = f"Address={WAN}/24", f"Gateway={GATEWAY}", "LinkLocalAddressing=no"
        self.network("wan", *addresses, f"DNS={GATEWAY}", "LLMNR=no")
        self.write("/etc/nginx/sites-available/default", NGINX)
        self.write("/usr/local/bin/visit", VISIT)
        self.write(f"{UNITS}/backup.service", JOB.format("backup"))
        self.write(f"{UNITS}/backup.timer", TIMER)
        self.write(f"{UNITS}/worker@.service", JOB.format("worker") + "DynamicUser=yes\n")
        self.write("/etc/backup.sh", "")
        setup = f"""
            rm {UNITS}/dnsproxy*; ln -s {DNSPROXY} /usr/local/bin; chmod +x /usr/local/bin/visit
            useradd --create-home alice
            systemctl enable backup.timer
            echo DefaultStartLimitBurst=1000 >>/etc/systemd/system.conf
        """
        self.offline("sh", "-ec", setup)
        self.offline("sed", "-i", "s/ENABLED=no/ENABLED=yes/", "/etc/ufw/ufw.conf")
        self.offline("sh", "-c", "ufw allow 80/tcp || true")

    def _plug_in(self):
        self.box.sh(f"ip link set wan up; ip address add {GATEWAY}/24 dev wan")

    def run_as(self, client, script):
        """Return the output of a script that a client other than nginx runs."""
        self.write(f"/etc/{client}.sh", script)
        if client == "backup":
            self.run("sh", "-c", "rm -f /run/backup.out; systemctl restart backup.timer")
            return self.await_backup()
        if client == "worker":
            self.run("systemctl", "start", "worker@1")
            return self.run("cat", "/run/worker.out").stdout
        user = ("runuser", "-u", client, "--") if client != "host" else ()
        return self.program(*user, "sh", f"/etc/{client}.sh").stdout

    def await_backup(self):
        has_ended = "[ -e /run/backup.out ] && [ $(systemctl is-active backup) != activating ]"
        wait_for(lambda: self.succeeds("sh", "-c", has_ended), "the timer's job")
        return self.run("cat", "/run/backup.out").stdout

    def visit(self, client, *hosts):
        """Return a word for each web server. nginx does not tell its clients why it failed."""
        if client != "nginx":
            return self.run_as(client, f"visit {' '.join(hosts)}").split()
        curl = "curl", "--silent", "--max-time", "30", "--output", "/dev/null", "--write-out", "%{http_code}"
        words = {"200": "ok", "502": "failed"}
        return [words.get(self.box.run(*curl, f"{WAN}/{host}", check=False).stdout) for host in hosts]

    def visit_with_subordinate_id(self, user, *hosts):
        """Visit with an ID from the user's range in /etc/subuid, as a rootless container does."""
        return self.run_as(user, f"unshare --map-auto --setuid 5 --setgid 5 visit {' '.join(hosts)}").split()

    def assert_free(self, *clients):
        for client in clients:
            hosts = *NAMES.values(), *ADDRESSES.values()
            assert self.visit(client, *hosts) == ["ok"] * len(hosts), client

    def assert_restricted(self, *clients):
        """Each client reaches its own name, and neither the names nor the addresses of the others."""
        # First each opens its own address, which must not count for the others.
        for client in clients:
            assert self.visit(client, NAMES[client]) == ["ok"], client
        for client in clients:
            others = [other for other in CLIENTS if other != client]
            seen = self.visit(client, *map(NAMES.get, others), *map(ADDRESSES.get, others))
            expected = ["failed"] * 8 if client == "nginx" else ["denied"] * 4 + ["refused"] * 4
            assert seen == expected, client

    @contextmanager
    def wireguard(self):
        """Send everything through wg-quick's tunnel to PEER. It runs as a program, so any kernel will do."""
        # The peer has the machine's files, and the network of the box.
        machine = "$(pid=$(cat /run/box-machine.pid); cat /proc/$pid/task/$pid/children)"
        peer = f"nsenter --mount --target {machine}"
        self.sh(f"""
            cd /etc/wireguard; umask 077; wg genkey >own.key; wg genkey >peer.key
            printf '%s\\n' [Interface] PrivateKey=$(cat own.key) Address=10.9.0.2/24 [Peer] \\
                PublicKey=$(wg pubkey <peer.key) Endpoint={PEER}:51820 AllowedIPs=0.0.0.0/0 >wg0.conf
            printf '%s\\n' [Interface] PrivateKey=$(cat peer.key) ListenPort=51820 [Peer] \\
                PublicKey=$(wg pubkey <own.key) AllowedIPs=10.9.0.2/32 >peer.conf
        """)
        self.box.start("peer", "sh", "-c", f"exec {peer} wireguard-go --foreground peer")
        configure = f"{peer} wg setconf peer /etc/wireguard/peer.conf"
        wait_for(lambda: self.box.succeeds("sh", "-c", configure), "the peer", 30)
        # Some versions of the program leave the source of a reply to the kernel, and ufw would drop it.
        self.box.sh(f"""
            ip address add 10.9.0.1/24 dev peer; ip link set peer up
            ip route add {WAN} dev wan src {PEER} table 9; ip rule add ipproto udp sport 51820 table 9
        """)
        self.sh("systemctl start wg-quick@wg0")
        try:
            assert "dev wg0" in self.sh(f"ip route get {ADDRESSES['nginx']}")
            yield
        finally:
            self.sh("systemctl stop wg-quick@wg0")
            self.box.stop("peer")

    def paste_proposal(self, client, words):
        """Add the line with these words that `why` prints to the learned policy of a client."""

        def proposal():
            lines = self.program("dnsproxy", "why", client).stdout.splitlines()
            return next((line.strip() for line in lines if words in line and "under `allow`" in line), None)

        self.write("/root/line", f"  {wait_for(proposal, f'a proposal for {words}', 30)}\n")
        self.sh(f"cat /root/line >>/etc/dnsproxy/policies.d/learned_default_{client}.yaml; dnsproxy reload")

    def record(self, client):
        """Let an audited client do its usual work."""
        assert self.visit(client, NAMES[client]) == ["ok"]
        wait_for(lambda: f"{NAMES[client]}:80" in self.sh(f"dnsproxy learn {client}"), "the record", 30)

    def learn(self, client):
        self.record(client)
        self.sh(f"dnsproxy learn {client} --apply")


class Debian12(Services, Server):
    """With systemd 252 and Docker 20.10."""

    release, packages = Machine.release, Machine.packages
    more_packages = (*Services.more_packages, "docker.io", "iptables", "ufw")


class Debian13(Services, Server):
    """With systemd 257 and Docker 26."""
