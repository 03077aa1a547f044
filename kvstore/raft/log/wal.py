"""The write-ahead log, which stores Raft's entries, term and vote.

Recent entries are also kept in memory, because the engine reads them constantly. The files are read only on opening,
during a scrub, and for a peer that is far behind (see `unload_before`). `record_format.py` describes the format.

Invariants:

- **Append, then sync.** A change is buffered and advances `position` immediately. A sync flushes the buffer with one
  write and one `fdatasync`. Everything below `synced_position` survives a power loss.
- **A failed sync is never retried.** The kernel may drop data that it could not write, and report success the next time
  (PostgreSQL's "fsyncgate", 2018). The first error is stored in `failed`, and every later sync raises it. To recover,
  reopen the log, which rewrites the last batch.
- **Syncs never overlap, and a batch never spans segments.** A batch is written only after the previous one is synced.
- **Segments are created atomically.** A batch that does not fit is written to a temporary file, which is synced and
  renamed before the directory is synced.
- **A segment is removed only after a durable record marks it obsolete.** Any other missing segment is damage.

Segments are preallocated, so the disk cannot fill up in the middle of one, and a short segment is damage. Zeroes are
written ahead of the records, because syncing an overwrite does not involve the file system's journal.

Call all methods on the event loop. Only removals and the functions returned by `start_sync` and `start_verification`
may run in a thread. The caller is responsible for appending and truncating according to Raft's rules.
"""

from __future__ import annotations

import errno
from bisect import bisect_right
from collections.abc import Callable
from contextlib import closing
from itertools import groupby
from typing import NamedTuple, cast

from msgspec import Struct

from kvstore.protocol.alarms import damage_advice
from kvstore.protocol.errors import StartupError
from kvstore.raft.log.record_format import (
    CONTINUED,
    FORMAT_VERSION,
    RECORD_HEADER_BYTES,
    RESET_PAYLOAD,
    NewerFormat,
    Record,
    RecordKind,
    SegmentDamaged,
    SegmentHeader,
    Tail,
    checksum_seed,
    decode_payload,
    decode_segment_header,
    encode_record_header,
    encode_segment_header,
    read_records,
)
from kvstore.raft.model.fsm import EntryKind
from kvstore.system.env import File, Files
from kvstore.system.shortage import exhausted_resource

# Opening the log parses whole segments, including their dropped entries. This size holds about 200,000 lease renewals.
SEGMENT_BYTES = 16 * 1024 * 1024
# An embedded store starts with a segment of this size, so that it takes little space and opens quickly.
SMALL_SEGMENT_BYTES = 256 * 1024
# Each segment is this many times as large as the previous one, up to the full size.
_SEGMENT_GROWTH = 4
# Parsing this many bytes of small records takes about 1 ms, as does rewriting the log.
_QUICK_RECORDS_BYTES = 32 * 1024
# The size until version 3.2.0.
_LEGACY_SEGMENT_BYTES = 64 * 1024 * 1024
# However small it is, an entry takes about 200 bytes of memory, and as long to parse as several kilobytes of payload.
ENTRY_OVERHEAD_BYTES = 512
# The log exceeds this size only while a peer catches up. Older payloads are then evicted from memory.
MEMORY_BYTES_MAX = 256 * 1024 * 1024
# Reading an entry from disk blocks the loop for about 10 µs.
LOAD_BATCH_MAX = 2048
# Freeing this many entries takes about 2 ms. There may be millions after a peer has caught up.
DROP_BATCH_MAX = 8192
_HEADER_BYTES_MAX = 4096
_MEMBERS = bytes([EntryKind.MEMBERS])
_SUFFIX = ".wal"
_TEMP_NAME = "next.tmp"
# Zeroes are written up to the next multiple of this size. At 10 KiB per sync, only one sync in 25 involves the file
# system's journal. A larger value would make that sync slower.
_ZERO_AHEAD_BYTES = 256 * 1024
_ZEROES = bytes(_ZERO_AHEAD_BYTES)


class _Segment(NamedTuple):
    start_position: int
    path: str


class _UnloadedPayload(Struct, gc=False):
    """A placeholder for an evicted DATA payload, which exposes only its length and its kind byte."""

    size_bytes: int

    def __len__(self) -> int:
        return self.size_bytes

    def __getitem__(self, offset: int) -> int:
        assert offset == 0, "use `Wal.load_payloads` to read an unloaded payload"
        return EntryKind.DATA


