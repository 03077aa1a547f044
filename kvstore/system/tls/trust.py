"""Validates the peer's certificate after the handshake, and periodically while the connection is open.

OpenSSL validates a certificate only once, but a connection may stay open for years. `Trust` closes it when the
certificate is revoked, when it or one of its CAs expires, or when that CA is removed from the trusted file.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from time import time
from typing import Protocol

from kvstore.protocol.errors import KvError, Refused
from kvstore.system.timing.countdown import Cancellable
from kvstore.system.tls.certificates import POLL_INTERVAL_S
from kvstore.system.tls.x509 import Authorities, Certificate, Purpose


class TlsConnection(Protocol):
    def reject(self, error: KvError) -> None:
        """Abort the connection."""


def is_revoked(names: Iterable[str], issued_at: int, revoked: Mapping[str, int]) -> bool:
    """Return whether a certificate issued at `issued_at` predates the revocation time of any of its `names`."""
    return any(name in revoked and issued_at < revoked[name] for name in names)


class Trust:
    """Monitors the certificates of open connections. Use it from a single event loop."""

    def __init__(self, authorities: Callable[[], Authorities]) -> None:
        """`authorities()` returns the currently trusted CAs."""
        self._authorities = authorities
        self._revoked: Mapping[str, int] = {}
        self._connections: dict[Certificate, set[TlsConnection]] = {}  # many connections share a certificate
        self._timer: Cancellable | None = None

    def validation_error(self, certificate: Certificate, purpose: Purpose | None = None) -> Refused | None:
        """Return the error that makes a certificate untrusted, or None. `purpose` is checked only if given."""
        name = certificate.name
        expires_at = certificate.expires_at(self._authorities())
        if purpose not in (None, certificate.purpose):
            return Refused(
                f"the certificate of {name!r} is for a {certificate.purpose}, but a {purpose} certificate is "
                f"required: create one with `kvstore certs {purpose} NAME`",
                code="certificate_wrong_purpose",
            )
        if is_revoked(certificate.names, certificate.issued_at, self._revoked):
            return Refused(
                f"the certificate of {name!r} was revoked: create a new one with `kvstore certs`",
                code="certificate_revoked",
            )
        if not expires_at:
            return Refused(f"the CA of {name!r} is no longer trusted", code="certificate_untrusted")
        if expires_at < time():
            return Refused(f"the certificate of {name!r}, or its CA, has expired", code="certificate_expired")
        return None

    def add(self, connection: TlsConnection, certificate: Certificate, call_later: Callable[..., Cancellable]) -> None:
        """Revalidate this connection's certificate periodically, until `remove` is called."""
        self._connections.setdefault(certificate, set()).add(connection)
        if self._timer is None:
            self._timer = call_later(POLL_INTERVAL_S, self._tick, call_later)

    def remove(self, connection: TlsConnection, certificate: Certificate) -> None:
        self._connections[certificate].remove(connection)
        if not self._connections[certificate]:
            del self._connections[certificate]
        if not self._connections and self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def set_revoked(self, revoked: Mapping[str, int]) -> None:
        """Replace the revocation list, and close the affected connections before returning."""
        if revoked is not self._revoked:
            self._revoked = revoked
            self._revalidate()

    def _tick(self, call_later: Callable[..., Cancellable]) -> None:
        self._timer = call_later(POLL_INTERVAL_S, self._tick, call_later)
        self._revalidate()

    def _revalidate(self) -> None:
        for certificate, connections in tuple(self._connections.items()):
            if (error := self.validation_error(certificate)) is not None:
                for connection in tuple(connections):
                    connection.reject(error)
