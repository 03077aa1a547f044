"""Reads a certificate: its name, what it is for, and how long it is valid.

| purpose | extended key usage | may |
|---|---|---|
| `node` | serverAuth and clientAuth, with a DNS name | talk with other nodes, and serve clients of the store |
| `client` | clientAuth | use the store |
| `server` | serverAuth | serve others, as a proxy, a gateway or a service does. It proves nothing in a cluster |

OpenSSL has checked a certificate before it comes here. The module `ssl` does not tell all its fields, and clients do
without the package `cryptography`. So this module takes the missing ones from the certificate's bytes (DER).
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
"""The public keys of the CAs that are trusted, and when each expires, in seconds since 1970."""

OWN_CA: Final = "kvstore CA "
"""The name of each CA from `kvstore certs init` begins with this."""
BACKDATED_S: Final = 86400
"""Such a CA lets certificates begin this much earlier. So they also work on a machine whose clock is behind."""

_PEM = re.compile(rb"-----BEGIN (?:TRUSTED |X509 )?CERTIFICATE-----(.*?)-----END", re.DOTALL)
# Tags and object identifiers of RFC 5280.
_VERSION, _EXTENSIONS = 0xA0, 0xA3
_EXTENDED_KEY_USAGE = bytes.fromhex("551d25")
_SERVER_AUTH, _CLIENT_AUTH = bytes.fromhex("2b06010505070301"), bytes.fromhex("2b06010505070302")


class Certificate(Struct, frozen=True):
    """A certificate that somebody has shown, with the chain that leads to its CA. Times are seconds since 1970.

    - `name`: its common name.
    - `node_names`: the nodes that may show it. Empty if it is not the certificate of a node.
    - `made_s`: when it was made. For another PKI than ours, this is its beginning.
    - `until_s`: the first end among the certificates that were shown.
    - `anchors`: the public keys of those CAs in the chain that come from our own file.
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
        """Return when the first certificate of the whole chain expires. Returns 0 if one of its CAs is not trusted."""
        return min([self.until_s, *(authorities.get(anchor, 0) for anchor in self.anchors)])


def shown_by(peer: ssl.SSLObject) -> Certificate | None:
    """Return the certificate of the other side after a handshake, or None if none was verified.

    Raises ValueError if it is damaged.
    """
    if not peer.getpeercert():
        return None
    inner = peer._sslobj  # type: ignore[attr-defined]  # `SSLObject` itself has these methods only from Python 3.13 on
    return _certificate(inner.get_verified_chain(), inner.get_unverified_chain())


def claimed_by(peer: ssl.SSLObject) -> Certificate:
    """Return the certificate that the other side has sent, without its chain. Nobody has verified it.

    Raises ValueError if it is damaged.
    """
    first = peer._sslobj.get_unverified_chain()[:1]  # type: ignore[attr-defined]
    return _certificate(first, first)


def _certificate(chain: list[Any], sent: list[Any]) -> Certificate:
    said = chain[0].get_info()
    fields = [_fields(_der(each.public_bytes().encode())[0]) for each in chain]
    # The last one of a chain always comes from our file, even if the other side has sent it too.
    is_sent = [each in sent for each in chain[:-1]] + [False]
    own, name = fields[0], _common_name(said["subject"])
    hosts = frozenset(host for kind, host in said.get("subjectAltName", ()) if kind == "DNS")
    purpose = purpose_of(serves=own.serves, dials=own.dials, has_names=bool(hosts))
    is_of_own_ca = _common_name(said["issuer"]).startswith(OWN_CA)
    return Certificate(
        name,
        purpose,
        # Our CA gives each node further DNS names, such as localhost. These must not be names of nodes.
        frozenset() if purpose != "node" else hosts & {name} if is_of_own_ca else hosts,
        own.from_s,
        own.from_s + BACKDATED_S * is_of_own_ca,
        min(each.until_s for each, counts in zip(fields, [True, *is_sent[1:]], strict=True) if counts),
        tuple(each.key for each, was_sent in zip(fields, is_sent, strict=True) if not was_sent),
        is_of_own_ca,
    )


def purpose_of(*, serves: bool, dials: bool, has_names: bool) -> Purpose:
    """Return what a certificate is for. `serves` and `dials` say whether it allows serverAuth and clientAuth."""
    return "server" if not dials else "node" if serves and has_names else "client"


def authorities_in(pem: bytes) -> Authorities:
    """Return the CAs of a PEM file. Raises ValueError if it is damaged.

    If one was renewed, its later end counts. If the file also has the CA above it, it ends with that one at the latest.
    """
    cas = [_fields(der) for der in _der(pem)]
    ends = {ca: ca.until_s for ca in cas}
    for _ in cas:  # each pass takes an end one level down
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


@lru_cache(maxsize=256)  # the same few certificates come again and again
def _fields(der: bytes) -> _Fields:
    """Return the fields of a certificate that `ssl` does not tell. Raises ValueError if it is damaged."""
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
        raise ValueError("the certificate is cut off") from None
    return _Fields(from_s, until_s, key, _SERVER_AUTH in usages, _CLIENT_AUTH in usages, subject, issuer)


def _parts(der: bytes) -> list[tuple[int, bytes]]:
    """Return the tag and the content of each element. Raises IndexError."""
    parts, at = [], 0
    while at < len(der):
        tag, size, start = der[at], der[at + 1], at + 2
        if size & 0x80:  # the size is in the next bytes
            start += size & 0x7F
            size = int.from_bytes(der[at + 2 : start], "big")
        at = start + size
        parts.append((tag, der[start:at]))
    return parts


def _inside(der: bytes) -> bytes:
    """Return the content of the first element."""
    return _parts(der)[0][1]


def _seconds(text: bytes) -> int:
    """Return a time such as 20261231235959Z in seconds since 1970. Up to 2049, the century is left out."""
    if len(text) == len(b"261231235959Z"):
        text = (b"19" if text >= b"5" else b"20") + text
    return calendar.timegm((int(text[:4]), *(int(text[at : at + 2]) for at in range(4, 14, 2))))
