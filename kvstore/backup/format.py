"""The file format of a backup. `kvstore backup` writes such a file, and `kvstore restore` reads it.

    magic                   b"kvstore backup 6\\n"
    chunk*                  length and CRC32C (4 bytes each, big-endian), then msgpack, compressed with zlib

Each chunk is one of the structs below: first a `Header`, then `Access` and `Revoked` if there are access keys and
revoked certificates, then `Records` in the order of keys, then `Leases`, and last an `End`. The end has the counts, the
digest of the records, and a SHA-256 of all bytes before it. So a file that was cut, or in which a single byte changed,
is refused as damaged. Use nothing of a file before its end was read. In an encrypted backup, the end also has the
signatures of that SHA-256 (`authentication.py`).

Every later format must begin in the same way: with such a line, and with a `Header` that names the same format. If the
two agree, the file is of another format. If they do not, it is damaged.

The digest is the same that `kvstore verify` computes (`protocol/digests.py`).
"""

from __future__ import annotations

import hashlib
import struct
import zlib
from collections.abc import Iterator, Sequence
from typing import Any, BinaryIO, TypeVar, Union

import google_crc32c
import msgspec
from isal import isal_zlib
from msgspec import Struct

from kvstore.backup.authentication import WriteKey, is_signed, sign, unauthenticated
from kvstore.protocol.digests import PagedHash
from kvstore.protocol.errors import Refused
from kvstore.protocol.model import AccessKey, Record

T = TypeVar("T")

FORMAT = 6
# Release 1.0.0 also wrote this format, whose header has no `leapt_ms`.
_OLDEST = 5
_MAGIC_STEM = b"kvstore backup "
_MAGIC_BYTES_MAX = 32  # enough for the number of any later format
_FRAME = struct.Struct(">II")
# A chunk of records is closed when it has reached this size.
CHUNK_BYTES = 1024 * 1024
# The largest chunk, compressed or not: a page of records whose last one is as large as a record can be.
CHUNK_BYTES_MAX = 4 * 1024 * 1024
_LEASES_PER_CHUNK = 50_000
_ACCESS_KEYS_PER_CHUNK = 100  # of at most 20 KiB each
# The largest size of a record in a chunk, without its key and value.
_RECORD_OVERHEAD_BYTES = 48
# The lowest level: higher ones take more time and save little. ISA-L needs a fifth of zlib's time, and any zlib can
# read its output. With zlib, a backup would spend most of its time on compression.
_COMPRESSION = 1


class Header(Struct, array_like=True, frozen=True, tag=0):
    """Where and when the backup was made. `made_ms` is in milliseconds since 1970, by the clock of the client.
    `ancestors` are those of the cluster, and `leapt_ms` is that of `NodeStatus`."""

    format: int
    cluster_id: str
    revision: int
    made_ms: int
    version: str
    ancestors: tuple[str, ...] = ()
    leapt_ms: int | None = None


class _AnyHeader(Struct, array_like=True, frozen=True, tag=0):
    """The beginning of the header, which is the same in every format."""

    format: int


class SavedLease(Struct, array_like=True, frozen=True, gc=False):
    id: int
    ttl_ms: int
    remaining_ms: int
    owner: int = 0  # the number of its access key. Backups of 1.0.0 do not have it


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
_header_decoder = msgspec.msgpack.Decoder(_AnyHeader)
_decoder: msgspec.msgpack.Decoder[Any] = msgspec.msgpack.Decoder(Chunk)


