"""Connections that stay open under a user's rules, and rules that know nothing of dnsproxy but its sets."""

import select
import socket
from contextlib import ExitStack, contextmanager, suppress
from typing import NamedTuple

from helpers import needs
from helpers.patience import PATIENCE, wait_for
from helpers.router.shipped_rules import DENIED, DENIED6, KEPT, TCP_CLOSE, Rules, restricted

TCP, UDP = socket.SOCK_STREAM, socket.SOCK_DGRAM
GUARD = "table inet dnsproxy-ended"
IP_FREEBIND = 15

# New connections from outside pass, so a server can open a conntrack entry again. That is the hardest case.
_BY_HAND = """table inet filter {
    set allowed4 { type ipv4_addr; }
    set allowed6 { type ipv6_addr; }
    chain judge {
        ct state established,related accept
        meta l4proto ipv6-icmp icmpv6 type != echo-request accept
        meta mark 53 accept
        # further rules
        ip daddr @allowed4 accept
        ip6 daddr @allowed6 accept
        drop
    }
    chain output { type filter hook output priority filter; oifname "world" jump judge; }
    chain forward { type filter hook forward priority filter; iifname "client" jump judge; }
    chain nat { type nat hook postrouting priority srcnat; meta nfproto ipv4 oifname "world" masquerade; }
}
"""
# It has zones, a verdict map for the states, and a shared chain that rejects, as on a router with OpenWrt.
_WITH_ZONES = """table inet fw4 {
    set allowed4 { type ipv4_addr; }
    set allowed6 { type ipv6_addr; }
    chain refuse { meta l4proto tcp reject with tcp reset; reject; }
    chain to_wan {
        meta nfproto ipv4 oifname "world" ct state invalid counter drop
        oifname "world" counter accept
    }
    chain from_lan {
        # further rules
        ip daddr @allowed4 counter jump to_wan
        ip6 daddr @allowed6 counter jump to_wan
    }
    chain from_wan { tcp flags syn limit rate 25/second return; meta l4proto ipv6-icmp accept; }
    chain input {
        type filter hook input priority filter; policy drop;
        ct state vmap { established : accept, related : accept }
        iifname { "lo", "client" } accept
        jump from_wan
        jump refuse
    }
    chain forward {
        type filter hook forward priority filter; policy drop;
        ct state vmap { established : accept, related : accept }
        iifname "client" jump from_lan
        jump refuse
    }
    chain srcnat { type nat hook postrouting priority srcnat; meta nfproto ipv4 oifname "world" masquerade; }
}
"""
PLAIN_HOST = Rules(_BY_HAND, "filter")
PLAIN_ROUTER = Rules(_BY_HAND, "filter", is_host=False)
PLAIN = {
    "by hand, host": PLAIN_HOST,
    "by hand, router": PLAIN_ROUTER,
    "zones": Rules(_WITH_ZONES, "fw4", False),
}


def with_rule(rules, line):
    """Return some of the plain rules with a further one before those for the sets."""
    return rules._replace(text=rules.text.replace("# further rules", line))


class Flow(NamedTuple):
    near: socket.socket
    far: socket.socket
    address: str  # of the server
    port: int


class OpenFlows:
    """The connections of a restricted machine. Their two ends send only when a test asks."""

    def __init__(self, client, stack):
        needs.programs("conntrack")
        self.client, self.site, self._stack = client, client.site, stack
        self.look_up("kept", "denied")
        self._marker = self.open(UDP, KEPT)

    def look_up(self, *names):
        proxy = "@127.0.0.1" if self.client.rules.is_host else "@10.1.0.1"
        for name in (f"{name}.example.com" for name in names):
            self.client.machine.run("dig", proxy, name, "A", name, "AAAA")

    def open(self, kind, address, *, port=0, source_port=0, machine=None):
        """Return a flow that has carried data both ways."""
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        near, far = (
            self._stack.enter_context(place.call(lambda: socket.socket(family, kind)))
            for place in (machine or self.client.machine, self.site.world)
        )
        for end in near, far:
            end.settimeout(PATIENCE)
            end.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        far.setsockopt(socket.SOL_IP, IP_FREEBIND, 1)  # The world has its addresses only by a route.
        far.bind((address, port))
        near.bind(("", source_port))
        if kind == TCP:
            with far as listener:
                listener.listen()
                near.connect(listener.getsockname())
                far = self._stack.enter_context(listener.accept()[0])
        else:
            near.connect(far.getsockname())
            near.send(b"play")
            far.connect(far.recvfrom(9)[1])
        far.send(b"data")
        assert near.recv(9) == b"data"
        return Flow(near, far, address, far.getsockname()[1])

    def of_each_kind(self):
        """Return flows of TCP and UDP to both addresses of the name that the tests withdraw."""
        return [self.open(kind, address) for kind in (TCP, UDP) for address in (DENIED, DENIED6)]

    def going_on(self, *flows):
        """Tell for each flow whether data passes in some direction. The server speaks first."""
        return [self.server_is_heard(flow) or self.client_is_heard(flow) for flow in flows]

    def server_is_heard(self, flow):
        return _arrives((flow.far, flow.near), (self._marker.far, self._marker.near))

    def client_is_heard(self, flow):
        return _arrives((flow.near, flow.far), (self._marker.near, self._marker.far))

    def await_end(self, *flows):
        """Wait until the kernel has no entry for some flows, in either direction."""

        def is_tracked():
            listed = self.site.router.run("conntrack", "-L").stdout.splitlines()
            for flow in flows:
                words = {f"src={flow.address}", f"sport={flow.port}", f"dport={flow.port}"}
                if any(words.issubset(line.split()) for line in listed):
                    return True
            return False

        wait_for(lambda: not is_tracked(), "the end of the connections")

    def have_ended(self, *flows):
        self.await_end(*flows)
        return not any(self.going_on(*flows))

    def reviews(self):
        return [entry for entry in self.site.events_of_log() if entry["event"].startswith("reviewed")]

    @contextmanager
    def awaiting_review(self):
        """Wait after the block until the daemon has judged connections again."""
        before = len(self.reviews())
        yield
        wait_for(lambda: len(self.reviews()) > before, "a review")

    def has_guard(self):
        return GUARD in self.nft("list tables")

    def nft(self, text):
        return self.site.router.run("nft", "-f", "-", stdin=text).stdout


def _arrives(way, marker_way):
    sender, receiver = way

    def is_readable():
        return bool(select.select([receiver], [], [], 0)[0])

    def has_given_up():
        state, _, _, _, backoff = sender.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 5)
        return state == TCP_CLOSE or backoff >= 2

    with suppress(OSError):  # A refusal is reported as an error of either end.
        if sender.type == TCP:
            sender.send(b"ping")
            wait_for(lambda: is_readable() or has_given_up(), "the fate of the data")
        else:
            for end in way:
                end.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)  # This clears an earlier refusal.
            sender.send(b"ping")
            # A later datagram of the name that stays allowed takes the same way.
            marker_way[0].send(b"mark")
            assert marker_way[1].recv(9) == b"mark"
        return is_readable() and receiver.recv(99).endswith(b"ping")
    return False


@contextmanager
def open_flows(rules, **options):
    with restricted(rules, log={"level": "debug"}, **options) as client, ExitStack() as stack:
        yield OpenFlows(client, stack)
