"""The format of the write-ahead log on disk. Pure: it turns bytes into records, and touches no file.

The log is a series of **segments**, one file each. A segment is a header, then records, then zeroes up to its
allocated size.

**Positions.** The position of a byte is the number of record bytes before it since the log was created, in all
segments. Segment headers do not count. Positions only grow, except that opening a log may cut off an unsynced tail.

**Records.** A record is a 36-byte header and a payload. The header holds the payload's checksum. The header's own
checksum also covers the record's position and the log's node id. So no old or misplaced bytes, of this log or another,
can pass for a record.

**Batches.** Records are written and synced in batches. A batch is written only after all earlier batches are synced.
Each record says where its batch began. So **each record proves that everything before its batch was synced**.

**Damage, or a torn tail?** An unreadable record in any segment but the last is damage, because the whole segment was
synced. In the last segment, the records after the unreadable one decide:

- The batch of a later record began after the unreadable record. So the unreadable record was synced, and this is
  damage. The log must not be opened, unless only the payload is damaged, and the state already contains the entry.
- There is no such record. So the unreadable record belongs to the last batch, whose sync may not have ended before a
  power loss. The disk may then lack any sectors of the batch, so readable records in it prove nothing. The log is cut
  off at the unreadable record.

**Limits of this rule.**

- If the last batch is damaged after its sync, and nothing was written since, it looks like a torn tail and is cut
  off. So a clean close writes a MARK record, in a batch of its own. It proves that everything before it was synced.
- If everything from some point on reads as zeroes, it looks as if it had never been written.
- The disk must write whole sectors. Every log that writes into the sector of its last record relies on this.

A segment gets its name only after its header and first batch are synced. So the header proves that the first batch was
synced, and a later segment proves it for the whole segment before.

Whether the records make sense one after the other is checked by `wal.py`.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Callable
from enum import IntEnum
from typing import NamedTuple

import msgspec
from google_crc32c import extend as crc32c

FORMAT_VERSION = 1


class RecordKind(IntEnum):
    """Numbers on disk. They must never be changed or used again."""

    ENTRY = 1  # index, term, payload
    TERM = 2  # term; payload: the name voted for; index: 1 if there is a vote, 0 if not
    TRUNCATE = 3  # index: the entry there and all later ones are removed; 0 empties the log
    RESET = 4  # the log is now the single entry (RESET_PAYLOAD, index, term)
    KEEP = 5  # index: a position; all segments before it are no longer needed
    MARK = 6  # has no content; proves that everything before it was synced; written by a clean close


RESET_PAYLOAD = b"\x01"
CONTINUED = 1  # the index of a MARK that follows the last record of a segment, and proves that another segment exists
_ZEROES = bytes(64 * 1024)  # compared as a whole, which is a hundred times faster than byte by byte


class Record(msgspec.Struct, frozen=True, gc=False):
    position: int
    kind: int
    index: int
    term: int
    payload: bytes
    damage: str = ""  # if set, `payload` is a placeholder


class SegmentHeader(msgspec.Struct, array_like=True, frozen=True):
    """The state of the log when the segment began. With it, earlier segments can be removed without loss."""

    node_id: str
    start_position: int
    kept_position: int  # start of the oldest segment that is still needed
    term: int
    voted_for: str | None
    last_index: int
    last_term: int
    first_batch_bytes: int  # length of the records that were synced before the segment got its name
    allocated_bytes: int = 0  # the file is never shorter. Version 2.0.0 did not write this field, and ignores it


class Damaged(Exception):
    """Synced bytes have changed or are missing. `offset_bytes` is the place in the segment."""

    def __init__(self, offset_bytes: int, reason: str) -> None:
        super().__init__(reason)
        self.offset_bytes = offset_bytes
        self.reason = reason


class NewerFormat(Exception):
    """A segment has a format version that this program does not know."""

    def __init__(self, version: int) -> None:
        super().__init__(f"format version {version}")
        self.version = version


# --- records ----------------------------------------------------------------------------------------------------------

_MAGIC = b"\xd7\x1e"
_LIKELY = re.compile(rb"\xd7\x1e[\x01-\x06]\x00")  # the first bytes of a record of a known kind
# Magic, kind, unused, payload length, bytes since the batch began, index, term, payload checksum, position. The
# checksum covers the position, but the position is not stored.
_RECORD = struct.Struct("<2sBxIIQQIQ")
_STORED_BYTES = _RECORD.size - 8
_CHECKSUM = struct.Struct("<I")
RECORD_HEADER_BYTES = _STORED_BYTES + _CHECKSUM.size
_POSITION = struct.Struct("<Q")
_KINDS = frozenset(RecordKind)


def seed_of(node_id: str) -> int:
    """Return the value from which the checksums of this log's records start."""
    return int(crc32c(0, node_id.encode()))


