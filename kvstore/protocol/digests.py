"""Hashes used to compare records and access keys across nodes, clients and backups.

A store's digest is the hash of its page hashes. A page ends as soon as it reaches `DIGEST_RECORDS_MAX` records or
`DIGEST_BYTES_MAX` bytes.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterable, Mapping

from msgspec import msgpack

from kvstore.protocol.model import DIGEST_BYTES_MAX, DIGEST_RECORDS_MAX, AccessKey, Record
from kvstore.protocol.packing import pack

_LENGTHS = struct.Struct(">II")


class RecordsHash:
    """An incremental hash of records in key order. `size_bytes` is the total size of the records added."""

    __slots__ = ("_hash", "size_bytes")

    def __init__(self) -> None:
        self._hash = hashlib.blake2b(digest_size=16)
        self.size_bytes = 0

    def add(self, key: bytes, packed: bytes) -> None:
        self.size_bytes += len(key) + len(packed)
        self._hash.update(_LENGTHS.pack(len(key), len(packed)))
        self._hash.update(key)
        self._hash.update(packed)

    def digest(self) -> bytes:
        return self._hash.digest()


class PagedHash:
    """The digest of a whole store, computed from individual records or from page hashes."""

    def __init__(self) -> None:
        self._root = RecordsHash()
        self._page = RecordsHash()
        self._page_records = 0
        self.count = 0

    def add(self, record: Record) -> None:
        self._page.add(record.key, pack(record))
        self._page_records += 1
        if self._page_records == DIGEST_RECORDS_MAX or self._page.size_bytes >= DIGEST_BYTES_MAX:
            self._end_page()

    def add_page(self, digest: bytes, count: int) -> None:
        if not count:
            return  # ignore the empty page that follows an exactly full last page
        self._root.add(b"", digest)
        self.count += count

    def digest(self) -> bytes:
        if self._page_records:
            self._end_page()
        return self._root.digest()

    def _end_page(self) -> None:
        self.add_page(self._page.digest(), self._page_records)
        self._page = RecordsHash()
        self._page_records = 0


def access_digest(keys: Iterable[AccessKey], revoked: Mapping[str, int]) -> bytes:
    """Return an order-independent hash of the access keys and certificate revocations."""
    ordered = sorted(keys, key=lambda key: key.name), sorted(revoked.items())
    return hashlib.sha256(msgpack.encode(ordered)).digest()
