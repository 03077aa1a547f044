"""Types and common errors for responding to requests."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from msgspec import Raw

from kvstore.protocol import codec
from kvstore.protocol.errors import KvError, Unavailable
from kvstore.raft.node import RaftNode
from kvstore.shares import ShareOwner, Usage
from kvstore.state.txn import encode_error
from kvstore.system.tls.x509 import Certificate

Reply = Callable[[codec.ServerFrame], None]
"""Sends the single response to a frame. Must never raise, even after a disconnect, because `apply` may call it."""


def reserve_until_reply(usage: Usage, share_owner: ShareOwner, amount: int, reply: Reply) -> Reply:
    """Reserve `amount` from a pool, and return a `Reply` that releases it."""
    usage.add(share_owner, amount)

    def release_and_reply(response: codec.ServerFrame) -> None:
        usage.add(share_owner, -amount)
        reply(response)

    return release_and_reply


class ClientConnection(Protocol):
    """The connection on which a request arrived."""

    credential_id: int
    """The client's credential id (`state/access/keys.py`), or 0 if it is anonymous."""

    @property
    def certificate(self) -> Certificate | None:
        """The client's verified certificate, or None if it presented none."""

    @property
    def congested(self) -> bool:
        """Whether the client has left too many bytes unread."""

    def postpone(self, work: Callable[[], object]) -> None:
        """Run `work` once the connection is no longer congested, or never if it closes first."""

    def push(self, frame: codec.SentFrame) -> None:
        """Send an unsolicited frame, such as watch events. Never calls back synchronously."""


def not_leader_error(raft: RaftNode) -> Unavailable:
    failure = raft.failure
    if failure is not None:
        # Any other failure, such as removal, ends the process. Both codes make the client look for another leader.
        code = "storage_failed" if failure.code == "storage_failed" else "shutting_down"
        return Unavailable(failure.message, code=code)
    if raft.leader and not raft.is_leader:
        return Unavailable(f"this node is not the leader; send the request to {raft.leader}", code="not_leader")
    return Unavailable("no leader is known; an election may be in progress", code="no_leader")


def leader_address(raft: RaftNode) -> str:
    """Return the address at which clients reach the leader, or "" if it is unknown."""
    leader = raft.leader
    return next((member.client_address for member in raft.members if member.name == leader), "")


def failure_response(raft: RaftNode, request_id: int, error: KvError) -> codec.Failure:
    """Build the response to a request that was not accepted, or whose outcome is unknown."""
    leader = leader_address(raft) if error.code == "not_leader" else ""
    return codec.Failure(request_id, error.code, error.message, leader)


def starting_error() -> Unavailable:
    return Unavailable("this node is starting; try again")


def read_error(error: OSError) -> Unavailable:
    return Unavailable(f"this node cannot read its data: {error}", code="storage_failed")


def shutdown_error() -> Unavailable:
    return Unavailable("this node is shutting down; use another node", code="shutting_down")


def error_response(request_id: int, error: KvError) -> codec.Answer:
    """Build the response to an invalid request, which is an `ErrorResult` rather than a `Failure`."""
    return codec.Answer(request_id, Raw(encode_error(error)))


def fair_share_error(pool: str) -> Unavailable:
    return Unavailable(f"this access key has used its fair share of {pool}; try again in a moment", code="overloaded")
