"""A running checksum of the logical effects of all applied entries, which replicas compare (`raft/divergence.py`).

It omits whatever may differ between correct replicas, such as the bytes of the write batch, and the counted work.
Changing what it covers requires a new cluster version (`versions.py`).

A CRC is sufficient, because it has to detect bugs rather than attacks. Once two checksums differ, extending them with
the same effects never makes them equal again, so any later comparison reveals the difference.
"""

from __future__ import annotations

from collections.abc import Sequence

from google_crc32c import extend as crc32c

from kvstore.state.storage.layout import encode
from kvstore.work import pace

# Encoding cannot pause, so a large entry is encoded in chunks. Most entries fit in one.
_CHUNK_ITEMS = 4096
_ENCODED_BYTES_PER_US = 512


def extend_checksum(checksum: int, effects: Sequence[object]) -> int:
    """Return `checksum` extended with one entry's `effects`, which must be encodable as MessagePack. May pause."""
    for start in range(0, len(effects), _CHUNK_ITEMS):
        encoded = encode(effects[start : start + _CHUNK_ITEMS])
        checksum = crc32c(checksum, encoded)
        pace(len(encoded) // _ENCODED_BYTES_PER_US)
    return checksum
