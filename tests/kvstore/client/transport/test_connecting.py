"""Connecting to a node despite slow DNS, dead addresses and unexpected errors."""

from __future__ import annotations

import asyncio
import socket
import subprocess
import sys
import textwrap
import threading
import time
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest

import kvstore
from kvstore import SyncClient, Unavailable
from kvstore.client.transport.connection import TcpConnector
from kvstore.client.transport.pool import LinkState
from tests.support.fakes.server import FakeCluster
from tests.support.patience import PATIENCE_S, until

pytestmark = pytest.mark.idle_clock


@pytest.fixture
async def cluster() -> AsyncIterator[FakeCluster]:
    async with FakeCluster(1) as cluster:
        yield cluster


Names = dict[str, Callable[[], list[str]]]


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> Names:
    """Patch `getaddrinfo`, and return a dict in which tests register a resolver function per host name."""
    names: Names = {}
    system = socket.getaddrinfo

    def look_up(host: str, port: int, *args: Any, **kwargs: Any) -> list[Any]:
        if host not in names:
            return system(host, port, *args, **kwargs)
        return [info for address in names[host]() for info in system(address, port, *args, **kwargs)]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    return names


def port_of(cluster: FakeCluster) -> str:
    return cluster.nodes[0].address.rpartition(":")[2]


@pytest.mark.parametrize(
    "endpoint",
    ["http://127.0.0.1:7421", "localhost", "127.0.0.1:7421/", "a b:7421", "[::1:7421", ":7421", "a:0", "a:x"],
)
def test_an_invalid_endpoint_is_refused_at_once(endpoint: str) -> None:
    """Regression test: a URL used to be resolved as a host name until the call timed out."""
    with pytest.raises(ValueError, match=r"host:port"):
        kvstore.connect(f"127.0.0.1:7421,{endpoint}")
    kvstore.connect("shop-1.example:7421, [::1]:7421,localhost:7421,0.0.0.0:7421,[fe80::1%eth0]:7421")


async def test_a_look_up_may_take_longer_than_a_connection(cluster: FakeCluster, names: Names) -> None:
    def slowly() -> list[str]:
        time.sleep(1.2)
        return ["127.0.0.1"]

    names["slow"] = slowly
    async with kvstore.connect(f"slow:{port_of(cluster)}", timeout_s=PATIENCE_S) as kv:
        await kv.put(b"a", b"1")


async def test_a_slow_look_up_ends_with_the_call_and_does_not_block_other_endpoints(
    cluster: FakeCluster, names: Names
) -> None:
    response = threading.Event()
    names["slow"] = lambda: ["127.0.0.1"] if response.wait(PATIENCE_S) else []
    async with kvstore.connect(f"slow:{port_of(cluster)}", timeout_s=0.05) as kv:
        with pytest.raises(Unavailable) as caught:
            await kv.get(b"a")
        assert caught.value.code == "timeout"
        assert "slow" in caught.value.message
    async with kvstore.connect(f"slow:1,{cluster.endpoints}", timeout_s=PATIENCE_S) as kv:
        await kv.put(b"a", b"1")
        assert not response.is_set()
    response.set()


async def test_a_dead_address_before_a_living_one_is_skipped(cluster: FakeCluster, names: Names) -> None:
    names["node"] = lambda: ["127.0.0.2", "127.0.0.1"]  # the node listens only on the second
    async with kvstore.connect(f"node:{port_of(cluster)}", timeout_s=PATIENCE_S) as kv:
        await kv.put(b"a", b"1")


async def test_an_address_that_never_responds_is_skipped(cluster: FakeCluster, names: Names) -> None:
    """A suspended process accepts connections but never responds."""
    names["node"] = lambda: ["127.0.0.2", "127.0.0.1"]
    with socket.create_server(("127.0.0.2", int(port_of(cluster)))):  # the kernel completes the handshake
        async with kvstore.connect(f"node:{port_of(cluster)}", timeout_s=PATIENCE_S) as kv:
            await kv.put(b"a", b"1")


