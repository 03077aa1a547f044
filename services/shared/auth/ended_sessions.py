"""The session revocation list, which invalidates access tokens before they expire.

| key, under the service's prefix (all values are empty) | purpose |
|---|---|
| `ended-session/{milliseconds, 16 digits}/{session}` | revokes one session |
| `ended-session/{milliseconds, 16 digits}/*{seconds}` | revokes all tokens issued before that time |
| `signed-out/{session}` | checked by staff transactions (`services/shared/store/sessions.py`) |
| `signed-out-before/{seconds, 16 digits}` | likewise, for all tokens issued before that time |

Each service has its own list. The user service writes to it when it ends a session, and the order service when it
receives the event. Keys expire after the last affected token.

While verifying tokens, a process polls for new keys every `POLL_EVERY_S`. It also reloads the whole list every
`FULL_RELOAD_EVERY_S`, because keys are timestamped by their writer and clock skew can hide them from a poll.

A revocation takes effect immediately in the writing process, and within `CACHE_AGE_MAX_S` elsewhere. Clock skew of over
a minute can add `FULL_RELOAD_EVERY_S`. If the store is unreachable for longer than `CACHE_AGE_MAX_S`, verification
fails closed; the requests would fail without the store anyway.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Iterable
from typing import Final

import kvstore
from services.shared.metering import unpaused
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.store.sessions import all_signed_out_key, signed_out_key

POLL_EVERY_S: Final = 5.0
CACHE_AGE_MAX_S: Final = 10.0
FULL_RELOAD_EVERY_S: Final = 60.0
# Tolerance for clock skew, and for the delay between timestamping a key and committing it.
_CLOCK_SKEW_MS: Final = 60_000
_ALL_SESSIONS: Final = "*"


def ended_prefix(service: Service) -> bytes:
    return service.prefix + b"ended-session/"


def ended_key(service: Service, session_id: str, ended_ms: int) -> bytes:
    return b"%b%016d/%b" % (ended_prefix(service), ended_ms, session_id.encode())


class EndedSessions:
    """A cached copy of the revocation list. Create one per process."""

    def __init__(
        self, store: kvstore.Client, service: Service, retention_s: float, clock_s: Callable[[], float] = time.monotonic
    ) -> None:
        """`retention_s` is how long an ended session may still have unexpired tokens."""
        self.service = service
        self.issue_cutoff_s = 0
        """Tokens issued before this Unix time are rejected."""
        self._store = store
        self._retention_s = retention_s
        self._lease = kvstore.lease_for(retention_s + _CLOCK_SKEW_MS / 1000)
        self._clock_s = clock_s
        self._ended: dict[str, float] = {}  # session id -> when it was last seen, by `clock_s`
        self._loaded_at_s = self._loaded_all_at_s = float("-inf")
        self._load_lock = asyncio.Lock()

    def is_known_active(self, session_id: str) -> bool:
        return session_id not in self._ended and self._clock_s() - self._loaded_at_s < POLL_EVERY_S

    async def is_revoked(self, session_id: str) -> bool:
        age_s = self._clock_s() - self._loaded_at_s
        # While another request is reloading, use the cached list unless it is too stale.
        if age_s >= CACHE_AGE_MAX_S or (age_s >= POLL_EVERY_S and not self._load_lock.locked()):
            await self._load()
        return session_id in self._ended

    def session_revocations(self, session_ids: Collection[str]) -> list[kvstore.Put]:
        """Return the writes that revoke these sessions. Call `mark_revoked` once they are committed."""
        now = now_ms()
        pairs = (
            (ended_key(self.service, session_id, now), signed_out_key(self.service, session_id))
            for session_id in session_ids
        )
        return [kvstore.Put(key, b"", lease=self._lease) for keys in pairs for key in keys]

    def global_revocations(self, issued_before_s: int) -> list[kvstore.Put]:
        """Return the writes that revoke all earlier tokens. Call `mark_all_revoked` once they are committed."""
        list_key = ended_key(self.service, f"{_ALL_SESSIONS}{issued_before_s}", now_ms())
        keys = (list_key, all_signed_out_key(self.service, issued_before_s))
        return [kvstore.Put(key, b"", lease=self._lease) for key in keys]

    def mark_all_revoked(self, issued_before_s: int) -> None:
        self.issue_cutoff_s = max(self.issue_cutoff_s, issued_before_s)

    def mark_revoked(self, session_ids: Iterable[str]) -> None:
        """Add sessions that this process has just revoked."""
        self._ended.update(dict.fromkeys(session_ids, self._clock_s()))

    async def _load(self) -> None:
        async with unpaused(), self._load_lock:
            started_at_s = self._clock_s()
            if started_at_s - self._loaded_at_s < POLL_EVERY_S:
                return  # another request has just reloaded
            is_full_reload = started_at_s - self._loaded_all_at_s >= FULL_RELOAD_EVERY_S
            age_ms = 0 if is_full_reload else int((started_at_s - self._loaded_at_s) * 1000)
            since_ms = 0 if is_full_reload else now_ms() - _CLOCK_SKEW_MS - age_ms
            prefix = ended_prefix(self.service)
            start = b"%b%016d" % (prefix, since_ms)
            end = kvstore.prefix_end(prefix)
            async for record in self._store.scan(start, end, keys_only=True):
                name = record.key.rpartition(b"/")[2].decode()
                if name.startswith(_ALL_SESSIONS):
                    self.mark_all_revoked(int(name.removeprefix(_ALL_SESSIONS)))
                else:
                    self._ended[name] = started_at_s
            self._ended = {
                session_id: at_s for session_id, at_s in self._ended.items() if at_s > started_at_s - self._retention_s
            }
            self._loaded_at_s = started_at_s
            if is_full_reload:
                self._loaded_all_at_s = started_at_s
