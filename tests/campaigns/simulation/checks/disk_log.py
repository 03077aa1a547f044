"""Reads the durable part of a node's log from a fake disk.

`DurableLog` follows one node's write-ahead log across crashes, reading lazily and incrementally. It decodes records
(`raft/log/record_format.py`) and verifies checksums itself instead of trusting the node's `durable_index` or
`synced_position`.

Only files with a durable directory entry are read, and only the bytes that `FaultyFiles` keeps in the worst case.
"""

from __future__ import annotations

import struct
from collections.abc import Callable

from google_crc32c import extend as crc32c

from kvstore.raft.log.record_format import (
    CONTINUED,
    RECORD_HEADER_BYTES,
    RESET_PAYLOAD,
    RecordKind,
    checksum_seed,
    decode_segment_header,
)
from kvstore.raft.model.fsm import EntryKind
from kvstore.raft.model.members import Configuration
from tests.campaigns.simulation.checks.ledger import InvariantViolation
from tests.support.fakes.files import FaultyFiles

_SUFFIX = ".wal"
# Enough for a few batches. A longer record is read whole.
_CHUNK_BYTES = 8192
# The record header of `raft/log/record_format.py`: magic, kind, payload length, offset within the batch, index, term,
# payload checksum, and a checksum of those fields and the record's position.
_HEADER = struct.Struct("<2sBxIIQQII")
_POSITION = struct.Struct("<Q")
_MAGIC = b"\xd7\x1e"
_CHECKSUMMED_BYTES = RECORD_HEADER_BYTES - 4
assert _HEADER.size == RECORD_HEADER_BYTES

# Called with (index, term, payload) of each entry found on the disk.
EntryCallback = Callable[[int, int, bytes], None]


