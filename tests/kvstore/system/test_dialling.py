"""Tests for connecting to hosts with slow DNS or dead addresses, using real loopback sockets."""

from __future__ import annotations

import asyncio
import errno
import gc
import socket
import threading
import time
import warnings
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from functools import partial
from typing import cast

import pytest
import uvloop

from kvstore.system import dialling
from kvstore.system.dialling import AddressInfo, Dialler
from kvstore.system.env import TcpNetwork
from tests.support.patience import PATIENCE_S


class Greeter(asyncio.Protocol):
    """Sends a greeting and closes the connection."""

    def __init__(self, greeting: bytes) -> None:
        self._greeting = greeting

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        stream = cast(asyncio.Transport, transport)
        stream.write(self._greeting)
        stream.close()


class Caller(asyncio.Protocol):
    def __init__(self) -> None:
        self.heard: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._data = b""

    def data_received(self, data: bytes) -> None:
        self._data += data

    def connection_lost(self, exc: Exception | None) -> None:
        self.heard.set_result(self._data)


def info(host: str, port: int) -> AddressInfo:
    return (socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (host, port))


@asynccontextmanager
async def greeting(*hosts: str) -> AsyncIterator[int]:
    """Listen on each of `hosts` and yield their common port. Each server sends its own address."""
    loop = asyncio.get_running_loop()
    port = 0
    async with AsyncExitStack() as stack:
        for host in hosts:
            server = await loop.create_server(partial(Greeter, host.encode()), host, port)
            stack.callback(server.close)
            port = server.sockets[0].getsockname()[1]
        yield port


@contextmanager
def deaf(port: int = 0) -> Iterator[int]:
    """Listen on 127.0.0.2 with a full backlog, so that the kernel drops new connections, and yield the port."""
    with ExitStack() as stack:
        full = stack.enter_context(socket.socket())
        full.bind(("127.0.0.2", port))
        full.listen(0)
        for _ in range(4):
            waiting = stack.enter_context(socket.socket())
            waiting.setblocking(False)
            waiting.connect_ex(full.getsockname())
        yield full.getsockname()[1]


async def reached(dialler: Dialler, port: int, timeout_s: float = PATIENCE_S) -> str:
    """Connect to the host `shop` and return the address that was reached."""
    caller = Caller()
    await dialler.connect(lambda: caller, "shop", port, timeout_s)
    return (await caller.heard).decode()


def two(_host: str, port: int) -> Sequence[AddressInfo]:
    return [info("127.0.0.2", port), info("127.0.0.3", port)]


def run(main: Callable[[], Awaitable[None]], *, on_uvloop: bool) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(PATIENCE_S):
            await main()

    (uvloop.run if on_uvloop else asyncio.run)(bounded())


@pytest.mark.parametrize("on_uvloop", [False, True])
def test_a_dead_address_is_skipped(on_uvloop: bool) -> None:
    async def main() -> None:
        async with greeting("127.0.0.3") as port:
            assert await reached(Dialler(asyncio.get_running_loop(), two), port) == "127.0.0.3"

    run(main, on_uvloop=on_uvloop)


@pytest.mark.parametrize("on_uvloop", [False, True])
def test_an_address_that_does_not_answer_is_skipped(on_uvloop: bool) -> None:
    async def main() -> None:
        async with greeting("127.0.0.3") as port:
            with deaf(port):
                assert await reached(Dialler(asyncio.get_running_loop(), two), port) == "127.0.0.3"

    run(main, on_uvloop=on_uvloop)


async def test_the_next_connection_begins_with_the_next_address() -> None:
    """An address may accept connections but never respond, for example if its process is stopped."""
    async with greeting("127.0.0.2", "127.0.0.3") as port:
        dialler = Dialler(asyncio.get_running_loop(), two)
        assert [await reached(dialler, port) for _ in range(3)] == ["127.0.0.2", "127.0.0.3", "127.0.0.2"]


async def test_a_slow_look_up_does_not_shorten_or_block_connecting() -> None:
    responses = threading.Event()

    def look_up(host: str, port: int) -> Sequence[AddressInfo]:
        if host == "slow":
            assert responses.wait(PATIENCE_S)
        return [info("127.0.0.1", port)]

    async with greeting("127.0.0.1") as port:
        dialler = Dialler(asyncio.get_running_loop(), look_up)
        callers = [Caller() for _ in range(3)]
        slow = [
            asyncio.create_task(dialler.connect(partial(lambda caller: caller, caller), "slow", port, PATIENCE_S / 2))
            for caller in callers
        ]
        assert await reached(dialler, port) == "127.0.0.1"
        assert not any(task.done() for task in slow)
        responses.set()
        await asyncio.gather(*slow, *(caller.heard for caller in callers))