def encode_record_header(
    seed: int, kind: int, position: int, batch_start: int, index: int, term: int, payload: bytes
) -> bytes:
    """Return the 36 bytes that stand before `payload`."""
    covered = _RECORD.pack(
        _MAGIC, kind, len(payload), position - batch_start, index, term, crc32c(0, payload), position
    )
    return covered[:_STORED_BYTES] + _CHECKSUM.pack(crc32c(seed, covered))


class _RecordHeader(msgspec.Struct, frozen=True, gc=False):
    kind: int
    payload_bytes: int
    batch_start: int
    index: int
    term: int
    payload_checksum: int


def _read_header(seed: int, data: bytes, offset: int, position: int) -> _RecordHeader | None:
    """Return the record header at `offset`. Return None if there is no intact one that belongs exactly there."""
    end = offset + RECORD_HEADER_BYTES
    if end > len(data) or not data.startswith(_MAGIC, offset):
        return None
    covered = data[offset : end - _CHECKSUM.size] + _POSITION.pack(position)
    if crc32c(seed, covered) != _CHECKSUM.unpack_from(data, end - _CHECKSUM.size)[0]:
        return None
    _, kind, payload_bytes, since_batch_start, index, term, payload_checksum, _ = _RECORD.unpack(covered)
    return _RecordHeader(kind, payload_bytes, position - since_batch_start, index, term, payload_checksum)


def payload_of(seed: int, record: bytes, position: int) -> bytes | None:
    """Return the payload of a whole record that was written at `position`. Return None if the record is damaged."""
    found, payload = _read_header(seed, record, 0, position), record[RECORD_HEADER_BYTES:]
    return payload if found is not None and crc32c(0, payload) == found.payload_checksum else None


class Tail(NamedTuple):
    """The place where a segment's readable records end."""

    offset_bytes: int
    position: int
    batch_start: int  # the position at which the last readable record's batch began
    torn_bytes: int  # length of the unsynced batch behind it that must be cut off; 0 after a clean end


