"""A fourth node joins the cluster of `python -m bench tail`, with `kvstore join` and default settings."""

from __future__ import annotations

import asyncio
import time
from datetime import datetime

import msgspec
from msgspec import Struct

from bench.common.cluster import MeasuredCluster
from bench.common.results import BenchError
from kvstore import NodeStatus

_JOINED_S = 240.0
_RESPONSE_S = 10.0
NEW = "n4"

_LOOK_S = 0.1


class Snapshot(Struct, frozen=True, kw_only=True):
    """A snapshot that the new node received, as its log tells. `seconds`: from the offer until it was verified."""

    size_bytes: int
    seconds: float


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


def snapshots_in(log: str) -> list[Snapshot]:
    """Return the snapshots that a node received and installed, according to its JSON log."""
    found = []
    offered: tuple[datetime, int] | None = None
    for line in log.splitlines():
        try:
            said = msgspec.json.decode(line, type=_LogLine)
        except msgspec.DecodeError:  # a traceback
            continue
        if said.event == "receiving a snapshot":
            offered = said.timestamp, said.size_bytes
        elif said.event == "installing a snapshot" and offered is not None:
            found.append(Snapshot(size_bytes=offered[1], seconds=(said.timestamp - offered[0]).total_seconds()))
            offered = None
    return found


class _LogLine(Struct, frozen=True, kw_only=True):
    event: str
    timestamp: datetime
    size_bytes: int = 0
