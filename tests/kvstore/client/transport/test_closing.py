"""Closing a client at every step of connecting. These tests need uvloop, whose cancellation differs from asyncio's."""

from __future__ import annotations

import asyncio
import socket

import pytest

import kvstore
from bench.rig.patience import PATIENCE_S, until
from kvstore.client.transport.connection import TcpConnector
from kvstore.client.transport.pool import LinkState
from kvstore.client.transport.tls import ClientTls
from kvstore.system.dialling import AddressInfo, Dialler
from kvstore.system.tls.transport import TlsStream
from tests.support.fakes.pki import Pki
from tests.support.fakes.server import FakeCluster

# Enough loop iterations to connect to a follower on loopback, and then to the leader that it names.
ITERATIONS_MAX = 40


@pytest.fixture(autouse=True)
def _connect_immediately(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bypass uvloop's `sock_connect`, which takes an unpredictable number of iterations on a busy machine."""

    async def connect_socket(_dialler: Dialler, address: AddressInfo) -> socket.socket:
        return socket.create_connection(address[-1])

    monkeypatch.setattr(Dialler, "_connect_socket", connect_socket)


async def run_loop(iterations: int) -> None:
    for _ in range(iterations):
        await asyncio.sleep(0)


async def test_close_leaves_no_connection_or_task() -> None:
    async with FakeCluster(3) as cluster:
        for iterations in range(ITERATIONS_MAX):
            async with kvstore.connect(cluster.nodes[1].address) as kv:
                pool = kv._submitter.loop_state().pool
                await run_loop(iterations)
            assert isinstance(pool.connector, TcpConnector)
            assert not pool.connector._open, iterations
            assert not pool.connector._connect_tasks, iterations
        await until(lambda: not any(node.connections for node in cluster.nodes))


async def test_client_works_after_all_tasks_are_cancelled(cluster: FakeCluster) -> None:
    for iterations in range(ITERATIONS_MAX):
        other_tasks = asyncio.all_tasks()
        async with kvstore.connect(cluster.endpoints, timeout_s=PATIENCE_S) as kv:
            await run_loop(iterations)
            for task in asyncio.all_tasks() - other_tasks:
                task.cancel()
            assert await kv.get(b"a") is None


async def test_closed_pool_does_not_connect_to_discovered_members() -> None:
    async with FakeCluster(2) as cluster:
        async with kvstore.connect(cluster.nodes[0].address, timeout_s=PATIENCE_S) as kv:
            pool = kv._submitter.loop_state().pool
            await until(lambda: len(pool._links) == 2)
        configured, discovered = pool._links.values()
        configured.on_silent()  # a connection still reports events while the connector closes
        assert discovered.state is LinkState.IDLE


async def test_cancelled_tls_connection_is_closed(pki: Pki, monkeypatch: pytest.MonkeyPatch) -> None:
    streams: list[TlsStream] = []
    monkeypatch.setattr(TlsStream, "_do_handshake", lambda stream: streams.append(stream))
    tls, dialler = ClientTls(pki.files("shop")), Dialler(asyncio.get_running_loop())
    with socket.create_server(("127.0.0.1", 0)) as listener:
        host, port = listener.getsockname()
        for iterations in range(ITERATIONS_MAX):
            task = asyncio.create_task(tls.connect(dialler, asyncio.Protocol, host, port, PATIENCE_S))
            await run_loop(iterations)
            task.cancel()
            await asyncio.wait([task])
            assert not any(stream._deadline.is_pending for stream in streams), iterations
    assert streams
