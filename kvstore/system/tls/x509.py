"""Extracts the name, purpose and validity period from a certificate.

| purpose | extended key usage | used by |
|---|---|---|
| `node` | serverAuth and clientAuth, with a DNS name | nodes, to talk to peers and serve clients |
| `client` | clientAuth | clients of the store |
| `server` | serverAuth | proxies, gateways and services. It grants no access to a cluster |

OpenSSL does the verification. The `ssl` module does not expose every field, and clients do not depend on
`cryptography`, so this module parses the remaining fields from the DER encoding.
"""

from __future__ import annotations

import base64
import calendar
import re
import ssl
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, Final, Literal, NamedTuple

from msgspec import Struct

Purpose = Literal["node", "client", "server"]
Authorities = Mapping[bytes, int]
"""Maps the public key of each trusted CA to its expiry, in Unix time."""

OWN_CA_PREFIX: Final = "kvstore CA "
"""The name prefix of CAs created by `kvstore certs init`."""
BACKDATE_PERIOD_S: Final = 86400
"""How far our CAs backdate certificates, so that they work on machines whose clock is behind."""

_PEM = re.compile(rb"-----BEGIN (?:TRUSTED |X509 )?CERTIFICATE-----(.*?)-----END", re.DOTALL)
# Tags and object identifiers of RFC 5280.
_VERSION = 0xA0
_EXTENSIONS = 0xA3
_EXTENDED_KEY_USAGE = bytes.fromhex("551d25")
_SERVER_AUTH, _CLIENT_AUTH = bytes.fromhex("2b06010505070301"), bytes.fromhex("2b06010505070302")


class Certificate(Struct, frozen=True):
    """A certificate presented by a peer, with details of its chain. Times are Unix times in seconds.

    - `name`: the common name.
    - `node_names`: the nodes that may present it. Empty unless it is a node certificate.
    - `issued_at`: the time of issue. For an external CA, this is the start of the validity period.
    - `valid_until`: the earliest expiry among the certificates that the peer sent.
    - `anchors`: the public keys of the CAs in the chain that come from the local CA file.
    """

    name: str
    purpose: Purpose
    node_names: frozenset[str]
    valid_from: int
    issued_at: int
    valid_until: int
    anchors: tuple[bytes, ...]
    issued_by_own_ca: bool

    @property
    def names(self) -> tuple[str, ...]:
        """All names under which it can be revoked."""
        return (self.name, *sorted(self.node_names - {self.name}))

    def expires_at(self, authorities: Authorities) -> int:
        """Return the earliest expiry in the whole chain, or 0 if one of its CAs is not trusted."""
        return min([self.valid_until, *(authorities.get(anchor, 0) for anchor in self.anchors)])


def verified_certificate(peer: ssl.SSLObject) -> Certificate | None:
    """Return the peer's verified certificate, or None if there is none. Raises ValueError if it is malformed."""
    if not peer.getpeercert():
        return None
    inner = peer._sslobj  # type: ignore[attr-defined]  # `SSLObject` only exposes these methods from Python 3.13
    return _build_certificate(inner.get_verified_chain(), inner.get_unverified_chain())


def unverified_certificate(peer: ssl.SSLObject) -> Certificate:
    """Return the peer's unverified certificate, without its chain. Raises ValueError if it is malformed."""
    leaf = peer._sslobj.get_unverified_chain()[:1]  # type: ignore[attr-defined]
    return _build_certificate(leaf, leaf)


def _build_certificate(chain: list[Any], sent: list[Any]) -> Certificate:
    info = chain[0].get_info()
    fields = [_parse_fields(_pem_to_der(cert.public_bytes().encode())[0]) for cert in chain]
    # The last certificate in the chain always comes from the local file, even if the peer also sent it.
    is_sent = [cert in sent for cert in chain[:-1]] + [False]
    leaf = fields[0]
    name = _common_name(info["subject"])
    hosts = frozenset(host for kind, host in info.get("subjectAltName", ()) if kind == "DNS")
    purpose = infer_purpose(server_auth=leaf.server_auth, client_auth=leaf.client_auth, has_names=bool(hosts))
    issued_by_own_ca = _common_name(info["issuer"]).startswith(OWN_CA_PREFIX)
    return Certificate(
        name,
        purpose,
        # Our CA adds extra DNS names such as localhost, which must not count as node names.
        frozenset() if purpose != "node" else hosts & {name} if issued_by_own_ca else hosts,
        leaf.valid_from,
        leaf.valid_from + (BACKDATE_PERIOD_S if issued_by_own_ca else 0),
        min(cert.valid_until for cert, included in zip(fields, [True, *is_sent[1:]], strict=True) if included),
        tuple(cert.key for cert, was_sent in zip(fields, is_sent, strict=True) if not was_sent),
        issued_by_own_ca,
    )


