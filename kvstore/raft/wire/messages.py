"""The messages between nodes, and their wire format: msgpack arrays with a tag first, checked by msgspec.

`term` is the sender's term when it made the message. The engine puts it only on some of its messages (fault 3), but the
guard needs it on all. An entry travels as `(term, payload)`; its index follows from its place in the message.

Bytes that are not a valid message raise `MalformedMessage`, and nothing else.
"""

from __future__ import annotations

from typing import Annotated, Any, Union

import msgspec
from msgspec import Struct

from kvstore.protocol.errors import Refused
from kvstore.raft.model.fsm import Checkpoint

# Only peers of this version or a later one understand `SnapshotRequest` and `StateDigest`.
REPAIR_VERSION = 14
NUMBER_MAX = 1 << 63
Number = Annotated[int, msgspec.Meta(ge=0, le=NUMBER_MAX - 1)]
# The id of a session or a lease has 47 bits for an index. Only a snapshot lets the index jump. It must leave
# enough indexes for 55 years, at 10,000 entries a second.
SNAPSHOT_INDEX_MAX = (1 << 47) - (1 << 44)


def term_max(wall_ms: int) -> int:
    """Return the highest term to which a node jumps at this time, in milliseconds since 1970.

    Each election needs a higher term, so the terms must never run out. A fixed limit could be reached with one message.
    This one rises by a million each second, and reaches `NUMBER_MAX` after 146,000 years. It is the same on all nodes,
    so a node that is far behind catches up in one step.
    """
    return (1 << 62) + 1000 * wall_ms


def check_reachable(checkpoint: Checkpoint, own_term: int, wall_ms: int) -> Refused | None:
    """Return the refusal of a snapshot whose position no log can have reached, otherwise None."""
    if checkpoint.term > max(own_term, term_max(wall_ms)) or checkpoint.index > SNAPSHOT_INDEX_MAX:
        return Refused(f"no log reaches entry {checkpoint.index} of term {checkpoint.term}")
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
    """If `success`, the follower has all entries before `next_index` on disk. Otherwise the leader must send
    from there."""

    term: Number
    next_index: Number
    success: bool


class RequestVote(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=3):
    """A candidate asks for a vote. `transfer`: the leader asked for this election, so nodes need not stick to it."""

    term: Number
    last_log_index: Number
    last_log_term: Number
    transfer: bool = False


class VoteReply(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=4):
    """A vote granted in `term`. A refusal has no reply, or a `TermNotice`."""

    term: Number


class PreVote(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=5):
    """Would you vote for me in `next_term`? The question changes nothing on either side (Ongaro's thesis, 9.6)."""

    term: Number
    next_term: Number
    last_log_index: Number
    last_log_term: Number


class PreVoteReply(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=6):
    """`removed`: the node that asked is not a member any more, and should stop asking."""

    term: Number
    next_term: Number
    granted: bool
    removed: bool = False


class TermNotice(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=7):
    """Your term is old: this is a newer one."""

    term: Number


class TimeoutNow(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=8):
    """You have all entries, so start an election at once. The last step of a leadership transfer (thesis, 3.10)."""

    term: Number


class ReadProbe(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=9):
    """Am I still your leader? Round 0 is only a heartbeat, for a peer that is receiving a snapshot."""

    term: Number
    round: Number


class ReadAck(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=10):
    term: Number
    round: Number


class ReadRequest(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=11):
    """A follower asks its leader for a read index."""

    term: Number
    id: Number


class ReadReply(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=12):
    """Serve read `id` once you have applied `index`. 0 means: I do not lead, ask again."""

    term: Number
    id: Number
    index: Number


class ClockRequest(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=13):
    """What does your wall clock show? The terms of this message and its reply change nothing."""

    term: Number
    round: Number


class ClockReply(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=14):
    """`wall_ms` counts from 1970. Its limit is in the year 10889, so that sums of such times fit into 64 bits."""

    term: Number
    round: Number
    wall_ms: Annotated[int, msgspec.Meta(ge=0, le=1 << 48)]


class SnapshotRequest(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=15):
    """My state is damaged: send me yours if it has reached `min_index`. The term is ignored."""

    term: Number
    min_index: Number


class StateDigest(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=16):
    """This is the digest of my state after the entry `index`. The term is ignored."""

    term: Number
    index: Number
    digest: Annotated[bytes, msgspec.Meta(max_length=64)]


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
    StateDigest,
]

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Any] = msgspec.msgpack.Decoder(Message)


def encode(message: Message) -> bytes:
    return _encoder.encode(message)


def decode(body: bytes) -> Message:
    """Return the message in `body`. Raises `MalformedMessage`, also for numbers that cannot be an index, term or id."""
    try:
        message: Message = _decoder.decode(body)
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as error:
        raise MalformedMessage(str(error)) from None
    return message
