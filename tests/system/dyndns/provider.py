"""A real DynDNS provider in a box: nsupdate.info behind nginx, with BIND for its zone.

Unbound is the resolver of its customers. The provider also has the names of STRATO and of the web services
that tell an address, so the default settings work. Its addresses count as public, but exist only in the box.
"""

import re
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
import trustme
from system.box import require, run, wait_for
from system.cache import cached

# nsupdate needs argon2-cffi, but does not depend on it.
PACKAGES = "nsupdate==0.13.0", "django==5.2.*", "argon2-cffi", "gunicorn"
ZONE, PASSWORD = "example.de", "se:cr et&1"
WEB4, WEB6 = "93.184.218.80", "2606:2800:220:8::80"
PRIMARY, RESOLVER = "93.184.218.53", "93.184.218.54"
# BIND plays the source `dns:opendns` too. Its NXDOMAIN spares each search a timeout.
OPENDNS4, OPENDNS6 = "208.67.222.222", "2620:119:35::35"
NAMES4 = "dyndns.strato.com", "api4.ipify.org", "checkip.amazonaws.com", "v4.ident.me", "ip4.nnev.de"
NAMES6 = "dyndns.strato.com", "api6.ipify.org", "v6.ident.me", "ip6.nnev.de", "ipv6.icanhazip.com"

FOLDER = "/run/provider"
AUTHORITY = f"{FOLDER}/authority.pem"
FAKETIME = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)

ZONE_HEAD = "$TTL 300\n@ SOA ns. ns. 1 3600 600 86400 300\n@ NS ns.\n"
BIND = f"""
include "{FOLDER}/key";
controls {{}};
options {{
    directory "{FOLDER}"; pid-file none; recursion no; notify no; dnssec-validation no;
    listen-on {{ {PRIMARY}; {OPENDNS4}; }}; listen-on-v6 {{ {OPENDNS6}; }};
}};
zone "." {{ type primary; file "root.zone"; }};
zone "{ZONE}" {{ type primary; file "customers.zone"; allow-update {{ key {ZONE}; }}; }};
"""
UNBOUND = f"""
server:
    interface: {RESOLVER}
    access-control: 0.0.0.0/0 allow
    username: ""
    chroot: ""
    pidfile: ""
    use-syslog: no
    root-hints: {FOLDER}/hints
    module-config: iterator
"""
SITE_SETTINGS = f"""
from nsupdate.settings.prod import *
SECRET_KEY, ALLOWED_HOSTS, NAMESERVERS = "test", ["*"], ["{RESOLVER}"]
"""
# Behind nginx, the site has to take the client's address from a header.
SITE_APPLICATION = """
from nsupdate.wsgi import application as site
def application(request, respond):
    return site(request | {"REMOTE_ADDR": request["HTTP_X_REAL_IP"]}, respond)
"""
NGINX = f"""
user root; daemon off; pid {FOLDER}/nginx.pid; error_log stderr; events {{}}
http {{
    log_format short '$status $request';
    server {{
        listen {WEB4}:443 ssl; listen [{WEB6}]:443 ssl;
        ssl_certificate {FOLDER}/web.pem; ssl_certificate_key {FOLDER}/web.pem;
        proxy_set_header Host $host;
        proxy_set_header X-Real-IP $remote_addr;
        proxy_set_header X-Forwarded-Proto https;
        location = / {{ access_log off; proxy_pass http://unix:{FOLDER}/site.sock:/myip; }}
        location / {{ access_log {FOLDER}/updates.log short; proxy_pass http://unix:{FOLDER}/site.sock; }}
    }}
}}
"""


def installed_site():
    """Return a venv with nsupdate.info. The first call needs a package mirror, which no box reaches."""

    def install(venv):
        run(sys.executable, "-m", "venv", venv)
        run(venv / "bin/python", "-m", "pip", "install", *PACKAGES, timeout=600)

    return cached("nsupdate", (sys.version, PACKAGES), install)


class Clock:
    """The time of the programs that are started with `prefix`. Nothing sets the clock of the machine."""

    def __init__(self, file):
        if FAKETIME is None:
            pytest.skip("not installed: libfaketime (tools/parts has the packages)")
        self._file, self.ahead = file, 0
        self.prefix = (
            "env",
            f"LD_PRELOAD={FAKETIME}",
            f"FAKETIME_TIMESTAMP_FILE={file}",
            "FAKETIME_NO_CACHE=1",
        )
        self.jump(0)

    def jump(self, seconds):
        self.ahead += seconds
        # The programs read the file all the time, and must never find it empty.
        draft = self._file.with_suffix(".new")
        draft.write_text(f"+{self.ahead}")
        draft.replace(self._file)


