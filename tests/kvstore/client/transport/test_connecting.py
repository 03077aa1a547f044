"""Connecting to a node despite slow DNS, dead addresses and unexpected errors."""

from __future__ import annotations

import asyncio
import socket
import subprocess
import sys
import textwrap
import threading
import time
from collections.abc import Callable
from typing import Any

import pytest

import kvstore
from bench.rig.patience import PATIENCE_S, until
from kvstore import SyncClient, Unavailable
from kvstore.client.transport.connection import TcpConnector
from kvstore.client.transport.pool import LinkState
from tests.support.fakes.server import FakeCluster

pytestmark = pytest.mark.idle_clock


Resolvers = dict[str, Callable[[], list[str]]]


@pytest.fixture
def dns(monkeypatch: pytest.MonkeyPatch) -> Resolvers:
    """Patch `getaddrinfo`, and return a dict in which tests register a resolver function per host name."""
    dns: Resolvers = {}
    real_getaddrinfo = socket.getaddrinfo

    def look_up(host: str, port: int, *args: Any, **kwargs: Any) -> list[Any]:
        if host not in dns:
            return real_getaddrinfo(host, port, *args, **kwargs)
        return [info for address in dns[host]() for info in real_getaddrinfo(address, port, *args, **kwargs)]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    return dns


def port_of(cluster: FakeCluster) -> str:
    return cluster.nodes[0].address.rpartition(":")[2]


@pytest.mark.parametrize(
    "endpoint",
    ["http://127.0.0.1:7421", "localhost", "127.0.0.1:7421/", "a b:7421", "[::1:7421", ":7421", "a:0", "a:x"],
)
def test_invalid_endpoint_is_rejected_immediately(endpoint: str) -> None:
    """Regression test: a URL used to be resolved as a host name until the call timed out."""
    with pytest.raises(ValueError, match=r"host:port"):
        kvstore.connect(f"127.0.0.1:7421,{endpoint}")
    kvstore.connect("shop-1.example:7421, [::1]:7421,localhost:7421,0.0.0.0:7421,[fe80::1%eth0]:7421")


async def test_dns_lookup_may_exceed_connect_timeout(cluster: FakeCluster, dns: Resolvers) -> None:
    def resolve_slowly() -> list[str]:
        time.sleep(1.2)
        return ["127.0.0.1"]

    dns["slow"] = resolve_slowly
    async with kvstore.connect(f"slow:{port_of(cluster)}", timeout_s=PATIENCE_S) as kv:
        await kv.put(b"a", b"1")


async def test_slow_lookup_times_out_without_blocking_other_endpoints(cluster: FakeCluster, dns: Resolvers) -> None:
    resolved = threading.Event()
    dns["slow"] = lambda: ["127.0.0.1"] if resolved.wait(PATIENCE_S) else []
    async with kvstore.connect(f"slow:{port_of(cluster)}", timeout_s=0.05) as kv:
        with pytest.raises(Unavailable) as caught:
            await kv.get(b"a")
        assert caught.value.code == "timeout"
        assert "slow" in caught.value.message
    async with kvstore.connect(f"slow:1,{cluster.endpoints}", timeout_s=PATIENCE_S) as kv:
        await kv.put(b"a", b"1")
        assert not resolved.is_set()
    resolved.set()


async def test_dead_address_is_skipped(cluster: FakeCluster, dns: Resolvers) -> None:
    dns["node"] = lambda: ["127.0.0.2", "127.0.0.1"]  # the node listens only on the second
    async with kvstore.connect(f"node:{port_of(cluster)}", timeout_s=PATIENCE_S) as kv:
        await kv.put(b"a", b"1")


