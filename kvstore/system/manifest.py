"""Reads and writes just enough of RocksDB's manifest format to verify a database, which rocksdict cannot do.

A manifest consists of blocks of records. Each record contains a checksum, a length, a type and a list of tagged fields.
"""

from __future__ import annotations

import errno
import os
import struct
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import google_crc32c

from kvstore.system.files.disk import evict
from kvstore.system.files.private import private_opener

_BLOCK_BYTES = 32 * 1024
_HEADER = struct.Struct("<IHB")
_WHOLE_RECORD = 1
_TYPE_MAX = 4
_LOG_NUMBER = 2
_NEXT_FILE_NUMBER = 3
_LAST_SEQUENCE = 4
_NEW_FILE = 7


def check_manifest(path: str) -> None:
    """Raise OSError if the manifest of the database at `path` contains an invalid record type.

    RocksDB reads the type before verifying the checksum, and some types send it into an infinite loop with the GIL
    held.
    """
    content = b""
    with suppress(OSError, ValueError):  # RocksDB reports these itself
        content = Path(path, Path(path, "CURRENT").read_text().strip()).read_bytes()
    for block in range(0, len(content), _BLOCK_BYTES):
        offset = block
        while offset + _HEADER.size <= min(block + _BLOCK_BYTES, len(content)):
            _, length, kind = _HEADER.unpack_from(content, offset)
            if kind > _TYPE_MAX:
                raise OSError(errno.EIO, f"Corruption: the manifest has a record of type {kind} at offset {offset}")
            offset += _HEADER.size + length


def check_exists(path: str) -> None:
    """Raise OSError if there is no database in `path`. rocksdict creates the directory even in read-only mode."""
    os.stat(f"{path}/CURRENT")


@contextmanager
def single_table(path: str, name: str, size_bytes: int) -> Iterator[str]:
    """Yield the path of a temporary database that contains just one table from `path`. Raises OSError.

    Tables are verified individually because a full scan skips blocks covered by a newer range deletion. Compactions
    still read those blocks, so a snapshot would carry any damage to its receiver, which would fail later. The table is
    evicted from the page cache so that it is read from disk.
    """
    evict(f"{path}/{name}")
    number = int(Path(name).stem)
    fields = _varints(_LOG_NUMBER, 0, _NEXT_FILE_NUMBER, number + 1, _LAST_SEQUENCE, 2**55)
    fields += _varints(_NEW_FILE, 0, number, size_bytes)
    for key in (b"", b"\xff" * 16):  # smallest and largest key, each followed by a sequence number and a type
        fields += _varints(len(key) + 8) + key + bytes(8)
    crc = google_crc32c.value(bytes([_WHOLE_RECORD]) + fields)
    masked = ((crc >> 15 | crc << 17) + 0xA282EAD8) % 2**32
    with tempfile.TemporaryDirectory(dir=path) as directory:
        os.symlink(f"../{name}", f"{directory}/{name}")
        record = _HEADER.pack(masked, len(fields), _WHOLE_RECORD) + fields
        for file_name, content in (("MANIFEST-000000", record), ("CURRENT", b"MANIFEST-000000\n")):
            with open(f"{directory}/{file_name}", "xb", opener=private_opener) as file:
                file.write(content)
        yield directory


def _varints(*numbers: int) -> bytes:
    encoded = bytearray()
    for number in numbers:
        while number >= 0x80:
            encoded.append(number & 0x7F | 0x80)
            number >>= 7
        encoded.append(number)
    return bytes(encoded)