def infer_purpose(*, server_auth: bool, client_auth: bool, has_names: bool) -> Purpose:
    return "server" if not client_auth else "node" if server_auth and has_names else "client"


def parse_authorities(pem: bytes) -> Authorities:
    """Return the CAs in a PEM file. Raises ValueError if it is malformed.

    A renewed CA gets its latest expiry, capped at that of its issuer if the file contains the issuer too.
    """
    cas = [_parse_fields(der) for der in _pem_to_der(pem)]
    expiries = {ca: ca.valid_until for ca in cas}
    for _ in cas:  # each pass propagates expiries one level down
        by_subject = dict(sorted((ca.subject, expiry) for ca, expiry in expiries.items()))
        previous = expiries
        expiries = {ca: min(expiry, by_subject.get(ca.issuer, expiry)) for ca, expiry in expiries.items()}
        if expiries == previous:
            break
    return dict(sorted((ca.key, expiry) for ca, expiry in expiries.items()))


def chain_expiry(chain_pem: bytes, ca_pem: bytes) -> int:
    """Return the earliest expiry of a chain's first certificate and its issuers in either file, in Unix time.

    Signatures are not verified. Raises ValueError if a file is malformed.
    """
    leaf, *_ = _pem_to_der(chain_pem)
    return parse_authorities(chain_pem + ca_pem)[_parse_fields(leaf).key]


def _common_name(parts: tuple[tuple[tuple[str, str], ...], ...]) -> str:
    return next((name for part in parts for kind, name in part if kind == "commonName"), "")


class _Fields(NamedTuple):
    valid_from: int
    valid_until: int
    key: bytes
    server_auth: bool
    client_auth: bool
    subject: bytes
    issuer: bytes


def _pem_to_der(pem: bytes) -> list[bytes]:
    return [base64.b64decode(text) for text in _PEM.findall(pem)]


@lru_cache(maxsize=256)  # the same few certificates recur
def _parse_fields(der: bytes) -> _Fields:
    """Parse the fields that `ssl` does not expose. Raises ValueError if the certificate is malformed."""
    try:
        signed = [part for part in _elements(_unwrap(_unwrap(der))) if part[0] != _VERSION]
        _serial, _algorithm, (_, issuer), (_, validity), (_, subject), (_, key), *rest = signed
        valid_from, valid_until = (_parse_time(text) for _, text in _elements(validity))
        usages = {_SERVER_AUTH, _CLIENT_AUTH}  # without this extension, everything is allowed
        for _, extension in _elements(_unwrap(dict(rest)[_EXTENSIONS])) if _EXTENSIONS in dict(rest) else ():
            (_, identifier), *_, (_, value) = _elements(extension)
            if identifier == _EXTENDED_KEY_USAGE:
                usages = {usage for _, usage in _elements(_unwrap(value))}
    except IndexError:
        raise ValueError("the certificate is truncated") from None
    return _Fields(valid_from, valid_until, key, _SERVER_AUTH in usages, _CLIENT_AUTH in usages, subject, issuer)


def _elements(der: bytes) -> list[tuple[int, bytes]]:
    """Return the (tag, content) of each DER element. Raises IndexError for a truncated header."""
    elements = []
    offset = 0
    while offset < len(der):
        tag = der[offset]
        size = der[offset + 1]
        start = offset + 2
        if size & 0x80:  # long form: the length follows
            start += size & 0x7F
            size = int.from_bytes(der[offset + 2 : start], "big")
        offset = start + size
        elements.append((tag, der[start:offset]))
    return elements


def _unwrap(der: bytes) -> bytes:
    """Return the content of the first element."""
    return _elements(der)[0][1]


def _parse_time(text: bytes) -> int:
    """Convert a time such as 20261231235959Z to Unix time. Years up to 2049 omit the century."""
    if len(text) == len(b"261231235959Z"):
        text = (b"19" if text >= b"5" else b"20") + text
    return calendar.timegm((int(text[:4]), *(int(text[i : i + 2]) for i in range(4, 14, 2))))
