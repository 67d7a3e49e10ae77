"""A client that validates DNSSEC by itself: unbound, which asks the proxy for all keys that it needs."""

from __future__ import annotations

import dns.flags
import dns.message
import dns.query
import dns.zone
import pytest
from helpers.patience import PATIENCE, wait_for
from helpers.router.sites import POLICY, site

pytestmark = [pytest.mark.kernel, pytest.mark.deep, pytest.mark.filterwarnings("ignore")]

ADDRESS = "192.0.2.56"  # of the resolver that the proxy asks
ZONES = {
    "far.cdn.test": "a A 198.51.100.9",
    "open.test": "www CNAME a.far.cdn.test.\nplain A 198.51.100.3",
}
CNAMES = POLICY.replace('"*.open.test:443/TCP"', '{pattern: "*.open.test", ports: [443/TCP], cnames: true}')
UNBOUND = """
server:
  interface: {interface}
  access-control: 0.0.0.0/0 allow
  do-not-query-localhost: no
  do-daemonize: no
  local-zone: "test." nodefault
  username: ""
  chroot: ""
  use-syslog: no
  pidfile: ""
  {more}
remote-control:
  control-enable: no
forward-zone:
  name: "."
  forward-addr: {server}
"""


def signed(origin, records):
    """Return a signed zone as text, and the DS record for its parent."""
    from cryptography.hazmat.primitives.asymmetric import ec  # noqa: PLC0415 - warns when it is loaded
    from dns import dnssec  # noqa: PLC0415

    private = ec.generate_private_key(ec.SECP256R1())
    key = dnssec.make_dnskey(private.public_key(), dnssec.Algorithm.ECDSAP256SHA256, flags=257)
    head = f"$ORIGIN {origin}.\n$TTL 60\n@ SOA ns hostmaster 1 60 60 60 60\n@ NS ns\nns A 192.0.2.53\n"
    zone = dns.zone.from_text(head + records, f"{origin}.", relativize=False)
    with zone.writer() as transaction:
        dnssec.sign_zone(zone, transaction, keys=[(private, key)], lifetime=86_400, dnskey_ttl=60)
    text = zone.to_text(relativize=False).replace(f"{origin}. 60 IN SOA", "; ")  # `nsd` adds it
    return text, f"{origin}. DS {dnssec.make_ds(f'{origin}.', key, 'SHA256')}"


def resolver(place, namespace, interface, server, more):
    """Start an unbound that forwards to a server."""
    path = place.directory / f"{interface}.conf"
    path.write_text(UNBOUND.format(interface=interface, server=server, more=more))
    namespace.popen("unbound", "-d", "-c", str(path))
    asked = ["dig", f"@{interface}", "+tries=1", "+time=1", "plain.open.test"]
    wait_for(lambda: namespace.run(*asked, check=False).returncode == 0, f"a resolver on {interface}")


def test_a_validating_client_gets_names_that_lead_to_another_zone():
    with site() as place:
        served, parents = {}, []
        for origin, records in ZONES.items():
            served[origin], parent = signed(origin, records)
            parents += [parent, f"{origin}. NS ns.{origin}."]
        served["test"], anchor = signed("test", "\n".join(parents))
        place.nsd(served)
        place.world.address("router", f"{ADDRESS}/24")
        resolver(place, place.world, ADDRESS, "192.0.2.53", 'module-config: "iterator"')
        place.write(CNAMES, upstream={"servers": [ADDRESS]})
        place.start()
        resolver(place, place.client, "127.0.0.1", "10.1.0.1", f'trust-anchor: "{anchor}"')
        query = dns.message.make_query("www.open.test", "A", want_dnssec=True)
        answer = place.client.call(lambda: dns.query.udp(query, "127.0.0.1", timeout=PATIENCE))
        assert answer.flags & dns.flags.AD, answer
