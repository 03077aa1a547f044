"""Keeps requests that only read out of the log, even if they are sent as writes. Every node would have to run them.

The leader serves such a request as a linearizable read. Its session never learns of its number, and keeps no response.
That does no harm: a session takes its numbers in any order, and a read may run twice.

- For commands, the extension decides whether they only read (`state/extension.py`).
- A request without blocks goes into the log, because it has to use up a number of its session (`FollowedCall`).
- Some commands need a time that the log has (`Extension.needs_log`), for example to see a key as expired. Then the
  leader writes an empty request, which only carries the time, and reads again. One such request is in flight at a time,
  for all reads that came before it. So readers cannot fill the log.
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
    """Each node has one."""

    def __init__(self, machine: Callable[[], Machine], reads: Reads, batcher: Batcher) -> None:
        self._machine = machine
        self._reads = reads
        self._batcher = batcher
        self._need_time: list[PendingRead] = []  # these wait for the next empty request
        self._is_writing_time = False

    def only_reads(self, request: model.Mutation | model.Read, actor: int) -> bool:
        """Return whether a checked write surely changes nothing."""
        if type(request) is model.Txn:
            return limits.is_read_only(request)
        if type(request) is not model.RunCommands:
            return type(request) is model.Range
        machine = self._machine()
        return bool(request.blocks) and machine.extension.only_reads(request, machine.access.rights(actor))

    def serve(self, write: codec.Write, actor: int, read: PendingRead) -> None:
        """Serve a write for which `only_reads` is true. `read` is the same request."""

        def respond(response: codec.ServerFrame) -> None:
            if (kept := self._machine().stored_response(write, actor)) is not None:
                read.reply(codec.Answer(read.id, Raw(kept)))  # an earlier attempt came while the key could write
            elif not self.only_reads(read.request, actor):
                read.reply(_again(read))  # the key has got the right to write meanwhile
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
    return codec.Failure(read.id, "overloaded", "the leader could not serve this as a read; retry")


def _has(frame: codec.Answer, response: bytes) -> bool:
    result = codec.decode_result(frame.result)
    return type(result) is model.CommandsResult and response in result.answers
