"""Asks single members of a cluster for their status, and checks that the right node responds."""

from __future__ import annotations

from contextlib import suppress

from kvstore.client.client import Client
from kvstore.protocol.errors import KvError, Refused, Unavailable
from kvstore.protocol.model import KeepSession, Member, NodeStatus

# Any key will do: what counts is that a majority responds.
_PROBED_KEY = b"health"


async def probe_quorum(client: Client, *, timeout: float | None = None) -> None:
    """Raise `KvError` unless a majority responds. This needs no right."""
    try:
        await client.get(_PROBED_KEY, timeout=timeout)
    except Refused as refused:
        if refused.code != "access_denied":  # this is a response as well
            raise


async def probe_commit(client: Client) -> None:
    """Raise `KvError` unless a write commits now. The write only renews the client's session, and needs no right."""
    await client._write(KeepSession(), None)


async def newest_status(client: Client, *, leader_timeout: float | None = None) -> NodeStatus:
    """Return the leader's status. If the leader cannot be asked, return the status of any node, which may know only an
    older list of members. Raises `KvError`."""
    status = await client.status()
    with suppress(KvError, ValueError):
        status = await client.status(status.leader_client_address, timeout=leader_timeout)
    return status


async def member_status(
    client: Client, member: Member, *, digest: bool = False, timeout: float | None = None
) -> NodeStatus:
    """Return a member's status. Raises `Refused` (`wrong_node`) if another node responds at the member's address, and
    any other `KvError` if no node responds."""
    if not member.client_address:
        raise Unavailable(f"{member.name} has not told the cluster an address for clients")
    try:
        status = await client.status(member.client_address, digest=digest, timeout=timeout)
    except ValueError as error:  # earlier versions accepted any text as an address
        raise Refused(f"{member.name} cannot be asked: {error}") from None
    if status.name != member.name:
        raise Refused(
            f"another node, {status.name}, responds at {member.client_address}, the address that the cluster has for "
            f"{member.name}",
            code="wrong_node",
        )
    if member.node_id and status.node_id and status.node_id != member.node_id:
        raise Refused(
            f"{member.name} responds with node id {status.node_id}, but the cluster knows it as {member.node_id}: its "
            "data directory was lost or swapped",
            code="wrong_node",
        )
    return status
