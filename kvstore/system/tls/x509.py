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

OWN_CA: Final = "kvstore CA "
"""The name prefix of CAs created by `kvstore certs init`."""
BACKDATED_S: Final = 86400
"""How far our CAs backdate certificates, so that they work on machines whose clock is behind."""

_PEM = re.compile(rb"-----BEGIN (?:TRUSTED |X509 )?CERTIFICATE-----(.*?)-----END", re.DOTALL)
# Tags and object identifiers of RFC 5280.
_VERSION, _EXTENSIONS = 0xA0, 0xA3
_EXTENDED_KEY_USAGE = bytes.fromhex("551d25")
_SERVER_AUTH, _CLIENT_AUTH = bytes.fromhex("2b06010505070301"), bytes.fromhex("2b06010505070302")


class Certificate(Struct, frozen=True):
    """A certificate presented by a peer, with details of its chain. Times are Unix times in seconds.

    - `name`: the common name.
    - `node_names`: the nodes that may present it. Empty unless it is a node certificate.
    - `made_s`: the time of issue. For an external CA, this is the start of the validity period.
    - `until_s`: the earliest expiry among the certificates that the peer sent.
    - `anchors`: the public keys of the CAs in the chain that come from the local CA file.
    """

    name: str
    purpose: Purpose
    node_names: frozenset[str]
    from_s: int
    made_s: int
    until_s: int
    anchors: tuple[bytes, ...]
    is_of_own_ca: bool

    @property
    def names(self) -> tuple[str, ...]:
        """All names under which it can be revoked."""
        return (self.name, *sorted(self.node_names - {self.name}))

    def ends_s(self, authorities: Authorities) -> int:
        """Return the earliest expiry in the whole chain, or 0 if one of its CAs is not trusted."""
        return min([self.until_s, *(authorities.get(anchor, 0) for anchor in self.anchors)])


def shown_by(peer: ssl.SSLObject) -> Certificate | None:
    """Return the peer's verified certificate, or None if there is none. Raises ValueError if it is malformed."""
    if not peer.getpeercert():
        return None
    inner = peer._sslobj  # type: ignore[attr-defined]  # `SSLObject` only exposes these methods from Python 3.13
    return _certificate(inner.get_verified_chain(), inner.get_unverified_chain())


def claimed_by(peer: ssl.SSLObject) -> Certificate:
    """Return the peer's unverified certificate, without its chain. Raises ValueError if it is malformed."""
    first = peer._sslobj.get_unverified_chain()[:1]  # type: ignore[attr-defined]
    return _certificate(first, first)


def _certificate(chain: list[Any], sent: list[Any]) -> Certificate:
    said = chain[0].get_info()
    fields = [_fields(_der(each.public_bytes().encode())[0]) for each in chain]
    # The last certificate in the chain always comes from the local file, even if the peer also sent it.
    is_sent = [each in sent for each in chain[:-1]] + [False]
    own, name = fields[0], _common_name(said["subject"])
    hosts = frozenset(host for kind, host in said.get("subjectAltName", ()) if kind == "DNS")
    purpose = purpose_of(serves=own.serves, dials=own.dials, has_names=bool(hosts))
    is_of_own_ca = _common_name(said["issuer"]).startswith(OWN_CA)
    return Certificate(
        name,
        purpose,
        # Our CA adds extra DNS names such as localhost, which must not count as node names.
        frozenset() if purpose != "node" else hosts & {name} if is_of_own_ca else hosts,
        own.from_s,
        own.from_s + BACKDATED_S * is_of_own_ca,
        min(each.until_s for each, counts in zip(fields, [True, *is_sent[1:]], strict=True) if counts),
        tuple(each.key for each, was_sent in zip(fields, is_sent, strict=True) if not was_sent),
        is_of_own_ca,
    )


def purpose_of(*, serves: bool, dials: bool, has_names: bool) -> Purpose:
    """Return a certificate's purpose, given its extended key usage and whether it contains DNS names."""
    return "server" if not dials else "node" if serves and has_names else "client"


def authorities_in(pem: bytes) -> Authorities:
    """Return the CAs in a PEM file. Raises ValueError if it is malformed.

    A renewed CA gets its latest expiry, capped at that of its issuer if the file contains the issuer too.
    """
    cas = [_fields(der) for der in _der(pem)]
    ends = {ca: ca.until_s for ca in cas}
    for _ in cas:  # each pass propagates expiries one level down
        of_name = dict(sorted((ca.subject, end) for ca, end in ends.items()))
        before, ends = ends, {ca: min(end, of_name.get(ca.issuer, end)) for ca, end in ends.items()}
        if ends == before:
            break
    return dict(sorted((ca.key, end) for ca, end in ends.items()))


def _common_name(parts: tuple[tuple[tuple[str, str], ...], ...]) -> str:
    return next((name for part in parts for kind, name in part if kind == "commonName"), "")


class _Fields(NamedTuple):
    from_s: int
    until_s: int
    key: bytes
    serves: bool
    dials: bool
    subject: bytes
    issuer: bytes


def _der(pem: bytes) -> list[bytes]:
    return [base64.b64decode(text) for text in _PEM.findall(pem)]


@lru_cache(maxsize=256)  # the same few certificates recur
def _fields(der: bytes) -> _Fields:
    """Parse the fields that `ssl` does not expose. Raises ValueError if the certificate is malformed."""
    try:
        signed = [part for part in _parts(_inside(_inside(der))) if part[0] != _VERSION]
        _serial, _algorithm, (_, issuer), (_, validity), (_, subject), (_, key), *rest = signed
        from_s, until_s = (_seconds(text) for _, text in _parts(validity))
        usages = {_SERVER_AUTH, _CLIENT_AUTH}  # without this extension, everything is allowed
        for _, extension in _parts(_inside(dict(rest)[_EXTENSIONS])) if _EXTENSIONS in dict(rest) else ():
            (_, identifier), *_, (_, value) = _parts(extension)
            if identifier == _EXTENDED_KEY_USAGE:
                usages = {usage for _, usage in _parts(_inside(value))}
    except IndexError:
        raise ValueError("the certificate is truncated") from None
    return _Fields(from_s, until_s, key, _SERVER_AUTH in usages, _CLIENT_AUTH in usages, subject, issuer)


def _parts(der: bytes) -> list[tuple[int, bytes]]:
    """Return the (tag, content) of each DER element. Raises IndexError for a truncated header."""
    parts, at = [], 0
    while at < len(der):
        tag, size, start = der[at], der[at + 1], at + 2
        if size & 0x80:  # long form: the length follows
            start += size & 0x7F
            size = int.from_bytes(der[at + 2 : start], "big")
        at = start + size
        parts.append((tag, der[start:at]))
    return parts


def _inside(der: bytes) -> bytes:
    """Return the content of the first element."""
    return _parts(der)[0][1]


def _seconds(text: bytes) -> int:
    """Convert a time such as 20261231235959Z to Unix time. Years up to 2049 omit the century."""
    if len(text) == len(b"261231235959Z"):
        text = (b"19" if text >= b"5" else b"20") + text
    return calendar.timegm((int(text[:4]), *(int(text[at : at + 2]) for at in range(4, 14, 2))))