async def test_simultaneous_connections_share_one_look_up_of_the_name(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    looked_up: list[str] = []

    def look_up(host: str, port: int) -> Sequence[AddressInfo]:
        looked_up.append(host)
        return [info(f"127.0.0.{1 + len(looked_up)}", port)]

    monkeypatch.setattr(dialling, "FRESH_S", 0.0)
    async with greeting("127.0.0.2", "127.0.0.3") as port:
        dialler = Dialler(asyncio.get_running_loop(), look_up)
        assert await asyncio.gather(*(reached(dialler, port) for _ in range(5))) == ["127.0.0.2"] * 5
        assert await reached(dialler, port) == "127.0.0.3", "the name now resolves to a different address"


async def test_a_failed_look_up_is_reported_and_can_be_repeated() -> None:
    responses: list[Exception] = [
        socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution"),
        UnicodeError("label too long"),
    ]

    def look_up(_host: str, port: int) -> Sequence[AddressInfo]:
        if responses:
            raise responses.pop(0)
        return [info("127.0.0.1", port)]

    async with greeting("127.0.0.1") as port:
        dialler = Dialler(asyncio.get_running_loop(), look_up)
        with pytest.raises(OSError, match="the name shop cannot be resolved: Temporary failure"):
            await reached(dialler, port)
        with pytest.raises(OSError, match="label too long"):
            await reached(dialler, port)
        assert await reached(dialler, port) == "127.0.0.1"


async def test_a_look_up_without_a_thread_fails_and_can_be_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_self: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    async with greeting("127.0.0.3") as port:
        dialler = Dialler(asyncio.get_running_loop(), two)
        with monkeypatch.context() as patched:
            patched.setattr(threading.Thread, "start", refuse)
            with pytest.raises(OSError, match="can't start new thread") as caught:
                await reached(dialler, port)
            assert caught.value.errno == errno.EAGAIN
        assert await reached(dialler, port) == "127.0.0.3"


async def test_connecting_ends_at_its_timeout() -> None:
    with deaf() as port:
        dialler = Dialler(asyncio.get_running_loop(), lambda _host, port: [info("127.0.0.2", port)])
        with pytest.raises(TimeoutError, match=r"no response within 0\.05 s"):
            await reached(dialler, port, timeout_s=0.05)


@pytest.mark.parametrize("on_uvloop", [False, True])
def test_a_node_listens_only_on_its_machine_s_own_addresses_of_a_name(on_uvloop: bool) -> None:
    """Many /etc/hosts files map `localhost` to ::1 even if IPv6 is disabled."""

    async def main() -> None:
        loop = asyncio.get_running_loop()
        elsewhere = info("192.0.2.1", 0)  # reserved for documentation, so never local
        here = [info("127.0.0.2", 0), info("127.0.0.3", 0), info("127.0.0.2", 0)]
        network = TcpNetwork(loop, Dialler(loop, lambda _host, _port: [elsewhere, *here]))
        listener = await network.listen("shop:0", lambda: Greeter(b"here"))
        port = int(listener.address.rpartition(":")[2])
        for host in ("127.0.0.2", "127.0.0.3"):
            reader, writer = await asyncio.open_connection(host, port)
            assert await reader.read() == b"here"
            writer.close()
            await writer.wait_closed()
        listener.close()
        nowhere = TcpNetwork(loop, Dialler(loop, lambda _host, _port: [elsewhere]))
        with pytest.raises(OSError) as caught:
            await nowhere.listen("shop:0", lambda: Greeter(b""))
        assert caught.value.errno == errno.EADDRNOTAVAIL

    run(main, on_uvloop=on_uvloop)


@pytest.mark.parametrize("on_uvloop", [False, True])
def test_a_connection_that_is_ended_as_it_begins_leaves_no_socket_behind(on_uvloop: bool) -> None:
    """Regression test: the socket object closed a descriptor that uvloop had closed and another file had reused."""

    class Unwanted(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            cast(asyncio.Transport, transport).abort()

    async def main() -> None:
        async with greeting("127.0.0.3") as port:
            await Dialler(asyncio.get_running_loop()).connect(Unwanted, "127.0.0.3", port, PATIENCE_S)
            await asyncio.sleep(0)  # asyncio closes it in the next loop iteration
            with warnings.catch_warnings(record=True) as caught:
                warnings.simplefilter("always")
                gc.collect()
            assert not [str(one.message) for one in caught]

    run(main, on_uvloop=on_uvloop)


def test_the_timeout_never_ends_a_connection_that_its_protocol_has_got() -> None:
    """In that case uvloop would not call `connection_lost`, and a client would never reconnect to the node."""
    transports: list[asyncio.BaseTransport] = []

    class Busy(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            transports.append(transport)
            time.sleep(0.3)  # stall until the timeout has passed

    async def connect(port: int) -> None:
        try:
            await Dialler(asyncio.get_running_loop()).connect(Busy, "127.0.0.1", port, 0.25)
        except TimeoutError:  # a busy machine may time out before connecting
            assert not transports
        else:
            transports[0].close()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        uvloop.run(connect(listener.getsockname()[1]))
