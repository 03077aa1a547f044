"""Decoding of log entries that contain requests.

Followers decode the payload. The leader has already decoded and authorised each request on arrival, and caches the
results until the entry is applied (`ProposedEntries`). The cache cannot cause the leader to diverge, because:

- Entries are looked up by payload rather than by index, so an entry overwritten by another leader misses the cache.
- Cached requests are immutable, and were decoded from the same bytes that the entry contains.
- Authorisation depends only on the request and on an immutable `Rights` object. It is skipped only if that same object
  is still in effect at the request's position in the log.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import repeat

import msgspec

from kvstore.protocol import codec, versions
from kvstore.protocol.errors import InternalError, Refused
from kvstore.state.access.rights import Rights
from kvstore.state.sessions import POSITION_BITS
from kvstore.work import pace

# Worst-case decoding speed. Large entries are decoded one request at a time, so that decoding can pause.
_DECODED_BYTES_PER_US = 8
_SINGLE_PASS_BYTES_MAX = 128 * 1024

DecodedEntry = tuple[codec.Batch, Iterable[Rights | None]]
"""An entry's requests, and for each one the `Rights` that already authorised it, or None."""


class ProposedEntries(dict[int, tuple[bytes, DecodedEntry]]):
    """This node's in-flight entries and their payloads, maintained by the batcher."""

    def decode(self, index: int, payload: bytes | memoryview) -> DecodedEntry:
        for proposed_payload, entry in self.values():
            # `==` is slow for a memoryview.
            if len(proposed_payload) == len(payload) and proposed_payload.startswith(payload):
                return entry
        return decode_entry(index, payload), repeat(None)


def decode_entry(index: int, payload: bytes | memoryview) -> codec.Batch:
    """Decode an entry. Raises `InternalError` if it is damaged, or `StartupError` if its version is unsupported."""
    try:
        entry = (
            codec.decode_batch(payload) if len(payload) <= _SINGLE_PASS_BYTES_MAX else _decode_incrementally(payload)
        )
    except Refused as error:
        if (version := _peek_version(payload)) is not None:
            versions.check_supported(f"entry {index}", version)
        raise InternalError(f"entry {index} is damaged: {error.message}") from error
    versions.check_supported(f"entry {index}", entry.version)
    if len(entry.items) > 1 << POSITION_BITS:
        raise InternalError(f"entry {index} holds {len(entry.items)} requests; the limit is {1 << POSITION_BITS}")
    return entry


class _RawBatch(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    version: int
    log_time_ms: int
    items: list[msgspec.Raw]
    clocks: codec.ClockStamp | None = None


_decode_raw_batch = msgspec.msgpack.Decoder(_RawBatch).decode
_decode_item = msgspec.msgpack.Decoder(codec.BatchItem).decode


def _decode_incrementally(payload: bytes | memoryview) -> codec.Batch:
    """Decode a batch like `codec.decode_batch`, but allow pauses between requests."""
    items = []
    try:
        batch = _decode_raw_batch(payload)
        for item in batch.items:
            pace(len(item) // _DECODED_BYTES_PER_US)
            items.append(_decode_item(item))
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as error:
        raise Refused(f"not a valid batch: {error}") from None
    return codec.Batch(batch.version, batch.log_time_ms, tuple(items), batch.clocks)


def _peek_version(payload: bytes | memoryview) -> int | None:
    try:
        return msgspec.msgpack.decode(payload, type=_VersionHeader).version
    except msgspec.DecodeError:
        return None


class _VersionHeader(msgspec.Struct, array_like=True):
    version: int