async def test_an_error_does_not_name_a_node_that_works_again() -> None:
    async with FakeCluster(2) as cluster, kvstore.connect(cluster.endpoints, timeout_s=PATIENCE_S) as kv:
        back, gone = cluster.nodes
        messages = []
        for node in (back, gone):
            await node.stop()
            for _ in range(2):  # the first call may still use the old connection
                with pytest.raises(Unavailable) as caught:
                    await kv.status(node.address, timeout=0.2)
            messages.append(caught.value.message)
            if node is back:
                await node.start()
                await kv.status(node.address)
        assert back.address in messages[0]
        assert back.address not in messages[1]


async def test_a_name_is_looked_up_again_when_a_connection_broke(cluster: FakeCluster, names: Names) -> None:
    addresses = ["127.0.0.1"]
    names["node"] = lambda: addresses
    [node] = cluster.nodes
    async with kvstore.connect(f"node:{port_of(cluster)}", timeout_s=PATIENCE_S) as kv:
        await kv.put(b"a", b"1")
        await node.stop()
        node.address = f"127.0.0.2:{port_of(cluster)}"
        addresses[:] = ["127.0.0.2"]
        await node.start()
        await kv.put(b"a", b"2")


async def test_an_unexpected_failure_is_reported_and_the_client_recovers(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with kvstore.connect(cluster.endpoints, timeout_s=0.2) as kv:
        with monkeypatch.context() as patched:

            async def fail(*_: object) -> None:
                raise MemoryError("no room for a socket")

            patched.setattr("kvstore.system.dialling.Dialler.connect", fail)
            with pytest.raises(Unavailable, match="no room for a socket"):
                await kv.put(b"a", b"1")
        await kv.put(b"a", b"1", timeout=PATIENCE_S)


async def test_a_program_that_cancels_all_tasks_does_not_end_the_client(cluster: FakeCluster, names: Names) -> None:
    """Applications commonly cancel every task on the loop."""
    response = threading.Event()
    names["node"] = lambda: ["127.0.0.1"] if response.wait(PATIENCE_S) else []
    async with kvstore.connect(f"node:{port_of(cluster)}", timeout_s=PATIENCE_S) as kv:
        [link] = kv._loop_state().pool._links.values()
        await until(lambda: link.state is LinkState.OPENING)
        connector = kv._loop_state().pool.connector
        assert isinstance(connector, TcpConnector)
        for task in tuple(connector._opening):
            task.cancel()
        response.set()
        await kv.put(b"a", b"1")


def test_a_missing_thread_at_the_first_call_is_reported_and_the_client_recovers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    kv = SyncClient(lambda: kvstore.connect("127.0.0.1:1", timeout_s=0.01))

    def refuse(_thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patched:
        patched.setattr(threading.Thread, "start", refuse)
        with pytest.raises(Unavailable, match="can't start new thread"):
            kv.get(b"a")
    with pytest.raises(Unavailable, match=r"127\.0\.0\.1:1"):
        kv.get(b"a")
    kv.close()


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
async def test_the_first_call_while_the_interpreter_ends(cluster: FakeCluster, host: str) -> None:
    """During shutdown, the event loop's default executor no longer accepts work."""
    script = f"""
        import asyncio, atexit, kvstore

        def on_exit():
            with kvstore.connect("{host}:{port_of(cluster)}", timeout_s={PATIENCE_S}) as kv:
                kv.put(b"blocking", b"")
            asyncio.run(kvstore.connect("{host}:{port_of(cluster)}", timeout_s={PATIENCE_S}).put(b"asyncio", b""))

        atexit.register(on_exit)
    """
    ending = await asyncio.create_subprocess_exec(sys.executable, "-c", textwrap.dedent(script), stderr=subprocess.PIPE)
    _, told = await ending.communicate()
    if b"can't create new thread at interpreter shutdown" in told:
        return  # some versions of Python, such as 3.12.1, forbid new threads at this point
    assert told == b""
    assert set(cluster.fake.records) == {b"blocking", b"asyncio"}
