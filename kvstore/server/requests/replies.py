"""How a request gets its response: the function that takes the response, the client's connection, and the common
errors."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from msgspec import Raw

from kvstore.protocol import codec, model
from kvstore.protocol.errors import KvError, Unavailable
from kvstore.raft.node import RaftNode
from kvstore.shares import Caller, Usage
from kvstore.system.tls.x509 import Certificate

Reply = Callable[[codec.ServerFrame], None]
"""Takes the only response to a frame. It never raises, even if the client is gone: `apply` may be calling it."""


def holding(usage: Usage, caller: Caller, amount: int, reply: Reply) -> Reply:
    """Take `amount` of a pool, and return a `Reply` that gives it back."""
    usage.add(caller, amount)

    def give_back(response: codec.ServerFrame) -> None:
        usage.add(caller, -amount)
        reply(response)

    return give_back


class ClientConnection(Protocol):
    """The connection on which a request came. If the client reads slowly, further responses wait."""

    actor: int
    """The number of the client's access key (`state/access/keys.py`), or 0 if it has not proved one."""

    @property
    def certificate(self) -> Certificate | None:
        """The client's certificate, which this node believes. None if the client showed none."""

    @property
    def congested(self) -> bool:
        """True while the client has left too many bytes unread."""

    def postpone(self, work: Callable[[], object]) -> None:
        """Run `work` when there is room. If the connection closes before, `work` never runs."""

    def push(self, frame: codec.SentFrame) -> None:
        """Send a frame that is not a response, such as the events of a watch. Calls nothing back."""


def not_leading(raft: RaftNode) -> Unavailable:
    """Return why this node takes no writes now."""
    failure = raft.failure
    if failure is not None:
        # Any other failure, such as a removal, ends the process. With either code, a client looks for another leader.
        code = "storage_failed" if failure.code == "storage_failed" else "shutting_down"
        return Unavailable(failure.message, code=code)
    if raft.leader and not raft.is_leader:
        return Unavailable(f"{raft.leader} leads, not this node; send it there", code="not_leader")
    return Unavailable("no leader is known; an election may be under way", code="no_leader")


def starting() -> Unavailable:
    return Unavailable("this node is starting; try again")


def unreadable(error: OSError) -> Unavailable:
    return Unavailable(f"this node cannot read: {error}", code="storage_failed")


def shutting_down() -> Unavailable:
    return Unavailable("this node is shutting down; use another", code="shutting_down")


def refusal(request_id: int, error: KvError) -> codec.Answer:
    """Return the response to a request that is wrong in itself. It is a result, not a `Failure`."""
    result = model.ErrorResult(error.code, error.message, error.operation)
    return codec.Answer(request_id, Raw(codec.encode_result(result)))


def share_used(pool: str) -> Unavailable:
    """Return the error for a client that may take no more of a pool (`kvstore/shares.py`)."""
    return Unavailable(f"this access key has used its fair share of {pool}; try again in a moment", code="overloaded")
