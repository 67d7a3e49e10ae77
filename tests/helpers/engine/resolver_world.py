"""The exchange between a client that asks by name and an upstream server that answers from a zone."""

from dataclasses import replace
from itertools import chain

import dns.message
import dns.rcode
import dns.rrset

from dnsproxy.cache.answers import Answers
from dnsproxy.cache.renewals import LIFE
from dnsproxy.namemanager.elements import address_of
from dnsproxy.proxy.own_lookups.renewer import Renewer
from dnsproxy.proxy.own_lookups.used_servers import MEMO
from dnsproxy.rules.snapshot import DnsSettings
from dnsproxy.state import journal
from dnsproxy.wire import addresses, names
from helpers.engine.exchange_world import CI, World

DOCUMENTS = """
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: ci, labels: {app: ci}}
spec: {addresses: [192.0.2.10]}
---
apiVersion: dnsproxy/v1
kind: Endpoint
metadata: {name: other, labels: {app: ci}}
spec: {addresses: [192.0.2.20]}
---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: ci}
spec:
  endpointSelector: {matchLabels: {app: ci}}
"""
HOUR, DAY = 3600, 86_400
WWW = "  allow: [www.example.com:443]"
AUDITED_DENIAL = """
---
apiVersion: dnsproxy/v1
kind: EgressPolicy
metadata: {name: trial}
spec: {endpointSelector: {}, mode: audit, deny: [www.example.com]}
"""
FIRST, SECOND, THIRD = "93.184.216.1", "93.184.216.2", "93.184.216.3"


class Resolver(World):
    """A client that asks for one link at a time. `zone` has the upstream's records, as in a zone file."""

    def __init__(self, spec, *, follow=True, dns=None, **settings):
        self._follow, self._dns = follow, dns or DnsSettings()
        super().__init__(1, DOCUMENTS + spec, answers=Answers(100), **settings)
        self.zone, self.ttls, self.additional = {}, {}, []
        self.dnames = {}
        self.flights.named.connect = lambda server: server.udp.append(self.channel(server, stream=False))

    def rules(self, documents):
        force = replace(super().rules(documents), follow_cnames=self._follow, dns=self._dns)
        force.policy.limit_queries(self._dns.limits)
        return force

    def look_up(self, name, qtype="A", source=CI, server=b""):
        """Return the response code and the addresses that the client gets."""
        wire, asked = dns.message.make_query(name, qtype).to_wire(), len(self.log)
        ready, _, _ = self.exchange.ready([(wire, source + server, "peer")], self.now)
        self.client.extend((reply, "peer") for reply in ready)
        if not ready:
            self.act(
                self.exchange.query(wire, source, self.client, "peer", self.now, stream=False, server=server)
            )
        for channel, query in self.log[asked:]:
            self.answer_from_zone(channel, query)
        self.acknowledge()
        reply = dns.message.from_wire(self.client[-1][0])
        found = [item.address for rrset in reply.answer if rrset.rdtype == 1 for item in rrset]
        return dns.rcode.to_text(reply.rcode()), found

    def answer_from_zone(self, channel, query):
        response, (question,) = dns.message.make_response(query), query.question
        name = question.name.to_text(omit_final_dot=True).lower()
        for old, new in self.dnames.items():
            if name.endswith(f".{old}"):
                former, name = name, name.removesuffix(old) + new
                response.answer.append(dns.rrset.from_text(f"{old}.", 60, "IN", "DNAME", f"{new}."))
                response.answer.append(dns.rrset.from_text(f"{former}.", 60, "IN", "CNAME", f"{name}."))
        if response.answer and name not in self.zone:
            response.set_rcode(dns.rcode.NXDOMAIN)
        while name in self.zone:
            for record in self.zone[name].split(", "):
                kind, data = record.split(maxsplit=1)
                if kind in ("CNAME", question.rdtype.name):
                    ttl = self.ttls.get(name, 60)
                    response.answer.append(dns.rrset.from_text(f"{name}.", ttl, "IN", kind, data))
            name = data.removesuffix(".") if kind == "CNAME" else None
        if not response.answer:
            response.authority = [dns.rrset.from_text("test.", 60, "IN", "SOA", "ns. admin. 1 60 60 60 60")]
        response.additional = [dns.rrset.from_text(*record) for record in self.additional]
        self.act(self.exchange.answer(channel, response.to_wire(), self.now))

    def ports(self, address, who="ci"):
        """Return the TCP ports that are open at an address."""
        own = self.plan.places[f"default/{who}"].sets.values()
        keys = (key for spec, content in self.wanted().items() if spec in own for key in content)
        packed = addresses.from_text(address)
        return {int.from_bytes(key[8:10]) for key in keys if address_of(key) == packed}

    def accepts(self, server_name, address):
        """Tell whether a check would accept this server name at an address."""
        grants = self.plan.grants_of("default/ci", addresses.from_text(address), names.from_text(server_name))
        return bool(list(grants))

    def refused(self):
        return [names.to_text(entry.name) for entry in self.exchange.seen.names("default/ci")]


class Idle(Resolver):
    """A client that has looked a name up once. The times are the defaults."""

    def __init__(self, spec=WWW, *, renew=True, **options):
        bounds = {"renew": renew, "grace": 2.0 * HOUR, "zombies_per_endpoint": 10_000}
        super().__init__(spec, bounds=bounds, **options)
        self.renewer = Renewer(
            self.exchange,
            self.plan,
            interval=2 * HOUR,
            maximum_ttl=LIFE,
            at_once=200,
            clock=self.clock,
        )
        self.zone = {"www.example.com": f"A {FIRST}"}
        self.connected = set()
        self.serve = self.answer_from_zone

    def wait(self, seconds, step=600):
        """Let time pass, with the daemon's passes over the connections, collections and renewals."""
        began = self.now
        for number in range(1, 1 + round(seconds / step)):
            self.now = began + number * step
            serial = self.caches.passes.begin()
            for zombies in self.caches.zombies.values():
                list(zombies.mark(serial, self.now, set(map(addresses.from_text, self.connected))))
            self.caches.passes.complete(serial, self.now)
            self.collect()
            for _ in range(step):
                if not self.has_backlog:
                    break
                self.renew_once()
                self.now += 1

    @property
    def has_backlog(self):
        """Whether questions wait to be sent."""
        return any(self.renewer._queues.values()) or any(self.renewer._due_endpoints())

    def renew_once(self):
        served = len(self.log)
        self.renewer.ask_due()
        while served < len(self.log):
            self.serve(*self.log[served])
            served += 1

    def questions(self):
        return [query.question[0].to_text().lower() for _, query in self.log]

    def clean(self, name):
        self.now += 1
        list(self.caches.expire(lambda each: each == names.from_text(name), self.now))


def restarted(idle, *, by_0_4_0=False, **options):
    """Return a new daemon with the state of another one, after it was down for a day."""
    batch = journal.Batch(whole=True)
    list(journal.Journal(idle.caches).take(batch, 0.0))
    tables = {name: list(chain(*changes.rows.values())) for name, changes in batch.tables.items()}
    memo = {MEMO: idle.exchange.clients.used_servers.dump()}
    if not by_0_4_0:
        memo |= {key: value for key, value in batch.memo.items() if value}
    new = type(idle)(**options)
    new.now, new.zone = idle.now + DAY, idle.zone
    list(journal.restore(journal.Stored(tables, memo), new.caches, 0.0, new.now))
    new.exchange.clients.used_servers.restore(memo)
    return new
