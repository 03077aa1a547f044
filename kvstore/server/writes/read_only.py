"""Keeps read-only requests out of the log even when they are sent as writes, so that only one node runs them.

The leader serves them as linearizable reads. The session neither sees the sequence number nor caches the response,
which is harmless because sessions accept numbers in any order and reads can safely run twice.

- The extension decides whether commands are read-only (`state/extension.py`).
- A request without blocks is always logged, because its purpose is to consume a sequence number (`LateResultCall`).
- Some commands need the current time to be in the log (`Extension.needs_log`), for example to treat a key as expired.
  The leader then logs an empty request that carries the time, and repeats the read. Only one such request is in flight
  at a time, shared by all earlier reads, so readers cannot fill the log.
"""

from __future__ import annotations

from functools import partial

from msgspec import Raw

from kvstore.protocol import codec, limits, model
from kvstore.server.reads.reads import PendingRead, Reads
from kvstore.server.writes.batcher import Batcher
from kvstore.state.machine import Machine


class ReadOnlyWrites:
    def __init__(self, machine: Machine, reads: Reads, batcher: Batcher) -> None:
        self._machine = machine
        self._reads = reads
        self._batcher = batcher
        self._awaiting_timestamp: list[PendingRead] = []
        self._timestamp_in_flight = False

    def only_reads(self, request: model.Mutation | model.Read, credential_id: int) -> bool:
        """Return whether a validated write is guaranteed to change nothing."""
        if type(request) is model.Txn:
            return limits.is_read_only(request)
        if type(request) is not model.RunCommands:
            return type(request) is model.Range
        machine = self._machine
        return bool(request.blocks) and machine.extension.only_reads(request, machine.access.rights(credential_id))

    def serve(self, write: codec.Write, credential_id: int, read: PendingRead) -> None:
        """Serve a request that passed `only_reads`. `write` and `read` are two forms of the same request."""

        def respond(response: codec.ServerFrame) -> None:
            if (cached := self._machine.reader.stored_response(write, credential_id)) is not None:
                read.reply(codec.Answer(read.id, Raw(cached)))  # an earlier attempt ran while the key had write access
            elif not self.only_reads(read.request, credential_id):
                read.reply(_retry_response(read))  # the key has since been granted write access
            elif type(response) is codec.Answer and _contains_response(response, self._machine.extension.needs_log):
                self._awaiting_timestamp.append(read)
                self._write_timestamp()
            else:
                read.reply(response)

        self._reads.linearizable(read._replace(reply=respond) if type(read.request) is model.RunCommands else read)

    def _write_timestamp(self) -> None:
        if self._awaiting_timestamp and not self._timestamp_in_flight:
            reads, self._awaiting_timestamp, self._timestamp_in_flight = self._awaiting_timestamp, [], True
            empty_request = model.RunCommands(self._machine.extension.prefix, ())
            self._batcher.submit_internal(empty_request, partial(self._on_timestamp_written, reads))

    def _on_timestamp_written(self, reads: list[PendingRead], response: codec.ServerFrame) -> None:
        for read in reads:
            if type(response) is codec.Answer and not codec.is_error_result(response.result):
                self._reads.local(read._replace(at_state_time=True), 0)
            else:
                read.reply(_retry_response(read))
        self._timestamp_in_flight = False
        self._write_timestamp()


def _retry_response(read: PendingRead) -> codec.Failure:
    return codec.Failure(read.id, "overloaded", "the leader could not serve this request as a read; try again")


def _contains_response(frame: codec.Answer, response: bytes) -> bool:
    result = codec.decode_result(frame.result)
    return type(result) is model.CommandsResult and response in result.answers
