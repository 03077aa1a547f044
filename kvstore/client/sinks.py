"""The receivers of the frames that arrive on one channel. A call gets a single frame, a watch gets many."""

from __future__ import annotations

from typing import Protocol

from kvstore.protocol.codec import ClientFrame, ServerFrame, Watch, WatchEvents, Watching, WatchProgress


class Sink(Protocol):
    """Receives the answer to one frame. The sink of a `Watch` receives everything that follows from it."""

    def on_frame(self, frame: ServerFrame) -> None: ...

    def on_lost(self) -> None:
        """The channel has closed. Nobody knows whether the node received the frame."""


class Sinks:
    __slots__ = ("calls", "watches")

    def __init__(self) -> None:
        self.calls: dict[int, Sink] = {}
        self.watches: dict[int, Sink] = {}

    def add(self, frame: ClientFrame, sink: Sink) -> None:
        if type(frame) is Watch:
            self.watches[frame.id] = sink
        else:
            self.calls[frame.id] = sink

    def forget(self, frame_id: int) -> None:
        if self.calls.pop(frame_id, None) is None:
            self.watches.pop(frame_id, None)

    def deliver(self, frame: ServerFrame) -> bool:
        """Give a frame to its sink. Returns False if no sink waits for it."""
        sink = self.calls.pop(frame.id, None)
        if sink is None and self.watches:
            if type(frame) is WatchProgress:
                for watch in tuple(self.watches.values()):
                    watch.on_frame(frame)
                return True
            goes_on = type(frame) is WatchEvents or type(frame) is Watching
            sink = self.watches.get(frame.id) if goes_on else self.watches.pop(frame.id, None)
        if sink is None:
            return False
        sink.on_frame(frame)
        return True

    def lose(self) -> None:
        """Tell all sinks that the channel has closed."""
        sinks = [*self.calls.values(), *self.watches.values()]
        self.calls, self.watches = {}, {}
        for sink in sinks:
            sink.on_lost()
