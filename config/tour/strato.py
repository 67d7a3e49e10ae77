"""A stand-in for STRATO's DynDNS service. It prints each update and accepts it, whatever the password."""

import ssl
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.parse import parse_qs, urlsplit


class UpdateHandler(BaseHTTPRequestHandler):
    """The provider's side of the dyndns2 protocol."""

    def do_GET(self) -> None:
        """Answer `good` with the new address, or `badagent` if the request has none."""
        addresses = parse_qs(urlsplit(self.path).query).get("myip")
        answer = f"good {addresses[0]}" if addresses else "badagent"
        self.send_response_only(200)
        self.send_header("Content-Length", str(len(answer)))
        self.end_headers()
        self.wfile.write(answer.encode())
        print(f"GET {self.path} -> {answer}")


if __name__ == "__main__":
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain("strato.crt", "strato.key")
    server = HTTPServer(("192.0.2.2", 443), UpdateHandler)
    server.socket = tls.wrap_socket(server.socket, server_side=True)
    print("STRATO stand-in")
    server.serve_forever()