class BackupWriter:
    """Writes one backup into an open file. Call `header`, `record` for each record, `leases`, and `end`."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._sha = hashlib.sha256()
        self._hash = PagedHash()
        self._records: list[Record] = []
        self._records_bytes = 0
        self._leases = 0
        self._count = 0
        self.size_bytes = 0

    def header(
        self, header: Header, access_keys: tuple[AccessKey, ...] = (), revoked: dict[str, int] | None = None
    ) -> None:
        self._write(_MAGIC_STEM + b"%d\n" % header.format)
        self._chunk(header)
        for at in range(0, len(access_keys), _ACCESS_KEYS_PER_CHUNK):
            self._chunk(Access(access_keys[at : at + _ACCESS_KEYS_PER_CHUNK]))
        if revoked:
            self._chunk(Revoked(revoked))

    def leases(self, leases: tuple[SavedLease, ...]) -> None:
        """Write all leases. Call it once, after the last record."""
        if self._records:
            self._end_chunk()
        self._leases += len(leases)
        for at in range(0, len(leases), _LEASES_PER_CHUNK):
            self._chunk(Leases(leases[at : at + _LEASES_PER_CHUNK]))

    def record(self, record: Record) -> None:
        self._hash.add(record)
        self._count += 1
        self._records.append(record)
        self._records_bytes += len(record.key) + len(record.value) + _RECORD_OVERHEAD_BYTES
        if self._records_bytes >= CHUNK_BYTES:
            self._end_chunk()

    def end(self, keys: Sequence[WriteKey] = ()) -> End:
        """Write the end and return it. The caller still has to sync the file."""
        sha256 = self._sha.digest()
        end = End(self._leases, self._count, self._hash.digest(), sha256, sign(keys, "file", sha256))
        self._chunk(end)
        return end

    def _end_chunk(self) -> None:
        self._chunk(Records(tuple(self._records)))
        self._records, self._records_bytes = [], 0

    def _chunk(self, chunk: Chunk) -> None:
        body = isal_zlib.compress(msgspec.msgpack.encode(chunk), _COMPRESSION)
        length = len(body).to_bytes(4, "big")
        self._write(length + google_crc32c.value(length + body).to_bytes(4, "big") + body)

    def _write(self, data: bytes) -> None:
        self._sha.update(data)
        self._file.write(data)
        self.size_bytes += len(data)


def read_backup(file: BinaryIO, trusted: Sequence[WriteKey] = ()) -> Iterator[Chunk]:
    """Yield every chunk of a file, in order, after checking it. The `End` comes last, and only if the file is whole.

    Raises `Refused`: `backup_damaged`, `backup_format_newer`, `backup_format_older`, and `backup_unauthenticated` if
    there are `trusted` keys and none of them has signed the file.
    """
    sha = hashlib.sha256()
    magic = file.readline(_MAGIC_BYTES_MAX)
    format = _format_of(magic)
    if not format:
        raise Refused("this file is not a backup of kvstore, or its beginning is damaged", code="backup_damaged")
    if not _OLDEST <= format <= FORMAT:
        raise _unknown_or_damaged(file, format, len(magic))
    sha.update(magic)
    offset = len(magic)
    hashed = PagedHash()
    leases = records = 0
    last_key: bytes | None = None
    expected: tuple[type, ...] = (Header,)
    while True:
        frame, body = _framed(file, offset)
        chunk: Chunk = _decoded(_decoder, body, offset)
        if not isinstance(chunk, expected):
            raise _damaged(offset, f"a chunk of {type(chunk).__name__} is in the wrong place")
        if isinstance(chunk, Header):
            if chunk.format != format:
                raise _damaged(offset, f"its first line says format {format}, and its header {chunk.format}")
            expected = (Access, Revoked, Records, Leases, End)
        elif isinstance(chunk, (Access, Revoked)):
            pass
        elif isinstance(chunk, Leases):
            expected = (Leases, End)
            leases += len(chunk.leases)
        elif isinstance(chunk, Records):
            for record in chunk.records:
                if last_key is not None and record.key <= last_key:
                    raise _damaged(offset, "its records are out of order")
                last_key = record.key
                hashed.add(record)
            records += len(chunk.records)
        elif (chunk.leases, chunk.records, chunk.digest) != (leases, records, hashed.digest()):
            raise _damaged(offset, "its records or leases are not those that its end describes")
        elif chunk.sha256 != sha.digest() or file.read(1):
            raise _damaged(offset, "its checksum is wrong, or something follows after its end")
        elif not is_signed(trusted, chunk.signatures, "file", chunk.sha256):
            raise unauthenticated("the backup file")
        yield chunk
        if isinstance(chunk, End):
            return
        sha.update(frame)
        sha.update(body)
        offset += len(frame) + len(body)


def _format_of(magic: bytes) -> int:
    """Return the format that the first line names, or 0 if this is not such a line."""
    number = magic.removeprefix(_MAGIC_STEM).removesuffix(b"\n")
    return int(number) if number.isdigit() and magic == _MAGIC_STEM + b"%d\n" % int(number) else 0


def _framed(file: BinaryIO, offset: int) -> tuple[bytes, bytes]:
    """Return the next chunk: its length and checksum, and its compressed body. Raises `Refused(backup_damaged)`."""
    frame = file.read(_FRAME.size)
    length, checksum = _FRAME.unpack(frame) if len(frame) == _FRAME.size else (CHUNK_BYTES_MAX + 1, 0)
    body = file.read(length) if length <= CHUNK_BYTES_MAX else b""
    if len(body) != length or google_crc32c.value(frame[:4] + body) != checksum:
        raise _damaged(offset, "a chunk is cut off or its checksum is wrong")
    return frame, body


def _decoded(decoder: msgspec.msgpack.Decoder[T], body: bytes, offset: int) -> T:
    try:
        inflated = zlib.decompressobj()
        data = inflated.decompress(body, CHUNK_BYTES_MAX)
        if inflated.unconsumed_tail or not inflated.eof or inflated.unused_data:
            raise _damaged(offset, "a chunk is too large or not complete")
        return decoder.decode(data)
    except (zlib.error, msgspec.DecodeError) as error:
        raise _damaged(offset, str(error)) from error


def _unknown_or_damaged(file: BinaryIO, format: int, offset: int) -> Refused:
    """Return the error for a file whose first line names an unknown format. If its header differs, it is damaged."""
    _, body = _framed(file, offset)
    named = _decoded(_header_decoder, body, offset).format
    if named != format:
        return _damaged(offset, f"its first line says format {format}, and its header {named}")
    way = "newer" if format > FORMAT else "older"
    return Refused(
        f"the backup is of format {format}, and this program knows formats {_OLDEST} to {FORMAT}: restore it with "
        f"a program that is {way}",
        code="backup_format_newer" if format > FORMAT else "backup_format_older",
    )


def _damaged(offset: int, why: str) -> Refused:
    return Refused(f"the backup is damaged at offset {offset}: {why}; use another", code="backup_damaged")
