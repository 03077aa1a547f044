"""The state machine: it applies log entries and returns their results. Raft calls it through
`kvstore/raft/model/fsm.py`.

To follow a put, read `apply`, `_apply_batch` and `_commit`. An entry holds a batch of requests. Each request runs on an
`Overlay`, which collects the entry's changes in memory (`txn.execute`). At the end, one write batch stores them all.

Rules:
- `apply` is deterministic: it uses no clock, no randomness and no setting of this node. Replicas that applied the same
  entries have the same logical state (`digest`), even if they flushed or restarted at different times.
- Its only time is *log time*: the highest timestamp that a leader has written into an entry so far.
- An invalid request gets an `ErrorResult`. An exception from `apply` means a bug, a damaged or newer entry, or a
  failing disk. Reads then see nothing of the entry, and the machine takes no further entry.
- A write is authorized by the access keys at its own position in the log, and a read by those of the state that it
  reads (`access/rights.py`). A request's `actor` is the number that identifies its access key.
- The write batch of an entry also has the position: applied index, terms, revisions, log time. Data and position
  therefore agree after a crash at any moment.
- A result is encoded once. The same bytes go to the client, and are kept in its session for a retry.
- `apply` and reads may pause, so that the event loop stays responsive (`kvstore/work.py`). While an entry is paused,
  reads and checkpoints see nothing of it. A paused read stays at its revision.
- *Commands* (`RunCommands`) are the requests of another protocol, which a gateway forwards. The machine only passes
  them to its extension (`extension.py`). To follow a put, skip all that names commands, `clocks` or the extension.

Reads run on the same thread as `apply`. `flush`, `checkpoint` and `inspect` may run in another thread, concurrently
with `apply` and `read`. The caller must not let them run during `restore` and `close`.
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
    Checkpoint,
    CloseSession,
    Compact,
    CompactResult,
    Delete,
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
    Put,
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
    note_change,
)
from kvstore.state.access.rights import Rights
from kvstore.state.backup_notes import BackupNotes
from kvstore.state.budget import BYTES_PER_US, CHANGES_PER_ENTRY_MAX
from kvstore.state.entries import ProposedEntries
from kvstore.state.export import Export
from kvstore.state.extension import Extension, ReadContext
from kvstore.state.feed import Changed, Feed, LargeRevision, Place, place_of, revision_of
from kvstore.state.leases import EXPIRED_PER_ENTRY_MAX, EXPIRED_RECORDS_PER_ENTRY_MAX, Leases, listed
from kvstore.state.mvcc import Overlay, ReadView, Records, Retention
from kvstore.state.prefetch import named_keys
from kvstore.state.sessions import POSITION_BITS, TOO_MANY, TTL_MS, Session, Sessions, expired_response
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
from kvstore.system.shortage import lacked_by
from kvstore.work import Slices, TooMuchWork, pace, paced

# The kinds of log entries, as in `raft/model/fsm.py`. A test compares the two, because `state` does not import `raft`.
NOOP = 1
DATA = 16
MEMBERS = 17

# The machine asks for a flush after at most this many requests or bytes, so that a restart has little to replay.
FLUSH_REQUESTS = 50_000
FLUSH_BYTES = 64 * 1024 * 1024
# It also asks after this many MVCC compactions. Each one deletes ranges that cover those before it, and until a
# flush, RocksDB's time and memory for them grow with the square of their number.
_FLUSH_COMPACTIONS = 50
# The fixed cost of replaying a `RunCommands`, measured in simple requests.
_COMMANDS_REQUESTS = 8

# While there are leases, an idle leader writes the log time this often. After a restart of all nodes or a change of
# leader, a lease may expire this much late. One entry in five seconds costs an idle cluster almost nothing.
LOG_TIME_INTERVAL_MS = 5_000

# The responses to one entry are in memory together, and those in sessions are stored in one record. A full entry of
# usual requests has about 100 KiB of responses. Only requests that ask for large records reach this limit.
RESPONSES_BYTES_PER_ENTRY_MAX = 32 * 1024 * 1024

# The lease renewals in a page of changes. With the largest record, they still fit into a frame.
RENEWALS_PER_PAGE = 20_000

# The CPU time that is counted for a simple request, with its session and its response.
_REQUEST_US = 5
# Its full CPU time, including what `work.py` does not count: decoding the request, and storing its record.
_WHOLE_REQUEST_US = 20

_OVERLOADED = txn.refused(
    Refused("the responses to the requests in the same log entry are too large; retry", code="overloaded")
)
# When this many requests have exceeded their entry's budget (`budget.py`), the rest get `RETRY_LATER` at once.
RETRIES_PER_ENTRY_MAX = 256
UNAUTHENTICATED = txn.refused(
    Refused("this request needs a valid access key; the key that it was sent with is revoked", code="unauthenticated")
)
_SESSION_REQUESTS = frozenset({KeepSession, CloseSession})
_OPERATIONS = frozenset({Put, Delete, Range, model.Add, model.Append, Txn})


class ScrubScan(msgspec.Struct, frozen=True):
    """The state after the entry `index`, to be hashed while later entries are applied."""

    index: int
    records: Export
    access_digest: bytes


class Machine:
    """The replicated state in one directory. After opening, it is as the last durable write batch left it."""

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
        "_stopped",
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
        """Open the state. A scrub begins at each multiple of `scrub_ms` in log time; with 0, never.

        Raises `StartupError` (`data_dir_in_use`, `state_damaged`, `data_format_newer`, `data_format_older`) or
        `StorageFailed`.
        """
        self.scrub_ms = scrub_ms
        self.is_stopping = False  # set it to cancel the verification of checkpoints, which may take minutes
        self.scrub: ScrubScan | None = None
        """The scrub that has begun. Its reader sets this to None at the end, and no other begins until then."""
        self._exports: list[Export] = []
        self._readers: WeakSet[Generator[Changed, None, None]] = WeakSet()
        self.paused_read = Slices()
        """Runs the read that may be paused now. `restore` and `close` cancel it."""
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
        self._backups = self._next_backups = backups  # the second has the notes of the entry that is being applied
        self._records = records
        storage.reclaim(self.size_bytes)
        self._feed = Feed(storage, self._records)
        self.is_applying = False
        """True while an entry is paused. Its requests have changed the sessions in memory already."""
        self.charged_work: list[tuple[int, int]] = []
        """The CPU time of the last entry by access key (`Access.account`), as pairs of (key, start in microseconds).
        The last pair marks the end: in `[(7, 0), (9, 40), (0, 100)]`, key 7 has used 40 and key 9 has used 60.
        This is not replicated."""
        self._stamped_index = position.index
        self._scrub_at_ms = self._next_scrub_ms(position.log_time_ms) if position.log_time_ms else 0
        self._unflushed_requests = 0
        self._unflushed_bytes = 0
        self._stopped = ""
        self._command_reads = 0  # counts read-only `RunCommands`. It is their random seed, and `log_time_due` tests it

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
        """Return whether the history has not reached this revision, or has reached it by other writes. Returns False if
        the revision is compacted. May pause. Raises `StorageFailed`."""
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
        """The time by which the keys of commands expire (`extension.py`)."""
        return self._position.command_time

    @property
    def stamped_index(self) -> int:
        """The index of the last entry that had a log time. After opening, the applied index."""
        return self._stamped_index

    @property
    def members(self) -> bytes:
        return self._members

    @property
    def damage(self) -> str:
        return self._storage.damage

    @property
    def version(self) -> int:
        """The cluster's version (`versions.py`)."""
        return self._version

    @property
    def access(self) -> Access:
        """All access keys."""
        return self._access

    @property
    def backups(self) -> BackupNotes:
        return self._backups

    @property
    def size_bytes(self) -> int:
        """The size of all records, and of their old MVCC versions."""
        return self._records.records_bytes + self._records.history_bytes

    # --- applying ---------------------------------------------------------------------------------------------------

    def apply(self, index: int, term: int, kind: int, payload: bytes | memoryview) -> list[bytes]:
        """Apply the entry after `applied_index`. Returns the encoded result of each request of a DATA entry, in order.

        Returns nothing for other kinds. Raises `InternalError`, `StorageFailed`, or `StartupError`
        (`data_format_newer`, `data_format_older`). After an exception, no further entry is taken.
        """
        if self._stopped:
            raise InternalError(f"this node applies no more entries: {self._stopped}")
        position = self._position
        if index != position.index + 1:
            raise InternalError(f"entry {index} cannot be applied after entry {position.index}")
        self.is_applying, self.charged_work = True, []
        try:
            if kind == DATA:
                return self._apply_batch(index, term, payload)
            if kind not in (NOOP, MEMBERS):
                raise InternalError(f"entry {index} is of the unknown kind {kind}")
            self._apply_other(index, term, bytes(payload) if kind == MEMBERS else None)
            return []
        except BaseException as error:
            self._stopped = f"entry {index} failed with {type(error).__name__}: {error}"
            raise
        finally:
            self.is_applying = False

    def _apply_batch(self, index: int, term: int, payload: bytes | memoryview) -> list[bytes]:
        """Execute the requests of a DATA entry in order, and commit their changes. Returns their responses."""
        entry, authorized = self.proposed.decode(index, payload)
        log_time_ms = max(self._position.log_time_ms, entry.log_time_ms)
        if log_time_ms >= self._scrub_at_ms:
            self._begin_scrub(log_time_ms)
        view = Overlay(self._records, self._leases, self._access, self._version, is_entry=True)
        view.checksum = zlib.crc32(payload, self._records.checksum % 2**32)
        sessions = self._sessions
        sessions.begin(index, log_time_ms)
        view.leases.now_ms = log_time_ms
        admit, settle, execute = sessions.admit, sessions.settle, txn.execute
        view.prefetch(named_keys([item.request for item in entry.items], self.extension))
        rights: Rights | None = None
        actor, access = -1, self._access  # of the request before
        results: list[bytes] = []
        respond = results.append
        size_bytes = retries = 0
        changes = view.changes
        for item, allowed_by in zip(paced(entry.items, _REQUEST_US), authorized, strict=False):
            request = item.request
            kind = type(request)
            if size_bytes > RESPONSES_BYTES_PER_ENTRY_MAX:
                respond(_OVERLOADED)  # not executed and not kept: the same request may succeed in a later entry
                continue
            if retries >= RETRIES_PER_ENTRY_MAX or len(changes) > CHANGES_PER_ENTRY_MAX:
                respond(RETRY_LATER)
                continue
            # Authenticate. Consecutive requests often have the same access key, so its rights are reused.
            if item.actor != actor or view.access is not access or kind is KeepLease:
                actor, access = item.actor, view.access
                rights = access.rights(actor)
                if access.by_name:  # without access keys, nobody is charged
                    account = access.account(actor)
                    if kind is KeepLease:  # it is charged separately; -1 makes the next request start a new charge
                        actor, account = -1, keep_alive_account(account)
                    self.charged_work.append((account, view.budget.work.done_us + _WHOLE_REQUEST_US * len(results)))
            if rights is None:
                respond(UNAUTHENTICATED)
                continue
            view.leases.rights = rights
            # Deduplicate: a retry gets the response that its session has kept, and is not executed again.
            session: Session | None = None
            if item.session and kind not in _SESSION_REQUESTS:
                admitted = admit(item, rights.number, not rights.is_admin)
                if isinstance(admitted, bytes):
                    size_bytes += len(admitted)
                    respond(admitted)
                    continue
                session = admitted
            # Authorize, unless these rights have allowed the request before it entered the log. Then execute.
            is_allowed = rights.is_admin or rights is allowed_by
            if not is_allowed and (denied := _denied(rights, request) or self.extension.refusal(request, rights)):
                response = denied
            elif kind in _OPERATIONS:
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
                    sessions.note_not_executed(session, item)
            elif session is not None:
                # A refusal is kept as well. Otherwise a delayed duplicate of the request could take effect.
                settle(session, item, response)
            size_bytes += len(response)
            respond(response)
        if len(self.charged_work) > 1:
            self.charged_work.append((0, view.budget.work.done_us + _WHOLE_REQUEST_US * len(results)))
        self._commit(index, term, log_time_ms, entry.clocks, view, None)
        self._stamped_index = index
        self._unflushed_requests += len(results)
        self._unflushed_bytes += 2 * len(payload)  # a value is written again when it becomes an old version
        return results

    def _begin_scrub(self, log_time_ms: int) -> None:
        """Begin a scan of the state before this entry, which is the same entry on all replicas. May pause."""
        if self._position.log_time_ms and self.scrub is None and self.scrub_ms:
            with suppress(StorageFailed):  # it has set `damage`, and the entry does not depend on this read
                self.scrub = ScrubScan(self.applied_index, self.begin_export(), self._access.digest())
        self._scrub_at_ms = self._next_scrub_ms(log_time_ms)

    def _next_scrub_ms(self, log_time_ms: int) -> float:
        return (log_time_ms // self.scrub_ms + 1) * self.scrub_ms if self.scrub_ms else math.inf

    def _apply_other(self, index: int, term: int, members: bytes | None) -> None:
        self._sessions.begin(index, self._position.log_time_ms)
        view = Overlay(self._records, self._leases, self._access, self._version)
        self._commit(index, term, self._position.log_time_ms, None, view, members)
        self._unflushed_requests += 1

    def _commit(
        self,
        index: int,
        term: int,
        log_time_ms: int,
        clocks: codec.ClockStamp | None,
        view: Overlay,
        members: bytes | None,
    ) -> None:
        """Write all changes of an entry in one batch. Only then let reads see them."""
        records, sessions = self._records, self._sessions
        batch = self._storage.batch()
        epochs, records_bytes = records.prepare(view, batch, log_time_ms)
        command_state = self.extension.state_after(view, self._position, clocks, log_time_ms)
        self._storage.stage_large_batch(batch)
        replaced_bytes = epochs[-1].size_bytes
        if epochs[-1].id == records.epochs[-1].id:
            replaced_bytes -= records.epochs[-1].size_bytes
        view.leases.prepare(batch)
        sessions.prepare(batch)
        access_change = self._access_change
        if view.access is not self._access:
            view.access.prepare(batch, self._access)
            access_change = note_change(batch, access_change, view.checksum)
            if view.access.may_end_rights_of(self._access):
                # Flush soon. Otherwise a restarted node would grant these rights again until it hears from a leader.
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
        )
        batch.put(M_POSITION, layout.encode(position))
        if epochs[-1].id != records.epochs[-1].id or epochs[0].id != records.epochs[0].id:
            batch.put(M_EPOCHS, layout.encode(epochs[:-1]))
        if index == 1 or view.version != self._version:
            batch.put(M_FORMAT, b"%d" % view.version)
        if members is not None:
            batch.put(M_MEMBERS, members)
        self._storage.write(batch)
        records.committed(view, epochs, records_bytes)
        self._leases.committed(view.leases)
        self._feed.committed(view, replaced_bytes)
        if position.compacted_revision > self._position.compacted_revision:
            self._storage.reclaim(self.size_bytes)  # a deleted record takes its space until its versions are compacted
            self._unflushed_requests += FLUSH_REQUESTS // _FLUSH_COMPACTIONS
        self._position = position
        self._version = view.version
        self._access, self._access_change = view.access, access_change
        self._backups = self._next_backups
        if members is not None:
            self._members = members

    def _execute_other(self, view: Overlay, at: int, item: codec.BatchItem) -> bytes:
        """Execute a request on sessions, leases, access keys or the cluster. `at` is the low bits of a new id."""
        request = item.request
        sessions, owner = self._sessions, view.leases.rights.number
        if isinstance(request, KeepSession):
            kept = sessions.keep(item, owner)
            return expired_response if kept is None else codec.encode_result(SessionResult(kept.id, TTL_MS))
        if isinstance(request, CloseSession):
            if not sessions.close(item.session, owner):
                return expired_response
            return codec.encode_result(SessionResult(item.session, TTL_MS))
        if isinstance(request, OpenSession):
            if not sessions.has_room(owner, not view.leases.rights.is_admin):
                return TOO_MANY
            return codec.encode_result(SessionResult(sessions.open(at, owner).id, TTL_MS))
        if isinstance(request, ExpireSessions):
            abandoned = sessions.abandoned(view.access.is_removed)
            return codec.encode_result(DoneResult(view.revision, sessions.expire(abandoned)))
        if isinstance(request, Compact):
            return _compact(view, request.revision)
        if isinstance(request, model.NoteBackup):
            if request.revision > view.revision:
                message = f"this backup is of another cluster: revision {request.revision} is in the future here"
                return txn.refused(Refused(message, code="revision_in_future"))
            self._next_backups = self._next_backups.after(request)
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
                view.access = view.access.after(request, sessions.now_ms, view.revision)
                return codec.encode_result(DoneResult(view.revision))
            return codec.encode_result(self._change_leases(view, at, request))
        except Refused as refusal:
            return txn.refused(refusal)
        except Unavailable:
            return RETRY_LATER
        except TooMuchWork:
            return txn.too_much_work(view)

    def _change_leases(self, view: Overlay, at: int, request: model.Mutation) -> LeaseResult | DoneResult:
        now_ms = self._sessions.now_ms
        view.budget.next_request()
        if isinstance(request, (GrantLease, KeepLease, RevokeLease)):
            view.leases.check_not_shared(request.lease)
        if isinstance(request, GrantLease):
            lease_id = request.lease or _index_for_ids(view, self._position.index + 1) << POSITION_BITS | at
            # A client may have chosen this id, or a lease of a restored backup may have it.
            while not request.lease and view.leases.find(lease_id) is not None:
                lease_id += 1
            view.leases.grant(lease_id, request.ttl_ms, now_ms, not view.leases.rights.is_admin)
            return LeaseResult(view.revision, lease_id, request.ttl_ms)
        if isinstance(request, KeepLease):
            if not view.leases.rights.is_admin:
                view.leases.check_writable(request.lease, view.budget.work)
            kept = view.leases.keep(request.lease, now_ms)
            return LeaseResult(view.revision, kept.id, kept.ttl_ms)
        if isinstance(request, RevokeLease):
            lease, rights = view.leases.need_own(request.lease), view.leases.rights
            if not rights.is_admin:
                view.budget.work.spend(2 * view.leases.count_of(lease.id))
                for key in view.leases.keys_of(lease.id):  # in order, because the refusal names the first one
                    rights.check_write(key, None)
            deleted = txn.end_lease(view, request.lease)
            return DoneResult(view.revision, deleted)
        assert isinstance(request, ExpireLeases)
        view.budget.begin()  # before the first lease is taken from those that are due: this may raise
        count = deleted = 0
        for due in self._leases.expired(now_ms, view.leases):
            deleted += txn.end_lease(view, due.id)
            count += 1
            if count >= EXPIRED_PER_ENTRY_MAX or deleted >= EXPIRED_RECORDS_PER_ENTRY_MAX or view.budget.spent:
                break
        if not count:
            for lease_id in self._leases.abandoned(view.access.is_removed):
                if lease_id not in view.leases.changed:  # otherwise this entry has revoked it, or put a record under it
                    view.leases.end(lease_id)
                    count += 1
        return DoneResult(view.revision, count)

    # --- reading ----------------------------------------------------------------------------------------------------

    def _read_view(self) -> ReadView:
        return ReadView(self._records, self._leases, self._access, self._version)

    def prefetch(self, requests: Iterable[model.Read]) -> None:
        """Read the records of several requests together. This makes them cheaper and changes no response.

        Raises `StorageFailed`.
        """
        self._records.prefetch(named_keys(requests, self.extension))

    def check_readable(self, request: model.Mutation) -> None:
        """Raise `StorageFailed` if a record that the request names cannot be read from the files."""
        for key in named_keys([request], self.extension):
            self._storage.get(layout.CURRENT + key)

    def refusal(self, request: model.Read, actor: int) -> bytes | None:
        """Return the encoded refusal of a read if its client has no right to it now, otherwise None."""
        rights = self._access.rights(actor)
        if rights is None:
            return UNAUTHENTICATED
        if rights.is_admin:
            return None
        if type(request) is Range and request.end is None and request.start.startswith(rights.reads.prefixes):
            return None  # `_denied` would say the same, but take three times as long for the most frequent read
        if type(request) is DescribeLease:
            refused = self._leases.why_hidden(request, rights)
            return None if refused is None else txn.refused(refused)
        return _denied(rights, request)

    def refusal_of_write(self, request: model.Mutation, actor: int) -> bytes | None:
        """Return the encoded refusal of a write if its client surely has no right to it now, otherwise None."""
        rights = self._access.rights(actor)
        if rights is None:
            return UNAUTHENTICATED
        if type(request) is OpenSession:
            return None if self._sessions.has_room(rights.number, not rights.is_admin) else TOO_MANY
        return _denied(rights, request) or self.extension.refusal(request, rights, is_screening=True)

    def kept_response(self, write: codec.Write, actor: int) -> bytes | None:
        """Return the response that an earlier attempt of this write has got, or None."""
        session, rights = self._sessions.by_id.get(write.session), self._access.rights(actor)
        if session is None or rights is None or session.owner != rights.number:
            return None
        return session.responses.get(write.seq)

    def read(self, request: model.Read, log_time_ms: int = 0) -> bytes:
        """Return the encoded result of a read on the applied state. Raises `StorageFailed`.

        This does not check rights: call `refusal` first. `log_time_ms` is what log time would be now. It only
        serves to say how long a lease has left.
        """
        if type(request) is Range:
            # A single key as it is now: this is by far the most frequent read.
            if request.end is None and not (
                request.limit or request.revision or request.keys_only or request.count_only
            ):
                return txn.read_point(self._position.revision, request.start, self._records.get(request.start))
        elif type(request) is Txn and txn.is_few_keys(request):
            if (result := txn.read_few_keys(self._position.revision, request, self._records.get)) is not None:
                return result
        elif isinstance(request, (DescribeLease, ListLeases)):
            return self._read_leases(request, max(log_time_ms, self._position.log_time_ms))
        elif isinstance(request, model.ListAccess):
            return codec.encode_result(self._access.listed(request.after))
        elif isinstance(request, model.ListRevoked):
            return codec.encode_result(model.RevokedList(dict(sorted(self._access.revoked.items()))))
        elif isinstance(request, model.CountSizes):
            return codec.encode_result(count_page(self._read_view(), request))
        elif isinstance(request, model.Digest):
            return txn.read_digest(self._read_view(), request)
        elif not is_read_only(request):  # type: ignore[arg-type]
            return txn.refused(Refused("a read may hold only ranges; send it as a write"))
        return txn.execute(self._read_view(), request)  # type: ignore[arg-type]  # exports are read by `begin_export`

    def _read_leases(self, request: DescribeLease | ListLeases, log_time_ms: int) -> bytes:
        if isinstance(request, ListLeases):
            return codec.encode_result(listed(self._storage, request))
        try:
            return codec.encode_result(self._leases.describe(request, log_time_ms))
        except Refused as refusal:
            return txn.refused(refusal)

    def run_commands(
        self, request: RunCommands, actor: int, now_ms: int | None, latest_ms: int | None = None, cluster_id: str = ""
    ) -> bytes:
        """Return the encoded result of commands that change nothing. It may be a refusal. The last three arguments are
        those of `ReadContext`. Raises `StorageFailed`."""
        rights = self._access.rights(actor)
        if rights is None:
            return UNAUTHENTICATED
        self._command_reads += 1
        context = ReadContext(now_ms, latest_ms, cluster_id, self._command_reads, self._feed)
        return self.extension.read(self._read_view(), request, rights, self._position, context)

    def begin_export(self) -> Export:
        """Return all records as they are now, to be read while others write. Raises `StorageFailed`.

        Close the export after use. `restore` and `close` of the machine close it as well.
        """
        self._exports = [export for export in self._exports if export.is_open]
        pairs = self._records.scan(b"", b"")
        export = Export(pairs, self.fingerprint, self._records.records_bytes)
        self._exports.append(export)
        return export

    def changes_page(self, request: model.ReadChanges, clock_ms: int, log_time_ms: int) -> bytes:
        """Return the next changes for a continuous backup, encoded. It may be a refusal. `clock_ms` is the time now,
        and `log_time_ms` is what log time would be now. May pause. Raises `StorageFailed`."""
        if request.fingerprint is not None and self.has_lost(request.fingerprint):
            why = (
                f"the cluster has lost revision {request.fingerprint[0]}: its disks were rolled back to an earlier copy"
            )
            return txn.refused(Refused(why, code="history_diverged"))
        position, access, access_change = self._position, self._access, self._access_change
        if request.access_fingerprint and is_change_lost(self._storage, access_change, request.access_fingerprint):
            why = "the cluster has lost a change of access keys: its disks were rolled back to an earlier copy"
            return txn.refused(Refused(why, code="history_diverged"))
        checksum = self._records.checksum
        first = request.revision or position.revision + 1
        if first <= position.compacted_revision:
            why = f"revision {first} is compacted; history begins after {position.compacted_revision}"
            return txn.refused(Refused(why, code="revision_compacted"))
        if first > position.revision + 1:
            why = f"revision {first - 1} is in the future; the newest is {position.revision}"
            return txn.refused(Refused(why, code="revision_in_future"))
        renewals, more = self._leases.renewals(request.renewed_ms, request.after_lease, RENEWALS_PER_PAGE)
        place = place_of(first, request.skip)
        commits, place = ([], place) if more else self._feed.commits(place, position.revision)
        lag_ms = clock_ms - (max(log_time_ms, position.log_time_ms) or clock_ms)
        following = revision_of(place)
        access_changes = {} if request.revision else access.changed_at
        page = model.ChangesPage(
            position.revision, position.log_time_ms, clock_ms, lag_ms, access.digest(), tuple(renewals), more,
            tuple(commits), following, place - place_of(following), checksum, access_change, access_changes,
        )  # fmt: skip
        return codec.encode_result(page)

    def changes_of(self, key: bytes, first: int) -> list[Changed] | None:
        """Return the changes of one key from revision `first` on, if its record tells them (`Feed.of_key`)."""
        return self._feed.of_key(key, first)

    def fresh_changes(
        self, first: int, most: int, keys: Set[bytes] | None = None
    ) -> list[Changed | LargeRevision] | None:
        """Return the changes from revision `first` on, or None if they are no longer in memory (`Feed.fresh`)."""
        return self._feed.fresh(first, most, keys)

    def fresh_keys(self, first: int, most: int) -> list[bytes] | None:
        """Return the keys changed from revision `first` on. None if they exceed `most`, or are no longer in memory."""
        return self._feed.fresh_keys(first, most)

    def read_changes(self, place: Place) -> Iterator[Changed]:
        """Yield every change from `place` on, in order. Its revision must be above `compacted_revision`. Each step may
        raise `StorageFailed`. The changes end early if the machine is restored or closed."""
        changes = self._feed.read(place)
        self._readers.add(changes)
        return changes

    def event(self, changed: Changed, prev: bool) -> bytes:
        """Return the encoded `model.Event` of a change. Raises `StorageFailed`."""
        return self._feed.event(changed, prev)

    def lease_expiry_due(self, log_time_ms: int) -> bool:
        """Return True if an ExpireLeases would expire a lease at `log_time_ms`. Cheap enough to ask often."""
        return self._leases.expiry_due(log_time_ms) or bool(self._leases.abandoned(self._access.is_removed))

    def log_time_due(self, log_time_ms: int) -> bool:
        """Return True if an idle leader should propose an entry, of any kind, only to record the log time.

        That is needed while there are leases, or commands are in use. Otherwise a restarted node would resume from an
        old log time, and leases and the keys of commands would expire late. It is also needed to begin a scrub.
        """
        if log_time_ms >= self._scrub_at_ms > 0:
            return True
        is_due = log_time_ms - self._position.log_time_ms >= LOG_TIME_INTERVAL_MS
        return is_due and bool(self._leases.by_id or self._command_reads)

    def expiry_due(self, log_time_ms: int) -> bool:
        """Return True if an ExpireSessions would expire a session at `log_time_ms`. Cheap enough to ask often."""
        return self._sessions.expiry_due(log_time_ms) or bool(self._sessions.abandoned(self._access.is_removed))

    def compaction_due(self, log_time_ms: int) -> int | None:
        """Return the revision for an automatic Compact at `log_time_ms`, or None if there is nothing to compact."""
        return self._records.compaction_due(max(log_time_ms, self._position.log_time_ms))

    def describe(self, digest: bool) -> dict[str, int | str]:
        """Return position and sizes as plain data. With `digest`, also count and hash all records, which takes long."""
        position = self._position
        described: dict[str, int | str] = {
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
            described["records"] = sum(1 for _ in self._records.scan(b"", b""))
            described["digest"] = self.digest()
        return described

    def digest(self) -> str:
        """Return a hash of the whole logical state. It is equal on replicas that applied the same entries.

        Reads every record, at about 1 us each. May pause. Call it only while `is_applying` is false.
        """
        assert not self.is_applying, "the sessions have a part of an entry"
        state = hashlib.blake2b(digest_size=16)
        position = self._position
        summary = (position.revision, position.compacted_revision, position.log_time_ms, self._members)
        state.update(layout.encode((*summary, self._version)))
        state.update(layout.encode(self._sessions.observable()))
        state.update(layout.encode(self._leases.observable()))
        keys, last_number = self._access.observable(), self._access.last_number
        state.update(layout.encode((keys, last_number, self._sessions.owners(), self._leases.owners())))
        if position.command_time is not None:
            state.update(layout.encode(position.command_time))
        revoked, changed_at = sorted(self._access.revoked.items()), sorted(self._access.changed_at.items())
        state.update(layout.encode((revoked, changed_at, self._access_change, self._records.checksum, self._backups)))
        for key, packed in self._records.scan(b"", b""):
            state.update(b"%d %d " % (len(key), len(packed)))
            state.update(key)
            state.update(packed)
            pace(2 + len(packed) // BYTES_PER_US)
        return state.hexdigest()

    # --- durability -------------------------------------------------------------------------------------------------

    def flush_due(self, share: float = 1.0) -> bool:
        # `share` is a fraction of the limits, so that nodes can flush at different times. Adding the two ratios keeps
        # these times apart, even if the size of requests changes.
        return self._unflushed_requests / FLUSH_REQUESTS + self._unflushed_bytes / FLUSH_BYTES >= share

    def flush(self) -> int:
        """Make the state durable, and return an index up to which it surely is. Raises `StorageFailed`. May run in a
        thread beside `apply`."""
        index = self._position.index
        self._unflushed_requests = self._unflushed_bytes = 0
        self._storage.flush()
        return index

    def is_compacting(self) -> bool:
        return self._storage.is_compacting()

    def storage_statistics(self) -> dict[str, int]:
        """Return what `Storage.statistics` returns. Raises `StorageFailed`."""
        return self._storage.statistics()

    def checkpoint(self, path: str) -> Checkpoint:
        """Flush, then write a consistent, durable and verified copy into the new directory `path`.

        Returns its position. Raises `StorageFailed` and `StartupError`. May run in a thread beside `apply`.
        """
        if self.damage:
            raise StorageFailed(self.damage)
        return self._verified_copy(path, lambda: self.is_stopping)

    def verify(self, scratch_path: str, is_cancelled: Callable[[], bool]) -> None:
        """Read all files from the disk, and set or clear `damage`. Raises and runs like `checkpoint`."""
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
            if not (lacked_by(error) or is_cancelled()):  # the copy links to this machine's own files
                self._storage.damage = str(error)
            raise
        return copy

    def inspect(self, path: str) -> Checkpoint:
        return inspect_checkpoint(self._open_storage, path, lambda: self.is_stopping)

    def restore(self, path: str) -> None:
        """Replace the whole state by the checkpoint in `path`, which becomes the machine's own directory.

        If it cannot be opened, the machine stays closed, and the error says why.
        """
        self._close_readers()
        self._storage.close()
        self._open(path)

    def _close_readers(self) -> None:
        """Close all exports, and cancel the paused reads. The storage cannot be closed while a scan uses it."""
        self.paused_read.cancel()
        for reader in tuple(self._readers):
            reader.close()
        for export in self._exports:
            export.close()
        self._exports.clear()

    def close(self) -> None:
        """Flush if that is possible, then release everything. If the flush fails, the log still has all entries."""
        self._stopped = self._stopped or "the machine is closed"
        self._close_readers()
        for step in (self._storage.flush, self._storage.close):
            try:
                step()
            except StorageFailed as error:
                self._stopped += f"; and at the end {error}"


def inspect_checkpoint(open_storage: OpenStorage, path: str, is_cancelled: Callable[[], bool]) -> Checkpoint:
    """Read a whole checkpoint, and return its position. May run in a thread.

    Raises `StartupError` if it is damaged or newer, and `StorageFailed`, also as soon as `is_cancelled()`.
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


def _replay_cost(request: RunCommands, changed: int) -> int:
    """Return how many simple requests take about as long to replay as commands that have changed this number of
    records. One request may have thousands of commands, and one command may change thousands of records."""
    return _COMMANDS_REQUESTS + max(
        changed, sum([len(block.commands) + len(block.watched) for block in request.blocks])
    )


def _denied(rights: Rights, request: model.Mutation | model.Read) -> bytes | None:
    """Return the encoded refusal if the client has no right to this request, otherwise None."""
    try:
        rights.check(request)
    except Refused as refusal:
        return txn.refused(refusal)
    return None


def _low_id_bits(view: Overlay, position: int) -> int:
    """Return the low bits of the id of a new session or lease: its request's index in the entry, plus the checksum.

    If the disks are rolled back to an earlier copy, the log reuses indexes while clients still have ids made of them.
    Without the checksum, a new client could get the same id, and two clients would share one session or one lease.
    """
    return (position + view.checksum) % (1 << POSITION_BITS)


def _index_for_ids(view: Overlay, index: int) -> int:
    """Return the high bits of the id of a new lease. Normally that is the log index.

    After a disaster recovery (`SkipRevisions`), the log reuses the indexes of lost entries, while clients may still
    have leases from them. So the ids jump ahead as far as the revisions did.
    """
    skips = view.revision // model.RESTORED_AHEAD - index // model.RESTORED_AHEAD
    return index + skips * model.RESTORED_AHEAD if skips > 0 else index


def _compact(view: Overlay, revision: int) -> bytes:
    if revision > view.revision:
        return txn.refused(
            Refused(f"revision {revision} is in the future; the newest is {view.revision}", code="revision_in_future")
        )
    if revision <= view.compacted_revision:
        return txn.refused(Refused(f"revision {revision} is compacted already", code="revision_compacted"))
    view.compacted_revision = revision
    return codec.encode_result(CompactResult(revision))


def _read_position(storage: Storage, path: str) -> tuple[Position, bytes, list[Epoch]]:
    """Return position, members and epochs of a storage. Raises `StartupError`."""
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