class Provider:
    """The running servers. What a test wants to know, it reads from nginx's log and from BIND."""

    def __init__(self, box):
        require("named", "tsig-keygen", "nsupdate", "dig", "unbound", "nginx", "curl")
        self.box, self.clock = box, Clock(box.directory / "clock")
        self._programs = installed_site() / "bin"
        for address in WEB4, PRIMARY, RESOLVER, OPENDNS4:
            box.run("ip", "address", "add", address, "dev", "lo")
        for address in WEB6, OPENDNS6:
            box.run("ip", "address", "add", address, "dev", "lo", "nodad")
        box.write("/etc/resolv.conf", f"nameserver {RESOLVER}\n")
        self._start_name_servers()
        self._create_site()
        self._start_nginx()
        self._start_site()

    def _start_name_servers(self):
        root = [f"ns A {PRIMARY}", f"{ZONE} NS ns."]
        root += [f"{name} A {WEB4}" for name in NAMES4] + [f"{name} AAAA {WEB6}" for name in NAMES6]
        self._write("root.zone", ZONE_HEAD + "\n".join(root) + "\n")
        self._write("customers.zone", ZONE_HEAD)
        self._write("key", self.box.sh(f"tsig-keygen -a hmac-sha512 {ZONE}"))
        self.box.start("bind", "named", "-g", "-n", "1", "-c", self._write("named.conf", BIND))
        wait_for(lambda: self._dig(PRIMARY, "ns.") == [PRIMARY], "BIND")

        self._write("hints", f". NS ns.\nns. A {PRIMARY}\n")
        settings = self._write("unbound.conf", UNBOUND)
        self.box.start("unbound", *self.clock.prefix, "unbound", "-d", "-c", settings)
        wait_for(lambda: self._dig(RESOLVER, NAMES4[0]) == [WEB4], "Unbound")

    def _create_site(self):
        self._write("site_settings.py", SITE_SETTINGS)
        self._write("site_application.py", SITE_APPLICATION)
        secret = re.search(r'secret "(.*)"', self.box.sh(f"cat {FOLDER}/key"))[1]
        self.box.run(*self._in_site("django-admin"), "migrate")
        # A zone that is not `available` answers each update with `dnserr`.
        self._control_panel(
            f"Domain.objects.create(name={ZONE!r}, available=True, nameserver_ip={PRIMARY!r}, "
            f"nameserver_update_secret={secret!r}, created_by=User.objects.create(username='customer'))"
        )

    def _start_nginx(self):
        authority = trustme.CA()
        self.box.write(AUTHORITY, authority.cert_pem.bytes().decode())
        certificate = authority.issue_cert(*{*NAMES4, *NAMES6}).private_key_and_cert_chain_pem
        self._write("web.pem", certificate.bytes().decode())
        self.box.sh("mkdir -p /var/lib/nginx /var/log/nginx")
        self.box.start("nginx", "nginx", "-c", self._write("nginx.conf", NGINX))

    def _start_site(self):
        self.box.start(
            "site", *self._in_site("gunicorn"), f"--bind=unix:{FOLDER}/site.sock", "site_application"
        )
        echo = "curl", "--fail", "--cacert", AUTHORITY, "https://api4.ipify.org"
        wait_for(lambda: self.box.succeeds(*echo), "the provider's site")

    def _write(self, name, text):
        self.box.write(f"{FOLDER}/{name}", text)
        return f"{FOLDER}/{name}"

    def _in_site(self, program):
        variables = f"PYTHONPATH={FOLDER}", "DJANGO_SETTINGS_MODULE=site_settings"
        return "env", f"--chdir={FOLDER}", *variables, self._programs / program

    def _control_panel(self, statement):
        imports = "from django.contrib.auth.models import User; from nsupdate.main.models import Domain, Host"
        self.box.run(*self._in_site("django-admin"), "shell", "-c", f"{imports}; {statement}")

    def _dig(self, server, *questions):
        command = "dig", "+short", "+tries=1", "+time=2", f"@{server}", *questions
        return self.box.run(*command, check=False).stdout.split()

    def add_host(self, host):
        self._control_panel(
            f"Host.objects.create(name={host!r}, domain=Domain.objects.get(name={ZONE!r}), "
            f"created_by=User.objects.get(username='customer')).generate_secret({PASSWORD!r})"
        )

    def change_host(self, host, **fields):
        """Set fields of a host, as its owner or the provider's staff would."""
        changes = "; ".join(f"host.{field} = {value!r}" for field, value in fields.items())
        self._control_panel(f"host = Host.objects.get(name={host!r}); {changes}; host.save()")

    def overwrite(self, host, address):
        """Replace a host's IPv4 address in the zone, without a request to the site."""
        name = f"{host}.{ZONE}"
        commands = f"server {PRIMARY}\ndel {name} A\nadd {name} 60 A {address}\nsend\n"
        self.box.run("nsupdate", "-k", f"{FOLDER}/key", input=commands)

    @contextmanager
    def outage(self):
        """Stop the site, so that nginx answers with 502."""
        self.box.stop("site")
        try:
            yield
        finally:
            self._start_site()

    def addresses(self, host):
        return self._dig(PRIMARY, f"{host}.{ZONE}", "A", f"{host}.{ZONE}", "AAAA")

    def requests(self, host):
        """Return the lines of nginx's log for the updates of a host."""
        lines = self.box.sh(f"cat {FOLDER}/updates.log").splitlines()
        return [line for line in lines if f"hostname={host}.{ZONE}" in line]
