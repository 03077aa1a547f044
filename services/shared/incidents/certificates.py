"""Reports an incident while a certificate that this process has loaded is about to expire."""

from __future__ import annotations

import socket
from typing import Final

from aiohttp import web

import kvstore
from kvstore import unstable
from services.shared.incidents.kinds import IncidentKind
from services.shared.incidents.records import Incident
from services.shared.incidents.tracker import incident_tracker
from services.shared.store.ids import now_ms, timestamp

_KIND: Final = IncidentKind.SERVICE_CERTIFICATE_EXPIRES


class OwnCertificates:
    """A process's client certificate for the store, and its `server` certificate once it serves HTTPS."""

    def __init__(self, store: kvstore.Client, process: str) -> None:
        self.server: unstable.TlsProtocolFactory | None = None
        self._store = store
        self._subject = f"{process}@{socket.gethostname()}"  # a renewal on another machine must not close the incident

    def incident(self) -> Incident | None:
        expiries_s = {
            "client": unstable.client_certificate_expiry(self._store),
            "server": None if self.server is None else self.server.expires_at_s,
        }
        details = [
            f"{role} expires {timestamp(expiry_s * 1000).partition('T')[0]}"
            for role, expiry_s in expiries_s.items()
            if expiry_s is not None and expiry_s - now_ms() / 1000 < unstable.EXPIRY_WARNING_S
        ]
        return Incident(_KIND.value, self._subject, ", ".join(details)) if details else None

    async def check(self) -> None:
        if (incident := self.incident()) is None:
            incident_tracker(self._store).record_success(_KIND, self._subject)
        else:
            incident_tracker(self._store).record_failure(_KIND, self._subject, incident.detail)


CERTIFICATES: Final = web.AppKey("certificates", OwnCertificates)
