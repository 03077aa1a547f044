"""Run the client suite against the fake server, backed by either a dict or the real state machine."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
from msgspec import Raw

import kvstore
from bench.rig.patience import PATIENCE_S
from kvstore import Client
from kvstore.protocol import codec, model, versions
from kvstore.protocol.codec import RawBatchItem
from kvstore.server.assembly import open_machine
from kvstore.state.machine import DATA
from tests.kvstore.suites.client_suite import ClientSuite, KvFactory
from tests.support.fakes.server import FakeCluster, FakeStore, Store
from tests.support.fakes.storage import MemoryDisk


class MachineStore:
    """Adapts the real state machine to a fake cluster, applying each request as a separate log entry."""

    def __init__(self) -> None:
        self.machine = open_machine(MemoryDisk().open, "state")
        self._log_time_ms = 0

    @property
    def revision(self) -> int:
        return self.machine.revision

    def apply(self, session: int, seq: int, acked_below: int, request: model.Mutation) -> model.Result:
        self._log_time_ms += 1
        item = RawBatchItem(session, seq, acked_below, Raw(codec.encode_request(request)))
        payload = codec.encode_batch(self._log_time_ms, [item], versions.VERSION)
        (result,) = self.machine.apply(self.machine.applied_index + 1, 1, DATA, payload)
        return codec.decode_result(result)

    def read(self, request: model.Range | model.Txn) -> model.Result:
        return codec.decode_result(self.machine.reader.read(request))


class TestFakeServer(ClientSuite):
    @pytest.fixture(params=[FakeStore, MachineStore])
    async def store(self, request: pytest.FixtureRequest) -> Store:
        store: Store = request.param()
        return store

    @pytest.fixture
    async def kv_factory(self, store: Store) -> AsyncIterator[KvFactory]:
        clients: list[Client] = []

        async def factory() -> Client:
            client = await kvstore.connect(cluster.endpoints, timeout_s=PATIENCE_S)
            clients.append(client)
            return client

        async with FakeCluster(3, store) as cluster:
            yield factory
            for client in clients:
                await client.close()
