"""Serves reads from the applied state, on the thread that applies entries.

A read is authorised against the access keys in the state that it reads. It may pause to keep the event loop responsive
(`kvstore/work.py`), and then stays at its revision.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator
from weakref import WeakSet

from kvstore.protocol import codec, model
from kvstore.protocol.errors import Refused
from kvstore.protocol.limits import is_read_only
from kvstore.protocol.model import (
    DescribeLease,
    ListLeases,
    OpenSession,
    Range,
    RunCommands,
    Txn,
)
from kvstore.state import ranges, txn
from kvstore.state.access.keys import (
    is_change_lost,
)
from kvstore.state.applier import UNAUTHENTICATED, authorize
from kvstore.state.committed import CommittedState
from kvstore.state.extension import Extension, ReadContext
from kvstore.state.feed import Cursor, KeyChange, cursor_revision, make_cursor
from kvstore.state.leases import list_leases
from kvstore.state.mvcc import ReadView
from kvstore.state.once import once_prefix
from kvstore.state.prefetch import predict_keys
from kvstore.state.sessions import TOO_MANY_SESSIONS
from kvstore.state.sizes import count_page
from kvstore.state.storage import layout

# Lease renewals per page of changes, chosen to fit in a frame alongside the largest record.
RENEWALS_PER_PAGE = 20_000


class Reader:
    """Answers reads and other questions about a `CommittedState`, without changing it."""

    __slots__ = ("_change_readers", "_extension", "_state", "command_reads")

    def __init__(self, state: CommittedState, extension: Extension) -> None:
        self._state = state
        self._extension = extension
        self._change_readers: WeakSet[Generator[KeyChange, None, None]] = WeakSet()
        self.command_reads = 0
        """The number of read-only `RunCommands` so far, which also serves as their random seed."""

    def read(self, request: model.Read, log_time_ms: int = 0) -> bytes:
        """Execute a read against the applied state, and return the encoded result. Raises `StorageFailed`.

        This does not check permissions, so call `authorize_read` first. `log_time_ms` is the estimated current log
        time, used only to compute a lease's remaining TTL.
        """
        state = self._state
        if type(request) is Range:
            # Fast path for by far the most common read: one key at the current revision.
            if request.end is None and not (
                request.limit or request.revision or request.keys_only or request.count_only
            ):
                packed = state.records.get(request.start)
                return codec.encode_result(ranges.point_result(state.position.revision, request.start, packed))
        elif type(request) is model.ReadPage:
            return txn.execute(self._read_view(), request)
        elif type(request) is Txn and ranges.is_multi_get(request):
            if (result := ranges.read_multi_get(state.position.revision, request, state.records.get)) is not None:
                return result
        elif isinstance(request, (DescribeLease, ListLeases)):
            return self._read_leases(request, max(log_time_ms, state.position.log_time_ms))
        elif isinstance(request, model.ListAccess):
            return codec.encode_result(state.access.list_keys(request.after))
        elif isinstance(request, model.ListRevoked):
            return codec.encode_result(model.RevokedList(dict(sorted(state.access.revoked.items()))))
        elif isinstance(request, model.CountSizes):
            return codec.encode_result(count_page(self._read_view(), request))
        elif isinstance(request, (model.Digest, model.ReadIndex)):
            return self._read_page(request)
        elif not is_read_only(request):  # type: ignore[arg-type]
            return txn.encode_error(Refused("a read may contain only ranges; send this transaction as a write"))
        return txn.execute(self._read_view(), request)  # type: ignore[arg-type]  # exports use `start_export`

    def list_indexes(self, credential_id: int) -> bytes:
        """Return the encoded list of the indexes whose collections the client may read."""
        state = self._state
        rights = state.access.rights(credential_id)
        if rights is None:
            return UNAUTHENTICATED
        statuses = [
            status
            for status in state.records.indexes.statuses.values()
            if rights.reads.contains(status.prefix, model.prefix_end(status.prefix))
        ]
        return codec.encode_result(model.IndexList(state.position.revision, tuple(statuses)))

    def get_once(self, request: model.GetOnce, credential_id: int) -> bytes:
        """Return the encoded record that the client's access key has stored with `PutOnce`. Raises `StorageFailed`."""
        rights = self._state.access.rights(credential_id)
        return UNAUTHENTICATED if rights is None else self.read(Range(once_prefix(rights.key_name) + request.key))

    def _read_page(self, request: model.Digest | model.ReadIndex) -> bytes:
        try:
            if isinstance(request, model.ReadIndex):
                return ranges.read_index(self._read_view(), request)
            return ranges.read_digest(self._read_view(), request)
        except Refused as error:
            return txn.encode_error(error)

    def _read_leases(self, request: DescribeLease | ListLeases, log_time_ms: int) -> bytes:
        state = self._state
        if isinstance(request, ListLeases):
            return codec.encode_result(list_leases(state.storage, request))
        try:
            return codec.encode_result(state.leases.describe(request, log_time_ms))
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
        state = self._state
        rights = state.access.rights(credential_id)
        if rights is None:
            return UNAUTHENTICATED
        self.command_reads += 1
        context = ReadContext(now_ms, latest_ms, cluster_id, self.command_reads, state.feed)
        return self._extension.read(self._read_view(), request, rights, state.position, context)

    def _read_view(self) -> ReadView:
        state = self._state
        return ReadView(state.records, state.leases, state.access, state.version)

    def prefetch(self, requests: Iterable[model.Read]) -> None:
        """Warm the record cache for several requests with a batched read. Raises `StorageFailed`."""
        self._state.records.prefetch(predict_keys(requests, self._extension))

    # --- checks before a request is served or proposed ----------------------------------------------------------------

    def authorize_read(self, request: model.Read, credential_id: int) -> bytes | None:
        """Return an encoded error if the client is not currently allowed to perform this read, otherwise None."""
        state = self._state
        rights = state.access.rights(credential_id)
        if rights is None:
            return UNAUTHENTICATED
        if rights.is_admin:
            return None
        if type(request) is Range and request.end is None and request.start.startswith(rights.reads.prefixes):
            return None  # fast path for the most common read, three times as fast as `authorize`
        if type(request) is DescribeLease:
            error = state.leases.authorize_describe(request, rights)
            return None if error is None else txn.encode_error(error)
        return authorize(rights, request)

    def authorize_write(self, request: model.Mutation, credential_id: int) -> bytes | None:
        """Return an encoded error if the client is definitely not allowed to perform this write now, otherwise None."""
        state = self._state
        rights = state.access.rights(credential_id)
        if rights is None:
            return UNAUTHENTICATED
        if type(request) is OpenSession:
            return None if state.sessions.has_room(rights.number, not rights.is_admin) else TOO_MANY_SESSIONS
        return authorize(rights, request) or self._extension.authorize(request, rights, is_screening=True)

    def check_readable(self, request: model.Mutation) -> None:
        """Raise `StorageFailed` if a record named in the request cannot be read from storage."""
        for key in predict_keys([request], self._extension):
            self._state.storage.get(layout.CURRENT + key)

    def stored_response(self, write: codec.Write, credential_id: int) -> bytes | None:
        """Return the response to an earlier attempt at this write, or None."""
        state = self._state
        session = state.sessions.by_id.get(write.session)
        rights = state.access.rights(credential_id)
        if session is None or rights is None or session.owner != rights.number:
            return None
        return session.responses.get(write.seq)

    # --- history ------------------------------------------------------------------------------------------------------

    def has_lost(self, fingerprint: model.Fingerprint) -> bool:
        """Return whether the history ends before `fingerprint` or has diverged from it.

        Returns False if the revision is compacted. May pause. Raises `StorageFailed`.
        """
        state = self._state
        revision, checksum = fingerprint
        if revision < state.position.compacted_revision:
            return False
        return revision > state.position.revision or state.records.checksum_at(revision) != checksum

    def changes_page(self, request: model.ReadChanges, clock_ms: int, log_time_ms: int) -> bytes:
        """Return the next encoded page of changes for a continuous backup, or an encoded error.

        `clock_ms` is the wall-clock time, and `log_time_ms` is the estimated current log time. May pause. Raises
        `StorageFailed`.
        """
        state = self._state
        if request.fingerprint is not None and self.has_lost(request.fingerprint):
            message = (
                f"the cluster has lost revision {request.fingerprint[0]}: its disks were rolled back to an earlier copy"
            )
            return txn.encode_error(Refused(message, code="history_diverged"))
        position = state.position
        access = state.access
        access_change = state.access_change
        if request.access_fingerprint and is_change_lost(state.storage, access_change, request.access_fingerprint):
            message = "the cluster has lost an access key change: its disks were rolled back to an earlier copy"
            return txn.encode_error(Refused(message, code="history_diverged"))
        checksum = state.records.checksum
        first = request.revision or position.revision + 1
        if first <= position.compacted_revision:
            message = f"revision {first} is compacted; history begins after {position.compacted_revision}"
            return txn.encode_error(Refused(message, code="revision_compacted"))
        if first > position.revision + 1:
            message = f"revision {first - 1} is in the future; the newest is {position.revision}"
            return txn.encode_error(Refused(message, code="revision_in_future"))
        renewals, more = state.leases.renewals(request.renewed_ms, request.after_lease, RENEWALS_PER_PAGE)
        cursor = make_cursor(first, request.skip)
        commits, cursor = ([], cursor) if more else state.feed.commits(cursor, position.revision)
        lag_ms = clock_ms - (max(log_time_ms, position.log_time_ms) or clock_ms)
        next_revision = cursor_revision(cursor)
        access_changes = {} if request.revision else access.changed_at
        page = model.ChangesPage(
            position.revision, position.log_time_ms, clock_ms, lag_ms, access.digest(), tuple(renewals), more,
            tuple(commits), next_revision, cursor - make_cursor(next_revision), checksum, access_change, access_changes,
        )  # fmt: skip
        return codec.encode_result(page)

    def read_changes(self, cursor: Cursor) -> Iterator[KeyChange]:
        """Yield every change starting at `cursor`, whose revision must be greater than `compacted_revision`.

        Iteration may raise `StorageFailed`, and ends early if the machine is restored or closed.
        """
        changes = self._state.feed.read(cursor)
        self._change_readers.add(changes)
        return changes

    def close_change_readers(self) -> None:
        for changes in tuple(self._change_readers):
            changes.close()
