"""The backup file format, written by `kvstore backup` and read by `kvstore restore`.

    magic                   b"kvstore backup 6\\n"
    chunk*                  length and CRC32C (4 bytes each, big-endian), then zlib-compressed msgpack

Chunks appear in this order: `Header`, `Access` and `Revoked` (if any), `Records` in key order, `Leases`, and `End`.
`End` holds the counts, the record digest that `kvstore verify` also computes (`protocol/digests.py`), and a SHA-256 of
all preceding bytes, which detects any truncation or corruption. In an encrypted backup, it also holds signatures of
that SHA-256 (`authentication.py`). Do not trust any part of a file until its `End` has been read.

Future formats must also start with a magic line and a `Header` that state the same format number. This lets a reader
distinguish an unsupported format (the numbers agree) from damage (they differ).
"""

from __future__ import annotations

import hashlib
import struct
from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from concurrent import futures  # importing `ThreadPoolExecutor` fails once the main thread has returned
from contextlib import closing
from functools import partial
from typing import Any, BinaryIO, NamedTuple, TypeVar, Union

import google_crc32c
import msgspec
from isal import isal_zlib
from msgspec import Struct

from kvstore.backup.authentication import WriteKey, is_signed, sign, unauthenticated_error
from kvstore.protocol.digests import PagedHash
from kvstore.protocol.errors import Refused
from kvstore.protocol.model import AccessKey, Record

T = TypeVar("T")

FORMAT = 6
# Written by 1.0.0, without `Header.leapt_ms`.
_OLDEST_FORMAT = 5
_MAGIC_PREFIX = b"kvstore backup "
_MAGIC_BYTES_MAX = 32  # leaves room for any future format number
_FRAME = struct.Struct(">II")
# Buffered records are flushed as a chunk at this size.
CHUNK_BYTES = 1024 * 1024
# Applies before and after compression. Fits a full chunk that ends with a record of the maximum size.
CHUNK_BYTES_MAX = 4 * 1024 * 1024
_LEASES_PER_CHUNK = 50_000
_ACCESS_KEYS_PER_CHUNK = 100  # each key is at most 20 KiB
# An upper bound on a record's encoded size, excluding its key and value.
_RECORD_OVERHEAD_BYTES = 48
# Higher levels are slower and save little. We use ISA-L, which writes the zlib format five times faster than zlib does.
# With zlib, compression would dominate the backup time.
_COMPRESSION_LEVEL = 1
# Decompression releases the GIL, so threads work on the next chunks while the reader hashes or stores this one. It can
# take longer than that work, hence two threads.
_DECOMPRESSION_THREADS = 2
_READ_AHEAD_CHUNKS = 4
# Smaller chunks take less time to decompress than to hand to a thread.
_THREADED_BYTES_MIN = 16 * 1024


class Header(Struct, array_like=True, frozen=True, tag=0):
    """Where and when the backup was taken.

    `made_ms` is a Unix time from the client's clock. See `NodeStatus` for `ancestors` and `leapt_ms`.
    """

    format: int
    cluster_id: str
    revision: int
    made_ms: int
    version: str
    ancestors: tuple[str, ...] = ()
    leapt_ms: int | None = None


class _HeaderPrefix(Struct, array_like=True, frozen=True, tag=0):
    """The part of the header that is common to all formats."""

    format: int


class SavedLease(Struct, array_like=True, frozen=True, gc=False):
    id: int
    ttl_ms: int
    remaining_ms: int
    owner: int = 0  # access key number; absent from 1.0.0 backups


class Leases(Struct, array_like=True, frozen=True, tag=1):
    leases: tuple[SavedLease, ...]


class Records(Struct, array_like=True, frozen=True, tag=2):
    records: tuple[Record, ...]


class Access(Struct, array_like=True, frozen=True, tag=4):
    keys: tuple[AccessKey, ...]


class Revoked(Struct, array_like=True, frozen=True, tag=5):
    before_s: dict[str, int]


class End(Struct, array_like=True, frozen=True, tag=3):
    leases: int
    records: int
    digest: bytes
    sha256: bytes
    signatures: bytes = b""


Chunk = Union[Header, Access, Revoked, Leases, Records, End]
_header_decoder = msgspec.msgpack.Decoder(_HeaderPrefix)
_decoder: msgspec.msgpack.Decoder[Any] = msgspec.msgpack.Decoder(Chunk)


