"""Where the API server is and who we are: from the pod's service account, or from a kubeconfig."""

from __future__ import annotations

import os
import ssl
from base64 import b64decode
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

import yaml

from dnsproxy.errors import DocumentError
from dnsproxy.linux import libc
from dnsproxy.wire.addresses import with_port

SERVICE_ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")


@dataclass(frozen=True, slots=True)
class Credentials:
    """The server's URL, and what proves both sides. `namespace` is our own."""

    server: str
    tls: ssl.SSLContext
    namespace: str = "default"
    token: str | Path = field(default="", repr=False)
    server_name: str | None = None
    origin: Path | None = None  # the kubeconfig, or SERVICE_ACCOUNT

    def read_again(self) -> Credentials:
        """Return what their files have by now, since certificates and tokens are renewed."""
        try:
            return _read(self.origin) if self.origin else self
        except DocumentError:  # A file may be half written. The next refusal reads it again.
            return self

    def headers(self) -> dict[str, str]:
        """Return the headers of a request. A token's file is read each time, since the kubelet rotates it."""
        token = self.token.read_text().strip() if isinstance(self.token, Path) else self.token
        return {"Authorization": f"Bearer {token}"} if token else {}


def find(kubeconfig: Path | None = None) -> Credentials:
    """Return the credentials of `kubeconfig`, else of this pod, else of $KUBECONFIG or ~/.kube/config."""
    in_pod = kubeconfig is None and "KUBERNETES_SERVICE_HOST" in os.environ
    usual = os.environ.get("KUBECONFIG", "").partition(os.pathsep)[0] or "~/.kube/config"
    return _read(SERVICE_ACCOUNT if in_pod else kubeconfig or Path(usual).expanduser())


def _read(path: Path) -> Credentials:
    try:
        found = _of_service_account() if path == SERVICE_ACCOUNT else _of_kubeconfig(path)
        return replace(found, origin=path)
    except ssl.SSLError as error:
        raise DocumentError.of(path, f"cannot use a certificate or key: {error.reason}") from None
    except OSError as error:
        hint = "run in a pod with a service account, or specify a kubeconfig in the settings"
        raise DocumentError.of(error.filename or path, f"{error.strerror}: {hint}") from None
    except (
        yaml.YAMLError,
        LookupError,
        TypeError,
        ValueError,
        AttributeError,
    ):  # their texts may quote a token
        message = (
            "expected a kubeconfig whose current-context has a cluster and a user; see `kubectl config view`"
        )
        raise DocumentError.of(path, message) from None


def _of_service_account() -> Credentials:
    host, port = os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ.get("KUBERNETES_SERVICE_PORT", "443"))
    return Credentials(
        f"https://{with_port(host, port)}",
        _trusting((SERVICE_ACCOUNT / "ca.crt").read_text()),
        (SERVICE_ACCOUNT / "namespace").read_text().strip(),
        SERVICE_ACCOUNT / "token",
    )


def _of_kubeconfig(path: Path) -> Credentials:
    document = yaml.safe_load(path.read_bytes())

    def named(kind: str, name: str) -> dict[str, Any]:
        return dict({entry["name"]: entry[kind] for entry in document[f"{kind}s"]}[name])

    def pem(section: dict[str, Any], key: str) -> str:
        if f"{key}-data" in section:
            return b64decode(section[f"{key}-data"]).decode()
        return (path.parent / section[key]).read_text() if key in section else ""

    context = named("context", document["current-context"])
    cluster, user = named("cluster", context["cluster"]), named("user", context["user"])
    if "exec" in user or "auth-provider" in user:
        raise DocumentError.of(
            path, "credential plugins are not supported: use a token or a client certificate"
        )
    tls = _trusting(pem(cluster, "certificate-authority"))
    if certificate := pem(user, "client-certificate"):
        # `ssl` reads keys from files only, and this one must not touch a disk.
        with os.fdopen(libc.memfd_create("key"), "w") as file:
            print(certificate, pem(user, "client-key"), sep="\n", file=file, flush=True)
            tls.load_cert_chain(f"/proc/self/fd/{file.fileno()}")
    token = path.parent / user["tokenFile"] if "tokenFile" in user else user.get("token", "")
    namespace = context.get("namespace", "default")
    return Credentials(cluster["server"].rstrip("/"), tls, namespace, token, cluster.get("tls-server-name"))


def _trusting(authority: str) -> ssl.SSLContext:
    tls = ssl.create_default_context(cadata=authority or None)
    # From Python 3.13 on, this flag asks for key identifiers, which the authorities of older clusters lack.
    tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return tls
