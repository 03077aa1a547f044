"""Validates the peer's certificate: after the handshake, and again as long as it is open.

OpenSSL validates a certificate only once. But a connection may stay open for years. So `Trust` closes it when the
certificate, or a CA above it, has expired, when that CA is not in the file any more, or when it was revoked.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from time import time
from typing import Protocol

from kvstore.protocol.errors import KvError, Refused
from kvstore.system.timing.countdown import Cancellable
from kvstore.system.tls.certificates import POLL_S
from kvstore.system.tls.x509 import Authorities, Certificate, Purpose


class Open(Protocol):
    def refuse(self, error: KvError) -> None:
        """End the connection at once."""


def is_revoked(names: Iterable[str], made_s: int, revoked: Mapping[str, int]) -> bool:
    """Return whether a certificate is revoked. `revoked` has for each name the time before which that is so."""
    return any(name in revoked and made_s < revoked[name] for name in names)


class Trust:
    """The open connections of a node, or one of a client. Use it on one event loop."""

    def __init__(self, authorities: Callable[[], Authorities]) -> None:
        """`authorities()` returns the CAs that are trusted now."""
        self._authorities = authorities
        self._revoked: Mapping[str, int] = {}
        self._open: dict[Certificate, set[Open]] = {}  # thousands of connections have few certificates
        self._timer: Cancellable | None = None

    def why_refused(self, certificate: Certificate, purpose: Purpose | None = None) -> Refused | None:
        """Return why a certificate is not believed now, or None if it is. Without `purpose`, it may have any."""
        name, ends_s = certificate.name, certificate.ends_s(self._authorities())
        if purpose not in (None, certificate.purpose):
            return Refused(
                f"the certificate of {name!r} is for a {certificate.purpose}, and here one for a {purpose} is needed: "
                f"`kvstore certs {purpose} NAME` makes one",
                code="certificate_wrong_purpose",
            )
        if is_revoked(certificate.names, certificate.made_s, self._revoked):
            return Refused(
                f"the certificate of {name!r} was revoked: make a new one with `kvstore certs`",
                code="certificate_revoked",
            )
        if not ends_s:
            return Refused(f"the CA of {name!r} is not trusted any more", code="certificate_untrusted")
        if ends_s < time():
            return Refused(f"the certificate of {name!r}, or its CA, has expired", code="certificate_expired")
        return None

    def add(self, connection: Open, certificate: Certificate, call_later: Callable[..., Cancellable]) -> None:
        """Judge this connection again and again, until `remove`."""
        self._open.setdefault(certificate, set()).add(connection)
        if self._timer is None:
            self._timer = call_later(POLL_S, self._tick, call_later)

    def remove(self, connection: Open, certificate: Certificate) -> None:
        self._open[certificate].remove(connection)
        if not self._open[certificate]:
            del self._open[certificate]
        if not self._open and self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def set_revoked(self, revoked: Mapping[str, int]) -> None:
        """Refuse these certificates from now on, and end their connections before this returns."""
        if revoked is not self._revoked:
            self._revoked = revoked
            self._review()

    def _tick(self, call_later: Callable[..., Cancellable]) -> None:
        self._timer = call_later(POLL_S, self._tick, call_later)
        self._review()

    def _review(self) -> None:
        for certificate, connections in tuple(self._open.items()):
            if (error := self.why_refused(certificate)) is not None:
                for connection in tuple(connections):
                    connection.refuse(error)
