"""Encodes and decodes the on-disk format of the write-ahead log. Performs no I/O.

The log is a series of **segment** files. Each contains a header, then records, then zeroes up to its allocated size.

**Positions.** A position is a byte offset into all records written since the log was created, excluding segment
headers. Positions only increase, except when an unsynced tail is truncated on opening.

**Records.** A record is a 36-byte header and a payload. The header contains the payload's checksum. Its own checksum
also covers the record's position and the node id, so stale or misplaced bytes cannot be mistaken for a record.

**Batches.** Records are written and synced in batches, and a batch is written only after the previous one is synced.
Each record stores the start of its batch, so **a record proves that everything before its batch was synced**. Likewise,
a segment is renamed into place only after its header and first batch are synced, so its existence proves that its first
batch and all earlier segments were synced.

**Damage and torn tails.** An unreadable record in any segment but the last is damage. In the last segment, it depends
on what follows:

- If a record from a later batch follows, the unreadable one was synced, so it is damaged. The log must not be opened,
  unless only the payload is damaged and the state already contains the entry.
- Otherwise it belongs to the last batch, whose sync may have been interrupted by a power loss. Any sector of that batch
  may be missing, so its readable records prove nothing. The log is truncated at the unreadable record.

**Limitations.**

- Damage to the last batch is indistinguishable from a torn tail. A clean shutdown therefore appends a MARK record in a
  separate batch.
- If everything after some point reads as zeroes, it appears never to have been written.
- Sector writes must be atomic, as for any log that appends to a partly filled sector.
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
    """The type of a record. These values are stored, so never change or reuse them."""

    ENTRY = 1  # index, term, payload
    TERM = 2  # term; payload: the name voted for; index: 1 if there is a vote, 0 if not
    TRUNCATE = 3  # index: the first entry to remove; 0 empties the log
    RESET = 4  # the log is now the single entry (RESET_PAYLOAD, index, term)
    KEEP = 5  # index: a position; all segments before it are no longer needed
    MARK = 6  # written on clean shutdown, to prove that everything before it was synced


RESET_PAYLOAD = b"\x01"
CONTINUED = 1  # the index of a MARK that follows the last record of a segment, and proves that another segment exists
_ZEROES = bytes(64 * 1024)  # comparing whole blocks is 100 times faster than scanning bytes


class Record(msgspec.Struct, frozen=True, gc=False):
    position: int
    kind: int
    index: int
    term: int
    payload: bytes
    damage: str = ""  # if set, `payload` is a placeholder


class SegmentHeader(msgspec.Struct, array_like=True, frozen=True):
    """The state of the log at the start of a segment, which allows earlier segments to be removed."""

    node_id: str
    start_position: int
    kept_position: int  # start of the oldest segment that is still needed
    term: int
    voted_for: str | None
    last_index: int
    last_term: int
    first_batch_bytes: int  # size of the records synced before the segment was renamed into place
    allocated_bytes: int = 0  # minimum file size; version 2.0.0 neither writes nor reads this field


class SegmentDamaged(Exception):
    """Synced bytes are corrupt or missing at `offset_bytes` in the segment."""

    def __init__(self, offset_bytes: int, reason: str) -> None:
        super().__init__(reason)
        self.offset_bytes = offset_bytes
        self.reason = reason


class NewerFormat(Exception):
    def __init__(self, version: int) -> None:
        super().__init__(f"format version {version}")
        self.version = version


# --- records ----------------------------------------------------------------------------------------------------------

_MAGIC = b"\xd7\x1e"
_RECORD_START = re.compile(rb"\xd7\x1e[\x01-\x06]\x00")  # the first bytes of a record of a known kind
# Magic, kind, padding, payload length, offset within the batch, index, term, payload checksum, position. The position
# is checksummed but not stored.
_RECORD = struct.Struct("<2sBxIIQQIQ")
_STORED_BYTES = _RECORD.size - 8
_CHECKSUM = struct.Struct("<I")
RECORD_HEADER_BYTES = _STORED_BYTES + _CHECKSUM.size
_POSITION = struct.Struct("<Q")
_KINDS = frozenset(RecordKind)


def checksum_seed(node_id: str) -> int:
    return int(crc32c(0, node_id.encode()))


def encode_record_header(
    seed: int, kind: int, position: int, batch_start: int, index: int, term: int, payload: bytes
) -> bytes:
    checksummed = _RECORD.pack(
        _MAGIC, kind, len(payload), position - batch_start, index, term, crc32c(0, payload), position
    )
    return checksummed[:_STORED_BYTES] + _CHECKSUM.pack(crc32c(seed, checksummed))


class _RecordHeader(msgspec.Struct, frozen=True, gc=False):
    kind: int
    payload_bytes: int
    batch_start: int
    index: int
    term: int
    payload_checksum: int


def _read_header(seed: int, data: bytes, offset: int, position: int) -> _RecordHeader | None:
    """Return the record header at `offset` if it is intact and was written at `position`, or None."""
    end = offset + RECORD_HEADER_BYTES
    if end > len(data) or not data.startswith(_MAGIC, offset):
        return None
    checksummed = data[offset : end - _CHECKSUM.size] + _POSITION.pack(position)
    if crc32c(seed, checksummed) != _CHECKSUM.unpack_from(data, end - _CHECKSUM.size)[0]:
        return None
    _, kind, payload_bytes, since_batch_start, index, term, payload_checksum, _ = _RECORD.unpack(checksummed)
    return _RecordHeader(kind, payload_bytes, position - since_batch_start, index, term, payload_checksum)


def decode_payload(seed: int, record: bytes, position: int) -> bytes | None:
    """Return the payload of the record written at `position`, or None if the record is damaged."""
    header = _read_header(seed, record, 0, position)
    payload = record[RECORD_HEADER_BYTES:]
    return payload if header is not None and crc32c(0, payload) == header.payload_checksum else None


class Tail(NamedTuple):
    """The end of a segment's readable records."""

    offset_bytes: int
    position: int
    batch_start: int  # start position of the last readable record's batch
    torn_bytes: int  # size of the torn data that follows and must be discarded, or 0


