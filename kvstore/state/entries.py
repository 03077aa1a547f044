"""Reads the payload of a log entry that holds requests."""

from __future__ import annotations

import msgspec

from kvstore.protocol import codec, model, versions
from kvstore.protocol.errors import InternalError, Refused, StartupError
from kvstore.state.leases import Leases
from kvstore.state.mvcc import Overlay
from kvstore.state.sessions import POSITION_BITS
from kvstore.work import pace

# In the worst case, one microsecond decodes this many bytes. So a larger entry is decoded request by request.
_DECODED_BYTES_PER_US = 8
_AT_ONCE_BYTES_MAX = 128 * 1024
# Entries of lower versions do not say who sent each request.
NAMES_ACTORS_SINCE = 4
# Entries of lower versions had other limits, and did not refuse all that is refused with these codes now.
_LIMITS_SINCE = 3
_OF_LIMITS = ("range_too_large", "overloaded", "lease_full")


def decode_entry(index: int, payload: bytes | memoryview) -> codec.Batch:
    """Return the requests of the log entry at `index`.

    Raises `InternalError` if it is damaged, and `StartupError(data_format_newer)` if a newer program has written it.
    """
    try:
        entry = codec.decode_batch(payload) if len(payload) <= _AT_ONCE_BYTES_MAX else _decode_in_parts(payload)
    except Refused as error:
        entry_version = _version_of(payload)
        if entry_version is not None and entry_version > versions.VERSION:
            raise newer_entry(index, entry_version) from error
        raise InternalError(f"entry {index} is damaged: {error.message}") from error
    if entry.version > versions.VERSION:
        raise newer_entry(index, entry.version)
    if len(entry.items) > 1 << POSITION_BITS:
        raise InternalError(f"entry {index} holds {len(entry.items)} requests; at most {1 << POSITION_BITS} may be")
    return entry


def check_early_entry(index: int, entry: codec.Batch, results: list[bytes], view: Overlay, leases: Leases) -> None:
    """Raise `StartupError(data_format_older)` if an entry below `versions.OLDEST` may once have had another effect.
    `view` has its changes, and `leases` are as they were before it.

    A program of version `OLDEST` writes such entries in the first moments of a new or restored cluster, until it has
    raised the version. The rules of `OLDEST` are used for them. These differ in commands, and near the limits.
    """
    may_differ = any(isinstance(item.request, model.RunCommands) for item in entry.items)
    if entry.version < _LIMITS_SINCE:
        answers = map(codec.decode_result, results)
        may_differ |= any(isinstance(one, model.ErrorResult) and one.code in _OF_LIMITS for one in answers)
        may_differ |= view.budget.spent  # leases that are due went on to end
        # Each write of a request counted as a further record of its lease.
        fullest = max((len(lease.keys) for lease in leases.by_id.values()), default=0)
        may_differ |= bool(view.leases.changed or fullest) and fullest + 2 * len(view.changes) > model.LEASE_KEYS_MAX
    if may_differ:
        raise versions.too_old(f"entry {index} of the log")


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


def newer_entry(index: int, entry_version: int) -> StartupError:
    """Return the error for an entry of a version that this program does not know."""
    return StartupError(
        f"entry {index} is of version {entry_version}, and this program knows versions up to {versions.VERSION}: "
        "run a newer one",
        code="data_format_newer",
    )
