"""Routes a channel's incoming frames to their receivers. A call receives one frame, and a watch receives many."""

from __future__ import annotations

from typing import Protocol

from kvstore.protocol.codec import ClientFrame, ServerFrame, Watch, WatchEvents, Watching, WatchProgress


class Receiver(Protocol):
    """Receives the response to one frame, or the whole stream of responses to a `Watch`."""

    def on_frame(self, frame: ServerFrame) -> None: ...

    def on_lost(self) -> None:
        """Handle the loss of the channel. The node may or may not have received the frame."""


class Receivers:
    __slots__ = ("calls", "watches")

    def __init__(self) -> None:
        self.calls: dict[int, Receiver] = {}
        self.watches: dict[int, Receiver] = {}

    def add(self, frame: ClientFrame, receiver: Receiver) -> None:
        if type(frame) is Watch:
            self.watches[frame.id] = receiver
        else:
            self.calls[frame.id] = receiver

    def forget(self, frame_id: int) -> None:
        if self.calls.pop(frame_id, None) is None:
            self.watches.pop(frame_id, None)

    def deliver(self, frame: ServerFrame) -> bool:
        """Pass a frame to its receiver. Returns False if there is none."""
        receiver = self.calls.pop(frame.id, None)
        if receiver is None and self.watches:
            if type(frame) is WatchProgress:
                for watch in tuple(self.watches.values()):
                    watch.on_frame(frame)
                return True
            stays_open = type(frame) is WatchEvents or type(frame) is Watching
            receiver = self.watches.get(frame.id) if stays_open else self.watches.pop(frame.id, None)
        if receiver is None:
            return False
        receiver.on_frame(frame)
        return True

    def notify_lost(self) -> None:
        receivers = [*self.calls.values(), *self.watches.values()]
        self.calls = {}
        self.watches = {}
        for receiver in receivers:
            receiver.on_lost()