def read_records(
    data: bytes,
    offset: int,
    header: SegmentHeader,
    end_position: int | None,
    applied_index: int = 0,
    pause: Callable[[], object] = lambda: None,
) -> tuple[list[Record], Tail]:
    """Return all records of a segment, and where they end. Raises `Damaged`.

    `data` holds the whole segment, and its records begin at `offset`. `end_position` is the position at which the next
    segment begins; None for the last segment. Entries up to `applied_index` may have a damaged payload
    (`Record.damage`). `pause` is called before each record.
    """
    seed = seed_of(header.node_id)
    to_position = header.start_position - offset
    synced_until = header.start_position + header.first_batch_bytes if end_position is None else end_position
    records: list[Record] = []
    position = batch_start = header.start_position
    while end_position is None or position < end_position:
        pause()
        offset, reason = position - to_position, ""
        found = _read_header(seed, data, offset, position)
        if found is None:
            reason = "no intact record header"
            break
        payload_start = offset + RECORD_HEADER_BYTES
        payload = data[payload_start : payload_start + found.payload_bytes]
        if len(payload) < found.payload_bytes or crc32c(0, payload) != found.payload_checksum:
            reason = f"the payload of record {found.index} in term {found.term} fails its checksum"
            is_redundant = found.kind == RecordKind.ENTRY and found.index <= applied_index
            if not is_redundant or not (position < synced_until or _find_proof(seed, data, offset, position)):
                break
            payload = RESET_PAYLOAD
        if found.kind not in _KINDS:
            raise Damaged(offset, f"unknown record kind {found.kind}")
        records.append(Record(position, found.kind, found.index, found.term, payload, reason))
        position += RECORD_HEADER_BYTES + found.payload_bytes
        batch_start = found.batch_start
    else:
        if position > synced_until:
            raise Damaged(position - to_position, "the segment is longer than the next one's header says")
        return records, Tail(position - to_position, position, batch_start, 0)
    offset = position - to_position
    used_bytes = _used_bytes(data)
    if position < synced_until:
        if used_bytes <= offset:
            reason = f"the records end here, {synced_until - position} bytes before the end of the synced part"
        raise Damaged(offset, reason)
    if used_bytes <= offset:
        return records, Tail(offset, position, batch_start, 0)
    if (proof := _find_proof(seed, data, offset, position)) is not None:
        raise Damaged(offset, f"{reason}, and the record at offset {proof} proves that it had been synced")
    return records, Tail(offset, position, batch_start, used_bytes - offset)


def _used_bytes(data: bytes) -> int:
    """Return the length of `data` without the zeroes at its end. A new segment has 64 MiB of them."""
    end = len(data)
    while end >= len(_ZEROES) and data[end - len(_ZEROES) : end] == _ZEROES:
        end -= len(_ZEROES)
    last = data[max(0, end - len(_ZEROES)) : end]
    return end - len(last) + len(last.rstrip(b"\0"))


def _find_proof(seed: int, data: bytes, offset: int, position: int) -> int | None:
    """Return the offset of a later record which proves that `position` was synced; None if there is none.

    Costs a search through the unreadable tail, and a checksum for each place that looks like a header.
    """
    to_position = position - offset
    for likely in _LIKELY.finditer(data, offset + 1):
        candidate = likely.start()
        found = _read_header(seed, data, candidate, candidate + to_position)
        if found is not None and found.batch_start > position:
            return candidate
    return None


# --- segment headers --------------------------------------------------------------------------------------------------

_SEGMENT_MAGIC = b"kvstore\x17"
# Magic, format version, header length; then the checksum of these and of the header. This part stays the same in all
# versions, so every version can tell a newer segment from a damaged one.
_PREAMBLE = struct.Struct("<8sII")
SEGMENT_PREAMBLE_BYTES = _PREAMBLE.size + _CHECKSUM.size


def encode_segment_header(header: SegmentHeader, version: int = FORMAT_VERSION) -> bytes:
    body = msgspec.msgpack.encode(header)
    preamble = _PREAMBLE.pack(_SEGMENT_MAGIC, version, len(body))
    return preamble + _CHECKSUM.pack(crc32c(crc32c(0, preamble), body)) + body


def decode_segment_header(data: bytes) -> tuple[SegmentHeader, int]:
    """Return the header, and the offset of the first record. Raises `Damaged` and `NewerFormat`."""
    if len(data) < SEGMENT_PREAMBLE_BYTES:
        raise Damaged(0, "the file is too short for a segment header")
    magic, version, body_bytes = _PREAMBLE.unpack_from(data)
    end = SEGMENT_PREAMBLE_BYTES + body_bytes
    body = data[SEGMENT_PREAMBLE_BYTES:end]
    checksum = crc32c(crc32c(0, data[: _PREAMBLE.size]), body)
    if magic != _SEGMENT_MAGIC or checksum != _CHECKSUM.unpack_from(data, _PREAMBLE.size)[0]:
        raise Damaged(0, "the segment header fails its checksum")
    if version > FORMAT_VERSION:
        raise NewerFormat(version)
    try:
        return msgspec.msgpack.decode(body, type=SegmentHeader), end
    except msgspec.MsgspecError as error:
        raise Damaged(0, f"the segment header is malformed ({error})") from error
