"""A running checksum of the logical effects of all applied entries, which replicas compare.

It omits whatever may differ between correct replicas, such as the bytes of the write batch, and the counted work.
Changing what it covers requires a new cluster version (`versions.py`).

A CRC is sufficient, because it has to detect bugs rather than attacks. Once two checksums differ, extending them with
the same effects never makes them equal again, so any later comparison (`raft/health/divergence.py`) reveals the
difference.
"""

from __future__ import annotations

from collections.abc import Sequence

from google_crc32c import extend as crc32c

from kvstore.state.storage.layout import encode
from kvstore.work import pace

# Encoding and joining cannot pause, so a large entry is processed in chunks. Most entries fit in one.
_CHUNK_ITEMS = 4096
_JOINED_BYTES_MAX = 1024 * 1024
_BYTES_PER_US = 512


def extend_checksum(checksum: int, payloads: Sequence[bytes], effects: Sequence[object]) -> int:
    """Return `checksum` extended with one entry. May pause.

    `payloads` are its responses and records, which may be large. Its other `effects` must be encodable as MessagePack.
    """
    if sum(map(len, payloads)) <= _JOINED_BYTES_MAX:
        payloads = [b"".join(payloads)]  # faster, with the same result
    for payload in payloads:
        checksum = _extend(checksum, payload)
    for start in range(0, len(effects), _CHUNK_ITEMS):
        checksum = _extend(checksum, encode(effects[start : start + _CHUNK_ITEMS]))
    return checksum


def _extend(checksum: int, data: bytes) -> int:
    pace(1 + len(data) // _BYTES_PER_US)
    return int(crc32c(checksum, data))