class _Batch(Struct):
    """The data for one sync. The loop must not touch it while the sync runs in a thread."""

    buffers: list[bytes]
    end_position: int
    obsolete: list[str]  # paths to remove once the batch is durable
    header: SegmentHeader | None = None  # set if the batch starts a new segment
    segment: _Segment | None = None  # the new segment
    file: File | None = None  # the target file; for a new segment, opened during the sync
    offset: int = 0
    end_offset: int = 0
    zeroed_until: int = 0


class Wal:
    """One node's write-ahead log. Use `Wal.open` to create an instance."""

    def __init__(self, files: Files, directory: str, node_id: str, segment_bytes: int, first_bytes: int) -> None:
        self._files = files
        self._directory = directory
        self._segment_bytes_max = segment_bytes
        self._first_segment_bytes = first_bytes
        self._segment_bytes = 0  # the size of the last segment
        self._seed = checksum_seed(node_id)
        self.node_id = node_id
        self.term = 0
        self.voted_for: str | None = None
        self.entries: list[tuple[bytes, int, int]] = []  # (payload, index, term); contiguous, never rebound
        self.member_entries: list[tuple[bytes, int, int]] = []  # the subset of kind MEMBERS
        self._positions: list[int] = []  # the position of each entry's record
        self._loaded_from = 0  # DATA payloads below this index have been evicted from memory
        self.size_bytes = 0
        self.position = 0
        self.term_position = 0  # end of the last TERM record
        self.synced_position = 0
        self.durable_index = 0
        self.failed: OSError | None = None
        self.damage = ""  # describes file damage that `rewrite` can repair from memory
        self._buffer: list[bytes] = []
        self._batch_start = 0  # start position of the buffer
        self._batch: _Batch | None = None
        self._syncing_index = 0  # the value of `durable_index` after the current sync
        # The term, vote, last index and last term as of the start of the buffer.
        self._state_at_batch_start: tuple[int, str | None, int, int] = (0, None, 0, 0)
        self._segments: list[_Segment] = []  # oldest first; the last one is written to
        self._in_thread: Callable[[Callable[[], None]], None] = lambda work: work()
        self._obsolete_paths: list[str] = []  # paths to remove once the KEEP record in the buffer is durable
        self._is_removing = False  # a thread is removing segments
        self._file: File | None = None  # None once closed
        self._end_offset = 0
        self._body_start = 0  # the offset of the first record in the last segment
        self._zeroed_until = 0

    # --- reading ------------------------------------------------------------------------------------------------------

    @property
    def first_index(self) -> int:
        """The index of the oldest entry in memory; 0 if there are no entries."""
        return self.entries[0][1] if self.entries else 0

    @property
    def last_index(self) -> int:
        return self.entries[-1][1] if self.entries else 0

    @property
    def last_term(self) -> int:
        return self.entries[-1][2] if self.entries else 0

    @property
    def cost_bytes(self) -> int:
        """The size of the payloads, plus `ENTRY_OVERHEAD_BYTES` for each entry."""
        return self.size_bytes + ENTRY_OVERHEAD_BYTES * len(self.entries)

    @property
    def is_slow_to_open(self) -> bool:
        """Whether `shrink` would save the next `open` more time than it takes."""
        records_bytes = self.position - self._segments[0].start_position
        is_large = records_bytes > _QUICK_RECORDS_BYTES or self._segment_bytes > self._first_segment_bytes
        return is_large and self._end_offset > self._body_start

    def term_at(self, index: int) -> int | None:
        """Return the term of an entry, or None if the entry is not in memory."""
        if not self.entries or not 0 <= (offset := index - self.entries[0][1]) < len(self.entries):
            return None
        return self.entries[offset][2]

    def bytes_from(self, index: int) -> int:
        """Return the on-disk size of the log from `index`, or from the first entry if `index` was compacted."""
        offset = max(index - self.first_index, 0)
        return self.position - self._positions[offset] if offset < len(self._positions) else 0

    def loadable_prefix(self, entries: list[tuple[bytes, int, int]]) -> list[tuple[bytes, int, int]]:
        """Return the prefix of `entries` that `load_payloads` can read in one loop iteration."""
        is_long = len(entries) > LOAD_BATCH_MAX and entries[0][1] < self._loaded_from
        return entries[:LOAD_BATCH_MAX] if is_long else entries

    def load_payloads(self, entries: list[tuple[bytes, int, int]]) -> list[tuple[bytes, int, int]]:
        """Return a contiguous run of entries with any evicted payloads read back from disk. Raises OSError."""
        if not entries or entries[0][1] >= self._loaded_from:
            return entries
        unloaded = entries[: self._loaded_from - entries[0][1]]
        positions = self._positions
        first = self.first_index
        starts = [start for start, _ in self._segments]
        loaded = []
        for next_segment, group in groupby(unloaded, lambda entry: bisect_right(starts, positions[entry[1] - first])):
            start, path = self._segments[next_segment - 1]
            with closing(self._files.open(path)) as file:
                try:
                    base_offset = decode_segment_header(file.read_at(0, _HEADER_BYTES_MAX))[1] - start
                except SegmentDamaged as error:
                    raise OSError(errno.EIO, f"{path} is damaged: {error.reason}") from error
                for placeholder, index, term in group:
                    if placeholder[0] != EntryKind.DATA:
                        loaded.append((placeholder, index, term))
                        continue
                    position = positions[index - first]
                    record = file.read_at(position + base_offset, RECORD_HEADER_BYTES + len(placeholder))
                    payload = decode_payload(self._seed, record, position)
                    if payload is None:
                        raise OSError(errno.EIO, f"{path} is damaged: entry {index} fails its checksum")
                    loaded.append((payload, index, term))
        return loaded + entries[len(loaded) :]

    def unload_before(self, index: int) -> None:
        """Evict the DATA payloads of synced entries below `index`, except in the last `MEMORY_BYTES_MAX` of the log.

        Use `load_payloads` to read them afterwards. The cost is linear in the number of evicted entries.
        """
        entries = self.entries
        positions = self._positions
        first = self.first_index
        offset = max(self._loaded_from - first, 0)
        stop = min(index, self.durable_index) - first
        while offset < stop and positions[offset] < positions[-1] - MEMORY_BYTES_MAX:
            payload, entry_index, term = entries[offset]
            if payload[0] == EntryKind.DATA:
                entries[offset] = (cast(bytes, _UnloadedPayload(len(payload))), entry_index, term)
            offset += 1
            self._loaded_from = first + offset

    # --- changes: visible immediately, durable after a sync -----------------------------------------------------------

    def append(self, payload: bytes, index: int, term: int) -> None:
        """Add the next entry. An empty log may start at any index."""
        entries = self.entries
        assert index == entries[-1][1] + 1 if entries else index > 0, (index, self.last_index)
        self._positions.append(self.position)
        entries.append((payload, index, term))
        if payload[:1] == _MEMBERS:
            self.member_entries.append(entries[-1])
        self.size_bytes += len(payload)
        self._write(RecordKind.ENTRY, index, term, payload)

    def truncate_from(self, index: int) -> None:
        if not self.entries or index > self.last_index:
            return
        keep_count = max(index - self.first_index, 0)
        self._truncate(keep_count)
        # Record index 0 if no entry remains. Otherwise, reopening the log would bring back compacted entries that are
        # still in the segments.
        self._write(RecordKind.TRUNCATE, index if keep_count else 0, 0, b"")

    def set_term(self, term: int, voted_for: str | None) -> None:
        if (term, voted_for) == (self.term, self.voted_for):
            return
        self.term = term
        self.voted_for = voted_for
        self._write(RecordKind.TERM, int(voted_for is not None), term, (voted_for or "").encode())
        self.term_position = self.position

    def reset(self, index: int, term: int) -> None:
        """Replace all entries with a no-op at `(index, term)`, the last entry that a snapshot covers.

        Advance the stored term if necessary, because a node's term is never below that of its entries.
        """
        if term > self.term:
            self.set_term(term, None)
        self._truncate(0)
        self._positions.append(self.position)
        self.entries.append((RESET_PAYLOAD, index, term))
        self.size_bytes = len(RESET_PAYLOAD)
        self._write(RecordKind.RESET, index, term, b"")

    def drop_before(self, index: int, keep_bytes: int) -> bool:
        """Drop entries below `index`, oldest first, keeping the last entry and at least `keep_bytes` of `cost_bytes`.

        The next sync removes obsolete segments. Return True if the call stopped at `DROP_BATCH_MAX` entries and should
        be repeated.
        """
        entries = self.entries
        if not entries:
            return False
        limit = min(min(index, self.last_index) - entries[0][1], DROP_BATCH_MAX)
        count = 0
        excess_bytes = self.cost_bytes - keep_bytes
        while count < limit and (payload_bytes := len(entries[count][0])) + ENTRY_OVERHEAD_BYTES <= excess_bytes:
            excess_bytes -= payload_bytes + ENTRY_OVERHEAD_BYTES
            self.size_bytes -= payload_bytes
            count += 1
        del entries[:count], self._positions[:count]
        self.member_entries = [entry for entry in self.member_entries if entry[1] >= entries[0][1]]
        segments = self._segments
        first_position = self._positions[0]
        obsolete_count = 0
        while obsolete_count + 1 < len(segments) and segments[obsolete_count + 1].start_position <= first_position:
            obsolete_count += 1
        if obsolete_count:
            self._obsolete_paths += [segment.path for segment in segments[:obsolete_count]]
            del segments[:obsolete_count]
            self._write(RecordKind.KEEP, segments[0].start_position, 0, b"")
        return count == DROP_BATCH_MAX

    def _truncate(self, keep_count: int) -> None:
        self.size_bytes -= sum(len(entry[0]) for entry in self.entries[keep_count:])
        del self.entries[keep_count:], self._positions[keep_count:]
        last = self.last_index
        self.member_entries = [entry for entry in self.member_entries if entry[1] <= last]
        self._loaded_from = min(self._loaded_from, last + 1)
        self.durable_index = min(self.durable_index, last)
        self._syncing_index = min(self._syncing_index, last)

    def _write(self, kind: int, index: int, term: int, payload: bytes) -> None:
        position = self.position
        self.position = position + RECORD_HEADER_BYTES + len(payload)
        if self.failed is not None:
            return  # the record will never be written, so do not let the buffer grow
        buffer = self._buffer
        buffer.append(encode_record_header(self._seed, kind, position, self._batch_start, index, term, payload))
        if payload:
            buffer.append(payload)

    # --- sync ---------------------------------------------------------------------------------------------------------

    @property
    def is_sync_costly(self) -> bool:
        """Whether the next sync must wait for the file system's journal.

        That happens if it starts a segment or extends the zeroed region, or while old segments are being removed.
        """
        return self._is_removing or self._end_offset + self.position - self._batch_start > self._zeroed_until

    def sync(self, *, in_new_segment: bool = False) -> None:
        """Block until all changes are durable. Raises OSError, and keeps raising it after a failure.

        With `in_new_segment`, the changes are written atomically.
        """
        work = self.start_sync(in_new_segment)
        if work is not None:
            work()
            self.finish_sync()

    def start_sync(self, in_new_segment: bool = False) -> Callable[[], None] | None:
        """Return a function that makes all buffered changes durable, or None if there are none.

        Call the function once, from any thread. If it does not raise OSError, call `finish_sync` on the loop. The log
        may be modified in the meantime, but no other sync may start.
        """
        if self.failed is not None:
            raise OSError(self.failed.errno, f"the write-ahead log has already failed: {self.failed.strerror}")
        assert self._batch is None, "a sync is already in progress"
        if not self._buffer:
            return None
        assert self._file is not None, "the log is closed"
        batch = _Batch(self._buffer, self.position, self._obsolete_paths)
        self._buffer = []
        self._obsolete_paths = []
        batch_bytes = self.position - self._batch_start
        end_offset = self._end_offset + batch_bytes
        if (in_new_segment or end_offset > self._segment_bytes) and self._end_offset > self._body_start:
            batch.header = self._header(batch_bytes)
            batch.segment = self._segment_at(self._batch_start)
        else:
            batch.file, batch.offset, batch.end_offset = self._file, self._end_offset, end_offset
            batch.zeroed_until = max(self._zeroed_until, _zeroes_until(end_offset, self._segment_bytes))
            if batch.zeroed_until > max(self._zeroed_until, end_offset):
                batch.buffers.append(_ZEROES[: batch.zeroed_until - end_offset])
        self._batch = batch
        self._batch_start = self.position
        self._syncing_index = self.last_index
        self._state_at_batch_start = (self.term, self.voted_for, self.last_index, self.last_term)
        return lambda: self._make_durable(batch)

    def finish_sync(self) -> None:
        """Record that the batch is durable. Call it on the loop, after the function from `start_sync` has returned."""
        batch, self._batch = self._batch, None
        assert batch is not None, "finish_sync() was called with no sync in progress"
        assert self.failed is None, "finish_sync() must not be called after a failed sync"
        if batch.segment is not None:
            self._switch_segment(batch)
        self._end_offset, self._zeroed_until = batch.end_offset, batch.zeroed_until
        self.synced_position = batch.end_position
        self.durable_index = self._syncing_index
        if batch.obsolete:
            self._is_removing = True
            self._in_thread(lambda: self._remove(batch.obsolete))

    def _remove(self, paths: list[str]) -> None:
        """Remove obsolete segments. Any that remain after an error are removed when the log is reopened."""
        try:
            for path in filter(self._files.exists, paths):
                self._files.remove(path)
        except OSError as error:
            self.failed = error
            raise
        finally:
            self._is_removing = False

    def close(self) -> None:
        """Sync, append a MARK record, and close the file. No sync may be in progress. Raises OSError."""
        if self._file is None:
            return
        assert self._batch is None or self.failed is not None, "cannot close the log during a sync"
        try:
            if self.failed is None:
                self.sync()
                self._write(RecordKind.MARK, 0, 0, b"")
                self.sync()
        finally:
            self._file.close()
            self._file = None

    def shrink(self, index: int) -> None:
        """Rewrite the log from entry `index`, before closing it. No sync may be in progress. Raises OSError."""
        self._in_thread = lambda work: work()  # the directory is about to be unlocked
        while self.drop_before(index, 0):
            pass
        self.rewrite()

    def release(self) -> None:
        """Close the files without writing anything. Does nothing after `close`."""
        if self._file is not None:
            self._file.close()
            self._file = None

    def _make_durable(self, batch: _Batch) -> None:
        """Write and sync a batch. Runs in a thread or on the loop."""
        try:
            if batch.segment is not None:
                self._create_segment(batch)
            else:
                assert batch.file is not None
                batch.file.write_at(batch.offset, batch.buffers)
                batch.file.sync()
        except OSError as error:
            self.failed = error
            raise

    def _create_segment(self, batch: _Batch) -> None:
        """Write and sync a new segment that contains the batch, then rename it into place."""
        assert batch.header is not None
        assert batch.segment is not None
        header_bytes = encode_segment_header(batch.header)
        batch.offset = len(header_bytes)
        batch.end_offset = batch.offset + batch.header.first_batch_bytes
        batch.zeroed_until = max(batch.end_offset, _zeroes_until(batch.end_offset, batch.header.allocated_bytes))
        temp_path = f"{self._directory}/{_TEMP_NAME}"
        file = self._files.open(temp_path, create=True)
        try:
            file.allocate(max(batch.header.allocated_bytes, batch.end_offset))
            file.write_at(0, [header_bytes, *batch.buffers, _ZEROES[: batch.zeroed_until - batch.end_offset]])
            file.sync()
            self._files.rename(temp_path, batch.segment.path)
            self._files.sync_dir(self._directory)
            if self._file is not None:
                # Mark the old segment as continued, so that the loss of the new one is detectable. Not worth a sync.
                start = batch.segment.start_position
                mark = encode_record_header(self._seed, RecordKind.MARK, start, start, CONTINUED, 0, b"")
                self._file.write_at(self._end_offset, [mark])
        except BaseException:
            file.close()
            raise
        batch.file = file

    def _segment_at(self, position: int) -> _Segment:
        return _Segment(position, f"{self._directory}/{position:020d}{_SUFFIX}")

    def _header(self, batch_bytes: int) -> SegmentHeader:
        """Return the header for a new segment that starts with the buffered records."""
        term, voted_for, last_index, last_term = self._state_at_batch_start
        kept_position = self._segments[0].start_position if self._segments else self._batch_start
        start = self._batch_start
        grown_bytes = min(_SEGMENT_GROWTH * self._segment_bytes, self._segment_bytes_max)
        size = grown_bytes if self._segments else self._first_segment_bytes
        return SegmentHeader(
            self.node_id, start, kept_position, term, voted_for, last_index, last_term, batch_bytes, size
        )

    def check_no_gap(self, applied_index: int) -> None:
        """Raise `StartupError(state_damaged)` if there is a gap between the state's `applied_index` and the log."""
        if self.first_index > max(1, applied_index):
            raise StartupError(
                f"the state ends at entry {applied_index}, but the log in {self._directory} starts at "
                f"{self.first_index}: the entries in between are missing. If the state was moved, put it back",
                code="state_damaged",
            )

    # --- damage -------------------------------------------------------------------------------------------------------

    def start_verification(self) -> Callable[[Callable[[], object]], str]:
        """Return a function `verify(pause)` that rereads the synced records from disk.

        It returns a description of the first damage found, or "". It calls `pause` frequently, and raises OSError if a
        system resource is exhausted.
        """
        ends = [*(segment.start_position for segment in self._segments[1:]), self.synced_position]
        segments = list(zip(self._segments, ends, strict=True))

        def verify(pause: Callable[[], object]) -> str:
            for segment, end_position in segments:
                try:
                    data = self._files.read_uncached(segment.path)
                    header, body_start = decode_segment_header(data)
                    if len(data) < header.allocated_bytes:
                        raise SegmentDamaged(len(data), "the file is truncated")
                    read_records(data, body_start, header, end_position, pause=pause)
                except (OSError, SegmentDamaged) as error:
                    if exhausted_resource(error):
                        raise
                    if segment in self._segments:  # otherwise it has been compacted in the meantime
                        return f"{segment.path} is damaged: {error}"
            return ""

        return verify

    def rewrite(self) -> None:
        """Atomically replace all segments with one that is written from memory. Raises OSError.

        Evicted entries are dropped, because the state contains them. No sync may be in progress.
        """
        self.sync()
        entries = self.entries[max(self._loaded_from - self.first_index, 0) :]
        self._obsolete_paths = [segment.path for segment in self._segments]
        self._segments = []
        self.truncate_from(0)
        for entry in entries:
            self.append(*entry)
        self.sync(in_new_segment=True)
        self.damage = ""

    # --- opening ------------------------------------------------------------------------------------------------------

    @classmethod
    def open(
        cls,
        files: Files,
        directory: str,
        *,
        node_id: str,
        segment_bytes: int = SEGMENT_BYTES,
        starts_small: bool = False,
        log: Callable[[str], None] | None = None,
        in_thread: Callable[[Callable[[], None]], None] | None = None,
        applied_index: int = 0,
        read_only: bool = False,
    ) -> Wal:
        """Open the log in `directory`, creating it if necessary.

        - `node_id`: stored in a new log. An existing log keeps its own.
        - `starts_small`: start a new or rewritten log with `SMALL_SEGMENT_BYTES`, and grow it to `segment_bytes`.
        - `log`: receives a message if a torn tail is truncated.
        - `in_thread`: runs the removal of old segments, which would otherwise block the loop for milliseconds.
        - `applied_index`: payloads below this index may be evicted. If a payload up to this index is damaged, the log
          starts at that entry, and `damage` is set.
        - `read_only`: do not modify any file or keep it open.

        Raises `StartupError` (`wal_damaged`, `data_format_newer`), or OSError if the disk is full or fails.
        """
        if not read_only:
            files.make_dirs(directory)
            files.sync_dir(directory.rpartition("/")[0] or ".")
        first_bytes = min(SMALL_SEGMENT_BYTES, segment_bytes) if starts_small else segment_bytes
        segments = []
        for name in files.list_dir(directory):
            if name == _TEMP_NAME and not read_only:
                files.remove(f"{directory}/{name}")
            elif name.endswith(_SUFFIX) and (stem := name[: -len(_SUFFIX)]).isdecimal():
                segments.append(_Segment(int(stem), f"{directory}/{name}"))
        if segments:
            segments.sort()
            newest = _read_segment(files, segments[-1], None, applied_index)
            # A node's initial log is small and empty, and is recreated here at full size.
            is_unused = not (newest.tail.position or newest.tail.torn_bytes) and newest.size_bytes > newest.body_start
            allocated_bytes = _allocated_bytes(newest)
            if newest.size_bytes < allocated_bytes and not is_unused:
                reason = f"the file ends here, but {allocated_bytes} bytes were allocated"
                raise _damage_error(segments[-1].path, newest.size_bytes, reason)
            if is_unused and newest.size_bytes < first_bytes and not read_only:
                segments = []
                node_id = newest.header.node_id
        if segments:
            wal = cls(files, directory, newest.header.node_id, segment_bytes, first_bytes)
            try:
                wal._load(segments, newest, applied_index)
                if not read_only:
                    wal._prepare_for_writing(segments, newest, log)
            except BaseException:
                wal.release()
                raise
        else:
            wal = cls(files, directory, node_id, segment_bytes, first_bytes)
            if not read_only:
                wal._create()
        if in_thread is not None:
            wal._in_thread = in_thread
        return wal

    def _create(self) -> None:
        batch = _Batch([], 0, [])
        batch.header, batch.segment = self._header(0), self._segment_at(0)
        self._create_segment(batch)
        self._switch_segment(batch)

    def _switch_segment(self, batch: _Batch) -> None:
        assert batch.header is not None
        assert batch.segment is not None
        self._segment_bytes = batch.header.allocated_bytes
        if self._file is not None:
            self._file.close()
        self._file = batch.file
        self._segments.append(batch.segment)
        self._body_start = batch.offset
        self._end_offset, self._zeroed_until = batch.end_offset, batch.zeroed_until

    def _load(self, segments: list[_Segment], newest: _LoadedSegment, applied_index: int) -> None:
        kept_position = newest.header.kept_position
        for record in newest.records:
            if record.kind == RecordKind.KEEP:
                kept_position = record.index
            elif record.kind == RecordKind.MARK and record.index == CONTINUED:
                raise _open_error(self._segment_at(record.position).path, "is missing")
        # Ignore older segments: a crash interrupted their removal.
        self._segments = [segment for segment in segments if segment.start_position >= kept_position]
        if not self._segments or self._segments[0].start_position != kept_position:
            raise _open_error(self._segment_at(kept_position).path, "is missing")
        for segment, next_segment in zip(self._segments, self._segments[1:], strict=False):
            self._replay(segment, _read_segment(self._files, segment, next_segment.start_position, applied_index))
            self.durable_index = self.last_index
            self.unload_before(applied_index)
        self._replay(self._segments[-1], newest)

    def _prepare_for_writing(
        self, segments: list[_Segment], newest: _LoadedSegment, log: Callable[[str], None] | None
    ) -> None:
        tail = newest.tail
        self.position = self.synced_position = self._batch_start = tail.position
        self.durable_index = self.last_index
        self._state_at_batch_start = (self.term, self.voted_for, self.last_index, self.last_term)
        self._body_start, self._end_offset, self._zeroed_until = newest.body_start, tail.offset_bytes, tail.offset_bytes
        self._segment_bytes = min(_allocated_bytes(newest), self._segment_bytes_max)
        self._file = self._files.open(self._segments[-1].path)
        self._repair_tail(self._file, tail, log)
        self._files.sync_dir(self._directory)
        for segment in segments[: -len(self._segments)]:
            self._files.remove(segment.path)

    def _repair_tail(self, file: File, tail: Tail, log: Callable[[str], None] | None) -> None:
        """Erase any torn tail, and ensure that everything read from the last segment is durable.

        If the previous process crashed or its sync failed, the last batch may exist only in the page cache, even in
        pages marked as clean. That batch is therefore rewritten.
        """
        if tail.torn_bytes:
            if log is not None:
                log(
                    f"{self._segments[-1].path}: truncated at offset {tail.offset_bytes}: {tail.torn_bytes} bytes of "
                    "a batch were not synced when the node stopped"
                )
            file.write_at(tail.offset_bytes, [bytes(tail.torn_bytes)])  # so that no part is mistaken for a record
        if file.size() < self._segment_bytes:
            file.allocate(self._segment_bytes)
        if batch_bytes := tail.position - tail.batch_start:
            offset = tail.offset_bytes - batch_bytes
            file.write_at(offset, [file.read_at(offset, batch_bytes)])
        file.sync()

    def _replay(self, segment: _Segment, loaded: _LoadedSegment) -> None:
        header = loaded.header
        if segment is self._segments[0]:
            self.term, self.voted_for = header.term, header.voted_for
        expected = (self.node_id, self.term, self.voted_for)
        if expected != (header.node_id, header.term, header.voted_for) or (
            self.entries and (self.last_index, self.last_term) != (header.last_index, header.last_term)
        ):
            raise _damage_error(segment.path, 0, "the segment is not contiguous with the previous one")
        for record in loaded.records:
            if not self._replay_record(record):
                offset = loaded.body_start + record.position - segment.start_position
                raise _damage_error(segment.path, offset, "the record is out of sequence")
            if record.damage:  # the first entry of a log is never applied or sent, so its payload is not needed
                self.damage = f"{segment.path} is damaged: {record.damage}"
                self._truncate(0)
                self._replay_record(record)

    def _replay_record(self, record: Record) -> bool:
        """Apply a record to the in-memory log. Return False if it is out of sequence."""
        kind = record.kind
        index = record.index
        term = record.term
        payload = record.payload
        if kind == RecordKind.ENTRY:
            if index != self.last_index + 1 if self.entries else index < 1:
                return False
            self.entries.append((payload, index, term))
            if payload[:1] == _MEMBERS:
                self.member_entries.append(self.entries[-1])
            self._positions.append(record.position)
            self.size_bytes += len(payload)
        elif kind == RecordKind.TERM:
            self.term, self.voted_for = term, payload.decode() if index else None
        elif kind == RecordKind.TRUNCATE:
            if index <= self.last_index:
                self._truncate(max(index - self.first_index, 0))
        elif kind == RecordKind.RESET:
            self._truncate(0)
            self.entries.append((RESET_PAYLOAD, index, term))
            self._positions.append(record.position)
            self.size_bytes = len(RESET_PAYLOAD)
        return True


