"""The keys and values in which the storage holds the state. It only knows their form, not what they are used for.

| key | holds |
|---|---|
| `k` + user key | the current record in packed form (`kvstore/protocol/packing.py`) |
| `i` + epoch + escaped user key + mod revision | an old MVCC version, and the revision that replaced it |
| `h` + first revision | the changes of one log entry: log time, the events in order, and the checksum of history |
| `o` + log index | what this entry did to sessions: requests with their responses, opened and closed sessions |
| `s` + session | a session as it was after some log index |
| `l` + lease | its time to live and its deadline, in log time |
| `a` + lease + user key | nothing: the key says that this record is under this lease |
| `r` + name | an access key: its rights, and the hashes of its secrets |
| `v` + name | the time before which the certificates with this name are revoked |
| `w` + number | the checksum of the log entry that made this change of access keys or revocations |
| `m` + name | the format, the position (applied index, revisions, log time …), the members, the epochs of `i` |

**MVCC versions.** A record that is replaced or deleted moves to `i`, together with the revision that replaced it. To
read a key at revision R, take the current record if it is not newer than R. Otherwise take the newest `i` entry that is
not newer than R, if it was replaced after R. A key that is created and never changed again costs nothing in history.

**A key that one log entry writes several times**, such as a hot counter, gets a single `i` entry for all its records
within the log entry, except for the last. This `i` entry is of the kind `WITHIN_BATCH`: it says that the records are in
`h`. Only for such keys does `h` have records.

**Epochs** group the `i` entries by the time when they were replaced. So all versions that were replaced before some
revision lie together, and compaction can delete them as a range.

**Escaping** keeps the order of keys and ends each key with a terminator that sorts before any other continuation. So
the entries of one key never mix with those of a longer key.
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
M_ACCESS = META + b"access"  # the highest number that an access key or secret ever had

HEADER_BYTES, pack_header, unpack_header = packing.HEADER_BYTES, packing.pack_header, packing.unpack_header
# Where these fields stand in the header of a packed record.
MOD_REVISION = slice(9, 17)
RECORD_LEASE = slice(25, 33)
NO_LEASE = bytes(8)

# The beginning of an `i` entry: the format, the kind, and the revision that replaced the record.
_ENDED = struct.Struct(">BBQ")
ENDED_BYTES = _ENDED.size
pack_ended = _ENDED.pack
unpack_ended = _ENDED.unpack_from
WHOLE_RECORD = 0
WITHIN_BATCH = 1

_U64 = struct.Struct(">Q")
_U32 = struct.Struct(">I")
pack_u64 = _U64.pack

TERMINATOR = b"\x00\x01"
AFTER_TERMINATOR = b"\x00\x02"


def check_format(found: int) -> None:
    if found > FORMAT:
        raise StartupError(
            f"the state is of format {found}; this version knows up to {FORMAT}: run a newer one",
            code="data_format_newer",
        )


def record_of(key: bytes, packed: bytes, keys_only: bool = False) -> Record:
    _, create_revision, mod_revision, version, lease = unpack_header(packed)
    return Record(key, b"" if keys_only else packed[HEADER_BYTES:], create_revision, mod_revision, version, lease)


def mod_revision_of(packed: bytes) -> int:
    return int.from_bytes(packed[MOD_REVISION], "big")


def escape(key: bytes) -> bytes:
    return key.replace(b"\x00", b"\x00\xff") if b"\x00" in key else key


def unescape(escaped: bytes) -> bytes:
    return escaped.replace(b"\x00\xff", b"\x00") if b"\x00" in escaped else escaped


def replaced_prefix(epoch: int) -> bytes:
    return REPLACED + _U32.pack(epoch)


def family_end(family: bytes) -> bytes:
    """Return the bound above all keys of a family, such as `k` or `i`."""
    return bytes((family[0] + 1,))


REPLACED_PREFIX_BYTES = 5
REPLACED_SUFFIX_BYTES = len(TERMINATOR) + 8


# --- values that are stored as msgpack ------------------------------------------------------------------------------


class Epoch(msgspec.Struct, array_like=True, gc=False):
    """A part of history, from `first_revision` to the beginning of the next epoch. `size_bytes` is the size of its
    entries in `h` and `i`."""

    id: int
    first_revision: int
    started_ms: int
    batches: int = 0
    size_bytes: int = 0


class Position(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The position of the state in the log. It is written with every entry.

    `outcomes_from` is the first log index whose `o` is needed to rebuild the sessions. `records_bytes` is the size of
    all current records with their keys. It is -1 in a new or restored state, until they are counted.
    The last two fields belong to the extension (`state/extension.py`). They are None until it has set them.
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


# The events of one log entry, in order: key, revision, content, and so on. The list is flat because that is encoded
# faster. `content` is False for a deletion, and None for a put whose record is in `k` or `i`. Otherwise it is the
# packed record (see WITHIN_BATCH).
Events = list[bytes | int | bool | None]


class BatchRecord(msgspec.Struct, array_like=True, frozen=True):
    format: int
    log_time_ms: int
    events: Events


class BatchChecksum(msgspec.Struct, array_like=True, frozen=True):
    """A `BatchRecord` whose events are not decoded. Its checksum is that of `model.Fingerprint`."""

    format: int
    log_time_ms: int
    events: msgspec.Raw
    checksum: int = 0


# The requests of one log entry, in order: session, seq, acked_below, response, and so on. `response` is None if there
# is no new response to keep.
Outcomes = list[int | bytes | None]


class OutcomeRecord(msgspec.Struct, array_like=True, frozen=True):
    format: int
    log_time_ms: int
    opened: list[int]
    outcomes: Outcomes
    ended: list[int]
    owners: list[int] = []  # of the opened sessions


class SessionRecord(msgspec.Struct, array_like=True, frozen=True):
    """The session as it was after the log entry `index`."""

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
