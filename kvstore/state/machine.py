"""The state machine, which applies log entries and returns their results. It implements `kvstore/raft/model/fsm.py`.

To follow a put, read `apply`, `_apply_batch`, `_execute_requests` and `_commit`.

An entry contains a batch of requests. Each runs against an `Overlay`, which buffers the entry's changes in memory
(`txn.execute`). A single write batch then persists them.

Rules:
- `apply` is deterministic: it uses no clock, randomness or local settings. Replicas that applied the same entries have
  the same logical state (`digest`), even if they flushed or restarted at different times.
- Its only source of time is *log time*, the highest timestamp that a leader has written into an entry so far.
- An invalid request gets an `ErrorResult`. An exception from `apply` indicates a bug, a damaged or unsupported entry,
  or a disk failure. The entry then stays invisible to reads, and no further entries are accepted.
- A write is authorised against the access keys at its position in the log, and a read against those in the state that
  it reads (`access/rights.py`). A request's `credential_id` identifies its access key.
- Each write batch includes the position (applied index, terms, revisions, log time), so data and position are
  consistent after any crash.
- A result is encoded once. The same bytes are sent to the client and stored in its session for retries, which makes
  error messages part of the replicated state (`versions.py`).
- `apply` and reads may pause to keep the event loop responsive (`kvstore/work.py`). A paused entry is invisible to
  reads and checkpoints, and a paused read stays at its revision.
- *Commands* (`RunCommands`) are requests in another protocol, forwarded by a gateway and delegated to the extension
  (`extension.py`). On a first read, skip anything that mentions commands, `clocks` or the extension.

Reads run on the same thread as `apply`. `flush`, `checkpoint` and `inspect` may run in another thread, concurrently
with `apply` and `read`, but never with `restore` or `close`.
"""

from __future__ import annotations

import hashlib
import math
import zlib
from collections.abc import Callable, Generator, Iterable, Iterator, Set
from contextlib import closing, suppress
from weakref import WeakSet

import msgspec

from kvstore.protocol import codec, model, versions
from kvstore.protocol.errors import InternalError, Refused, StartupError, Unavailable
from kvstore.protocol.limits import is_read_only
from kvstore.protocol.model import (
    OPERATION_TYPES,
    Checkpoint,
    CloseSession,
    Compact,
    CompactResult,
    DescribeLease,
    DoneResult,
    ExpireLeases,
    ExpireSessions,
    GrantLease,
    KeepLease,
    KeepSession,
    LeaseResult,
    ListLeases,
    OpenSession,
    Range,
    RevokeLease,
    RunCommands,
    SessionResult,
    Txn,
)
from kvstore.shares import keep_alive_account
from kvstore.state import txn
from kvstore.state.access.keys import (
    Access,
    AccessRequest,
    check_not_reserved,
    is_change_lost,
    last_change,
    record_change,
)
from kvstore.state.access.rights import Rights
from kvstore.state.backup_notes import BackupNotes
from kvstore.state.budget import BYTES_PER_US, CHANGES_PER_ENTRY_MAX
from kvstore.state.checksum import extend_checksum
from kvstore.state.entries import ProposedEntries
from kvstore.state.export import Export
from kvstore.state.extension import Extension, ReadContext
from kvstore.state.feed import Cursor, Feed, KeyChange, LargeRevision, cursor_revision, make_cursor
from kvstore.state.leases import EXPIRED_PER_ENTRY_MAX, EXPIRED_RECORDS_PER_ENTRY_MAX, Leases, list_leases
from kvstore.state.mvcc import Overlay, ReadView, Records, Retention
from kvstore.state.prefetch import predict_keys
from kvstore.state.sessions import POSITION_BITS, SESSION_EXPIRED, TOO_MANY_SESSIONS, TTL_MS, Session, Sessions
from kvstore.state.sizes import count_page
from kvstore.state.storage import layout
from kvstore.state.storage.layout import (
    FORMAT,
    M_EPOCHS,
    M_FORMAT,
    M_MEMBERS,
    M_POSITION,
    Epoch,
    Position,
    check_format,
)
from kvstore.state.storage.storage import OpenStorage, Storage, StorageFailed
from kvstore.state.txn import RETRY_LATER
from kvstore.system.shortage import exhausted_resource
from kvstore.work import Slices, TooMuchWork, pace, paced

# Log entry kinds, duplicated from `raft/model/fsm.py` because `state` does not import `raft`. A test keeps them equal.
NOOP = 1
DATA = 16
MEMBERS = 17

# Request a flush after at most this many requests or bytes, to limit the replay after a restart.
FLUSH_REQUESTS = 50_000
FLUSH_BYTES = 64 * 1024 * 1024
# Flush after this many entries too, because each has a fixed cost, which dominates when requests are not batched.
FLUSH_ENTRIES = 10_000
# Flush after this many MVCC compactions too. Their range deletes overlap, which costs RocksDB quadratic time and memory
# until the next flush.
_FLUSH_AFTER_COMPACTIONS = 50
# The fixed cost of replaying a `RunCommands`, measured in simple requests.
_COMMANDS_BASE_COST = 8

# How often an idle leader records the log time while leases exist. After a full restart or a leader change, a lease may
# expire late by this much. One entry every five seconds is a negligible load.
LOG_TIME_INTERVAL_MS = 5_000

# All of an entry's responses are held in memory, and those in sessions are stored as one record. A typical full entry
# produces about 100 KiB, so only requests for large records reach this limit.
RESPONSES_BYTES_PER_ENTRY_MAX = 32 * 1024 * 1024

# Lease renewals per page of changes, chosen to fit in a frame alongside the largest record.
RENEWALS_PER_PAGE = 20_000

