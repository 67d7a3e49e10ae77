"""Which servers of resolv.conf the check of a record asks."""

import dns.asyncquery
import dns.message
import dns.rcode
import dns.rdatatype
import pytest

from dnsproxy.dyndns.lookup import ask_resolver


@pytest.mark.parametrize(
    ("first", "result"), [("SERVFAIL", "NOERROR"), ("REFUSED", "NOERROR"), ("NXDOMAIN", "NXDOMAIN")]
)
async def test_only_an_error_leads_to_the_next_server(tmp_path, monkeypatch, first, result):
    codes = {"127.0.0.2": first, "127.0.0.3": "NOERROR"}

    async def respond(query, server, *_, **__):
        response = dns.message.make_response(query, recursion_available=True)
        response.set_rcode(dns.rcode.from_text(codes[server]))
        return response, False

    monkeypatch.setattr(dns.asyncquery, "udp_with_fallback", respond)
    (tmp_path / "resolv.conf").write_text("".join(f"nameserver {server}\n" for server in codes))
    wire = await ask_resolver(tmp_path / "resolv.conf", "www.example.de", dns.rdatatype.A)
    assert dns.rcode.to_text(dns.message.from_wire(wire).rcode()) == result