class _LoadedSegment(NamedTuple):
    header: SegmentHeader
    body_start: int
    records: list[Record]
    tail: Tail
    size_bytes: int


def _zeroes_until(end_offset: int, segment_bytes: int) -> int:
    """Return the offset up to which a segment must be zero-filled once its records reach `end_offset`."""
    return min(-(-end_offset // _ZERO_AHEAD_BYTES) * _ZERO_AHEAD_BYTES, segment_bytes)


def _allocated_bytes(segment: _LoadedSegment) -> int:
    """Return the size that a segment's file must have.

    Version 2.0.0 did not record it. After a rollback, 3.2.0 extends the newest segment without updating its header.
    Otherwise, only a segment's first batch or its final mark can end beyond the recorded size.
    """
    recorded_bytes = segment.header.allocated_bytes
    was_extended = (
        segment.tail.offset_bytes > recorded_bytes
        and segment.tail.batch_start > segment.header.start_position
        and segment.records[-1].kind != RecordKind.MARK
    )
    return _LEGACY_SEGMENT_BYTES if was_extended or not recorded_bytes else recorded_bytes


def _read_segment(files: Files, segment: _Segment, end_position: int | None, applied_index: int) -> _LoadedSegment:
    path = segment.path
    try:
        data = files.read(path)
    except OSError as error:
        if exhausted_resource(error):
            raise
        raise _open_error(
            path, f"cannot be read ({error}). Restart the node; the following applies only if the error persists"
        ) from error
    try:
        header, body_start = decode_segment_header(data)
        if header.start_position != segment.start_position:
            raise SegmentDamaged(
                0, f"the segment starts at position {header.start_position}, which does not match its name"
            )
        records, tail = read_records(data, body_start, header, end_position, applied_index)
    except SegmentDamaged as error:
        raise _damage_error(path, error.offset_bytes, error.reason) from error
    except NewerFormat as error:
        raise StartupError(
            f"{path} was written in format version {error.version}, but this kvstore only supports versions up to "
            f"{FORMAT_VERSION}. Use a newer kvstore with this data directory.",
            code="data_format_newer",
        ) from error
    return _LoadedSegment(header, body_start, records, tail, len(data))


def _damage_error(path: str, offset_bytes: int, reason: str) -> StartupError:
    return _open_error(path, f"is damaged at offset {offset_bytes}: {reason}")


def _open_error(segment_path: str, problem: str) -> StartupError:
    advice = damage_advice(segment_path.rsplit("/", 2)[0])
    message = f"{segment_path} {problem}. Cannot open the log, because acknowledged writes may be missing. {advice}"
    return StartupError(message, code="wal_damaged")