# The work counted for a simple request, including its session and response.
_REQUEST_COST_US = 5
# The total CPU time of a simple request, including the decoding and storage that `work.py` does not count.
_REQUEST_TOTAL_COST_US = 20

_OVERLOADED = txn.encode_error(
    Refused("the responses to the requests in the same log entry are too large; retry", code="overloaded")
)
# Once this many requests have exceeded the entry's budget (`budget.py`), the rest get `RETRY_LATER` without running.
RETRIES_PER_ENTRY_MAX = 256
UNAUTHENTICATED = txn.encode_error(
    Refused("this request needs a valid access key; the key that it was sent with is revoked", code="unauthenticated")
)
_SESSION_REQUESTS = frozenset({KeepSession, CloseSession})


class ScrubScan(msgspec.Struct, frozen=True):
    """The state after the entry `index`, to be hashed while later entries are applied."""

    index: int
    records: Export
    access_digest: bytes


class Machine:
    """The replicated state stored in one directory. It opens at the last durable write batch."""

    __slots__ = (
        "_access",
        "_access_change",
        "_backups",
        "_command_reads",
        "_exports",
        "_feed",
        "_leases",
        "_members",
        "_next_backups",
        "_open_storage",
        "_position",
        "_readers",
        "_records",
        "_retention",
        "_scrub_at_ms",
        "_sessions",
        "_stamped_index",
        "_stop_reason",
        "_storage",
        "_unflushed_bytes",
        "_unflushed_requests",
        "_version",
        "charged_work",
        "extension",
        "is_applying",
        "is_stopping",
        "paused_read",
        "proposed",
        "scrub",
        "scrub_ms",
    )

    def __init__(
        self, open_storage: OpenStorage, path: str, extension: Extension, retention: Retention, scrub_ms: int = 0
    ) -> None:
        """Open the state. A scrub starts at each multiple of `scrub_ms` in log time, and 0 disables scrubs.

        Raises `StartupError` (`data_dir_in_use`, `state_damaged`, `data_format_newer`, `data_format_older`) or
        `StorageFailed`.
        """
        self.scrub_ms = scrub_ms
        self.is_stopping = False  # set to cancel checkpoint verification, which can take minutes
        self.scrub: ScrubScan | None = None
        """The scrub in progress. No other scrub starts until its consumer resets this to None."""
        self._exports: list[Export] = []
        self._readers: WeakSet[Generator[KeyChange, None, None]] = WeakSet()
        self.paused_read = Slices()
        """Runs the current pausable read. `restore` and `close` cancel it."""
        self.proposed = ProposedEntries()
        self._open_storage = open_storage
        self._retention = retention
        self.extension = extension
        self._open(path)

    def _open(self, path: str) -> None:
        storage = self._open_storage(path)
        try:
            position, members, epochs = _read_position(storage, path)
            version = int(storage.get(M_FORMAT) or versions.OLDEST)
            sessions = Sessions.load(storage, position.outcomes_from)
            leases = Leases.load(storage)
            access = Access.load(storage)
            self._access_change = last_change(storage)
            backups = BackupNotes.load(storage)
            records = Records(storage, position, epochs, self._retention)
            position = self.extension.load(position, records)
        except (msgspec.DecodeError, ValueError, KeyError) as error:
            storage.close()
            raise StartupError(f"the state in {path} is damaged: {error}", code="state_damaged") from error
        except BaseException as error:
            storage.close()
            if storage.damage:
                raise StartupError(storage.damage, code="state_damaged") from error
            raise
        self._storage: Storage = storage
        self._position = position
        self._members = members
        self._version = version
        self._sessions = sessions
        self._leases = leases
        self._access = access
        self._backups = self._next_backups = backups  # `_next_backups` includes the entry being applied
        self._records = records
        storage.reclaim(self.size_bytes)
        self._feed = Feed(storage, self._records)
        self.is_applying = False
        """True while an entry is being applied. The in-memory sessions may already reflect part of it."""
        self.charged_work: list[tuple[int, int]] = []
        """The last entry's CPU time by access key (`Access.cpu_account`), as pairs of (key, start in microseconds).
        The last of several pairs marks the end: in `[(7, 0), (9, 40), (0, 100)]`, key 7 used 40 and key 9 used 60.
        This is not replicated."""
        self._stamped_index = position.index
        self._scrub_at_ms = self._next_scrub_ms(position.log_time_ms) if position.log_time_ms else 0
        self._unflushed_requests = 0
        self._unflushed_bytes = 0
        self._stop_reason = ""
        self._command_reads = 0  # counts read-only `RunCommands`; used as their random seed and by `log_time_due`

    # --- position ---------------------------------------------------------------------------------------------------

    @property
    def applied_index(self) -> int:
        return self._position.index

    @property
    def applied_term(self) -> int:
        return self._position.term

    @property
    def previous_term(self) -> int:
        """The term of the entry before the last applied one, or 0 if there is none."""
        return self._position.previous_term

    @property
    def revision(self) -> int:
        return self._position.revision

    @property
    def fingerprint(self) -> model.Fingerprint:
        """The newest revision, and the checksum of all writes up to it."""
        return self._position.revision, self._records.checksum

    def has_lost(self, fingerprint: model.Fingerprint) -> bool:
        """Return whether the history ends before `fingerprint` or has diverged from it.

        Returns False if the revision is compacted. May pause. Raises `StorageFailed`.
        """
        revision, checksum = fingerprint
        if revision < self.compacted_revision:
            return False
        return revision > self.revision or self._records.checksum_at(revision) != checksum

    @property
    def compacted_revision(self) -> int:
        """The oldest revision that can be read, or 0 if nothing was compacted."""
        return self._position.compacted_revision

    @property
    def log_time_ms(self) -> int:
        return self._position.log_time_ms

    @property
    def command_time(self) -> object:
        """The time used to expire the extension's keys (`extension.py`)."""
        return self._position.command_time

    @property
    def stamped_index(self) -> int:
        """The index of the last entry that carried a log time. Initially the applied index."""
        return self._stamped_index

    @property
    def members(self) -> bytes:
        return self._members

    @property
    def checksum(self) -> int:
        """The checksum of the effects of all applied entries (`checksum.py`)."""
        return self._position.checksum

    @property
    def damage(self) -> str:
        return self._storage.damage

    @property
    def version(self) -> int:
        """The cluster version (`versions.py`)."""
        return self._version

    @property
    def access(self) -> Access:
        return self._access

    @property
    def has_leases(self) -> bool:
        return bool(self._leases.by_id)

    @property
    def backups(self) -> BackupNotes:
        return self._backups

    @property
    def size_bytes(self) -> int:
        """The total size of all records and their MVCC history."""
        return self._records.records_bytes + self._records.history_bytes

    # --- applying ---------------------------------------------------------------------------------------------------

    def apply(self, index: int, term: int, kind: int, payload: bytes | memoryview) -> list[bytes]:
        """Apply the next entry, and return the encoded result of each request in it. Only DATA entries have results.

        Raises `InternalError`, `StorageFailed`, or `StartupError` (`data_format_newer`, `data_format_older`). Once an
        entry has failed, no further entries are accepted.
        """
        if self._stop_reason:
            raise InternalError(f"this node has stopped applying entries: {self._stop_reason}")
        position = self._position
        if index != position.index + 1:
            raise InternalError(f"entry {index} cannot be applied after entry {position.index}")
        self.is_applying = True
        self.charged_work = []
        try:
            if kind == DATA:
                return self._apply_batch(index, term, payload)
            if kind not in (NOOP, MEMBERS):
                raise InternalError(f"entry {index} has unknown kind {kind}")
            self._apply_other(index, term, bytes(payload) if kind == MEMBERS else None)
            return []
        except BaseException as error:
            self._stop_reason = f"entry {index} failed with {type(error).__name__}: {error}"
            raise
        finally:
            self.is_applying = False

    def _apply_batch(self, index: int, term: int, payload: bytes | memoryview) -> list[bytes]:
        """Execute a DATA entry's requests in order, commit their changes, and return their responses."""
        entry, authorized = self.proposed.decode(index, payload)
        log_time_ms = max(self._position.log_time_ms, entry.log_time_ms)
        if log_time_ms >= self._scrub_at_ms:
            self._start_scrub(log_time_ms)
        view = Overlay(self._records, self._leases, self._access, self._version, is_entry=True)
        view.checksum = zlib.crc32(payload, self._records.checksum % 2**32)
        self._sessions.begin(index, log_time_ms)
        view.leases.now_ms = log_time_ms
        view.prefetch(predict_keys([item.request for item in entry.items], self.extension))
        results = self._execute_requests(view, entry, authorized, log_time_ms)
        if len(self.charged_work) > 1:
            self.charged_work.append((0, view.budget.work.done_us + _REQUEST_TOTAL_COST_US * len(results)))
        self._commit(index, term, log_time_ms, entry.clocks, view, None, results)
        self._stamped_index = index
        self._unflushed_requests += max(len(results), FLUSH_REQUESTS // FLUSH_ENTRIES)
        self._unflushed_bytes += 2 * len(payload)  # a value is written again when it becomes an old version
        return results

    def _execute_requests(
        self, view: Overlay, entry: codec.Batch, authorized: Iterable[Rights | None], log_time_ms: int
    ) -> list[bytes]:
        """Authenticate, deduplicate, authorise and execute each request against `view`, and return the responses.

        `authorized` has the permissions, if any, with which each request was checked before it entered the log.
        """
        sessions = self._sessions
        admit = sessions.admit
        store_response = sessions.store_response
        execute = txn.execute
        rights: Rights | None = None
        credential_id, access = -1, self._access  # as of the previous request
        results: list[bytes] = []
        respond = results.append
        size_bytes = retries = 0
        changes = view.changes
        for item, allowed_by in zip(paced(entry.items, _REQUEST_COST_US), authorized, strict=False):
            request = item.request
            kind = type(request)
            # Once the entry is full, requests are neither executed nor stored, so a retry can succeed.
            is_overloaded = size_bytes > RESPONSES_BYTES_PER_ENTRY_MAX
            if is_overloaded or retries >= RETRIES_PER_ENTRY_MAX or len(changes) > CHANGES_PER_ENTRY_MAX:
                respond(_OVERLOADED if is_overloaded else RETRY_LATER)
                continue
            # Authenticate. Consecutive requests often share an access key, so reuse its permissions.
            if item.credential_id != credential_id or view.access is not access or kind is KeepLease:
                credential_id = item.credential_id
                access = view.access
                rights = access.rights(credential_id)
                if access.by_name:  # without access keys, nobody is charged
                    cpu_account = access.cpu_account(credential_id)
                    if kind is KeepLease:  # charged separately; -1 makes the next request start a new charge
                        credential_id, cpu_account = -1, keep_alive_account(cpu_account)
                    self.charged_work.append(
                        (cpu_account, view.budget.work.done_us + _REQUEST_TOTAL_COST_US * len(results))
                    )
            if rights is None:
                respond(UNAUTHENTICATED)
                continue
            view.leases.rights = rights
            # Deduplicate: a retry gets the response stored in its session and is not executed again.
            session: Session | None = None
            if item.session and kind not in _SESSION_REQUESTS:
                admitted = admit(item, rights.number, not rights.is_admin)
                if isinstance(admitted, bytes):
                    size_bytes += len(admitted)
                    respond(admitted)
                    continue
                session = admitted
            # Authorise, unless the same permissions were checked before the request entered the log. Then execute.
            is_allowed = rights.is_admin or rights is allowed_by
            if not is_allowed and (denied := _authorize(rights, request) or self.extension.authorize(request, rights)):
                response = denied
            elif kind in OPERATION_TYPES:
                response = execute(view, request)  # type: ignore[arg-type]
            elif kind is RunCommands:
                changed_before = len(changes)
                response = self.extension.apply(view, request, self._position, entry.clocks, log_time_ms)  # type: ignore[arg-type]
                self._unflushed_requests += _replay_cost(request, len(changes) - changed_before)  # type: ignore[arg-type]
            else:
                response = self._execute_other(view, _low_id_bits(view, len(results)), item)
            if response is RETRY_LATER:
                retries += 1
                if session is not None:
                    sessions.record_skipped(session, item)
            elif session is not None:
                # Store errors too, or a delayed duplicate of the request could still take effect.
                store_response(session, item, response)
            size_bytes += len(response)
            respond(response)
        return results

    def _start_scrub(self, log_time_ms: int) -> None:
        """Start scanning the state as of the previous entry. All replicas choose the same entry. May pause."""
        if self._position.log_time_ms and self.scrub is None and self.scrub_ms:
            with suppress(StorageFailed):  # already recorded in `damage`, and the entry does not need this read
                self.scrub = ScrubScan(self.applied_index, self.start_export(), self._access.digest())
        self._scrub_at_ms = self._next_scrub_ms(log_time_ms)

    def _next_scrub_ms(self, log_time_ms: int) -> float:
        return (log_time_ms // self.scrub_ms + 1) * self.scrub_ms if self.scrub_ms else math.inf

    def _apply_other(self, index: int, term: int, members: bytes | None) -> None:
        self._sessions.begin(index, self._position.log_time_ms)
        view = Overlay(self._records, self._leases, self._access, self._version)
        self._commit(index, term, self._position.log_time_ms, None, view, members, [])
        self._unflushed_requests += 1

    def _commit(
        self,
        index: int,
        term: int,
        log_time_ms: int,
        clocks: codec.ClockStamp | None,
        view: Overlay,
        members: bytes | None,
        responses: list[bytes],
    ) -> None:
        """Write all of an entry's changes in one batch, and only then make them visible to reads."""
        records = self._records
        sessions = self._sessions
        batch = self._storage.batch()
        epochs, records_bytes = records.prepare(view, batch, log_time_ms)
        command_state = self.extension.state_after(view, self._position, clocks, log_time_ms)
        checksum = self._checksum_after(view, responses, (log_time_ms, records_bytes, members, command_state))
        self._storage.stage_large_batch(batch)
        replaced_bytes = epochs[-1].size_bytes
        if epochs[-1].id == records.epochs[-1].id:
            replaced_bytes -= records.epochs[-1].size_bytes
        view.leases.prepare(batch)
        sessions.prepare(batch)
        access_change = self._access_change
        if view.access is not self._access:
            view.access.prepare(batch, self._access)
            access_change = record_change(batch, access_change, view.checksum)
            if view.access.may_revoke_permissions(self._access):
                # Flush soon, or a restarted node would honour revoked permissions until it hears from a leader.
                self._unflushed_requests += FLUSH_REQUESTS
        if self._next_backups is not self._backups:
            batch.put(layout.M_BACKUPS, layout.encode(self._next_backups))
        position = Position(
            FORMAT,
            index,
            term,
            self._position.term,
            view.revision,
            view.compacted_revision,
            log_time_ms,
            sessions.outcomes_from,
            epochs[-1],
            records_bytes,
            *command_state,
            checksum,
        )
        batch.put(M_POSITION, layout.encode(position))
        if epochs[-1].id != records.epochs[-1].id or epochs[0].id != records.epochs[0].id:
            batch.put(M_EPOCHS, layout.encode(epochs[:-1]))
        if index == 1 or view.version != self._version:
            batch.put(M_FORMAT, b"%d" % view.version)
        if members is not None:
            batch.put(M_MEMBERS, members)
        self._storage.write(batch)
        records.mark_committed(view, epochs, records_bytes)
        self._leases.mark_committed(view.leases)
        self._feed.mark_committed(view, replaced_bytes)
        if position.compacted_revision > self._position.compacted_revision:
            self._storage.reclaim(self.size_bytes)  # deleted records occupy space until their history is compacted
            self._unflushed_requests += FLUSH_REQUESTS // _FLUSH_AFTER_COMPACTIONS
        self._position = position
        self._version = view.version
        self._access = view.access
        self._access_change = access_change
        self._backups = self._next_backups
        if members is not None:
            self._members = members

    def _checksum_after(self, view: Overlay, responses: list[bytes], metadata: tuple[object, ...]) -> int:
        """Return the checksum extended with the effects of the entry in `view`. May pause."""
        if view.version < versions.CHECKSUM_VERSION:
            return 0
        records = [change.record for change in view.changes.values() if change.record is not None]
        effects: list[object] = [metadata, view.version, view.revision, view.compacted_revision, *view.events]
        effects += self._sessions.effects()
        if view.leases.changed:
            effects += view.leases.effects()
        if view.access is not self._access:
            effects += view.access.effects(self._access)
        if self._next_backups is not self._backups:
            effects.append(self._next_backups)
        return extend_checksum(self._position.checksum, responses + records, effects)

    def _execute_other(self, view: Overlay, id_bits: int, item: codec.BatchItem) -> bytes:
        """Execute a session, lease, access or cluster request. `id_bits` supplies the low bits of any new id."""
        request = item.request
        if isinstance(request, (KeepSession, CloseSession, OpenSession, ExpireSessions)):
            return self._execute_session_request(view, id_bits, item)
        if isinstance(request, Compact):
            return _compact(view, request.revision)
        if isinstance(request, model.NoteBackup):
            if request.revision > view.revision:
                message = f"this backup is of another cluster: revision {request.revision} is in the future here"
                return txn.encode_error(Refused(message, code="revision_in_future"))
            self._next_backups = self._next_backups.with_note(request)
            return codec.encode_result(DoneResult(view.revision))
        if isinstance(request, model.SkipRevisions):
            view.revision = view.compacted_revision = view.revision + model.RESTORED_AHEAD
            return codec.encode_result(DoneResult(view.revision))
        if isinstance(request, model.RaiseVersion):
            versions.check_supported(f"entry {self._position.index + 1}", request.version)
            view.version = max(view.version, request.version)
            return codec.encode_result(DoneResult(view.revision))
        try:
            if isinstance(request, AccessRequest):
                check_not_reserved(request, self.extension.prefix)
                view.access = view.access.with_change(request, self._sessions.now_ms, view.revision)
                return codec.encode_result(DoneResult(view.revision))
            return codec.encode_result(self._execute_lease_request(view, id_bits, request))
        except Refused as error:
            return txn.encode_error(error)
        except Unavailable:
            return RETRY_LATER
        except TooMuchWork:
            return txn.too_much_work(view)

    def _execute_session_request(self, view: Overlay, id_bits: int, item: codec.BatchItem) -> bytes:
        request = item.request
        sessions = self._sessions
        owner = view.leases.rights.number
        if isinstance(request, KeepSession):
            session = sessions.renew(item, owner)
            return SESSION_EXPIRED if session is None else codec.encode_result(SessionResult(session.id, TTL_MS))
        if isinstance(request, CloseSession):
            if not sessions.close(item.session, owner):
                return SESSION_EXPIRED
            return codec.encode_result(SessionResult(item.session, TTL_MS))
        if isinstance(request, OpenSession):
            if not sessions.has_room(owner, not view.leases.rights.is_admin):
                return TOO_MANY_SESSIONS
            return codec.encode_result(SessionResult(sessions.open(id_bits, owner).id, TTL_MS))
        assert isinstance(request, ExpireSessions)
        abandoned = sessions.abandoned_ids(view.access.is_removed)
        return codec.encode_result(DoneResult(view.revision, sessions.expire(abandoned)))

    def _execute_lease_request(self, view: Overlay, id_bits: int, request: model.Mutation) -> LeaseResult | DoneResult:
        now_ms = self._sessions.now_ms
        view.budget.next_request()
        if isinstance(request, (GrantLease, KeepLease, RevokeLease)):
            view.leases.check_not_shared(request.lease)
        if isinstance(request, GrantLease):
            lease_id = request.lease or _high_id_bits(view, self._position.index + 1) << POSITION_BITS | id_bits
            # The id may be taken by a lease with a client-chosen id, or by one restored from a backup.
            while not request.lease and view.leases.find(lease_id) is not None:
                lease_id += 1
            view.leases.grant(lease_id, request.ttl_ms, now_ms, not view.leases.rights.is_admin)
            return LeaseResult(view.revision, lease_id, request.ttl_ms)
        if isinstance(request, KeepLease):
            if not view.leases.rights.is_admin:
                view.leases.check_writable(request.lease, view.budget.work)
            renewed = view.leases.renew(request.lease, now_ms)
            return LeaseResult(view.revision, renewed.id, renewed.ttl_ms)
        if isinstance(request, RevokeLease):
            lease = view.leases.require_owned(request.lease)
            rights = view.leases.rights
            if not rights.is_admin:
                view.budget.work.spend(2 * view.leases.key_count(lease.id))
                for key in view.leases.attached_keys(lease.id):  # sorted, because the error names the first denied key
                    rights.check_write(key, None)
            deleted = txn.end_lease(view, request.lease)
            return DoneResult(view.revision, deleted)
        assert isinstance(request, ExpireLeases)
        view.budget.begin()  # may raise, so call it before popping any expired lease
        count = deleted = 0
        for expired in self._leases.iter_expired(now_ms, view.leases):
            deleted += txn.end_lease(view, expired.id)
            count += 1
            if count >= EXPIRED_PER_ENTRY_MAX or deleted >= EXPIRED_RECORDS_PER_ENTRY_MAX or view.budget.is_exhausted:
                break
        if not count:
            for lease_id in self._leases.abandoned_ids(view.access.is_removed):
                if lease_id not in view.leases.changed:  # skip leases that this entry revoked or attached a record to
                    view.leases.remove(lease_id)
                    count += 1
        return DoneResult(view.revision, count)

    # --- reading ----------------------------------------------------------------------------------------------------

    def _read_view(self) -> ReadView:
        return ReadView(self._records, self._leases, self._access, self._version)

    def prefetch(self, requests: Iterable[model.Read]) -> None:
        """Warm the record cache for several requests with a batched read. Raises `StorageFailed`."""
        self._records.prefetch(predict_keys(requests, self.extension))

    def check_readable(self, request: model.Mutation) -> None:
        """Raise `StorageFailed` if a record named in the request cannot be read from storage."""
        for key in predict_keys([request], self.extension):
            self._storage.get(layout.CURRENT + key)

    def authorize_read(self, request: model.Read, credential_id: int) -> bytes | None:
        """Return an encoded error if the client is not currently allowed to perform this read, otherwise None."""
        rights = self._access.rights(credential_id)
        if rights is None:
            return UNAUTHENTICATED
        if rights.is_admin:
            return None
        if type(request) is Range and request.end is None and request.start.startswith(rights.reads.prefixes):
            return None  # fast path for the most common read, three times as fast as `_authorize`
        if type(request) is DescribeLease:
            error = self._leases.authorize_describe(request, rights)
            return None if error is None else txn.encode_error(error)
        return _authorize(rights, request)

    def authorize_write(self, request: model.Mutation, credential_id: int) -> bytes | None:
        """Return an encoded error if the client is definitely not allowed to perform this write now, otherwise None."""
        rights = self._access.rights(credential_id)
        if rights is None:
            return UNAUTHENTICATED
        if type(request) is OpenSession:
            return None if self._sessions.has_room(rights.number, not rights.is_admin) else TOO_MANY_SESSIONS
        return _authorize(rights, request) or self.extension.authorize(request, rights, is_screening=True)

    def stored_response(self, write: codec.Write, credential_id: int) -> bytes | None:
        """Return the response to an earlier attempt at this write, or None."""
        session = self._sessions.by_id.get(write.session)
        rights = self._access.rights(credential_id)
        if session is None or rights is None or session.owner != rights.number:
            return None
        return session.responses.get(write.seq)

    def read(self, request: model.Read, log_time_ms: int = 0) -> bytes:
        """Execute a read against the applied state, and return the encoded result. Raises `StorageFailed`.

        This does not check permissions, so call `authorize_read` first. `log_time_ms` is the estimated current log
        time, used only to compute a lease's remaining TTL.
        """
        if type(request) is Range:
            # Fast path for by far the most common read: one key at the current revision.
            if request.end is None and not (
                request.limit or request.revision or request.keys_only or request.count_only
            ):
                return txn.read_point(self._position.revision, request.start, self._records.get(request.start))
        elif type(request) is Txn and txn.is_multi_get(request):
            if (result := txn.read_multi_get(self._position.revision, request, self._records.get)) is not None:
                return result
        elif isinstance(request, (DescribeLease, ListLeases)):
            return self._read_leases(request, max(log_time_ms, self._position.log_time_ms))
        elif isinstance(request, model.ListAccess):
            return codec.encode_result(self._access.list_keys(request.after))
        elif isinstance(request, model.ListRevoked):
            return codec.encode_result(model.RevokedList(dict(sorted(self._access.revoked.items()))))
        elif isinstance(request, model.CountSizes):
            return codec.encode_result(count_page(self._read_view(), request))
        elif isinstance(request, model.Digest):
            return txn.read_digest(self._read_view(), request)
        elif not is_read_only(request):  # type: ignore[arg-type]
            return txn.encode_error(Refused("a read may contain only ranges; send this transaction as a write"))
        return txn.execute(self._read_view(), request)  # type: ignore[arg-type]  # exports use `start_export`

    def _read_leases(self, request: DescribeLease | ListLeases, log_time_ms: int) -> bytes:
        if isinstance(request, ListLeases):
            return codec.encode_result(list_leases(self._storage, request))
        try:
            return codec.encode_result(self._leases.describe(request, log_time_ms))
        except Refused as error:
            return txn.encode_error(error)

    def run_commands(
        self,
        request: RunCommands,
        credential_id: int,
        now_ms: int | None,
        latest_ms: int | None = None,
        cluster_id: str = "",
    ) -> bytes:
        """Run read-only commands, and return the encoded result or error.

        See `ReadContext` for the last three arguments. Raises `StorageFailed`.
        """
        rights = self._access.rights(credential_id)
        if rights is None:
            return UNAUTHENTICATED
        self._command_reads += 1
        context = ReadContext(now_ms, latest_ms, cluster_id, self._command_reads, self._feed)
        return self.extension.read(self._read_view(), request, rights, self._position, context)

    def start_export(self) -> Export:
        """Start a point-in-time export of all records. Raises `StorageFailed`.

        Close the export after use. Restoring or closing the machine also closes it.
        """
        self._exports = [export for export in self._exports if export.is_open]
        pairs = self._records.scan(b"", b"")
        export = Export(pairs, self.fingerprint, self._records.records_bytes)
        self._exports.append(export)
        return export

    def changes_page(self, request: model.ReadChanges, clock_ms: int, log_time_ms: int) -> bytes:
        """Return the next encoded page of changes for a continuous backup, or an encoded error.

        `clock_ms` is the wall-clock time, and `log_time_ms` is the estimated current log time. May pause. Raises
        `StorageFailed`.
        """
        if request.fingerprint is not None and self.has_lost(request.fingerprint):
            message = (
                f"the cluster has lost revision {request.fingerprint[0]}: its disks were rolled back to an earlier copy"
            )
            return txn.encode_error(Refused(message, code="history_diverged"))
        position = self._position
        access = self._access
        access_change = self._access_change
        if request.access_fingerprint and is_change_lost(self._storage, access_change, request.access_fingerprint):
            message = "the cluster has lost an access key change: its disks were rolled back to an earlier copy"
            return txn.encode_error(Refused(message, code="history_diverged"))
        checksum = self._records.checksum
        first = request.revision or position.revision + 1
        if first <= position.compacted_revision:
            message = f"revision {first} is compacted; history begins after {position.compacted_revision}"
            return txn.encode_error(Refused(message, code="revision_compacted"))
        if first > position.revision + 1:
            message = f"revision {first - 1} is in the future; the newest is {position.revision}"
            return txn.encode_error(Refused(message, code="revision_in_future"))
        renewals, more = self._leases.renewals(request.renewed_ms, request.after_lease, RENEWALS_PER_PAGE)
        cursor = make_cursor(first, request.skip)
        commits, cursor = ([], cursor) if more else self._feed.commits(cursor, position.revision)
        lag_ms = clock_ms - (max(log_time_ms, position.log_time_ms) or clock_ms)
        next_revision = cursor_revision(cursor)
        access_changes = {} if request.revision else access.changed_at
        page = model.ChangesPage(
            position.revision, position.log_time_ms, clock_ms, lag_ms, access.digest(), tuple(renewals), more,
            tuple(commits), next_revision, cursor - make_cursor(next_revision), checksum, access_change, access_changes,
        )  # fmt: skip
        return codec.encode_result(page)

    def changes_for_key(self, key: bytes, first: int) -> list[KeyChange] | None:
        return self._feed.changes_for_key(key, first)

    def recent_changes(
        self, first: int, limit: int, keys: Set[bytes] | None = None
    ) -> list[KeyChange | LargeRevision] | None:
        return self._feed.recent_changes(first, limit, keys)

    def recent_keys(self, first: int, limit: int) -> list[bytes] | None:
        return self._feed.recent_keys(first, limit)

    def read_changes(self, cursor: Cursor) -> Iterator[KeyChange]:
        """Yield every change starting at `cursor`, whose revision must be greater than `compacted_revision`.

        Iteration may raise `StorageFailed`, and ends early if the machine is restored or closed.
        """
        changes = self._feed.read(cursor)
        self._readers.add(changes)
        return changes

    def event(self, change: KeyChange, prev: bool) -> bytes:
        return self._feed.event(change, prev)

    def lease_expiry_due(self, log_time_ms: int) -> bool:
        """Return whether an ExpireLeases at `log_time_ms` would expire any lease. Cheap enough to poll."""
        return self._leases.expiry_due(log_time_ms) or bool(self._leases.abandoned_ids(self._access.is_removed))

    def log_time_due(self, log_time_ms: int) -> bool:
        """Return whether an idle leader should propose an entry just to record the log time.

        This is needed to start a scrub, and while leases or commands are in use. Otherwise a restarted node would
        resume from a stale log time, and leases and the extension's keys would expire late.
        """
        if log_time_ms >= self._scrub_at_ms > 0:
            return True
        is_due = log_time_ms - self._position.log_time_ms >= LOG_TIME_INTERVAL_MS
        return is_due and bool(self._leases.by_id or self._command_reads)

    def expiry_due(self, log_time_ms: int) -> bool:
        """Return whether an ExpireSessions at `log_time_ms` would expire any session. Cheap enough to poll."""
        return self._sessions.expiry_due(log_time_ms) or bool(self._sessions.abandoned_ids(self._access.is_removed))

    def compaction_due(self, log_time_ms: int) -> int | None:
        """Return the revision for an automatic Compact at `log_time_ms`, or None if there is nothing to compact."""
        return self._records.compaction_due(max(log_time_ms, self._position.log_time_ms))

    def describe(self, digest: bool) -> dict[str, int | str]:
        """Return the position and sizes as a dict. With `digest`, also count and hash all records, which is slow."""
        position = self._position
        summary: dict[str, int | str] = {
            "applied_index": position.index,
            "applied_term": position.term,
            "revision": position.revision,
            "compacted_revision": position.compacted_revision,
            "log_time_ms": position.log_time_ms,
            "sessions": len(self._sessions.by_id),
            "leases": len(self._leases.by_id),
            "records_bytes": self._records.records_bytes,
            "history_bytes": self._records.history_bytes,
        }
        if digest:
            summary["records"] = sum(1 for _ in self._records.scan(b"", b""))
            summary["digest"] = self.digest()
        return summary

    def digest(self) -> str:
        """Return a hash of the whole logical state. It is equal on replicas that applied the same entries.

        Reads every record, at about 1 us each. May pause. Call it only while `is_applying` is false.
        """
        assert not self.is_applying, "cannot compute a digest while an entry is partially applied"
        state = hashlib.blake2b(digest_size=16)
        position = self._position
        summary = (position.revision, position.compacted_revision, position.log_time_ms, self._members)
        state.update(layout.encode((*summary, self._version)))
        state.update(layout.encode(self._sessions.logical_state()))
        state.update(layout.encode(self._leases.logical_state()))
        keys = self._access.logical_state()
        last_number = self._access.last_number
        state.update(layout.encode((keys, last_number, self._sessions.owners(), self._leases.owners())))
        if position.command_time is not None:
            state.update(layout.encode(position.command_time))
        if position.checksum:
            state.update(layout.encode(position.checksum))
        revoked = sorted(self._access.revoked.items())
        changed_at = sorted(self._access.changed_at.items())
        state.update(layout.encode((revoked, changed_at, self._access_change, self._records.checksum, self._backups)))
        for key, packed in self._records.scan(b"", b""):
            state.update(b"%d %d " % (len(key), len(packed)))
            state.update(key)
            state.update(packed)
            pace(2 + len(packed) // BYTES_PER_US)
        return state.hexdigest()

    # --- durability -------------------------------------------------------------------------------------------------

    def flush_due(self, share: float = 1.0) -> bool:
        # `share` scales the limits so that nodes flush at different times. Summing the two ratios keeps the flushes
        # staggered even when request sizes change.
        return self._unflushed_requests / FLUSH_REQUESTS + self._unflushed_bytes / FLUSH_BYTES >= share

    def flush(self) -> int:
        """Flush the state, and return an index up to which it is guaranteed to be durable.

        May run in a thread, concurrently with `apply`. Raises `StorageFailed`.
        """
        index = self._position.index
        self._unflushed_requests = self._unflushed_bytes = 0
        self._storage.flush()
        return index

    def is_compacting(self) -> bool:
        return self._storage.is_compacting()

    def storage_statistics(self) -> dict[str, int]:
        return self._storage.statistics()

    def checkpoint(self, path: str) -> Checkpoint:
        """Flush, then write a consistent, durable and verified copy into the new directory `path`.

        Returns its position. Raises `StorageFailed` and `StartupError`. May run concurrently with `apply`.
        """
        if self.damage:
            raise StorageFailed(self.damage)
        return self._verified_copy(path, lambda: self.is_stopping)

    def verify(self, scratch_path: str, is_cancelled: Callable[[], bool]) -> None:
        """Verify all files on disk, and set or clear `damage`. Errors and thread safety are as for `checkpoint`."""
        self._verified_copy(scratch_path, is_cancelled)
        self._storage.damage = ""

    def _verified_copy(self, path: str, is_cancelled: Callable[[], bool]) -> Checkpoint:
        try:
            flushed_index = self.flush()
            self._storage.checkpoint(path)
            copy = inspect_checkpoint(self._open_storage, path, is_cancelled)
            if copy.index < flushed_index:
                raise StorageFailed(f"the state is damaged: its files end at entry {copy.index}, not {flushed_index}")
        except (StartupError, StorageFailed) as error:
            if not (exhausted_resource(error) or is_cancelled()):  # the copy is hard-linked to the live files
                self._storage.damage = str(error)
            raise
        return copy

    def inspect(self, path: str) -> Checkpoint:
        return inspect_checkpoint(self._open_storage, path, lambda: self.is_stopping)

    def restore(self, path: str) -> None:
        """Replace the state with the checkpoint in `path`, which becomes the machine's directory.

        If the checkpoint cannot be opened, the error propagates and the machine stays closed.
        """
        self._close_readers()
        self._storage.close()
        self._open(path)

    def _close_readers(self) -> None:
        """Close all exports and cancel paused reads, because the storage cannot be closed while a scan is open."""
        self.paused_read.cancel()
        for reader in tuple(self._readers):
            reader.close()
        for export in self._exports:
            export.close()
        self._exports.clear()

    def close(self) -> None:
        """Try to flush, then release all resources. A failed flush loses nothing, because the log has every entry."""
        self._stop_reason = self._stop_reason or "the machine is closed"
        self._close_readers()
        for step in (self._storage.flush, self._storage.close):
            try:
                step()
            except StorageFailed as error:
                self._stop_reason += f"; during shutdown, {error}"


def inspect_checkpoint(open_storage: OpenStorage, path: str, is_cancelled: Callable[[], bool]) -> Checkpoint:
    """Verify a whole checkpoint and return its position. May run in a thread.

    Raises `StartupError` if it is damaged or too new, and `StorageFailed` on other failures or on cancellation.
    """
    with closing(open_storage(path, True)) as storage:
        try:
            storage.verify(is_cancelled)
            position, members, _ = _read_position(storage, path)
        except StorageFailed as error:
            if storage.damage:
                raise StartupError(storage.damage, code="state_damaged") from error
            raise
    return Checkpoint(position.index, position.term, members)


def _replay_cost(request: RunCommands, changed_records: int) -> int:
    """Estimate the cost of replaying a `RunCommands`, in simple requests.

    One request may contain thousands of commands, and one command may change thousands of records.
    """
    return _COMMANDS_BASE_COST + max(
        changed_records, sum([len(block.commands) + len(block.watched) for block in request.blocks])
    )


def _authorize(rights: Rights, request: model.Mutation | model.Read) -> bytes | None:
    try:
        rights.check(request)
    except Refused as error:
        return txn.encode_error(error)
    return None


def _low_id_bits(view: Overlay, position: int) -> int:
    """Return the low bits of a new session or lease id: the request's position in the entry plus the checksum.

    After a disk rollback, the log reuses indexes while clients still hold ids derived from them. Without the checksum,
    two clients could end up sharing a session or a lease.
    """
    return (position + view.checksum) % (1 << POSITION_BITS)


def _high_id_bits(view: Overlay, index: int) -> int:
    """Return the high bits of a new lease id, which are normally the log index.

    After disaster recovery (`SkipRevisions`), the log reuses the indexes of lost entries, whose leases clients may
    still hold. Ids therefore skip ahead as far as the revisions did.
    """
    skips = view.revision // model.RESTORED_AHEAD - index // model.RESTORED_AHEAD
    return index + skips * model.RESTORED_AHEAD if skips > 0 else index


def _compact(view: Overlay, revision: int) -> bytes:
    if revision > view.revision:
        return txn.encode_error(
            Refused(f"revision {revision} is in the future; the newest is {view.revision}", code="revision_in_future")
        )
    if revision <= view.compacted_revision:
        return txn.encode_error(Refused(f"revision {revision} is compacted already", code="revision_compacted"))
    view.compacted_revision = revision
    return codec.encode_result(CompactResult(revision))


def _read_position(storage: Storage, path: str) -> tuple[Position, bytes, list[Epoch]]:
    """Read the stored position, members and epochs. Raises `StartupError`."""
    stored_format = storage.get(M_FORMAT)
    encoded = storage.get(M_POSITION)
    if stored_format is None or encoded is None:
        for _ in storage.scan(b"", b"\xff"):
            raise StartupError(f"the state in {path} is damaged: it has no position", code="state_damaged")
        first = Epoch(0, 1, 0)
        return Position(FORMAT, 0, 0, 0, 0, 0, 0, 1, first), b"", [first]
    try:
        versions.check_supported(f"the state in {path}", int(stored_format))
        position = layout.decode_position(encoded)
        check_format(position.format)
        stored_epochs = storage.get(M_EPOCHS)
        epochs = [] if stored_epochs is None else layout.decode_epochs(stored_epochs)
    except (msgspec.DecodeError, ValueError) as error:
        raise StartupError(f"the state in {path} is damaged: {error}", code="state_damaged") from error
    return position, storage.get(M_MEMBERS) or b"", [*epochs, position.epoch]
