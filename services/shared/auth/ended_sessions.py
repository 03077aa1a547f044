"""The revocation list of sessions: their access tokens are refused, although these have not expired yet.

| key, below the service's prefix | value |
|---|---|
| `ended-session/{milliseconds, 16 digits}/{session}` | empty |
| `ended-session/{milliseconds, 16 digits}/*{seconds}` | empty. Tokens from before that time are refused |
| `signed-out/{session}` | empty. Transactions of staff compare it (`services/shared/store/sessions.py`) |
| `signed-out-before/{seconds, 16 digits}` | empty. The same, for all tokens from before that time |

Each service has its own list. The user service writes it when it ends a session, and the order service when it gets the
event. The keys expire after the last token. Every process that verifies tokens keeps a copy. It
polls for new keys every `POLL_EVERY_S`. So there is one small read every few seconds, and not one for each request.

The time in a key comes from the clock of the process that ended the session. With clock skew, the key may not look new.
So each process reads the whole list once in `ALL_EVERY_S`.

A process that writes a key refuses its tokens at once. All other processes refuse them within `AGE_MAX_S`. If the
store cannot be reached for longer than that, no token is accepted. The requests would fail without the store in any
case. If a clock is wrong by more than a minute, tokens are refused within `ALL_EVERY_S` and `AGE_MAX_S`.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Iterable
from typing import Final

import kvstore
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.store.sessions import all_signed_out_key, signed_out_key

POLL_EVERY_S: Final = 5.0
AGE_MAX_S: Final = 10.0
ALL_EVERY_S: Final = 60.0
# The clocks of two machines may differ by this much, and a key may be committed a little later than its time.
_CLOCKS_DIFFER_MS: Final = 60_000
_ALL: Final = "*"


def ended_of(service: Service) -> bytes:
    return service.prefix + b"ended-session/"


def ended_key(service: Service, session_id: str, ended_ms: int) -> bytes:
    return b"%b%016d/%b" % (ended_of(service), ended_ms, session_id.encode())


class EndedSessions:
    """This process's copy of the list. Make one per process."""

    def __init__(
        self, store: kvstore.Client, service: Service, kept_s: float, clock_s: Callable[[], float] = time.monotonic
    ) -> None:
        """`kept_s` is how long after its end a session may still have tokens that have not expired."""
        self.service = service
        self.issued_since_s = 0
        """Tokens that were issued before this time are refused, in seconds since 1970."""
        self._store = store
        self._kept_s = kept_s
        self._ttl = kvstore.lease_for(kept_s + _CLOCKS_DIFFER_MS / 1000)
        self._clock_s = clock_s
        self._ended: dict[str, float] = {}  # each with the time at which it was last seen, by `clock_s`
        self._loaded_at_s = self._loaded_all_at_s = float("-inf")
        self._loading = asyncio.Lock()

    def surely_lacks(self, session_id: str) -> bool:
        """Return whether this session is not revoked, according to a copy that is still fresh."""
        return session_id not in self._ended and self._clock_s() - self._loaded_at_s < POLL_EVERY_S

    async def has(self, session_id: str) -> bool:
        """Return whether this session was revoked recently."""
        age_s = self._clock_s() - self._loaded_at_s
        # While one request reads the list, others use the current copy, unless it is too old.
        if age_s >= AGE_MAX_S or (age_s >= POLL_EVERY_S and not self._loading.locked()):
            await self._load()
        return session_id in self._ended

    def marks(self, session_ids: Collection[str]) -> list[kvstore.Put]:
        """Return the revocation markers of these sessions. Call `learn` after their transaction."""
        now = now_ms()
        pairs = ((ended_key(self.service, one, now), signed_out_key(self.service, one)) for one in session_ids)
        return [kvstore.Put(key, b"", lease=self._ttl) for keys in pairs for key in keys]

    def marks_of_all(self, issued_before_s: int) -> list[kvstore.Put]:
        """Return the writes that refuse all tokens from before a time. Call `learn_all` after their transaction."""
        listed = ended_key(self.service, f"{_ALL}{issued_before_s}", now_ms())
        keys = (listed, all_signed_out_key(self.service, issued_before_s))
        return [kvstore.Put(key, b"", lease=self._ttl) for key in keys]

    def learn_all(self, issued_before_s: int) -> None:
        """Refuse all tokens that were issued before a time, in seconds since 1970."""
        self.issued_since_s = max(self.issued_since_s, issued_before_s)

    def learn(self, session_ids: Iterable[str]) -> None:
        """Add sessions that this process has just revoked."""
        self._ended.update(dict.fromkeys(session_ids, self._clock_s()))

    async def _load(self) -> None:
        async with self._loading:
            began_s = self._clock_s()
            if began_s - self._loaded_at_s < POLL_EVERY_S:
                return  # another request has just read
            reads_all = began_s - self._loaded_all_at_s >= ALL_EVERY_S
            age_ms = 0 if reads_all else int((began_s - self._loaded_at_s) * 1000)
            since_ms = 0 if reads_all else now_ms() - _CLOCKS_DIFFER_MS - age_ms
            prefix = ended_of(self.service)
            start, end = b"%b%016d" % (prefix, since_ms), kvstore.prefix_end(prefix)
            async for record in self._store.scan(start, end, keys_only=True):
                name = record.key.rpartition(b"/")[2].decode()
                if name.startswith(_ALL):
                    self.learn_all(int(name.removeprefix(_ALL)))
                else:
                    self._ended[name] = began_s
            self._ended = {known: at_s for known, at_s in self._ended.items() if at_s > began_s - self._kept_s}
            self._loaded_at_s = began_s
            if reads_all:
                self._loaded_all_at_s = began_s
