"""Applies log entries to the state, and returns their results.

To follow a put, read `apply_batch`, `_execute_requests` and `_commit`.

An entry contains a batch of requests. Each runs against an `Overlay`, which buffers the entry's changes in memory
(`txn.execute`). A single write batch then persists them.

Rules:
- Applying is deterministic: it uses no clock, randomness or local settings. Replicas that applied the same entries have
  the same logical state (`digest`), even if they flushed or restarted at different times.
- Its only source of time is *log time*, the highest timestamp that a leader has written into an entry so far.
- An invalid request gets an `ErrorResult`. An exception indicates a bug, a damaged or unsupported entry, or a disk
  failure. The entry then stays invisible to reads, and no further entries are accepted.
- A write is authorised against the access keys at its position in the log (`access/rights.py`). A request's
  `credential_id` identifies its access key.
- Each write batch includes the position (applied index, terms, revisions, log time), so data and position are
  consistent after any crash.
- A result is encoded once. The same bytes are sent to the client and stored in its session for retries.
- Applying may pause to keep the event loop responsive (`kvstore/work.py`). A paused entry is invisible to reads and
  checkpoints.
- *Commands* (`RunCommands`) are requests in another protocol, forwarded by a gateway and delegated to the extension
  (`extension.py`). On a first read, skip anything that mentions commands, `clocks` or the extension.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable

from kvstore.protocol import codec, model, versions
from kvstore.protocol.errors import Refused, Unavailable
from kvstore.protocol.model import (
    OPERATION_TYPES,
    CloseSession,
    Compact,
    CompactResult,
    DoneResult,
    ExpireLeases,
    ExpireSessions,
    GrantLease,
    KeepLease,
    KeepSession,
    LeaseResult,
    OpenSession,
    RevokeLease,
    RunCommands,
    SessionResult,
)
from kvstore.shares import keep_alive_account
from kvstore.state import txn
from kvstore.state.access.keys import (
    AccessRequest,
    check_not_reserved,
    record_change,
)
from kvstore.state.access.rights import Rights
from kvstore.state.budget import CHANGES_PER_ENTRY_MAX
from kvstore.state.checksum import extend_checksum
from kvstore.state.committed import CommittedState
from kvstore.state.entries import ProposedEntries
from kvstore.state.extension import Extension
from kvstore.state.indexes import steps as index_steps
from kvstore.state.leases import EXPIRED_PER_ENTRY_MAX, EXPIRED_RECORDS_PER_ENTRY_MAX
from kvstore.state.mvcc import Overlay
from kvstore.state.once import predict_once_keys
from kvstore.state.prefetch import predict_keys
from kvstore.state.replay_cost import ReplayCost
from kvstore.state.scrub_schedule import ScrubSchedule
from kvstore.state.sessions import POSITION_BITS, SESSION_EXPIRED, TOO_MANY_SESSIONS, TTL_MS, Session
from kvstore.state.storage import layout
from kvstore.state.storage.layout import (
    FORMAT,
    M_EPOCHS,
    M_FORMAT,
    M_MEMBERS,
    M_POSITION,
    Position,
)
from kvstore.state.txn import RETRY_LATER
from kvstore.work import TooMuchWork, paced

# All of an entry's responses are held in memory, and those in sessions are stored as one record. A typical full entry
# produces about 100 KiB, so only requests for large records reach this limit.
RESPONSES_BYTES_PER_ENTRY_MAX = 32 * 1024 * 1024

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


class Applier:
    """The only writer of a `CommittedState`. After an exception, the state must not be changed again."""

    __slots__ = (
        "_extension",
        "_next_backups",
        "_proposed",
        "_scrub",
        "_state",
        "charged_work",
        "replay_cost",
        "stamped_index",
    )

    def __init__(
        self, state: CommittedState, extension: Extension, proposed: ProposedEntries, scrub: ScrubSchedule
    ) -> None:
        self._state = state
        self._extension = extension
        self._proposed = proposed
        self._scrub = scrub
        self._next_backups = state.backups  # includes the entry being applied
        self.replay_cost = ReplayCost()
        self.stamped_index = state.position.index
        self.charged_work: list[tuple[int, int]] = []
        """The last entry's CPU time by access key (`Access.cpu_account`), as pairs of (key, start in microseconds).
        The last of several pairs marks the end: in `[(7, 0), (9, 40), (0, 100)]`, key 7 used 40 and key 9 used 60.
        This is not replicated."""

    def apply_batch(self, index: int, term: int, payload: bytes | memoryview) -> list[bytes]:
        """Execute a DATA entry's requests in order, commit their changes, and return their responses."""
        state = self._state
        self.charged_work = []
        entry, authorized = self._proposed.decode(index, payload)
        log_time_ms = max(state.position.log_time_ms, entry.log_time_ms)
        if log_time_ms >= self._scrub.due_ms:
            self._scrub.start(state, log_time_ms)
        view = Overlay(state.records, state.leases, state.access, state.version, is_entry=True)
        view.checksum = zlib.crc32(payload, state.records.checksum % 2**32)
        state.sessions.begin(index, log_time_ms)
        view.leases.now_ms = log_time_ms
        keys = predict_keys([item.request for item in entry.items], self._extension)
        view.prefetch(keys + predict_once_keys(entry.items, state.access))
        if view.revision >= view.indexes.renew_at:
            index_steps.renew(view)
        results = self._execute_requests(view, entry, authorized, log_time_ms)
        if len(self.charged_work) > 1:
            self.charged_work.append((0, view.budget.work.done_us + _REQUEST_TOTAL_COST_US * len(results)))
        self._commit(index, term, log_time_ms, entry.clocks, view, None, results)
        self.stamped_index = index
        self.replay_cost.add_batch(len(results), len(payload))
        return results

    def apply_other(self, index: int, term: int, members: bytes | None) -> None:
        """Apply an entry without requests. `members` is its configuration, or None for a no-op."""
        state = self._state
        self.charged_work = []
        state.sessions.begin(index, state.position.log_time_ms)
        view = Overlay(state.records, state.leases, state.access, state.version)
        if view.revision >= view.indexes.renew_at:  # a restored store's first entry, which precedes any backup of it
            view.leases.now_ms = state.position.log_time_ms
            index_steps.renew(view)
        self._commit(index, term, state.position.log_time_ms, None, view, members, [])
        self.replay_cost.add_empty_entry()

    def _execute_requests(
        self, view: Overlay, entry: codec.Batch, authorized: Iterable[Rights | None], log_time_ms: int
    ) -> list[bytes]:
        """Authenticate, deduplicate, authorise and execute each request against `view`, and return the responses.

        `authorized` has the permissions, if any, with which each request was checked before it entered the log.
        """
        state = self._state
        sessions = state.sessions
        admit = sessions.admit
        store_response = sessions.store_response
        execute = txn.execute
        rights: Rights | None = None
        credential_id, access = -1, state.access  # as of the previous request
        results: list[bytes] = []
        respond = results.append
        size_bytes = retries = 0
        changes = view.changes
        has_facts = entry.version >= versions.FACTS_VERSION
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
                    size_bytes += codec.counted_bytes(admitted if has_facts else codec.without_facts(admitted))
                    respond(admitted)
                    continue
                session = admitted
            # Authorise, unless the same permissions were checked before the request entered the log. Then execute.
            has_indexes = view.version >= versions.INDEXES_VERSION
            is_allowed = rights.is_admin or (rights is allowed_by and has_indexes)
            if not is_allowed and (
                denied := authorize(rights, request, has_indexes) or self._extension.authorize(request, rights)
            ):
                response = denied
            elif kind in OPERATION_TYPES:
                response = execute(view, request)  # type: ignore[arg-type]
            elif kind is RunCommands:
                changed_before = len(changes)
                response = self._extension.apply(view, request, state.position, entry.clocks, log_time_ms)  # type: ignore[arg-type]
                self.replay_cost.add_commands(request, len(changes) - changed_before)  # type: ignore[arg-type]
            else:
                response = self._execute_other(view, _low_id_bits(view, len(results)), item)
            stored = response if has_facts else codec.without_facts(response)
            if response is RETRY_LATER:
                retries += 1
                if session is not None:
                    sessions.record_skipped(session, item)
            elif session is not None:
                # Store errors too, or a delayed duplicate of the request could still take effect.
                store_response(session, item, stored)
            size_bytes += codec.counted_bytes(stored)
            respond(stored)
        return results if has_facts else list(map(codec.without_facts, results))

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
        state = self._state
        records = state.records
        sessions = state.sessions
        batch = state.storage.batch()
        epochs, records_bytes = records.prepare(view, batch, log_time_ms)
        command_state = self._extension.state_after(view, state.position, clocks, log_time_ms)
        checksum = self._checksum_after(view, responses, (log_time_ms, records_bytes, members, command_state))
        state.storage.stage_large_batch(batch, view.get_stored)
        replaced_bytes = epochs[-1].size_bytes
        if epochs[-1].id == records.epochs[-1].id:
            replaced_bytes -= records.epochs[-1].size_bytes
        view.leases.prepare(batch)
        sessions.prepare(batch)
        access_change = state.access_change
        if view.access is not state.access:
            view.access.prepare(batch, state.access)
            access_change = record_change(batch, access_change, view.checksum)
            if view.access.may_revoke_permissions(state.access):
                # Flush soon, or a restarted node would honour revoked permissions until it hears from a leader.
                self.replay_cost.request_flush()
        if self._next_backups is not state.backups:
            batch.put(layout.M_BACKUPS, layout.encode(self._next_backups))
        position = Position(
            FORMAT,
            index,
            term,
            state.position.term,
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
        if index == 1 or view.version != state.version:
            batch.put(M_FORMAT, b"%d" % view.version)
        if members is not None:
            batch.put(M_MEMBERS, members)
        state.storage.write(batch)
        records.mark_committed(view, epochs, records_bytes)
        state.leases.mark_committed(view.leases)
        state.feed.mark_committed(view, replaced_bytes)
        if position.compacted_revision > state.position.compacted_revision:
            state.storage.reclaim(state.size_bytes)  # deleted records occupy space until their history is compacted
            self.replay_cost.add_compaction()
        state.position = position
        state.version = view.version
        state.access = view.access
        state.access_change = access_change
        state.backups = self._next_backups
        if members is not None:
            state.members = members

    def _checksum_after(self, view: Overlay, responses: list[bytes], metadata: tuple[object, ...]) -> int:
        """Return the checksum extended with the effects of the entry in `view`. May pause."""
        state = self._state
        if view.version < versions.CHECKSUM_VERSION:
            return 0
        records = [change.record for change in view.changes.values() if change.record is not None]
        effects: list[object] = [metadata, view.version, view.revision, view.compacted_revision, *view.events]
        effects += state.sessions.effects()
        if view.leases.changed:
            effects += view.leases.effects()
        if view.access is not state.access:
            effects += view.access.effects(state.access)
        if self._next_backups is not state.backups:
            effects.append(self._next_backups)
        return extend_checksum(state.position.checksum, [*map(codec.replicated_part, responses), *records], effects)

    def _execute_other(self, view: Overlay, id_bits: int, item: codec.BatchItem) -> bytes:
        """Execute a session, lease, access or cluster request. `id_bits` supplies the low bits of any new id."""
        state = self._state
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
            versions.check_supported(f"entry {state.position.index + 1}", request.version)
            if view.version < versions.INDEXES_VERSION <= request.version:
                index_steps.enable(view)
            view.version = max(view.version, request.version)
            return codec.encode_result(DoneResult(view.revision))
        try:
            if isinstance(request, model.SetIndex):
                if view.version < versions.INDEXES_VERSION:
                    return RETRY_LATER
                return codec.encode_result(index_steps.set_index(view, request))
            if isinstance(request, AccessRequest):
                check_not_reserved(request, self._extension.prefix)
                view.access = view.access.with_change(request, state.sessions.now_ms, view.revision)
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
        sessions = self._state.sessions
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
        state = self._state
        now_ms = state.sessions.now_ms
        view.budget.next_request()
        if isinstance(request, (GrantLease, KeepLease, RevokeLease)):
            view.leases.check_not_shared(request.lease)
        if isinstance(request, GrantLease):
            lease_id = request.lease or _high_id_bits(view, state.position.index + 1) << POSITION_BITS | id_bits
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
        for expired in state.leases.iter_expired(now_ms, view.leases):
            deleted += txn.end_lease(view, expired.id)
            count += 1
            if view.leases.find(expired.id) is not None:
                state.leases.expire_again(expired)
                break
            if count >= EXPIRED_PER_ENTRY_MAX or deleted >= EXPIRED_RECORDS_PER_ENTRY_MAX or view.budget.is_exhausted:
                break
        if not count:
            for lease_id in state.leases.abandoned_ids(view.access.is_removed):
                if lease_id not in view.leases.changed:  # skip leases that this entry revoked or attached a record to
                    view.leases.remove(lease_id)
                    count += 1
        return DoneResult(view.revision, count)


def authorize(rights: Rights, request: model.Mutation | model.Read, has_indexes: bool = True) -> bytes | None:
    """Return an encoded error if `rights` do not permit the request, otherwise None."""
    try:
        rights.check(request, has_indexes)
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
