"""Sends watches and linearizable reads directly to one node, and tracks which of them are unanswered.

A real client would hide a node that never responds, because it times out and uses another.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import TYPE_CHECKING

from msgspec import Raw

from kvstore.protocol import codec
from kvstore.protocol.model import Range

if TYPE_CHECKING:
    from kvstore.server.node import ServerNode
    from tests.campaigns.simulation.cluster.machine import Process

_KEY = b"probe"
_READ = Raw(codec.encode_request(Range(_KEY)))
_WINDOW_BYTES = 1024


class Prober:
    """An anonymous `ClientConnection` to a node, which is valid until the node restarts or reopens its storage."""

    credential_id = 0
    certificate = None
    congested = False

    def __init__(self, process: Process, node: ServerNode) -> None:
        self.raft = node.raft
        self.unanswered: dict[int, str] = {}  # frame id -> kind of request
        self.waiting_since = 0.0
        self._process = process
        self._node = node
        self._ids = itertools.count(1)

    def probe(self, now_s: float) -> None:
        """Send a read and two watches. The second watch has to queue behind the first one's barrier."""
        self.waiting_since = now_s
        self._send(codec.Read(next(self._ids), codec.ReadLevel.LINEARIZABLE, 0, _READ))
        for _ in range(2):
            self._send(codec.Watch(next(self._ids), _KEY, None, 0, False, True, True, False, _WINDOW_BYTES))

    def _send(self, frame: codec.Read | codec.Watch) -> None:
        self.unanswered[frame.id] = type(frame).__name__.lower()
        self._process.call_soon(self._node.handle, frame, self._on_response, self)

    def _on_response(self, frame: codec.SentFrame) -> None:
        del self.unanswered[frame.id]
        if isinstance(frame, codec.Watching):
            self._process.call_soon(self._node.handle, codec.WatchCancel(frame.id), self.push, self)

    def push(self, frame: codec.SentFrame) -> None:
        """Discard the frame."""

    def postpone(self, work: Callable[[], object]) -> None:
        self._process.call_soon(work)