class DurableLog:
    """The durable log of one node: its entries (`first`, `terms`), and its recorded vote (`term`, `voted_for`)."""

    __slots__ = (
        "_configurations",
        "_known_synced_position",
        "_offset",
        "_on_entry",
        "_path",
        "_position",
        "_pre_loss_snapshots",
        "_seed",
        "_trailing_entries_start",
        "directory",
        "files",
        "first",
        "is_frozen",
        "name",
        "node_id",
        "removals_in_memory",
        "removals_on_disk",
        "required_entry",
        "term",
        "terms",
        "voted_for",
    )

    def __init__(self, files: FaultyFiles, directory: str, name: str, node_id: str, on_entry: EntryCallback) -> None:
        self.files = files
        self.directory = directory
        self.name = name
        self.node_id = node_id
        # (index, term) of the last durable entry when the previous process exited. It must survive any crash.
        self.required_entry: tuple[int, int] | None = None
        # Truncations and resets seen on disk and in memory. While the disk lags, the next sync may remove entries.
        self.removals_on_disk = self.removals_in_memory = 0
        # True while no process is using the disk.
        self.is_frozen = False
        self._pre_loss_snapshots: list[tuple[int, list[int]]] = []  # `first` and `terms` before each injected loss
        self._on_entry = on_entry
        self._seed = checksum_seed(node_id)
        self._reset()

    def _reset(self) -> None:
        self.first = 0
        self.terms: list[int] = []
        self._configurations: dict[int, bytes] = {}
        self.term = 0
        self.voted_for: str | None = None
        self._path = ""
        self._position = self._offset = self._known_synced_position = 0
        self._trailing_entries_start = 0  # the position after the last record that is not an entry

    @property
    def last(self) -> int:
        return self.first + len(self.terms) - 1 if self.terms else 0

    def term_at(self, index: int) -> int | None:
        offset = index - self.first
        return self.terms[offset] if 0 <= offset < len(self.terms) else None

    def holds(self, index: int, term: int) -> bool:
        """Return whether an entry is durable. Compacted entries are, because the flushed state includes them."""
        if self._is_current(index) and (index < self.first or self.term_at(index) == term):
            return True
        self.refresh()
        return bool(self.terms) and (index < self.first or self.term_at(index) == term)

    def durable_term_at(self, index: int) -> int | None:
        """Return the durable term at `index`: None if the disk has no such entry, or 0 if it has been compacted."""
        if not self._is_current(index):
            self.refresh()
        if not self.terms or index > self.last:
            return None
        return 0 if index < self.first else self.term_at(index)

    def configurations_after(self, index: int) -> list[Configuration]:
        """Return the configurations after `index`. The node would use them even if they are uncommitted."""
        self.refresh()
        return [
            Configuration.decode(members)
            for entry_index, members in self._configurations.items()
            if entry_index > index
        ]

    def is_in_last_batch(self, path: str, offset_bytes: int) -> bool:
        """Return whether an offset is in the log's last batch.

        Nothing on disk proves that this batch was synced, so damage to it is indistinguishable from a torn write.
        """
        return (
            path == self._path
            and self._offset - (self._position - self._known_synced_position) <= offset_bytes < self._offset
        )

    def trailing_entries_range(self) -> tuple[str, range]:
        """Return the last segment's path and the byte range of the trailing entries in its last batch.

        Damage in this range destroys only entries, never a term, a vote or another record. The range is empty if part
        of a later batch follows, because a record header in it would prove that the entries were synced.
        """
        if self.files.read(self._path)[self._offset :].strip(b"\0"):
            return self._path, range(self._offset, self._offset)
        size_bytes = self._position - max(self._known_synced_position, self._trailing_entries_start)
        return self._path, range(self._offset - size_bytes, self._offset)

    def locate(self, position: int) -> tuple[str, int] | None:
        """Return (segment path, offset) for a log position, or None if it is not known to be synced."""
        self.refresh()
        if position >= self._known_synced_position:
            return None
        name = f"{self.directory}/{position:020d}{_SUFFIX}"
        path = max(path for path in self.files.durable_paths(self.directory + "/") if path <= name)
        header, body_start = decode_segment_header(self.files.durable_read(path, 0, _CHUNK_BYTES))
        return path, body_start + position - header.start_position

    def reload(self) -> None:
        """Reread a stopped node's disk from scratch, and require it to restart with every entry found."""
        self._reset()
        self.is_frozen = False
        self.refresh()
        self.is_frozen = True
        self.required_entry = (self.last, self.terms[-1]) if self.terms else None

    def record_loss(self) -> None:
        """Record that a fault removed the tail of the log while the node was down."""
        self._pre_loss_snapshots.append((self.first, self.terms))
        self.reload()

    def held_before_loss(self, index: int, term: int) -> bool:
        return any(
            index < first or terms[index - first : index - first + 1] == [term]
            for first, terms in self._pre_loss_snapshots
        )

    def _is_current(self, index: int) -> bool:
        return bool(self.terms) and index <= self.last and self.removals_on_disk == self.removals_in_memory

    def refresh(self) -> None:
        """Read the records that have become durable since the last call."""
        if self.is_frozen:
            return
        if not self._is_durable(self._path):
            self._reset()  # first read, or the current segment has been dropped
            segments = [path for path in self.files.durable_paths(self.directory + "/") if path.endswith(_SUFFIX)]
            if not segments:
                return
            self._open(segments[0])
        while self._read_segment():
            next_path = f"{self.directory}/{self._position:020d}{_SUFFIX}"
            if next_path == self._path or not self._is_durable(next_path):
                return
            self._open(next_path)

    def _is_durable(self, path: str) -> bool:
        return path in self.files._durable

    def _open(self, path: str) -> None:
        header, self._offset = decode_segment_header(self.files.durable_read(path, 0, _CHUNK_BYTES))
        assert header.node_id == self.node_id, f"{path} belongs to {header.node_id}, not {self.node_id}"
        if not self._path:
            self.term, self.voted_for = header.term, header.voted_for
        self._path, self._position = path, header.start_position
        self._known_synced_position = header.start_position + header.first_batch_bytes

    def _read_segment(self) -> bool:
        """Read all new records of the current segment. Return True at its end."""
        read_bytes = _CHUNK_BYTES
        while True:
            data = self.files.durable_read(self._path, self._offset, read_bytes)
            consumed, needed = self._read_records(data)
            if not needed or (consumed == 0 and len(data) < read_bytes):
                return True
            read_bytes = max(_CHUNK_BYTES, needed)

    def _read_records(self, data: bytes) -> tuple[int, int]:
        """Replay all complete records. Return the bytes consumed and the bytes needed next (0 at the log's end)."""
        offset = 0
        size = len(data)
        while True:
            payload_start = offset + RECORD_HEADER_BYTES
            if payload_start > size:
                return offset, RECORD_HEADER_BYTES
            magic, kind, payload_bytes, batch_offset, index, term, payload_checksum, checksum = _HEADER.unpack_from(
                data, offset
            )
            if magic != _MAGIC or (kind, index) == (RecordKind.MARK, CONTINUED):  # this mark occupies no position
                return offset, 0
            checksum_input = data[offset : offset + _CHECKSUMMED_BYTES] + _POSITION.pack(self._position)
            if crc32c(self._seed, checksum_input) != checksum:
                return offset, 0
            end = payload_start + payload_bytes
            if end > size:
                return offset, end - offset
            payload = data[payload_start:end]
            if crc32c(0, payload) != payload_checksum:
                return offset, 0
            self._replay(kind, index, term, payload)
            self._known_synced_position = max(self._known_synced_position, self._position - batch_offset)
            self._position += end - offset
            self._offset += end - offset
            if kind != RecordKind.ENTRY:
                self._trailing_entries_start = self._position
            offset = end

    def _replay(self, kind: int, index: int, term: int, payload: bytes) -> None:
        if kind == RecordKind.ENTRY:
            if not self.terms:
                self.first = index
            elif index != self.first + len(self.terms):
                message = f"the disk of {self.name} has entry {index} of term {term} after entry {self.last}"
                raise InvariantViolation(
                    "nothing durable is lost", f"{message}: this log cannot be read", self.last, index
                )
            self.terms.append(term)
            if payload[0] == EntryKind.MEMBERS:
                self._configurations[index] = payload[1:]
            if index > self.first or payload != RESET_PAYLOAD:  # a rewritten log may start with a placeholder
                self._on_entry(index, term, payload)
        elif kind == RecordKind.TERM:
            self.term, self.voted_for = term, payload.decode() if index else None
        elif kind == RecordKind.TRUNCATE:
            del self.terms[max(0, index - self.first) if index else 0 :]
            self._configurations = {
                entry_index: members for entry_index, members in self._configurations.items() if entry_index < index
            }
            self.removals_on_disk += 1
        elif kind == RecordKind.RESET:
            self.first = index
            self.terms = [term]
            self._configurations = {}
            self.removals_on_disk += 1
