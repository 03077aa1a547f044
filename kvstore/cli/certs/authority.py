"""A private certificate authority (CA). This module performs no I/O.

A node certificate lists the node's name and addresses as subject alternative names, and allows both server and client
authentication. A client certificate carries only a name and allows only client authentication. A server certificate
allows only server authentication. See `system/tls/x509.py` for how each is authorised.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from msgspec import Struct

from kvstore.system.tls.x509 import BACKDATE_PERIOD_S, OWN_CA_PREFIX

# The CA is long-lived because replacing it affects every machine. Other certificates expire sooner, in case of theft.
CA_VALIDITY_DAYS = 10 * 365
CERTIFICATE_VALIDITY_DAYS = 365
# Added to every node certificate for tunnels, published ports and load balancers, whose addresses are not known in
# advance. Clients behind them pass `server_name=kvstore`.
DEFAULT_NODE_NAMES = ("kvstore", "localhost", "127.0.0.1", "::1")


class CertificatePair(Struct, frozen=True):
    """A certificate and its private key, both as PEM."""

    certificate: bytes
    key: bytes


def new_authority(
    days: int = CA_VALIDITY_DAYS, *, key: bytes | None = None, now: datetime | None = None
) -> CertificatePair:
    """Create a CA, or renew the one that owns `key`, in which case its certificates stay valid.

    Raises `ValueError` if `key` is not a private key.
    """
    private_key = _load_private_key(key) if key is not None else ec.generate_private_key(ec.SECP256R1())
    key_id = x509.SubjectKeyIdentifier.from_public_key(private_key.public_key())
    # Part of the key's hash makes the name unique.
    name = _x509_name(f"{OWN_CA_PREFIX}{key_id.digest.hex()[:8]}")
    builder = (
        _builder(name, name, private_key.public_key(), days, now)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(signs_certificates=True), critical=True)
        .add_extension(key_id, critical=False)
    )
    return _sign(builder, private_key, private_key)


def issue(
    authority: CertificatePair,
    name: str,
    addresses: Sequence[str] | None,
    days: int = CERTIFICATE_VALIDITY_DAYS,
    *,
    is_server: bool = False,
    now: datetime | None = None,
) -> CertificatePair:
    """Issue a node certificate for these host names and IP addresses, or a client certificate if they are None.

    With `is_server`, issue one for a server that is not a node. Raises `ValueError` if the CA cannot be parsed.
    """
    ca = x509.load_pem_x509_certificate(authority.certificate)
    ca_key = _load_private_key(authority.key)
    private_key = ec.generate_private_key(ec.SECP256R1())
    usages = [] if is_server else [ExtendedKeyUsageOID.CLIENT_AUTH]
    builder = (
        _builder(_x509_name(name), ca.subject, private_key.public_key(), days, now)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(signs_certificates=False), critical=True)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key()), critical=False)
    )
    if addresses is not None:
        usages.append(ExtendedKeyUsageOID.SERVER_AUTH)
        names = dict.fromkeys((name, *addresses, *(() if is_server else DEFAULT_NODE_NAMES)))
        builder = builder.add_extension(x509.SubjectAlternativeName(_alternative_names(name, names)), critical=False)
    return _sign(builder.add_extension(x509.ExtendedKeyUsage(usages), critical=False), private_key, ca_key)


def _alternative_names(name: str, names: Iterable[str]) -> list[x509.GeneralName]:
    entries: list[x509.GeneralName] = []
    for host in names:
        try:
            if host == name:  # always a DNS name, even if the node is called 10.0.0.1
                raise ValueError
            entries.append(x509.IPAddress(ipaddress.ip_address(host)))
        except ValueError:
            entries.append(x509.DNSName(host))
    return entries


def _x509_name(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _load_private_key(key: bytes) -> ec.EllipticCurvePrivateKey:
    private_key = serialization.load_pem_private_key(key, password=None)
    if not isinstance(private_key, ec.EllipticCurvePrivateKey):
        raise ValueError("not an ECDSA key")
    return private_key


def _builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey, days: int, now: datetime | None
) -> x509.CertificateBuilder:
    now = now or datetime.now(UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(seconds=BACKDATE_PERIOD_S))
        .not_valid_after(now + timedelta(days=days))
    )


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _sign(
    builder: x509.CertificateBuilder, key: ec.EllipticCurvePrivateKey, signer: ec.EllipticCurvePrivateKey
) -> CertificatePair:
    certificate = builder.sign(signer, hashes.SHA256())
    return CertificatePair(
        certificate.public_bytes(serialization.Encoding.PEM),
        key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()),
    )
