"""The on-disk format of the state.

| key | value |
|---|---|
| `k` + user key | the current packed record (`kvstore/protocol/packing.py`) |
| `i` + epoch + escaped user key + mod revision | an old MVCC version, and the revision that replaced it |
| `h` + first revision | one log entry's changes: log time, ordered events, and the history checksum |
| `o` + log index | one log entry's session changes: requests with their responses, opened and closed sessions |
| `s` + session | a snapshot of the session at some log index |
| `l` + lease | the TTL and the deadline, in log time |
| `a` + lease + user key | empty; marks the record as attached to the lease |
| `r` + name | an access key, with its permissions and secret hashes |
| `v` + name | the revocation cutoff time for certificates with this name |
| `w` + number | the checksum of the log entry that made this change to access keys or revocations |
| `m` + name | metadata: format, position (applied index, revisions, log time …), members, epochs and so on |

**MVCC versions.** A replaced or deleted record moves to `i`, along with the revision that replaced it. A read at
revision R uses the current record if that is no newer than R. Otherwise it uses the latest `i` entry no newer than R,
provided that it was replaced after R. A key that is written only once needs no `i` entry.

**Repeated writes.** If one log entry writes a key several times, as with a hot counter, all the intermediate versions
share a single `i` entry of kind `WITHIN_BATCH`. The versions themselves are stored in `h`, which otherwise contains no
records.

**Epochs** group `i` entries by when they were replaced. Versions replaced before a given revision are thus contiguous,
and compaction can remove them with a range delete.

**Escaping** preserves key order, and the terminator sorts before any continuation of the key, so the versions of one
key never interleave with those of a longer key.
"""

from __future__ import annotations

import struct
from typing import Any

import msgspec

from kvstore.protocol import packing
from kvstore.protocol.errors import StartupError
from kvstore.protocol.model import AccessKey, Record

FORMAT = packing.FORMAT

CURRENT = b"k"
REPLACED = b"i"
HISTORY = b"h"
OUTCOME = b"o"
SESSION = b"s"
LEASE = b"l"
ATTACHED = b"a"
ACCESS = b"r"
REVOKED = b"v"
ACCESS_CHANGE = b"w"
META = b"m"

M_FORMAT = META + b"format"
M_POSITION = META + b"position"
M_MEMBERS = META + b"members"
M_EPOCHS = META + b"epochs"
M_BACKUPS = META + b"backups"  # `backup_notes.py`
M_ACCESS = META + b"access"  # the highest number ever assigned to an access key or secret

HEADER_BYTES, pack_header, unpack_header = packing.HEADER_BYTES, packing.pack_header, packing.unpack_header
# Field offsets in the header of a packed record.
MOD_REVISION = slice(9, 17)
RECORD_LEASE = slice(25, 33)
NO_LEASE = bytes(8)

# The header of an `i` entry: format, kind, and the revision that replaced the record.
_VERSION_HEADER = struct.Struct(">BBQ")
VERSION_HEADER_BYTES = _VERSION_HEADER.size
pack_version_header = _VERSION_HEADER.pack
unpack_version_header = _VERSION_HEADER.unpack_from
WHOLE_RECORD = 0
WITHIN_BATCH = 1

_U64 = struct.Struct(">Q")
_U32 = struct.Struct(">I")
pack_u64 = _U64.pack

TERMINATOR = b"\x00\x01"
AFTER_TERMINATOR = b"\x00\x02"


def check_format(stored_format: int) -> None:
    if stored_format > FORMAT:
        raise StartupError(
            f"the state has format {stored_format}, but this release supports formats up to {FORMAT}: upgrade kvstore",
            code="data_format_newer",
        )


def unpack_record(key: bytes, packed: bytes, keys_only: bool = False) -> Record:
    _, create_revision, mod_revision, version, lease = unpack_header(packed)
    return Record(key, b"" if keys_only else packed[HEADER_BYTES:], create_revision, mod_revision, version, lease)


def unpack_mod_revision(packed: bytes) -> int:
    return int.from_bytes(packed[MOD_REVISION], "big")


