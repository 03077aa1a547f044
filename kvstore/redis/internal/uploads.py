"""Chunked uploads, for blocks that are too large for one request.

Chunking keeps frames and log entries small, and lets other requests run between the chunks. The block itself still runs
atomically. `kvstore/redis/node/commands.py` handles two commands, each sent in a block of its own:

| command | effect |
|---|---|
| `_UPLOAD name number chunk` | stores a chunk, numbered from 0. Returns 1, or 0 if earlier chunks are missing |
| `_UPLOADED name digest` | deletes the chunks, and runs the uploaded commands with their watched keys |

The chunks are the members of a key in a database that clients cannot select. The key's name starts with the access
key's number, which keeps uploads private, and a TTL removes it if the gateway dies. `digest` is the SHA-256 of all
chunks, so an incomplete or tampered block never runs.

The first byte of `name` declares to the quota check whether the commands add or free records. An upload with a false
declaration is rejected.

The concatenated chunks form a stream of frames (`codec.py`), so a node can decode a block of any size incrementally.
Each frame is a short list of arguments and watched keys, in which a null terminates a command.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from hashlib import sha256
from itertools import chain
from typing import Annotated

import msgspec

from kvstore.protocol.codec import FrameReader
from kvstore.protocol.model import (
    BLOCK_ARGUMENTS_MAX,
    BLOCK_BYTES_MAX,
    BLOCK_COMMANDS_MAX,
    DATABASE_COUNT,
    REQUEST_BYTES_MAX,
    Block,
    WatchedKey,
)
from kvstore.redis.arguments.registry import (
    ADDS_NOTHING,
    ALSO_FREES,
    ONLY_ADDS,
    UPLOAD,
    UPLOADED,
    frees_space,
    may_grow,
)
from kvstore.redis.protocol.errors import RequestRefused
from kvstore.redis.storage.database import Kind, SharedState

TOO_LARGE = (
    f"ERR a command, a transaction or the writes of a script may have {BLOCK_BYTES_MAX >> 20} MiB, "
    f"{BLOCK_COMMANDS_MAX} commands and {BLOCK_ARGUMENTS_MAX} arguments; send less at a time"
)
INCOMPLETE = "ERR not run: the store has got only a part of this large command in time; send it again"
_DATABASE = -1
# Much longer than a gateway waits for a block.
_TTL_MS = 30_000
# Small enough for its log entry to be replicated and synced in a few milliseconds.
_CHUNK_BYTES = 512 * 1024
# Framing adds up to 5 bytes per argument, and up to 16 per watched key.
_CHUNKS_MAX = (BLOCK_BYTES_MAX + 8 * BLOCK_ARGUMENTS_MAX) // _CHUNK_BYTES
# A frame ends once it reaches either limit, so that it decodes in under a millisecond.
_FRAME_ITEMS = 4096
_FRAME_BYTES = 256 * 1024
_ITEMS_PER_US = 8
_BYTES_PER_US = 512
_HASHED_BYTES_PER_US = 512
# No command has a longer name.
_NAME_BYTES_MAX = 32

_Item = bytes | WatchedKey | None
_decode = msgspec.msgpack.Decoder(Annotated[list[_Item], msgspec.Meta(max_length=_FRAME_ITEMS)]).decode


def build_commands(block: Block, token: bytes) -> Iterator[tuple[bytes, ...]]:
    """Yield the commands that upload a block, and then the one that runs it.

    `token` must be unique and at most 31 bytes long. Raises `RequestRefused` before yielding anything if the block is
    too large.
    """
    name = _quota_marker({args[0][:_NAME_BYTES_MAX] for args in block.commands}) + token
    digest = sha256()
    for number, chunk in enumerate(_iter_chunks(block)):
        digest.update(chunk)
        yield UPLOAD, name, b"%d" % number, chunk
    yield UPLOADED, name, digest.digest()


def _quota_marker(names: Iterable[bytes]) -> bytes:
    kinds = {(may_grow((name,)), frees_space((name,))) for name in names}
    if (True, False) not in kinds:
        return ADDS_NOTHING
    return ALSO_FREES if (False, True) in kinds else ONLY_ADDS


def _iter_chunks(block: Block) -> Iterator[bytes]:
    sizes = [*map(len, chain.from_iterable(block.commands)), *[len(watched.key) for watched in block.watched]]
    if len(block.commands) > BLOCK_COMMANDS_MAX or len(sizes) > BLOCK_ARGUMENTS_MAX or sum(sizes) > BLOCK_BYTES_MAX:
        raise RequestRefused(TOO_LARGE)
    if max(sizes) > REQUEST_BYTES_MAX:
        raise RequestRefused(argument_too_long(max(sizes)))
    stream = b""
    for items in _iter_frames(block):
        body = msgspec.msgpack.encode(items)
        stream += len(body).to_bytes(4, "big") + body
        while len(stream) > _CHUNK_BYTES:
            yield stream[:_CHUNK_BYTES]
            stream = stream[_CHUNK_BYTES:]
    yield stream


def argument_too_long(size_bytes: int) -> str:
    return f"ERR an argument of {size_bytes} bytes is too large: values and members are limited to 1 MiB; split it"


def _iter_frames(block: Block) -> Iterator[list[_Item]]:
    items: list[_Item] = []
    size_bytes = 0
    for item in chain(block.watched, chain.from_iterable((*args, None) for args in block.commands)):
        items.append(item)
        if item is not None:
            size_bytes += len(item if isinstance(item, bytes) else item.key)
        if len(items) == _FRAME_ITEMS or size_bytes >= _FRAME_BYTES:
            yield items
            items = []
            size_bytes = 0
    yield items


def add_chunk(shared: SharedState, owner: int, name: bytes, number: int, chunk: bytes) -> bool:
    """Store a chunk. Return False if earlier chunks are missing. Raises `RequestRefused`."""
    if number >= _CHUNKS_MAX or len(chunk) > _CHUNK_BYTES:
        raise RequestRefused(TOO_LARGE)
    db = shared.database(_DATABASE)
    name = _key_name(owner, name)
    key = db.find(name) if number else db.replace(name, Kind.HASH)
    if key is None or key.table.count != number:
        return False
    key.table.put(number.to_bytes(2, "big"), chunk)
    key.expire_at(key.deadline_ms or shared.now_ms + _TTL_MS)
    db.save()
    return True


def assemble_block(shared: SharedState, owner: int, name: bytes, digest: bytes, block: Block) -> Block:
    """Delete an upload, and return `block` with the uploaded commands and watched keys. Raises `RequestRefused`."""
    db = shared.database(_DATABASE)
    work = shared.view.work
    key = db.find(_key_name(owner, name))
    if key is None:
        raise RequestRefused(INCOMPLETE)
    chunks = deque[bytes]()
    hasher = sha256()
    for _, chunk in key.table.scan():
        work.spend(len(chunk) // _HASHED_BYTES_PER_US)
        hasher.update(chunk)
        chunks.append(chunk)
    if hasher.digest() != digest:
        raise RequestRefused(INCOMPLETE)
    commands: list[tuple[bytes, ...]] = []
    watched: list[WatchedKey] = []
    args: list[bytes] = []
    names: set[bytes] = set()
    reader = FrameReader()
    count = 0
    for body in chain.from_iterable(reader.feed(chunks.popleft()) for _ in range(len(chunks))):
        items = _decode(body)
        count += len(items)
        work.spend(2 + len(items) // _ITEMS_PER_US + len(body) // _BYTES_PER_US)
        for item in items:
            if isinstance(item, bytes):
                args.append(item)
            elif item is None and args:
                commands.append(tuple(args))
                names.add(args[0][:_NAME_BYTES_MAX])
                args = []
            elif item is not None and 0 <= item.database < DATABASE_COUNT:
                watched.append(item)
            else:
                raise RequestRefused("ERR an upload has an empty command, or a database that does not exist")
        if len(commands) > BLOCK_COMMANDS_MAX or count - len(commands) > BLOCK_ARGUMENTS_MAX:
            raise RequestRefused(TOO_LARGE)
    if args or reader.held_bytes:
        raise RequestRefused(INCOMPLETE)
    if name[:1] != _quota_marker(work.each(names, 2)):
        raise RequestRefused("ERR the name of an upload must begin with the mark that fits its commands")
    db.remove(key)
    return msgspec.structs.replace(block, commands=tuple(commands), watched=(*block.watched, *watched))


def _key_name(owner: int, name: bytes) -> bytes:
    return b"%d/%b" % (owner, name[:32])
