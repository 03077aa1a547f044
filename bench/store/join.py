"""A fourth node joins the cluster of `python -m bench tail`, with `kvstore join` and default settings."""

from __future__ import annotations

import asyncio
import time

import msgspec
from msgspec import Struct

from bench.common.cluster import MeasuredCluster
from bench.common.results import BenchError
from kvstore.unstable import NodeStatus

_JOINED_S = 240.0
_RESPONSE_S = 10.0
NEW = "n4"

_LOOK_S = 0.1


async def join(cluster: MeasuredCluster, leader: str) -> None:
    """Start the node, and wait until it has its vote and has caught up. Raises BenchError after the time limit, or if
    the leader changes."""
    node, deadline = cluster.join(NEW, "--with-parent"), time.monotonic() + _JOINED_S
    committed = 0  # when the node got its vote
    while time.monotonic() < deadline:
        await asyncio.sleep(_LOOK_S)
        for one in cluster.nodes.values():
            one.check()
        status, new = await status_of(cluster, leader), await cluster.status(NEW)
        if status.role != "leader":
            raise BenchError("the leader changed during the join")
        if not committed and any(member.name == NEW and member.voter for member in status.members):
            committed = status.commit_index
        if committed and new is not None and new.applied_index >= committed:
            return
    raise BenchError(f"{NEW} has not joined within {_JOINED_S:.0f} s:\n{node.describe()}")


async def status_of(cluster: MeasuredCluster, name: str) -> NodeStatus:
    """Return the status of one node. Raises BenchError if it does not respond."""
    status = await cluster.status(name, timeout_s=_RESPONSE_S)
    if status is None:
        raise BenchError(f"{name} does not respond:\n{cluster.nodes[name].describe()}")
    return status


def snapshot_bytes(log: str) -> int:
    """Return the total size of the snapshots that a node received and installed, according to its JSON log."""
    installed = offered = 0
    for line in log.splitlines():
        try:
            said = msgspec.json.decode(line, type=_LogLine)
        except msgspec.DecodeError:  # a traceback
            continue
        if said.event == "receiving a snapshot":
            offered = said.size_bytes
        elif said.event == "installing a snapshot":
            installed += offered
            offered = 0
    return installed


class _LogLine(Struct, frozen=True, kw_only=True):
    event: str
    size_bytes: int = 0
