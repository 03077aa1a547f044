"""Shared input for the micro-benchmarks: encoded requests, batches and log entries."""

from __future__ import annotations

from itertools import islice

from msgspec import Raw

from bench.store import workloads
from bench.store.workloads import Kind
from kvstore.protocol import codec, versions
from kvstore.protocol.model import OpenSession, SessionResult
from kvstore.state.machine import DATA, Machine

PUTS_PER_BATCH = 256
ORDERS_PER_BATCH = 64


def encoded_requests(kind: Kind, count: int) -> list[bytes]:
    return list(islice(workloads.requests(kind, 2000, 1, 1), count))


def encoded_batch(kind: Kind, count: int) -> bytes:
    """Return the payload of a log entry with `count` requests, each from a different session."""
    items = [
        codec.RawBatchItem(1000 + index, 5, 5, Raw(request))
        for index, request in enumerate(encoded_requests(kind, count))
    ]
    return codec.encode_batch(1_700_000_000_000, items, versions.VERSION)


class EntryBuilder:
    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self._index = 0
        self._log_time_ms = 1_700_000_000_000

    def apply(self, items: list[codec.RawBatchItem]) -> list[bytes]:
        return self.machine.apply(*self.entry(items))

    def entry(self, items: list[codec.RawBatchItem]) -> tuple[int, int, int, bytes]:
        self._index += 1
        self._log_time_ms += 1
        return self._index, 1, DATA, codec.encode_batch(self._log_time_ms, items, versions.VERSION)

    def open_sessions(self, count: int) -> list[int]:
        request = codec.RawBatchItem(0, 0, 0, Raw(codec.encode_request(OpenSession())))
        results = [codec.decode_result(result) for result in self.apply([request] * count)]
        return [result.session for result in results if isinstance(result, SessionResult)]
