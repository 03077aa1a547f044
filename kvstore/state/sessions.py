"""Sessions make writes idempotent: each response is stored, so that a retried request takes effect only once.

For example, a client sends a put as request 7 of its session, and the leader dies before responding. The client retries
request 7 on the new leader. If the first attempt was applied, the retry gets the stored response.

A mutation carries (session, seq, acked_below). It is not executed if:

- `seq` already has a response, which is returned again;
- `seq` is below an `acked_below` that the client has sent (`stale_sequence`);
- the session is unknown, has expired, or belongs to another access key (`session_expired`);
- the session has too many unacknowledged responses (`session_full`).

All other requests are executed in the order they arrive, and their responses are stored until acknowledged. A session
may expire `TTL_MS` of log time after its last request. Only `ExpireSessions` and `CloseSession` remove sessions, so
this happens at the same entry on every replica. A session id is (log index << 16) | a per-request number, so ids are
never reused.

Each access key gets a fair share of the sessions and of the memory for responses (`kvstore/shares.py`). A removed key's
sessions expire with the next `ExpireSessions`.

**Persistence.** Sessions live in memory. Each log entry writes its session changes as one `o` record, and may also
write a few session snapshots (`s`), starting with those that have been dirty the longest. An `o` record is deleted once
snapshots cover it. On startup, the `s` records are loaded and the `o` records are replayed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import islice, zip_longest
from typing import Any

from kvstore.protocol.codec import BatchItem, counted_bytes, replicated_part
from kvstore.protocol.errors import Refused
from kvstore.protocol.model import RESPONSES_MAX
from kvstore.shares import ADMINS, Usage
from kvstore.state.deadlines import Deadlines
from kvstore.state.storage import layout
from kvstore.state.storage.layout import (
    FORMAT,
    OUTCOME,
    SESSION,
    OutcomeRecord,
    SessionRecord,
    check_format,
    family_end,
    pack_u64,
)
from kvstore.state.storage.storage import Batch, Storage
from kvstore.state.txn import encode_error

TTL_MS = 60_000
SESSIONS_MAX = 100_000
# Checked before a request runs, so a session can exceed it by one response of up to about 1 MiB.
RESPONSES_BYTES_MAX = 4 * 1024 * 1024
# The limit across all sessions, including Python's overhead. A busy client uses about 1 MiB. Admin keys are exempt, so
# that they can still send the requests that free up space.
ALL_RESPONSES_BYTES_MAX = 512 * 1024 * 1024
_RESPONSE_OVERHEAD_BYTES = 100
POSITION_BITS = 16

# The limit per ExpireSessions, which keeps each entry quick to apply.
EXPIRED_PER_ENTRY_MAX = 4096
# A dirty session is snapshotted after this many entries. This amortises the write over thousands of requests from a
# busy client, and bounds the replay after a restart.
_DIRTY_ENTRIES_MAX = 4096
# Writing this many snapshots takes 0.1 ms. At this rate, 100,000 sessions take 1,600 entries.
_SNAPSHOTS_PER_ENTRY_MAX = 64
_SNAPSHOT_BYTES_PER_ENTRY_MAX = 1024 * 1024
# The number of entries between range deletes of obsolete `o` records.
_TRIM_INTERVAL_ENTRIES = 1024

SESSION_EXPIRED = encode_error(Refused("the session is unknown or has expired; open a new one", code="session_expired"))
_STALE_SEQUENCE = encode_error(Refused("this sequence number was acknowledged before", code="stale_sequence"))
_SESSION_FULL = encode_error(
    Refused(
        f"the session holds {RESPONSES_MAX} responses or {RESPONSES_BYTES_MAX} bytes that are not acknowledged; "
        "acknowledge some first",
        code="session_full",
    )
)
_FAIR_SHARE_EXCEEDED = encode_error(
    Refused("the sessions of this access key hold too many responses; acknowledge some first", code="session_full")
)
TOO_MANY_SESSIONS = encode_error(Refused("too many sessions are open; try later", code="too_many_sessions"))
_BAD_SEQUENCE = encode_error(Refused("a sequence number in a session must be at least 1", code="invalid_request"))


class Session:
    __slots__ = ("acked_below", "id", "is_dirty", "last_ms", "owner", "responses", "size_bytes")

    def __init__(self, session_id: int, last_ms: int, owner: int) -> None:
        self.id = session_id
        self.last_ms = last_ms
        self.owner = owner
        self.acked_below = 1
        self.responses: dict[int, bytes] = {}
        self.size_bytes = 0
        self.is_dirty = False

    @property
    def memory_bytes(self) -> int:
        return self.size_bytes + _RESPONSE_OVERHEAD_BYTES * len(self.responses)

    def replicated_responses(self) -> list[tuple[int, bytes]]:
        return [(seq, replicated_part(response)) for seq, response in sorted(self.responses.items())]

    def acknowledge(self, acked_below: int) -> int:
        """Discard the responses below `acked_below`, and return the number of bytes freed."""
        responses = self.responses
        freed_bytes = 0
        acked: Iterable[int] = range(self.acked_below, acked_below)
        if acked_below - self.acked_below > len(responses):
            acked = [seq for seq in responses if seq < acked_below]
        for seq in acked:
            response = responses.pop(seq, None)
            if response is not None:
                size_bytes = counted_bytes(response)
                self.size_bytes -= size_bytes
                freed_bytes += size_bytes + _RESPONSE_OVERHEAD_BYTES
        self.acked_below = acked_below
        return freed_bytes


class Sessions:
    """All open sessions. Call `begin` before the requests of each log entry, and `prepare` after them."""

    __slots__ = (
        "_by_owner",
        "_counts",
        "_deadlines",
        "_dirty",
        "_ended",
        "_index",
        "_opened",
        "_outcomes",
        "_owners",
        "_response_bytes",
        "by_id",
        "now_ms",
        "outcomes_from",
    )

    def __init__(self) -> None:
        self.by_id: dict[int, Session] = {}
        self._by_owner: dict[int, dict[int, None]] = {}  # owner -> session ids; nearly in order, so cheap to sort
        self._counts, self._response_bytes = Usage(), Usage()  # by owner
        self.outcomes_from = 1  # index of the first `o` record needed on startup; updated by `prepare`
        self._deadlines = Deadlines(self._get_deadline)
        self._dirty: dict[int, int] = {}  # session -> log index of its first change since `s`, oldest first
        self._index = 0
        self.now_ms = 0
        self._opened: list[int] = []
        self._owners: list[int] = []
        self._outcomes: layout.Outcomes = []
        self._ended: list[int] = []

    def begin(self, index: int, now_ms: int) -> None:
        self._index = index
        self.now_ms = now_ms
        self._opened = []
        self._owners = []
        self._outcomes = []
        self._ended = []

    def admit(self, item: BatchItem, owner: int, enforce_share: bool) -> Session | bytes:
        """Return the session to execute a request in, or the response to send instead of executing it.

        `owner` is the client's access key. With `enforce_share`, it is limited to its fair share of response memory.
        """
        session = self.by_id.get(item.session)
        if session is None or session.owner != owner:
            return SESSION_EXPIRED
        self._touch(session, self.now_ms)
        seq = item.seq
        acked_below = item.acked_below
        if acked_below > session.acked_below:
            self._acknowledge(session, acked_below)
        response = session.responses.get(seq)
        if response is None:
            if seq < session.acked_below:
                response = _STALE_SEQUENCE if seq > 0 else _BAD_SEQUENCE
            elif len(session.responses) >= RESPONSES_MAX or session.size_bytes >= RESPONSES_BYTES_MAX:
                response = _SESSION_FULL
            elif enforce_share and not self._response_bytes.allows(ALL_RESPONSES_BYTES_MAX, owner):
                response = _FAIR_SHARE_EXCEEDED
            else:
                return session
        self._outcomes += (item.session, seq, acked_below, None)
        return response

    def store_response(self, session: Session, item: BatchItem, response: bytes) -> None:
        seq = item.seq
        session.responses[seq] = response
        size_bytes = counted_bytes(response)
        session.size_bytes += size_bytes
        self._response_bytes.add(session.owner, size_bytes + _RESPONSE_OVERHEAD_BYTES)
        self._outcomes += (session.id, seq, item.acked_below, response)

    def record_skipped(self, session: Session, item: BatchItem) -> None:
        """Record that an admitted request was not executed and may be retried."""
        self._outcomes += (session.id, item.seq, item.acked_below, None)

    def has_room(self, owner: int, enforce_share: bool) -> bool:
        """Return whether `owner` may open another session. With `enforce_share`, it is limited to its fair share."""
        return self._counts.allows(SESSIONS_MAX, owner if enforce_share else ADMINS)

    def open(self, position: int, owner: int) -> Session:
        """Open a session. The caller must check `has_room` first."""
        session_id = self._index << POSITION_BITS | position
        self._opened.append(session_id)
        self._owners.append(owner)
        return self._add(session_id, self.now_ms, owner)

    def renew(self, item: BatchItem, owner: int) -> Session | None:
        """Renew a session and apply `acked_below`, ignoring `seq`. Returns None if the session does not exist."""
        session = self.by_id.get(item.session)
        if session is None or session.owner != owner:
            return None
        self._touch(session, self.now_ms)
        if item.acked_below > session.acked_below:
            self._acknowledge(session, item.acked_below)
        self._outcomes += (session.id, 0, item.acked_below, None)
        return session

    def close(self, session_id: int, owner: int) -> bool:
        session = self.by_id.get(session_id)
        if session is None or session.owner != owner:
            return False
        self._remove(session_id)
        self._ended.append(session_id)
        return True

    def abandoned_ids(self, is_removed: Callable[[int], bool]) -> list[int]:
        """Return up to `EXPIRED_PER_ENTRY_MAX` ids of sessions whose access key was removed, by owner and id."""
        owners = sorted(filter(is_removed, self._by_owner))
        ids = (session_id for owner in owners for session_id in sorted(self._by_owner[owner]))
        return list(islice(ids, EXPIRED_PER_ENTRY_MAX))

    def expire(self, abandoned: list[int]) -> int:
        """Remove `abandoned` and expired sessions, up to `EXPIRED_PER_ENTRY_MAX` in total, and return the count."""
        for session_id in abandoned:
            self._remove(session_id)
        self._ended += abandoned
        count = len(abandoned)
        while count < EXPIRED_PER_ENTRY_MAX and self.expiry_due(self.now_ms):
            session_id = self._deadlines.pop()
            self._remove(session_id)
            self._ended.append(session_id)
            count += 1
        return count

    def effects(self) -> list[object]:
        """Return the current entry's changes, for `checksum.py`."""
        used_ids: list[Any] = self._opened + self._outcomes[::4]
        effects: list[object] = [sorted(self._ended)]
        for session_id in dict.fromkeys(used_ids):
            if session := self.by_id.get(session_id):
                effects += (session_id, session.owner, session.last_ms, session.acked_below, session.size_bytes)
        return effects

    def prepare(self, batch: Batch) -> None:
        index = self._index
        for session_id in self._ended:
            batch.delete(SESSION + pack_u64(session_id))
        if self._opened or self._outcomes or self._ended:
            record = (FORMAT, self.now_ms, self._opened, self._outcomes, self._ended, self._owners)
            batch.put(OUTCOME + pack_u64(index), layout.encode(record))
        dirty = self._dirty
        snapshot_count = size_bytes = 0
        while dirty and snapshot_count < _SNAPSHOTS_PER_ENTRY_MAX and size_bytes < _SNAPSHOT_BYTES_PER_ENTRY_MAX:
            session_id = next(iter(dirty))
            if dirty[session_id] > index - _DIRTY_ENTRIES_MAX:
                break
            del dirty[session_id]
            session = self.by_id[session_id]
            session.is_dirty = False
            snapshot = SessionRecord(
                FORMAT, index, session.last_ms, session.acked_below, session.responses, session.owner
            )
            batch.put(SESSION + pack_u64(session_id), layout.encode(snapshot))
            snapshot_count += 1
            size_bytes += session.size_bytes
        self.outcomes_from = dirty[next(iter(dirty))] if dirty else index + 1
        if index % _TRIM_INTERVAL_ENTRIES == 0:
            batch.delete_range(OUTCOME, OUTCOME + pack_u64(self.outcomes_from))

    def expiry_due(self, log_time_ms: int) -> bool:
        return self._deadlines.due(log_time_ms) is not None

    def _get_deadline(self, session_id: int) -> int | None:
        session = self.by_id.get(session_id)
        return None if session is None else session.last_ms + TTL_MS

    def logical_state(self) -> list[tuple[int, int, int, list[tuple[int, bytes]]]]:
        return [
            (session.id, session.last_ms, session.acked_below, session.replicated_responses())
            for _, session in sorted(self.by_id.items())
        ]

    def owners(self) -> list[tuple[int, int]]:
        return [(session.id, session.owner) for _, session in sorted(self.by_id.items()) if session.owner]

    @classmethod
    def load(cls, storage: Storage, outcomes_from: int) -> Sessions:
        """Rebuild the sessions as of the last stored entry."""
        sessions = cls()
        snapshot_indexes: dict[int, int] = {}
        for key, encoded in storage.scan(SESSION, family_end(SESSION)):
            session_id = int.from_bytes(key[1:], "big")
            record = layout.decode_session_record(encoded)
            check_format(record.format)
            session = Session(session_id, record.last_ms, record.owner)
            session.acked_below = record.acked_below
            session.responses = dict(record.answers)
            session.size_bytes = sum(map(counted_bytes, session.responses.values()))
            sessions._register(session)
            snapshot_indexes[session_id] = record.index
        for key, encoded in storage.scan(OUTCOME + pack_u64(outcomes_from), family_end(OUTCOME)):
            sessions._replay(int.from_bytes(key[1:], "big"), layout.decode_outcome_record(encoded), snapshot_indexes)
        sessions._response_bytes = Usage()
        for session in sessions.by_id.values():
            sessions._response_bytes.add(session.owner, session.memory_bytes)
        deadlines = [(session.last_ms + TTL_MS, session.id) for session in sessions.by_id.values()]
        sessions._deadlines = Deadlines(sessions._get_deadline, deadlines)
        return sessions

    def _replay(self, index: int, record: OutcomeRecord, snapshot_indexes: dict[int, int]) -> None:
        check_format(record.format)
        self._index = index
        now_ms = record.log_time_ms
        outcomes: list[Any] = record.outcomes
        for session_id, owner in zip_longest(record.opened, record.owners, fillvalue=0):
            if session_id not in self.by_id:
                self._add(session_id, now_ms, owner)
        for offset in range(0, len(outcomes), 4):
            session_id, seq, acked_below, response = outcomes[offset : offset + 4]
            session = self.by_id.get(session_id)
            # Skip sessions that were removed later, or whose snapshot already includes this request.
            if session is None or snapshot_indexes.get(session_id, 0) >= index:
                continue
            self._touch(session, now_ms)
            if acked_below > session.acked_below:
                session.acknowledge(acked_below)
            if isinstance(response, bytes):
                session.responses[seq] = response
                session.size_bytes += counted_bytes(response)
        for session_id in record.ended:
            if session_id in self.by_id:
                self._remove(session_id)

    def _add(self, session_id: int, now_ms: int, owner: int) -> Session:
        session = Session(session_id, now_ms, owner)
        self._register(session)
        self._touch(session, now_ms)
        self._deadlines.add(now_ms + TTL_MS, session_id)
        return session

    def _register(self, session: Session) -> None:
        self.by_id[session.id] = session
        self._by_owner.setdefault(session.owner, {})[session.id] = None
        self._counts.add(session.owner)

    def _acknowledge(self, session: Session, acked_below: int) -> None:
        self._response_bytes.add(session.owner, -session.acknowledge(acked_below))

    def _touch(self, session: Session, now_ms: int) -> None:
        session.last_ms = now_ms
        if not session.is_dirty:
            session.is_dirty = True
            self._dirty[session.id] = self._index

    def _remove(self, session_id: int) -> None:
        session = self.by_id.pop(session_id)
        owned_ids = self._by_owner[session.owner]
        del owned_ids[session_id]
        if not owned_ids:
            del self._by_owner[session.owner]
        self._counts.add(session.owner, -1)
        self._response_bytes.add(session.owner, -session.memory_bytes)
        self._dirty.pop(session_id, None)
