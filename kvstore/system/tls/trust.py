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
from kvstore.system.tls.certificates import POLL_S
from kvstore.system.tls.x509 import Authorities, Certificate, Purpose


class Open(Protocol):
    def refuse(self, error: KvError) -> None:
        """Abort the connection."""


def is_revoked(names: Iterable[str], made_s: int, revoked: Mapping[str, int]) -> bool:
    """Return whether a certificate issued at `made_s` predates the revocation time of any of its `names`."""
    return any(name in revoked and made_s < revoked[name] for name in names)


class Trust:
    """Monitors the certificates of open connections. Use it from a single event loop."""

    def __init__(self, authorities: Callable[[], Authorities]) -> None:
        """`authorities()` returns the currently trusted CAs."""
        self._authorities = authorities
        self._revoked: Mapping[str, int] = {}
        self._open: dict[Certificate, set[Open]] = {}  # many connections share a certificate
        self._timer: Cancellable | None = None

    def why_refused(self, certificate: Certificate, purpose: Purpose | None = None) -> Refused | None:
        """Return the error that makes a certificate untrusted, or None. `purpose` is checked only if given."""
        name, ends_s = certificate.name, certificate.ends_s(self._authorities())
        if purpose not in (None, certificate.purpose):
            return Refused(
                f"the certificate of {name!r} is for a {certificate.purpose}, but a {purpose} certificate is "
                f"required: create one with `kvstore certs {purpose} NAME`",
                code="certificate_wrong_purpose",
            )
        if is_revoked(certificate.names, certificate.made_s, self._revoked):
            return Refused(
                f"the certificate of {name!r} was revoked: create a new one with `kvstore certs`",
                code="certificate_revoked",
            )
        if not ends_s:
            return Refused(f"the CA of {name!r} is no longer trusted", code="certificate_untrusted")
        if ends_s < time():
            return Refused(f"the certificate of {name!r}, or its CA, has expired", code="certificate_expired")
        return None

    def add(self, connection: Open, certificate: Certificate, call_later: Callable[..., Cancellable]) -> None:
        """Revalidate this connection's certificate periodically, until `remove` is called."""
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
        """Replace the revocation list, and close the affected connections before returning."""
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
