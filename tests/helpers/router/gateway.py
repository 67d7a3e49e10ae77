"""The zones of a site whose router runs our firewall, and the commands that its tests run."""

WWW, OTHER, WWW6, OTHER6 = "198.51.100.1", "198.51.100.2", "2001:db8:1::1", "2001:db8:1::2"
ZONES = {
    "open.test": f"www A {WWW}\nwww AAAA {WWW6}",
    "new.test": f"api CNAME edge\nedge A {WWW}\ncdn A {OTHER}",
}


def ask(namespace, name, server="10.1.0.1", kind="A", source="0.0.0.0"):
    words = ("+short", "+tries=1", "+time=10", "-b", source, name, kind)
    found = namespace.run("dig", f"@{server}", *words, check=False)
    return found.stdout.split()


def command(gateway, *words, check=True):
    return gateway.dnsproxy(*words, "--config", str(gateway.config), check=check)


def said(place, *words):
    done = command(place, *words, check=False)
    return done.returncode, " ".join(done.stdout.split())
