"""The wire format of a snapshot transfer.

    sender    Offer     the checkpoint, and each file's name, size and checksum
    receiver  Want      the offset at which to resume each file; repeated after End if a file is damaged
    sender    chunks    the rest of each file, in order, each chunk with its own checksum
    sender    End       all requested data has been sent
    receiver  Done      the final result: success, or an error code and message

If the stream closes before Done, the sender may reconnect and resume.

A chunk is a binary header followed by data. All other messages are tagged msgpack arrays. A chunk starts with a zero
byte, which a msgpack array never does.
"""

from __future__ import annotations

import struct
from typing import Annotated, NamedTuple, Union

import google_crc32c
import msgspec
from msgspec import Meta, Struct

from kvstore.protocol.errors import Refused
from kvstore.raft.model.fsm import Checkpoint

CHUNK_BYTES = 256 * 1024
# RocksDB writes 64 MiB files, so this is far more data than one node should store.
FILES_MAX = 10_000
_NAME_BYTES_MAX = 255
_CHUNK = struct.Struct(">BIQI")
CHUNK_HEADER_BYTES = _CHUNK.size

_Count = Annotated[int, Meta(ge=0, le=2**62)]


class FileInfo(Struct, array_like=True, frozen=True, gc=False):
    name: str
    size_bytes: _Count
    crc32c: _Count


class Offer(Struct, array_like=True, frozen=True, tag=1):
    """A snapshot's manifest. `id` is generated randomly for each checkpoint, so equal ids imply equal contents."""

    id: str
    index: _Count
    term: Annotated[int, Meta(ge=0, le=2**63 - 1)]
    members: bytes
    files: tuple[FileInfo, ...]

    @property
    def checkpoint(self) -> Checkpoint:
        return Checkpoint(self.index, self.term, self.members)

    @property
    def size_bytes(self) -> int:
        return sum(file.size_bytes for file in self.files)


class Want(Struct, array_like=True, frozen=True, tag=2):
    """The number of bytes that the receiver already has of each offered file."""

    positions: tuple[_Count, ...]


class End(Struct, array_like=True, frozen=True, tag=3):
    pass


class Done(Struct, array_like=True, frozen=True, tag=4):
    """The result of a transfer. An empty `code` means that the snapshot was installed or is no longer needed."""

    code: str = ""
    message: str = ""


class Chunk(NamedTuple):
    file: int
    offset: int
    crc32c: int
    data: bytes


Message = Union[Offer, Want, End, Done]

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)


def encode(message: Message) -> bytes:
    return _encoder.encode(message)


def encode_chunk(file: int, offset: int, data: bytes) -> bytes:
    return _CHUNK.pack(0, file, offset, google_crc32c.value(data)) + data


def decode(body: bytes) -> Message | Chunk:
    """Decode a message, or raise `Refused(malformed_frame)`. Use `is_intact` to verify a chunk's checksum."""
    if body[:1] == b"\0":
        if len(body) <= CHUNK_HEADER_BYTES:
            raise Refused("empty snapshot chunk", code="malformed_frame")
        _, file, offset, crc32c = _CHUNK.unpack_from(body)
        return Chunk(file, offset, crc32c, body[CHUNK_HEADER_BYTES:])
    try:
        message = _decoder.decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Refused(f"invalid snapshot message: {error}", code="malformed_frame") from None
    if isinstance(message, Offer):
        _check_offer(message)
    return message


def is_intact(chunk: Chunk) -> bool:
    return bool(google_crc32c.value(chunk.data) == chunk.crc32c)


def check_name(name: str) -> None:
    """Check that `name` is a plain file name, because the receiver uses it to build a path."""
    if not name or name in (".", "..") or "/" in name or "\0" in name or len(name.encode()) > _NAME_BYTES_MAX:
        raise Refused(f"invalid file name in snapshot: {name[:300]!r}", code="malformed_frame")


def _check_offer(offer: Offer) -> None:
    if not offer.id or not offer.files or len(offer.files) > FILES_MAX:
        raise Refused(f"snapshot contains {len(offer.files)} files; expected 1 to {FILES_MAX}", code="malformed_frame")
    for file in offer.files:
        check_name(file.name)
    if len({file.name for file in offer.files}) != len(offer.files):
        raise Refused("duplicate file name in snapshot", code="malformed_frame")
