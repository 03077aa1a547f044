"""A stub server that replies to every request with success, for measuring the generator's maximum rate."""

from __future__ import annotations

import argparse
import asyncio
import signal
from functools import partial
from typing import cast

import uvloop
from msgspec import Raw

from bench.store import workloads
from kvstore.protocol import codec
from kvstore.protocol.model import (
    CloseSession,
    NodeStatus,
    OpenSession,
    Put,
    PutResult,
    Range,
    RangeResult,
    Record,
    Result,
    SessionResult,
    Txn,
    TxnResult,
)

_RESULTS: dict[type, Result] = {
    OpenSession: SessionResult(7, 60_000),
    CloseSession: SessionResult(7, 60_000),
    Put: PutResult(123_456),
    Range: RangeResult(123_456, (Record(workloads.nth_key(1), workloads.nth_value(1), 1, 1, 1),), 1),
    Txn: TxnResult(123_456, True, tuple(PutResult(123_456) for _ in range(4))),
}


class StubConnection(asyncio.Protocol):
    def __init__(self, address: str, responses: dict[int, bytes]) -> None:
        self._address = address
        self._responses = responses
        self._reader = codec.FrameReader()
        self._status = NodeStatus("stub", "stub", "leader", "stub", address, 1, 1, 1, 1, 1, 1, (), ())

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        replies = []
        for body in self._reader.feed(data):
            frame = codec.decode_client_frame(body)
            if isinstance(frame, (codec.Write, codec.Read)):
                # A request is an array whose first item is its tag.
                result = self._responses[bytes(frame.request)[1]]
                replies.append(codec.encode_frame(codec.Answer(frame.id, Raw(result))))
            elif isinstance(frame, codec.StatusRequest):
                replies.append(codec.encode_frame(codec.StatusAnswer(frame.id, self._status)))
            else:
                welcome = codec.Welcome(frame.id, codec.PROTOCOL_VERSION, "stub", "stub", self._address)
                replies.append(codec.encode_frame(welcome))
        self._transport.write(b"".join(replies))


async def serve(port: int) -> None:
    responses = {}
    for kind, result in _RESULTS.items():
        tag: int = kind.__struct_config__.tag  # type: ignore[attr-defined]
        responses[tag] = codec.encode_result(result)
    loop = asyncio.get_running_loop()
    stopped = asyncio.Event()
    loop.add_signal_handler(signal.SIGTERM, stopped.set)
    address = f"127.0.0.1:{port}"
    server = await loop.create_server(partial(StubConnection, address, responses), "127.0.0.1", port, backlog=1024)
    await stopped.wait()
    server.close()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        prog="python -m bench.store.stub_server", description=(__doc__ or "").splitlines()[0]
    )
    parser.add_argument("port", type=int)
    uvloop.run(serve(parser.parse_args().port))
