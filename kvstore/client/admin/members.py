"""Health probes and status queries for a cluster and its members."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from kvstore.protocol.errors import KvError, Refused, Unavailable
from kvstore.protocol.model import KeepSession, Member, NodeStatus

if TYPE_CHECKING:
    from kvstore.client.client import Client

# The key is arbitrary, because any linearizable read requires a quorum.
_PROBED_KEY = b"health"


async def probe_quorum(client: Client, *, timeout: float | None = None) -> None:
    """Raise `KvError` unless a majority responds. No permissions are required."""
    try:
        await client.get(_PROBED_KEY, timeout=timeout)
    except Refused as error:
        if error.code != "access_denied":  # a denial still counts as a response
            raise


async def probe_commit(client: Client) -> None:
    """Raise `KvError` unless a write commits. The probe is a session renewal, which requires no permissions."""
    await client._submitter.write(KeepSession(), None)


async def probe_endpoints(client: Client, timeout: float) -> tuple[list[NodeStatus], list[str]]:
    """Return the statuses of the configured endpoints, and a description of each that belongs to another cluster."""
    links = client._submitter.loop_state().pool.configured_links()
    requests = (client.status(link.address, timeout=timeout) for link in links)
    responses = await asyncio.gather(*requests, return_exceptions=True)
    foreign = [link.rejection.message for link in links if link.rejection and link.rejection.code == "wrong_cluster"]
    return [response for response in responses if isinstance(response, NodeStatus)], foreign


async def newest_status(client: Client, *, leader_timeout: float | None = None) -> NodeStatus:
    """Return the leader's status, or another node's if the leader is unreachable.

    Another node's member list may be stale. Raises `KvError` if no node responds.
    """
    status = await client.status()
    with suppress(KvError, ValueError):
        status = await client.status(status.leader_client_address, timeout=leader_timeout)
    return status


async def member_status(
    client: Client, member: Member, *, digest: bool = False, timeout: float | None = None
) -> NodeStatus:
    """Return a member's status.

    Raises `Refused` (`wrong_node`) if a different node responds at its address, and another `KvError` if none does.
    """
    if not member.client_address:
        raise Unavailable(f"{member.name} has not advertised a client address")
    try:
        status = await client.status(member.client_address, digest=digest, timeout=timeout)
    except ValueError as error:  # a stored configuration may contain a malformed address
        raise Refused(f"cannot query {member.name}: {error}") from None
    if status.name != member.name:
        raise Refused(
            f"expected {member.name} at {member.client_address}, but found another node, {status.name}",
            code="wrong_node",
        )
    if member.node_id and status.node_id and status.node_id != member.node_id:
        raise Refused(
            f"{member.name} responds with node id {status.node_id}, but the cluster knows it as {member.node_id}: its "
            "data directory was lost or swapped",
            code="wrong_node",
        )
    return status
