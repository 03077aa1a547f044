"""Sessions make writes idempotent: the store keeps each response, so that a retried request takes effect only once.

Example: a client sends a put as request 7 of its session, and the leader dies before it responds. The client retries
request 7 at the next leader. If the first attempt was applied, the retry gets the response that was kept for it.

A mutation carries (session, seq, acked_below). It is not executed in these cases:

- `seq` has a response already: it gets the same one again;
- `seq` is below an `acked_below` that the client has sent: `stale_sequence`;
- the session is unknown, has expired, or belongs to another access key: `session_expired`;
- the session keeps too many responses that the client has not acknowledged: `session_full`.

Any other request is executed, in whatever order the `seq` arrive. Its response is kept until the client acknowledges
it. A session may expire `TTL_MS` of log time after its last request. Only an `ExpireSessions` or a `CloseSession` in
the log removes it, so that happens at the same entry on every replica. The id of a session is (log index << 16) | a
number for its request in the entry, so no id is used twice.

Each access key has a fair share of the sessions, and of the memory for their responses (`kvstore/shares.py`). The
sessions of a removed key expire with the next `ExpireSessions`.

**On the disk.** Sessions live in memory. Each log entry writes one `o` record, which says what its requests did to
sessions. Each entry may also write a few whole sessions (`s`), beginning with those that changed longest ago. An `o`
record is deleted when `s` records have all that it says. A start reads the `s` records, then replays the `o` records.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import islice, zip_longest
from typing import Any

from kvstore.protocol.codec import BatchItem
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
from kvstore.state.txn import refused

TTL_MS = 60_000
SESSIONS_MAX = 100_000
# Checked before a request is executed. So its response, of at most about 1 MiB, may go beyond this.
RESPONSES_BYTES_MAX = 4 * 1024 * 1024
# The responses of all sessions, each with the memory that Python needs for it. A busy client has about 1 MiB. Admin
# keys have no such limit: they would need the next response to make room.
ALL_RESPONSES_BYTES_MAX = 512 * 1024 * 1024
_RESPONSE_OVERHEAD_BYTES = 100
POSITION_BITS = 16

# One ExpireSessions removes at most this many sessions, so that no entry takes long to apply.
EXPIRED_PER_ENTRY_MAX = 4096
# A changed session is written whole after this many entries. So the session of a busy client is written once for
# thousands of its requests, and a restart replays little more than this.
_UNWRITTEN_ENTRIES_MAX = 4096
# At most this many sessions are written with one entry, which takes 0.1 ms. 100,000 sessions need 1,600 entries.
_WRITTEN_PER_ENTRY_MAX = 64
# When sessions of this size are written with an entry, the others wait for the next one.
_WRITTEN_BYTES_PER_ENTRY_MAX = 1024 * 1024
# `o` records that are no longer needed are deleted as a range, once in this many entries.
_TRIM_ENTRIES = 1024

_EXPIRED = refused(Refused("the session is unknown or has expired; open a new one", code="session_expired"))
_STALE = refused(Refused("this sequence number was acknowledged before", code="stale_sequence"))
_FULL = refused(
    Refused(
        f"the session holds {RESPONSES_MAX} responses or {RESPONSES_BYTES_MAX} bytes that are not acknowledged; "
        "acknowledge some first",
        code="session_full",
    )
)
_SHARE_FULL = refused(
    Refused("the sessions of this access key hold too many responses; acknowledge some first", code="session_full")
)
TOO_MANY = refused(Refused("too many sessions are open; try later", code="too_many_sessions"))
_BAD_SEQUENCE = refused(Refused("a sequence number in a session must be at least 1", code="invalid_request"))


class Session:
    __slots__ = ("acked_below", "id", "last_ms", "owner", "responses", "size_bytes", "unwritten")

    def __init__(self, session_id: int, last_ms: int, owner: int) -> None:
        """`owner` is the number of the access key that has opened the session."""
        self.id = session_id
        self.last_ms = last_ms
        self.owner = owner
        self.acked_below = 1
        self.responses: dict[int, bytes] = {}
        self.size_bytes = 0
        self.unwritten = False

    @property
    def memory_bytes(self) -> int:
        return self.size_bytes + _RESPONSE_OVERHEAD_BYTES * len(self.responses)

    def acknowledge(self, acked_below: int) -> int:
        """Forget every response below `acked_below`, and return the bytes of memory that they took. O(these
        responses)."""
        responses, freed_bytes = self.responses, 0
        below: Iterable[int] = range(self.acked_below, acked_below)
        if acked_below - self.acked_below > len(responses):
            below = [seq for seq in responses if seq < acked_below]
        for seq in below:
            response = responses.pop(seq, None)
            if response is not None:
                self.size_bytes -= len(response)
                freed_bytes += len(response) + _RESPONSE_OVERHEAD_BYTES
        self.acked_below = acked_below
        return freed_bytes


class Sessions:
    """All open sessions. `begin` and `prepare` enclose the requests of one log entry."""

    __slots__ = (
        "_by_owner",
        "_counts",
        "_deadlines",
        "_ended",
        "_index",
        "_opened",
        "_outcomes",
        "_owners",
        "_response_bytes",
        "_unwritten",
        "by_id",
        "now_ms",
        "outcomes_from",
    )

    def __init__(self) -> None:
        self.by_id: dict[int, Session] = {}
        self._by_owner: dict[int, dict[int, None]] = {}  # the ids of each owner, in order
        self._counts, self._response_bytes = Usage(), Usage()  # by owner
        self.outcomes_from = 1  # after the last `prepare`: the first log index whose `o` a start needs
        self._deadlines = Deadlines(self._deadline_of)
        self._unwritten: dict[int, int] = {}  # session -> log index of its first change that `s` lacks; oldest first
        self._index = 0
        self.now_ms = 0
        self._opened: list[int] = []
        self._owners: list[int] = []
        self._outcomes: layout.Outcomes = []
        self._ended: list[int] = []

    # --- one log entry ----------------------------------------------------------------------------------------------

    def begin(self, index: int, now_ms: int) -> None:
        self._index = index
        self.now_ms = now_ms
        self._opened = []
        self._owners = []
        self._outcomes = []
        self._ended = []

    def admit(self, item: BatchItem, owner: int, has_share: bool) -> Session | bytes:
        """Return the session in which to execute a request, or the response if it must not be executed. `owner` is the
        access key of the client. With `has_share`, it may use only its fair share."""
        session = self.by_id.get(item.session)
        if session is None or session.owner != owner:
            return _EXPIRED
        self._touch(session, self.now_ms)
        seq, acked_below = item.seq, item.acked_below
        if acked_below > session.acked_below:
            self._acknowledge(session, acked_below)
        response = session.responses.get(seq)
        if response is None:
            if seq < session.acked_below:
                response = _STALE if seq > 0 else _BAD_SEQUENCE
            elif len(session.responses) >= RESPONSES_MAX or session.size_bytes >= RESPONSES_BYTES_MAX:
                response = _FULL
            elif has_share and not self._response_bytes.allows(ALL_RESPONSES_BYTES_MAX, owner):
                response = _SHARE_FULL
            else:
                return session
        self._outcomes += (item.session, seq, acked_below, None)
        return response

    def settle(self, session: Session, item: BatchItem, response: bytes) -> None:
        """Keep the response of an admitted request that was executed."""
        seq = item.seq
        session.responses[seq] = response
        session.size_bytes += len(response)
        self._response_bytes.add(session.owner, len(response) + _RESPONSE_OVERHEAD_BYTES)
        self._outcomes += (session.id, seq, item.acked_below, response)

    def note_not_executed(self, session: Session, item: BatchItem) -> None:
        """Note that an admitted request was not executed. The client may retry it."""
        self._outcomes += (session.id, item.seq, item.acked_below, None)

    def has_room(self, owner: int, has_share: bool) -> bool:
        """Return whether this access key may open another session. With `has_share`, it may use only its fair share."""
        return self._counts.allows(SESSIONS_MAX, owner if has_share else ADMINS)

    def open(self, position: int, owner: int) -> Session:
        """Return a new session. Ask `has_room` first."""
        session_id = self._index << POSITION_BITS | position
        self._opened.append(session_id)
        self._owners.append(owner)
        return self._add(session_id, self.now_ms, owner)

    def keep(self, item: BatchItem, owner: int) -> Session | None:
        """Renew a session and take its acknowledgement. Returns None if there is no such session. `seq` is ignored."""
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
        self._end(session_id)
        self._ended.append(session_id)
        return True

    def abandoned(self, is_removed: Callable[[int], bool]) -> list[int]:
        """Return sessions whose access key was removed, in order, and at most `EXPIRED_PER_ENTRY_MAX`."""
        owners = sorted(filter(is_removed, self._by_owner))
        return list(islice((one for owner in owners for one in self._by_owner[owner]), EXPIRED_PER_ENTRY_MAX))

    def expire(self, abandoned: list[int]) -> int:
        """Remove these sessions, and the expired ones, at most `EXPIRED_PER_ENTRY_MAX`. Returns how many."""
        for session_id in abandoned:
            self._end(session_id)
        self._ended += abandoned
        count = len(abandoned)
        while count < EXPIRED_PER_ENTRY_MAX and self.expiry_due(self.now_ms):
            session_id = self._deadlines.take()
            self._end(session_id)
            self._ended.append(session_id)
            count += 1
        return count

    def prepare(self, batch: Batch) -> None:
        """Put the changes of this log entry into the write batch of the storage."""
        index = self._index
        for session_id in self._ended:
            batch.delete(SESSION + pack_u64(session_id))
        if self._opened or self._outcomes or self._ended:
            record = (FORMAT, self.now_ms, self._opened, self._outcomes, self._ended, self._owners)
            batch.put(OUTCOME + pack_u64(index), layout.encode(record))
        unwritten = self._unwritten
        written = size_bytes = 0
        while unwritten and written < _WRITTEN_PER_ENTRY_MAX and size_bytes < _WRITTEN_BYTES_PER_ENTRY_MAX:
            session_id = next(iter(unwritten))
            if unwritten[session_id] > index - _UNWRITTEN_ENTRIES_MAX:
                break
            del unwritten[session_id]
            session = self.by_id[session_id]
            session.unwritten = False
            whole = SessionRecord(FORMAT, index, session.last_ms, session.acked_below, session.responses, session.owner)
            batch.put(SESSION + pack_u64(session_id), layout.encode(whole))
            written += 1
            size_bytes += session.size_bytes
        self.outcomes_from = unwritten[next(iter(unwritten))] if unwritten else index + 1
        if index % _TRIM_ENTRIES == 0:
            batch.delete_range(OUTCOME, OUTCOME + pack_u64(self.outcomes_from))

    # --- expiry -----------------------------------------------------------------------------------------------------

    def expiry_due(self, log_time_ms: int) -> bool:
        """Return True if a session is due to expire."""
        return self._deadlines.due(log_time_ms) is not None

    def _deadline_of(self, session_id: int) -> int | None:
        session = self.by_id.get(session_id)
        return None if session is None else session.last_ms + TTL_MS

    def observable(self) -> list[tuple[int, int, int, list[tuple[int, bytes]]]]:
        """Return all that a client could learn of the sessions: (id, last_ms, acked_below, responses), in order."""
        return [
            (session.id, session.last_ms, session.acked_below, sorted(session.responses.items()))
            for _, session in sorted(self.by_id.items())
        ]

    def owners(self) -> list[tuple[int, int]]:
        """Return (id, owner) of each session with an owner, in order."""
        return [(session.id, session.owner) for _, session in sorted(self.by_id.items()) if session.owner]

    # --- opening ----------------------------------------------------------------------------------------------------

    @classmethod
    def load(cls, storage: Storage, outcomes_from: int) -> Sessions:
        """Return the sessions as they were after the last stored entry."""
        sessions = cls()
        covered: dict[int, int] = {}
        for key, encoded in storage.scan(SESSION, family_end(SESSION)):
            session_id = int.from_bytes(key[1:], "big")
            record = layout.decode_session_record(encoded)
            check_format(record.format)
            session = Session(session_id, record.last_ms, record.owner)
            session.acked_below = record.acked_below
            session.responses = dict(record.answers)
            session.size_bytes = sum(map(len, session.responses.values()))
            sessions._enter(session)
            covered[session_id] = record.index
        for key, encoded in storage.scan(OUTCOME + pack_u64(outcomes_from), family_end(OUTCOME)):
            sessions._replay(int.from_bytes(key[1:], "big"), layout.decode_outcome_record(encoded), covered)
        sessions._by_owner = {owner: dict.fromkeys(sorted(ids)) for owner, ids in sessions._by_owner.items()}
        sessions._response_bytes = Usage()
        for session in sessions.by_id.values():
            sessions._response_bytes.add(session.owner, session.memory_bytes)
        known = [(session.last_ms + TTL_MS, session.id) for session in sessions.by_id.values()]
        sessions._deadlines = Deadlines(sessions._deadline_of, known)
        return sessions

    def _replay(self, index: int, record: OutcomeRecord, covered: dict[int, int]) -> None:
        check_format(record.format)
        self._index = index
        now_ms = record.log_time_ms
        outcomes: list[Any] = record.outcomes
        for session_id, owner in zip_longest(record.opened, record.owners, fillvalue=0):
            if session_id not in self.by_id:
                self._add(session_id, now_ms, owner)
        for at in range(0, len(outcomes), 4):
            session_id, seq, acked_below, response = outcomes[at : at + 4]
            session = self.by_id.get(session_id)
            # If the session is missing, it was removed later. If it is covered, its `s` record has this request
            # already.
            if session is None or covered.get(session_id, 0) >= index:
                continue
            self._touch(session, now_ms)
            if acked_below > session.acked_below:
                session.acknowledge(acked_below)
            if isinstance(response, bytes):
                session.responses[seq] = response
                session.size_bytes += len(response)
        for session_id in record.ended:
            if session_id in self.by_id:
                self._end(session_id)

    # --- shared -----------------------------------------------------------------------------------------------------

    def _add(self, session_id: int, now_ms: int, owner: int) -> Session:
        session = Session(session_id, now_ms, owner)
        self._enter(session)
        self._touch(session, now_ms)
        self._deadlines.add(now_ms + TTL_MS, session_id)
        return session

    def _enter(self, session: Session) -> None:
        self.by_id[session.id] = session
        self._by_owner.setdefault(session.owner, {})[session.id] = None
        self._counts.add(session.owner)

    def _acknowledge(self, session: Session, acked_below: int) -> None:
        self._response_bytes.add(session.owner, -session.acknowledge(acked_below))

    def _touch(self, session: Session, now_ms: int) -> None:
        session.last_ms = now_ms
        if not session.unwritten:
            session.unwritten = True
            self._unwritten[session.id] = self._index

    def _end(self, session_id: int) -> None:
        session = self.by_id.pop(session_id)
        of_owner = self._by_owner[session.owner]
        del of_owner[session_id]
        if not of_owner:
            del self._by_owner[session.owner]
        self._counts.add(session.owner, -1)
        self._response_bytes.add(session.owner, -session.memory_bytes)
        self._unwritten.pop(session_id, None)


expired_response = _EXPIRED