async def test_unresponsive_address_is_skipped(cluster: FakeCluster, dns: Resolvers) -> None:
    """A suspended process accepts connections but never responds."""
    dns["node"] = lambda: ["127.0.0.2", "127.0.0.1"]
    with socket.create_server(("127.0.0.2", int(port_of(cluster)))):  # the kernel completes the handshake
        async with kvstore.connect(f"node:{port_of(cluster)}", timeout_s=PATIENCE_S) as kv:
            await kv.put(b"a", b"1")


async def test_error_does_not_mention_recovered_node() -> None:
    async with FakeCluster(2) as cluster, kvstore.connect(cluster.endpoints, timeout_s=PATIENCE_S) as kv:
        recovered, stopped = cluster.nodes
        messages = []
        for node in (recovered, stopped):
            await node.stop()
            for _ in range(2):  # the first call may still use the old connection
                with pytest.raises(Unavailable) as caught:
                    await kv.status(node.address, timeout=0.2)
            messages.append(caught.value.message)
            if node is recovered:
                await node.start()
                await kv.status(node.address)
        assert recovered.address in messages[0]
        assert recovered.address not in messages[1]


async def test_host_is_resolved_again_after_disconnect(cluster: FakeCluster, dns: Resolvers) -> None:
    addresses = ["127.0.0.1"]
    dns["node"] = lambda: addresses
    [node] = cluster.nodes
    async with kvstore.connect(f"node:{port_of(cluster)}", timeout_s=PATIENCE_S) as kv:
        await kv.put(b"a", b"1")
        await node.stop()
        node.address = f"127.0.0.2:{port_of(cluster)}"
        addresses[:] = ["127.0.0.2"]
        await node.start()
        await kv.put(b"a", b"2")


async def test_client_reports_unexpected_connect_error_and_recovers(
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


async def test_client_survives_cancellation_of_its_connect_tasks(cluster: FakeCluster, dns: Resolvers) -> None:
    """Applications commonly cancel every task on the loop."""
    resolved = threading.Event()
    dns["node"] = lambda: ["127.0.0.1"] if resolved.wait(PATIENCE_S) else []
    async with kvstore.connect(f"node:{port_of(cluster)}", timeout_s=PATIENCE_S) as kv:
        [link] = kv._submitter.loop_state().pool._links.values()
        await until(lambda: link.state is LinkState.OPENING)
        connector = kv._submitter.loop_state().pool.connector
        assert isinstance(connector, TcpConnector)
        for task in tuple(connector._connect_tasks):
            task.cancel()
        resolved.set()
        await kv.put(b"a", b"1")


def test_client_reports_failure_to_start_thread_and_recovers(monkeypatch: pytest.MonkeyPatch) -> None:
    kv = SyncClient(lambda: kvstore.connect("127.0.0.1:1", timeout_s=0.01))

    def fail_to_start(_thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patched:
        patched.setattr(threading.Thread, "start", fail_to_start)
        with pytest.raises(Unavailable, match="can't start new thread"):
            kv.get(b"a")
    with pytest.raises(Unavailable, match=r"127\.0\.0\.1:1"):
        kv.get(b"a")
    kv.close()


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
async def test_first_call_works_during_interpreter_shutdown(cluster: FakeCluster, host: str) -> None:
    """During shutdown, the event loop's default executor no longer accepts work."""
    script = f"""
        import asyncio, atexit, kvstore

        def on_exit():
            with kvstore.connect("{host}:{port_of(cluster)}", timeout_s={PATIENCE_S}) as kv:
                kv.put(b"blocking", b"")
            asyncio.run(kvstore.connect("{host}:{port_of(cluster)}", timeout_s={PATIENCE_S}).put(b"asyncio", b""))

        atexit.register(on_exit)
    """
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", textwrap.dedent(script), stderr=subprocess.PIPE
    )
    _, stderr = await process.communicate()
    if b"can't create new thread at interpreter shutdown" in stderr:
        return  # some versions of Python, such as 3.12.1, forbid new threads at this point
    assert stderr == b""
    assert set(cluster.fake.records) == {b"blocking", b"asyncio"}