class _Frame(NamedTuple):
    """A chunk as it is stored at `offset`. `contents()` returns its decompressed body, or raises if it is damaged."""

    offset: int
    header: bytes
    body: bytes
    contents: Callable[[], bytes]


class BackupWriter:
    """Writes a backup to an open file. Call `write_header`, `write_record`, `write_leases` and `finish`, in order."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._sha = hashlib.sha256()
        self._hash = PagedHash()
        self._records: list[Record] = []
        self._records_bytes = 0
        self._lease_count = 0
        self._record_count = 0
        self.size_bytes = 0

    def write_header(
        self, header: Header, access_keys: tuple[AccessKey, ...] = (), revoked: dict[str, int] | None = None
    ) -> None:
        self._write(_MAGIC_PREFIX + b"%d\n" % header.format)
        self._write_chunk(header)
        for start in range(0, len(access_keys), _ACCESS_KEYS_PER_CHUNK):
            self._write_chunk(Access(access_keys[start : start + _ACCESS_KEYS_PER_CHUNK]))
        if revoked:
            self._write_chunk(Revoked(revoked))

    def write_leases(self, leases: tuple[SavedLease, ...]) -> None:
        """Write all leases. Call exactly once, after the last record."""
        if self._records:
            self._flush_records()
        self._lease_count += len(leases)
        for start in range(0, len(leases), _LEASES_PER_CHUNK):
            self._write_chunk(Leases(leases[start : start + _LEASES_PER_CHUNK]))

    def write_record(self, record: Record) -> None:
        self._hash.add(record)
        self._record_count += 1
        self._records.append(record)
        self._records_bytes += len(record.key) + len(record.value) + _RECORD_OVERHEAD_BYTES
        if self._records_bytes >= CHUNK_BYTES:
            self._flush_records()

    def finish(self, keys: Sequence[WriteKey] = ()) -> End:
        """Write and return the `End` chunk. The caller must sync the file."""
        sha256 = self._sha.digest()
        end = End(self._lease_count, self._record_count, self._hash.digest(), sha256, sign(keys, "file", sha256))
        self._write_chunk(end)
        return end

    def _flush_records(self) -> None:
        self._write_chunk(Records(tuple(self._records)))
        self._records = []
        self._records_bytes = 0

    def _write_chunk(self, chunk: Chunk) -> None:
        body = isal_zlib.compress(msgspec.msgpack.encode(chunk), _COMPRESSION_LEVEL)
        self._write(_frame_header(body) + body)

    def _write(self, data: bytes) -> None:
        self._sha.update(data)
        self._file.write(data)
        self.size_bytes += len(data)


def read_backup(file: BinaryIO, trusted: Sequence[WriteKey] = ()) -> Iterator[Chunk]:
    """Validate and yield each chunk in order. The final `End` is yielded only if the whole file is intact.

    Raises `Refused`: `backup_damaged`, `backup_format_newer`, `backup_format_older`, or `backup_unauthenticated` if
    there are `trusted` keys and none of them signed the file.
    """
    magic = file.readline(_MAGIC_BYTES_MAX)
    with closing(_read_frames(file, len(magic))) as frames:
        yield from _validate_chunks(magic, frames, trusted)


def _validate_chunks(magic: bytes, frames: Iterator[_Frame], trusted: Sequence[WriteKey]) -> Iterator[Chunk]:
    format = _supported_format(magic, frames)
    sha = hashlib.sha256(magic)
    hasher = PagedHash()
    lease_count = record_count = 0
    last_key: bytes | None = None
    expected_types: tuple[type, ...] = (Header,)
    for frame in frames:
        offset = frame.offset
        chunk: Chunk = _decode_chunk(_decoder, frame)
        if not isinstance(chunk, expected_types):
            raise _damage_error(offset, f"unexpected {type(chunk).__name__} chunk")
        if isinstance(chunk, Header):
            if chunk.format != format:
                raise _damage_error(offset, f"its first line says format {format}, but its header says {chunk.format}")
            expected_types = (Access, Revoked, Records, Leases, End)
        elif isinstance(chunk, (Access, Revoked)):
            pass
        elif isinstance(chunk, Leases):
            expected_types = (Leases, End)
            lease_count += len(chunk.leases)
        elif isinstance(chunk, Records):
            for record in chunk.records:
                if last_key is not None and record.key <= last_key:
                    raise _damage_error(offset, "its records are out of order")
                last_key = record.key
                hasher.add(record)
            record_count += len(chunk.records)
        elif (chunk.leases, chunk.records, chunk.digest) != (lease_count, record_count, hasher.digest()):
            raise _damage_error(offset, "its records or leases do not match the final chunk")
        elif chunk.sha256 != sha.digest() or next(frames).header:
            raise _damage_error(offset, "checksum mismatch or trailing data")
        elif not is_signed(trusted, chunk.signatures, "file", chunk.sha256):
            raise unauthenticated_error("the backup file")
        yield chunk
        if isinstance(chunk, End):
            return
        sha.update(frame.header)
        sha.update(frame.body)
    raise AssertionError("the last frame is incomplete, so decoding it must fail")


def _supported_format(magic: bytes, frames: Iterator[_Frame]) -> int:
    """Return the format that the file's first line names. Raises `Refused` unless this release can read it."""
    format = _parse_magic(magic)
    if not format:
        raise Refused("this file is not a kvstore backup, or its first line is damaged", code="backup_damaged")
    if not _OLDEST_FORMAT <= format <= FORMAT:
        raise _unknown_format_error(format, next(frames))
    return format


