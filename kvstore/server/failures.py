"""The errors that several parts of the server answer with."""

from __future__ import annotations

from msgspec import Raw

from kvstore.protocol import codec, model
from kvstore.protocol.errors import KvError, Unavailable
from kvstore.raft.node import RaftNode


def not_leading(raft: RaftNode) -> Unavailable:
    """Return why this node takes no writes now."""
    failure = raft.failure
    if failure is not None:
        code = "storage_failed" if failure.code == "storage_failed" else "unavailable"
        return Unavailable(failure.message, code=code)
    if raft.leader and not raft.is_leader:
        return Unavailable(f"{raft.leader} leads, not this node; send it there", code="not_leader")
    return Unavailable("no leader is known; an election may be under way", code="no_leader")


def starting() -> Unavailable:
    return Unavailable("this node is starting; try again")


def shutting_down() -> Unavailable:
    return Unavailable("this node is shutting down; use another", code="shutting_down")


def refusal(request_id: int, error: KvError) -> codec.Answer:
    """Return the answer to a request that is wrong in itself. It is a result, not a `Failure`."""
    result = model.ErrorResult(error.code, error.message, error.operation)
    return codec.Answer(request_id, Raw(codec.encode_result(result)))


def share_used(pool: str) -> Unavailable:
    """Return the error for a client that may take no more of a pool (`kvstore/shares.py`)."""
    return Unavailable(f"this access key has used its share of {pool}; try again in a moment", code="overloaded")
