"""Keeps read-only requests out of the log even when they are sent as writes, so that only one node runs them.

The leader serves them as linearizable reads. The session neither sees the sequence number nor caches the response,
which is harmless because sessions accept numbers in any order and reads can safely run twice.

- The extension decides whether commands are read-only (`state/extension.py`).
- A request without blocks is always logged, because its purpose is to consume a sequence number (`FollowedCall`).
- Some commands need the current time to be in the log (`Extension.needs_log`), for example to treat a key as expired.
  The leader then logs an empty request that carries the time, and repeats the read. Only one such request is in flight
  at a time, shared by all earlier reads, so readers cannot fill the log.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from msgspec import Raw

from kvstore.protocol import codec, limits, model
from kvstore.server.reads.reads import PendingRead, Reads
from kvstore.server.writes.batcher import Batcher
from kvstore.state.machine import Machine


class ReadOnlyWrites:
    def __init__(self, machine: Callable[[], Machine], reads: Reads, batcher: Batcher) -> None:
        self._machine = machine
        self._reads = reads
        self._batcher = batcher
        self._need_time: list[PendingRead] = []  # waiting for the next timestamp to be logged
        self._is_writing_time = False

    def only_reads(self, request: model.Mutation | model.Read, actor: int) -> bool:
        """Return whether a validated write is guaranteed to change nothing."""
        if type(request) is model.Txn:
            return limits.is_read_only(request)
        if type(request) is not model.RunCommands:
            return type(request) is model.Range
        machine = self._machine()
        return bool(request.blocks) and machine.extension.only_reads(request, machine.access.rights(actor))

    def serve(self, write: codec.Write, actor: int, read: PendingRead) -> None:
        """Serve a read-only write. `read` is the same request in the form of a read."""

        def respond(response: codec.ServerFrame) -> None:
            if (kept := self._machine().stored_response(write, actor)) is not None:
                read.reply(codec.Answer(read.id, Raw(kept)))  # an earlier attempt ran while the key had write access
            elif not self.only_reads(read.request, actor):
                read.reply(_again(read))  # the key has since been granted write access
            elif type(response) is codec.Answer and _has(response, self._machine().extension.needs_log):
                self._need_time.append(read)
                self._write_time()
            else:
                read.reply(response)

        self._reads.linearizable(read._replace(reply=respond) if type(read.request) is model.RunCommands else read)

    def _write_time(self) -> None:
        if self._need_time and not self._is_writing_time:
            reads, self._need_time, self._is_writing_time = self._need_time, [], True
            nothing = model.RunCommands(self._machine().extension.prefix, ())
            self._batcher.submit_own(nothing, partial(self._time_written, reads))

    def _time_written(self, reads: list[PendingRead], response: codec.ServerFrame) -> None:
        for read in reads:
            if type(response) is codec.Answer and not codec.is_error_result(response.result):
                self._reads.local(read._replace(at_state_time=True), 0)
            else:
                read.reply(_again(read))
        self._is_writing_time = False
        self._write_time()


def _again(read: PendingRead) -> codec.Failure:
    return codec.Failure(read.id, "overloaded", "the leader could not serve this request as a read; try again")


def _has(frame: codec.Answer, response: bytes) -> bool:
    result = codec.decode_result(frame.result)
    return type(result) is model.CommandsResult and response in result.answers
