"""The messages between nodes, encoded as tagged msgpack arrays. Decoding raises only `MalformedMessage`.

Every message carries the sender's `term`, which the guard needs but pysyncobj omits from some messages (fault 3). An
entry is sent as `(term, payload)`, and its index is implied by its position in the message.
"""

from __future__ import annotations

from typing import Annotated, Any, Union

import msgspec
from msgspec import Struct

from kvstore.protocol.errors import Refused
from kvstore.raft.model.fsm import Checkpoint
from kvstore.raft.model.members import MEMBERS_MAX

NUMBER_MAX = 1 << 63
Number = Annotated[int, msgspec.Meta(ge=0, le=NUMBER_MAX - 1)]
# Session and lease ids reserve 47 bits for a log index. Only a snapshot can make the index jump, and this limit leaves
# enough indexes for 55 years at 10,000 entries per second.
SNAPSHOT_INDEX_MAX = (1 << 47) - (1 << 44)


def term_max(wall_ms: int) -> int:
    """Return the highest term that a node will jump to at Unix time `wall_ms`.

    Terms must never run out, but a single message could exhaust a fixed limit. This one rises by a million per second,
    and reaches `NUMBER_MAX` after 146,000 years. It is the same on all nodes, so a lagging node catches up in one step.
    """
    return (1 << 62) + 1000 * wall_ms


def check_snapshot_position(checkpoint: Checkpoint, own_term: int, wall_ms: int) -> Refused | None:
    """Return an error if the snapshot's term or index is implausibly high, or None otherwise."""
    if checkpoint.term > max(own_term, term_max(wall_ms)) or checkpoint.index > SNAPSHOT_INDEX_MAX:
        return Refused(f"implausible snapshot position: entry {checkpoint.index} of term {checkpoint.term}")
    return None


class MalformedMessage(Exception):
    """The bytes are not a valid message."""


class AppendEntries(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, tag=1):
    """The leader's entries after the entry `(prev_index, prev_term)`. A heartbeat has none."""

    term: Number
    commit_index: Number
    prev_index: Number
    prev_term: Number
    entries: tuple[tuple[int, bytes], ...]


class AppendReply(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=2):
    """On success, confirms that all entries before `next_index` are durable. Otherwise, asks to resend from there."""

    term: Number
    next_index: Number
    success: bool


class RequestVote(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=3):
    """A candidate's vote request. `transfer` marks a leadership transfer, which overrides leader stickiness."""

    term: Number
    last_log_index: Number
    last_log_term: Number
    transfer: bool = False


class VoteReply(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=4):
    """A vote granted in `term`. A denied request gets either no reply or a `TermNotice`."""

    term: Number


class PreVote(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=5):
    """Asks whether the peer would grant a vote in `next_term`, without changing any term (Ongaro's thesis, 9.6)."""

    term: Number
    next_term: Number
    last_log_index: Number
    last_log_term: Number


class PreVoteReply(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=6):
    """The reply to a `PreVote`. `removed` means that the requester is no longer a member."""

    term: Number
    next_term: Number
    granted: bool
    removed: bool = False


class TermNotice(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=7):
    """Notifies a stale peer of the current term."""

    term: Number


class TimeoutNow(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=8):
    """Asks the target of a leadership transfer to start an election immediately (Ongaro's thesis, 3.10)."""

    term: Number


class ReadProbe(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=9):
    """Asks a peer to confirm the sender's leadership. Round 0 is a heartbeat for a peer that awaits a snapshot."""

    term: Number
    round: Number


class ReadAck(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=10):
    term: Number
    round: Number


class ReadRequest(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=11):
    term: Number
    id: Number


class ReadReply(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=12):
    """The index to apply before serving read `id`, or 0 if the sender is not the leader."""

    term: Number
    id: Number
    index: Number


class ClockRequest(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=13):
    """Asks for a peer's wall clock time. The term is ignored, as it is in the reply."""

    term: Number
    round: Number


class ClockReply(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=14):
    """A wall clock reading in Unix milliseconds, capped at the year 10889 so that sums fit in 64 bits."""

    term: Number
    round: Number
    wall_ms: Annotated[int, msgspec.Meta(ge=0, le=1 << 48)]


class SnapshotRequest(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=15):
    """Requests a snapshot at or after `min_index`, to replace the sender's damaged state. The term is ignored."""

    term: Number
    min_index: Number


class StateDigest(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=16):
    """The digest of a node's last scrub, at `index`. It is stored, but sent only within a report. `term` is ignored."""

    term: Number
    index: Number
    digest: Annotated[bytes, msgspec.Meta(max_length=64)]


class StateReport(StateDigest, frozen=True, tag=17):
    """The sender's scrub digest and checksums, for comparing replicas (`health/divergence.py`).

    `index` is 0 if there has been no scrub. `checksums` is keyed by log index.
    """

    checksums: Annotated[dict[Number, Number], msgspec.Meta(max_length=MEMBERS_MAX + 1)] = {}
    is_confirmed: bool = False


class NoticeRequest(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=18):
    """Asks the leader to report its next commits without delay, because watches await them. The term is ignored."""

    term: Number


Message = Union[
    AppendEntries,
    AppendReply,
    RequestVote,
    VoteReply,
    PreVote,
    PreVoteReply,
    TermNotice,
    TimeoutNow,
    ReadProbe,
    ReadAck,
    ReadRequest,
    ReadReply,
    ClockRequest,
    ClockReply,
    SnapshotRequest,
    StateReport,
    NoticeRequest,
]

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Any] = msgspec.msgpack.Decoder(Message)


def encode(message: Message) -> bytes:
    return _encoder.encode(message)


def decode(body: bytes) -> Message:
    try:
        message: Message = _decoder.decode(body)
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as error:
        raise MalformedMessage(str(error)) from None
    return message