def read_records(
    data: bytes,
    offset: int,
    header: SegmentHeader,
    end_position: int | None,
    applied_index: int = 0,
    pause: Callable[[], object] = lambda: None,
) -> tuple[list[Record], Tail]:
    """Return a segment's records and its tail. Raises `SegmentDamaged`.

    `data` is the whole segment, whose records start at `offset`. `end_position` is the start of the next segment, or
    None for the last one. A damaged payload is tolerated in entries up to `applied_index` (see `Record.damage`).
    `pause` is called before each record.
    """
    seed = checksum_seed(header.node_id)
    base_position = header.start_position - offset
    synced_until = header.start_position + header.first_batch_bytes if end_position is None else end_position
    records: list[Record] = []
    position = batch_start = header.start_position
    while end_position is None or position < end_position:
        pause()
        offset = position - base_position
        reason = ""
        record_header = _read_header(seed, data, offset, position)
        if record_header is None:
            reason = "no intact record header"
            break
        payload_start = offset + RECORD_HEADER_BYTES
        payload = data[payload_start : payload_start + record_header.payload_bytes]
        if len(payload) < record_header.payload_bytes or crc32c(0, payload) != record_header.payload_checksum:
            reason = f"the payload of record {record_header.index} in term {record_header.term} fails its checksum"
            is_redundant = record_header.kind == RecordKind.ENTRY and record_header.index <= applied_index
            if not is_redundant or not (position < synced_until or _find_sync_proof(seed, data, offset, position)):
                break
            payload = RESET_PAYLOAD
        if record_header.kind not in _KINDS:
            raise SegmentDamaged(offset, f"unknown record kind {record_header.kind}")
        records.append(Record(position, record_header.kind, record_header.index, record_header.term, payload, reason))
        position += RECORD_HEADER_BYTES + record_header.payload_bytes
        batch_start = record_header.batch_start
    else:
        if position > synced_until:
            raise SegmentDamaged(position - base_position, "the segment extends past the start of the next one")
        return records, Tail(position - base_position, position, batch_start, 0)
    offset = position - base_position
    used_bytes = _used_bytes(data)
    if position < synced_until:
        if used_bytes <= offset:
            reason = f"{synced_until - position} bytes of synced records are missing"
        raise SegmentDamaged(offset, reason)
    if used_bytes <= offset:
        return records, Tail(offset, position, batch_start, 0)
    if (proof := _find_sync_proof(seed, data, offset, position)) is not None:
        raise SegmentDamaged(offset, f"{reason}, and the record at offset {proof} proves that it had been synced")
    return records, Tail(offset, position, batch_start, used_bytes - offset)


def _used_bytes(data: bytes) -> int:
    """Return the length of `data` without trailing zeroes, which fill most of a new segment."""
    end = len(data)
    while end >= len(_ZEROES) and data[end - len(_ZEROES) : end] == _ZEROES:
        end -= len(_ZEROES)
    last_block = data[max(0, end - len(_ZEROES)) : end]
    return end - len(last_block) + len(last_block.rstrip(b"\0"))


def _find_sync_proof(seed: int, data: bytes, offset: int, position: int) -> int | None:
    """Return the offset of a later record that proves `position` was synced, or None."""
    base_position = position - offset
    for match in _RECORD_START.finditer(data, offset + 1):
        candidate = match.start()
        header = _read_header(seed, data, candidate, candidate + base_position)
        if header is not None and header.batch_start > position:
            return candidate
    return None


# --- segment headers --------------------------------------------------------------------------------------------------

_SEGMENT_MAGIC = b"kvstore\x17"
# Magic, format version and header length, followed by a checksum of these and the header. This layout never changes, so
# that any version can distinguish a newer segment from a damaged one.
_PREAMBLE = struct.Struct("<8sII")
SEGMENT_PREAMBLE_BYTES = _PREAMBLE.size + _CHECKSUM.size


def encode_segment_header(header: SegmentHeader, version: int = FORMAT_VERSION) -> bytes:
    body = msgspec.msgpack.encode(header)
    preamble = _PREAMBLE.pack(_SEGMENT_MAGIC, version, len(body))
    return preamble + _CHECKSUM.pack(crc32c(crc32c(0, preamble), body)) + body


def decode_segment_header(data: bytes) -> tuple[SegmentHeader, int]:
    """Return the header, and the offset of the first record. Raises `SegmentDamaged` or `NewerFormat`."""
    if len(data) < SEGMENT_PREAMBLE_BYTES:
        raise SegmentDamaged(0, "the file is too short for a segment header")
    magic, version, body_bytes = _PREAMBLE.unpack_from(data)
    end = SEGMENT_PREAMBLE_BYTES + body_bytes
    body = data[SEGMENT_PREAMBLE_BYTES:end]
    checksum = crc32c(crc32c(0, data[: _PREAMBLE.size]), body)
    if magic != _SEGMENT_MAGIC or checksum != _CHECKSUM.unpack_from(data, _PREAMBLE.size)[0]:
        raise SegmentDamaged(0, "the segment header fails its checksum")
    if version > FORMAT_VERSION:
        raise NewerFormat(version)
    try:
        return msgspec.msgpack.decode(body, type=SegmentHeader), end
    except msgspec.MsgspecError as error:
        raise SegmentDamaged(0, f"the segment header is malformed ({error})") from error
