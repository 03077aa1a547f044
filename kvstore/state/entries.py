"""Reads the payload of a log entry that holds requests.

A follower decodes the payload. The leader has decoded and authorized each request when it came, and keeps that work
until the entry is applied (`ProposedEntries`). This cannot make its state differ from a follower's:

- A kept entry is found by its bytes, and not by its index. If another leader's entry takes its place, that is decoded.
- Each kept request was decoded from the bytes that the entry has, and requests are immutable.
- Whether a request is authorized depends only on the request and on a `Rights`, which is immutable too. The check is
  skipped only if the client has the very same object at the request's position in the log.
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

# In the worst case, one microsecond decodes this many bytes. So a larger entry is decoded request by request.
_DECODED_BYTES_PER_US = 8
_AT_ONCE_BYTES_MAX = 128 * 1024

DecodedEntry = tuple[codec.Batch, Iterable[Rights | None]]
"""The requests of an entry, and for each of them the rights that are known to allow it, or None."""


class ProposedEntries(dict[int, tuple[bytes, DecodedEntry]]):
    """The entries that this node has in flight, with their payloads. The batcher numbers, adds and removes them."""

    def decode(self, index: int, payload: bytes | memoryview) -> DecodedEntry:
        """Return the kept entry that has this payload, or decode it. Raises what `decode_entry` raises."""
        for proposed, entry in self.values():
            if len(proposed) == len(payload) and proposed.startswith(payload):  # `==` is slow for a memoryview
                return entry
        return decode_entry(index, payload), repeat(None)


def decode_entry(index: int, payload: bytes | memoryview) -> codec.Batch:
    """Return the requests of the log entry at `index`.

    Raises `InternalError` if it is damaged, and `StartupError` if this program lacks the rules of its version.
    """
    try:
        entry = codec.decode_batch(payload) if len(payload) <= _AT_ONCE_BYTES_MAX else _decode_in_parts(payload)
    except Refused as error:
        if (version := _version_of(payload)) is not None:
            versions.check_supported(f"entry {index}", version)
        raise InternalError(f"entry {index} is damaged: {error.message}") from error
    versions.check_supported(f"entry {index}", entry.version)
    if len(entry.items) > 1 << POSITION_BITS:
        raise InternalError(f"entry {index} holds {len(entry.items)} requests; at most {1 << POSITION_BITS} may be")
    return entry


class _RawBatch(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    version: int
    log_time_ms: int
    items: list[msgspec.Raw]
    clocks: codec.ClockStamp | None = None


_decode_raw_batch = msgspec.msgpack.Decoder(_RawBatch).decode
_decode_item = msgspec.msgpack.Decoder(codec.BatchItem).decode


def _decode_in_parts(payload: bytes | memoryview) -> codec.Batch:
    """Do the same as `codec.decode_batch`. May pause."""
    items = []
    try:
        batch = _decode_raw_batch(payload)
        for item in batch.items:
            pace(len(item) // _DECODED_BYTES_PER_US)
            items.append(_decode_item(item))
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as error:
        raise Refused(f"not a valid batch: {error}") from None
    return codec.Batch(batch.version, batch.log_time_ms, tuple(items), batch.clocks)


def _version_of(payload: bytes | memoryview) -> int | None:
    try:
        return msgspec.msgpack.decode(payload, type=_AnyVersion).version
    except msgspec.DecodeError:
        return None


class _AnyVersion(msgspec.Struct, array_like=True):
    version: int
