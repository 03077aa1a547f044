"""Prints every client call, and optionally every message, during a replay.

The relevant methods are patched only for the replay, so this costs a campaign nothing and does not affect the digest.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from kvstore.raft.node import RaftNode
from kvstore.raft.wire import messages
from kvstore.server.node import ServerNode
from tests.campaigns.simulation.cluster.machine import MachineClock
from tests.campaigns.simulation.report.story import Event
from tests.support.checkers.history import Entry

PrintLine = Callable[[str], None]


@contextmanager
def tracing(print_line: PrintLine, *, every_message: bool = False) -> Iterator[None]:
    """Print client calls with their responses and, if `every_message` is set, each message that a node receives."""
    hooks: list[tuple[Any, str, Callable[..., Callable[..., None]]]]
    hooks = [(Entry, "ok", _trace_call), (Entry, "failed", _trace_call), (Entry, "unknown", _trace_call)]
    if every_message:
        hooks += [(RaftNode, "received", _trace_message), (ServerNode, "handle", _trace_request)]
    patches = [patch.object(owner, name, wrap(getattr(owner, name), print_line)) for owner, name, wrap in hooks]
    for patcher in patches:
        patcher.start()
    try:
        yield
    finally:
        for patcher in patches:
            patcher.stop()


def _trace_call(finish: Callable[..., None], print_line: PrintLine) -> Callable[..., None]:
    def wrapper(entry: Entry, *args: Any, **kwargs: Any) -> None:
        finish(entry, *args, **kwargs)
        now_s = entry.history.now_s()
        worker = f"c{entry.worker // 1000}" if entry.worker >= 1000 else f"c{entry.worker}"
        # Show the duration instead of the entry's timestamps, because the line already starts with the time.
        description = str(entry).partition(": ")[2]
        _print(print_line, now_s, worker, description, took_s=round(now_s - entry.called_at_s, 4))

    return wrapper


def _trace_message(receive: Callable[..., None], print_line: PrintLine) -> Callable[..., None]:
    def wrapper(node: RaftNode, name: str, body: bytes) -> None:
        try:
            message: object = messages.decode(body)
        except messages.MalformedMessage as error:
            message = f"malformed: {error}"
        _print(print_line, _now_s(node._env.clock), node.config.name, "<-", sender=name, message=message)
        receive(node, name, body)

    return wrapper


def _trace_request(handle: Callable[..., None], print_line: PrintLine) -> Callable[..., None]:
    def wrapper(node: ServerNode, frame: Any, *args: Any, **kwargs: Any) -> None:
        _print(print_line, _now_s(node._env.clock), node.options.name, "request", frame=frame)
        handle(node, frame, *args, **kwargs)

    return wrapper


def _now_s(clock: Any) -> float:
    """Return the true virtual time, without the machine's drift."""
    assert isinstance(clock, MachineClock)
    return clock._time.now_s


def _print(print_line: PrintLine, now_s: float, source: str, event: str, **fields: Any) -> None:
    print_line(Event(0, now_s, source, event, fields).line())
