"""A fourth node joins the cluster of `python -m bench tail`, with `kvstore join` and default settings."""

from __future__ import annotations

import threading
import time
from datetime import datetime

import msgspec
from msgspec import Struct
from rich.console import Console

from bench.nodes import Nodes
from bench.results import BenchError

JOINED_S = 120.0
NEW = "n4"

_LOOK_S = 0.1


class Snapshot(Struct, frozen=True, kw_only=True):
    """A snapshot that the new node received, as its log tells. `seconds`: from the offer until it was verified."""

    size_bytes: int
    seconds: float


class Joining:
    """The new node. A thread watches it, so the loop of the load is not disturbed."""

    def __init__(self, cluster: Nodes, limit_s: float, shown: Console) -> None:
        self._cluster = cluster
        self._limit_s = limit_s
        self._shown = shown
        self._over = threading.Event()
        self.voter_s = self.joined_s = 0.0

    def stop(self) -> None:
        self._over.set()

    def watch(self) -> None:
        """Start the node, and wait until it has its vote and has caught up. Raises BenchError after the time limit."""
        began = time.monotonic()
        address = self._cluster.join(NEW)
        committed = 0
        with self._shown.status(f"{NEW} joins") as line:
            while not self._over.wait(_LOOK_S):
                took_s = time.monotonic() - began
                self._cluster.check()
                leader = self._cluster.look(self._cluster.leader)
                applied = self._applied(address)
                line.update(f"{NEW} joins: {took_s:.0f} s, {applied:,} of {leader.commit_index:,} entries applied")
                if not self.voter_s and any(member.name == NEW and member.voter for member in leader.members):
                    self.voter_s, committed = took_s, leader.commit_index
                if self.voter_s and applied >= committed:
                    self.joined_s = took_s
                    return
                if took_s > self._limit_s:
                    raise BenchError(f"{NEW} has no vote after {took_s:.0f} s; the end of its log:\n{self._log_tail()}")

    def _applied(self, address: str) -> int:
        try:
            return self._cluster.look(address).applied_index
        except BenchError:  # not listening yet; `check` notices if it has ended
            return 0

    def _log_tail(self) -> str:
        return "\n".join(next(iter(log_of_new(self._cluster)), "").splitlines()[-10:])


def log_of_new(cluster: Nodes) -> list[str]:
    return [cluster.log(address).read_text() for address, name in cluster.names.items() if name == NEW]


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
