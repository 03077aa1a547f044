"""Test certificates for a CA, nodes and clients, including invalid ones."""

from __future__ import annotations

import functools
import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

from kvstore.cli.certs import authority
from kvstore.cli.certs.authority import CertificatePair, issue, new_authority
from kvstore.system.tls.certificates import CertificateFiles, NodeContexts, Reloader, node_contexts
from kvstore.system.tls.transport import Tls

NODES = ("n1", "n2", "n3")
_TWO_MONTHS = timedelta(days=60)


class Pki:
    """A directory of certificates and keys.

    Besides the CA and the nodes, it contains `shop` (a client), `proxy` (a server with n1's addresses), `elsewhere` (a
    server on another host), `n1-expired`, `n1-early` (not yet valid) and `n1-stranger` (issued by the untrusted CA in
    `stranger.pem`).
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.authority = new_authority()
        untrusted = new_authority()
        now = datetime.now(UTC)
        self.write("ca", self.authority)
        self.write("stranger", untrusted)
        for name in NODES:
            self.write(name, issue(self.authority, name, []))
        self.write("n1-expired", issue(self.authority, "n1", [], now=now - _TWO_MONTHS, days=30))
        self.write("n1-early", issue(self.authority, "n1", [], now=now + _TWO_MONTHS))
        self.write("n1-stranger", issue(untrusted, "n1", []))
        self.write("proxy", issue(self.authority, "proxy", ["n1", "127.0.0.1", "localhost"], is_server=True))
        self.write("elsewhere", issue(self.authority, "elsewhere", [], is_server=True))
        self.write("shop", issue(self.authority, "shop", None))

    def write(self, name: str, pair: CertificatePair) -> None:
        (self.path / f"{name}.pem").write_bytes(pair.certificate)
        key = self.path / f"{name}.key"
        key.touch(0o600)
        key.write_bytes(pair.key)

    def write_intermediate_cas(self, *, root_days: int = 3650) -> None:
        """Add a corporate PKI in which the CA `root` signs the intermediate CAs `issuing` and `sibling`.

        Each CA issues certificates for n1, n2 and shop, both with the CA appended (`n1-issuing`) and without
        (`n1-issuing-alone`). `both.pem` bundles `issuing` and `root`.
        """
        keys = {name: ec.generate_private_key(ec.SECP256R1()) for name in ("root", "issuing", "sibling")}
        root_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(keys["root"].public_key())
        for name, key in keys.items():
            days = root_days if name == "root" else 3650
            ca = authority._sign(
                authority._builder(
                    authority._x509_name(name), authority._x509_name("root"), key.public_key(), days, None
                )
                .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
                .add_extension(authority._key_usage(signs_certificates=True), critical=True)
                .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
                .add_extension(root_id, critical=False),
                key,
                keys["root"],
            )
            self.write(name, ca)
            for subject in ("n1", "n2", "shop"):
                leaf = issue(ca, subject, None if subject == "shop" else [])
                self.write(f"{subject}-{name}", CertificatePair(leaf.certificate + ca.certificate, leaf.key))
                self.write(f"{subject}-{name}-alone", leaf)
        (self.path / "both.pem").write_text(
            "".join((self.path / f"{ca}.pem").read_text() for ca in ("issuing", "root"))
        )

    def files(self, name: str = "", ca: str = "ca") -> CertificateFiles:
        """Return the certificate files of a node or client, or only the CA's if `name` is empty."""
        identity = (str(self.path / f"{name}.pem"), str(self.path / f"{name}.key")) if name else ("", "")
        return CertificateFiles(str(self.path / f"{ca}.pem"), *identity)

    def tls(self, name: str, ca: str = "ca", *, accepts_plain: bool = False) -> Tls:
        files = self.files(name, ca)
        return Tls(Reloader((), lambda: _contexts(files), _fail_on_reload_error), files, accepts_plain=accepts_plain)

    def unvalidated_tls(self, name: str, ca: str = "ca") -> Tls:
        """Return a TLS configuration that presents the certificate without validating it or the peer's."""
        files = self.files(name, ca)
        contexts = [ssl.SSLContext(protocol) for protocol in (ssl.PROTOCOL_TLS_SERVER, ssl.PROTOCOL_TLS_CLIENT)]
        for context in contexts:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
            context.load_cert_chain(files.certificate, files.key)
        return Tls(
            Reloader((), lambda: NodeContexts(*contexts, 0.0, 0.0, {}), _fail_on_reload_error),
            files,
            accepts_plain=False,
        )


@functools.cache
def _contexts(files: CertificateFiles) -> NodeContexts:
    return node_contexts(files, Path(files.certificate).stem.partition("-")[0])


def _fail_on_reload_error(error: Exception) -> None:
    raise AssertionError("unexpected certificate reload") from error