def _parse_magic(magic: bytes) -> int:
    """Return the format number in a magic line, or 0 if the line is invalid."""
    number = magic.removeprefix(_MAGIC_PREFIX).removesuffix(b"\n")
    return int(number) if number.isdigit() and magic == _MAGIC_PREFIX + b"%d\n" % int(number) else 0


def _read_frames(file: BinaryIO, offset: int) -> Generator[_Frame, None, None]:
    """Yield the frames from `offset` on. The last one is incomplete; at the end of the file, its header is empty."""
    ahead: deque[_Frame] = deque()
    threads = futures.ThreadPoolExecutor(_DECOMPRESSION_THREADS, "kvstore-backup")
    try:
        while True:
            header = file.read(_FRAME.size)
            length = _FRAME.unpack(header)[0] if len(header) == _FRAME.size else CHUNK_BYTES_MAX + 1
            body = file.read(length) if length <= CHUNK_BYTES_MAX else b""
            contents: Callable[[], bytes] = partial(_decompress, header, body, offset)
            if len(body) >= _THREADED_BYTES_MIN:
                contents = threads.submit(contents).result
            ahead.append(_Frame(offset, header, body, contents))
            if len(body) != length:
                break
            offset += len(header) + len(body)
            if len(ahead) > _READ_AHEAD_CHUNKS:
                yield ahead.popleft()
    finally:
        threads.shutdown(wait=False)  # the submitted work still runs
    yield from ahead


def _decompress(header: bytes, body: bytes, offset: int) -> bytes:
    """Return the contents of a frame. Raises `Refused` (`backup_damaged`)."""
    if header != _frame_header(body):
        raise _damage_error(offset, "truncated chunk or checksum mismatch")
    decompressor = isal_zlib.decompressobj()
    try:
        data = decompressor.decompress(body, CHUNK_BYTES_MAX)
    except isal_zlib.error as error:  # type: ignore[misc]  # the stub is wrong
        raise _damage_error(offset, str(error)) from error
    if decompressor.unconsumed_tail or not decompressor.eof or decompressor.unused_data:
        raise _damage_error(offset, "oversized or incomplete chunk")
    return data


def _frame_header(body: bytes) -> bytes:
    checksum = google_crc32c.extend(google_crc32c.value(len(body).to_bytes(4, "big")), body)
    return _FRAME.pack(len(body), checksum)


def _decode_chunk(decoder: msgspec.msgpack.Decoder[T], frame: _Frame) -> T:
    try:
        return decoder.decode(frame.contents())
    except msgspec.DecodeError as error:
        raise _damage_error(frame.offset, str(error)) from error


def _unknown_format_error(format: int, first_frame: _Frame) -> Refused:
    """Return the error for an unsupported format number, treating the file as damaged if its header disagrees."""
    header_format = _decode_chunk(_header_decoder, first_frame).format
    if header_format != format:
        return _damage_error(
            first_frame.offset, f"its first line says format {format}, but its header says {header_format}"
        )
    suggestion = "a newer" if format > FORMAT else "an older"
    return Refused(
        f"the backup uses format {format}, but only formats {_OLDEST_FORMAT} to {FORMAT} are supported: restore it "
        f"with {suggestion} version of kvstore",
        code="backup_format_newer" if format > FORMAT else "backup_format_older",
    )


def _damage_error(offset: int, reason: str) -> Refused:
    return Refused(f"the backup is damaged at offset {offset}: {reason}; use another backup", code="backup_damaged")