def escape(key: bytes) -> bytes:
    return key.replace(b"\x00", b"\x00\xff") if b"\x00" in key else key


def unescape(escaped: bytes) -> bytes:
    return escaped.replace(b"\x00\xff", b"\x00") if b"\x00" in escaped else escaped


def replaced_prefix(epoch: int) -> bytes:
    return REPLACED + _U32.pack(epoch)


def family_end(family: bytes) -> bytes:
    """Return the exclusive upper bound of a key family, such as `k` or `i`."""
    return bytes((family[0] + 1,))


REPLACED_PREFIX_BYTES = 5
REPLACED_SUFFIX_BYTES = len(TERMINATOR) + 8


# --- msgpack values ---------------------------------------------------------------------------------------------------


class Epoch(msgspec.Struct, array_like=True, gc=False):
    """The history from `first_revision` up to the next epoch. `size_bytes` is the size of its `h` and `i` entries."""

    id: int
    first_revision: int
    started_ms: int
    batches: int = 0
    size_bytes: int = 0


class Position(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The state's position in the log, written with every entry.

    `outcomes_from` is the index of the first `o` record needed to rebuild the sessions. `records_bytes` is the total
    size of the current keys and records, or -1 in a state that is new, or was just restored by a release before 3.2.0.
    The `command_` fields belong to the extension (`state/extension.py`), and are None until it sets them. See
    `state/checksum.py` for `checksum`.
    """

    format: int
    index: int
    term: int
    previous_term: int
    revision: int
    compacted_revision: int
    log_time_ms: int
    outcomes_from: int
    epoch: Epoch
    records_bytes: int = -1
    command_counts: Any = None
    command_time: Any = None
    checksum: int = 0


# One log entry's events as (key, revision, content) triples, flattened for faster encoding. `content` is False for a
# deletion, None for a put whose record is in `k` or `i`, and otherwise the packed record (see WITHIN_BATCH).
Events = list[bytes | int | bool | None]


class BatchRecord(msgspec.Struct, array_like=True, frozen=True):
    format: int
    log_time_ms: int
    events: Events


class BatchChecksum(msgspec.Struct, array_like=True, frozen=True):
    """A `BatchRecord` with its events left encoded, for reading the `model.Fingerprint` checksum."""

    format: int
    log_time_ms: int
    events: msgspec.Raw
    checksum: int = 0


# One log entry's requests as flattened (session, seq, acked_below, response) tuples. `response` is None if there is no
# new response to store.
Outcomes = list[int | bytes | None]


class OutcomeRecord(msgspec.Struct, array_like=True, frozen=True):
    format: int
    log_time_ms: int
    opened: list[int]
    outcomes: Outcomes
    ended: list[int]
    owners: list[int] = []  # parallel to `opened`


class SessionRecord(msgspec.Struct, array_like=True, frozen=True):
    """A snapshot of a session after the log entry `index`."""

    format: int
    index: int
    last_ms: int
    acked_below: int
    answers: dict[int, bytes]
    owner: int = 0


class LeaseRecord(msgspec.Struct, array_like=True, frozen=True):
    format: int
    ttl_ms: int
    deadline_ms: int
    owner: int = 0


class AccessRecord(msgspec.Struct, array_like=True, frozen=True):
    format: int
    key: AccessKey
    changed_at: tuple[int, int] | None = None  # `Access.changed_at`


encode = msgspec.msgpack.Encoder().encode
decode_position = msgspec.msgpack.Decoder(Position).decode
decode_epochs = msgspec.msgpack.Decoder(list[Epoch]).decode
decode_batch_record = msgspec.msgpack.Decoder(BatchRecord).decode
decode_batch_checksum = msgspec.msgpack.Decoder(BatchChecksum).decode
decode_outcome_record = msgspec.msgpack.Decoder(OutcomeRecord).decode
decode_session_record = msgspec.msgpack.Decoder(SessionRecord).decode
decode_lease_record = msgspec.msgpack.Decoder(LeaseRecord).decode
decode_access_record = msgspec.msgpack.Decoder(AccessRecord).decode
