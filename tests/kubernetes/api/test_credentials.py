"""A kubeconfig that is renewed while a client runs, with a real TLS server on loopback."""

import json
import ssl

import pytest
import trustme
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from dnsproxy.kubernetes.api import credentials
from dnsproxy.kubernetes.api.client import ApiError, Client

pytestmark = pytest.mark.network


async def admit_new_credentials(request):
    subject = request.transport.get_extra_info("peercert")["subjectAltName"]
    is_valid = subject == (("DNS", "new.test"),) and request.headers["Authorization"] == "Bearer new"
    return web.json_response({}, status=200 if is_valid else 401)


@pytest.mark.parametrize("outdated", ["token", "certificate", "authority"])
async def test_renewed_credentials_need_no_restart(tmp_path, outdated):
    authorities, path = {"old": trustme.CA(), "new": trustme.CA()}, tmp_path / "kubeconfig"
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.verify_mode = ssl.CERT_REQUIRED
    authorities["new"].configure_trust(tls)
    authorities["new"].issue_cert("127.0.0.1").configure_cert(tls)
    server = RawTestServer(admit_new_credentials)

    def write(token="new", certificate="new", authority="new"):
        authorities[authority].cert_pem.write_to_path(tmp_path / "ca.pem")
        issued = authorities["new"].issue_cert(f"{certificate}.test")
        issued.private_key_and_cert_chain_pem.write_to_path(tmp_path / "client.pem")
        parts = {
            "cluster": {"server": f"https://127.0.0.1:{server.port}", "certificate-authority": "ca.pem"},
            "user": {"token": token, "client-certificate": "client.pem"},
            "context": {"cluster": "it", "user": "it"},
        }
        document = {f"{kind}s": [{"name": "it", kind: part}] for kind, part in parts.items()}
        path.write_text(json.dumps(document | {"current-context": "it"}))

    await server.start_server(ssl=tls)
    write(**{outdated: "old"})
    async with server, Client(credentials.find(path)) as client:
        for step in (lambda: path.write_text("{half written"), write):
            step()
            with pytest.raises(ApiError, match=r"401|not trusted"):
                await client.request("GET", "/api")
        assert await client.request("GET", "/api") == {}
