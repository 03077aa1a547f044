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

from bench.rig.patience import PATIENCE_S
from kvstore.system import dialling
from kvstore.system.dialling import AddressInfo, Dialler
from kvstore.system.env import TcpNetwork


class Greeter(asyncio.Protocol):
    def __init__(self, greeting: bytes) -> None:
        self._greeting = greeting

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        stream = cast(asyncio.Transport, transport)
        stream.write(self._greeting)
        stream.close()


class Caller(asyncio.Protocol):
    def __init__(self) -> None:
        self.received: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._data = b""

    def data_received(self, data: bytes) -> None:
        self._data += data

    def connection_lost(self, exc: Exception | None) -> None:
        self.received.set_result(self._data)


def address_info(host: str, port: int) -> AddressInfo:
    return (socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (host, port))


@asynccontextmanager
async def run_greeters(*hosts: str) -> AsyncIterator[int]:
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
def unresponsive_listener(port: int = 0) -> Iterator[int]:
    """Listen on 127.0.0.2 with a full backlog, so that the kernel drops new connections, and yield the port."""
    with ExitStack() as stack:
        listener = stack.enter_context(socket.socket())
        listener.bind(("127.0.0.2", port))
        listener.listen(0)
        for _ in range(4):
            pending = stack.enter_context(socket.socket())
            pending.setblocking(False)
            pending.connect_ex(listener.getsockname())
        yield listener.getsockname()[1]


async def dial_shop(dialler: Dialler, port: int, timeout_s: float = PATIENCE_S) -> str:
    """Connect to the host `shop` and return the address that was reached."""
    caller = Caller()
    await dialler.connect(lambda: caller, "shop", port, timeout_s)
    return (await caller.received).decode()


def resolve_two_addresses(_host: str, port: int) -> Sequence[AddressInfo]:
    return [address_info("127.0.0.2", port), address_info("127.0.0.3", port)]


def run(main: Callable[[], Awaitable[None]], *, on_uvloop: bool) -> None:
    async def with_timeout() -> None:
        async with asyncio.timeout(PATIENCE_S):
            await main()

    (uvloop.run if on_uvloop else asyncio.run)(with_timeout())


@pytest.mark.parametrize("on_uvloop", [False, True])
def test_dead_address_is_skipped(on_uvloop: bool) -> None:
    async def main() -> None:
        async with run_greeters("127.0.0.3") as port:
            assert await dial_shop(Dialler(asyncio.get_running_loop(), resolve_two_addresses), port) == "127.0.0.3"

    run(main, on_uvloop=on_uvloop)


@pytest.mark.parametrize("on_uvloop", [False, True])
def test_unresponsive_address_is_skipped(on_uvloop: bool) -> None:
    async def main() -> None:
        async with run_greeters("127.0.0.3") as port:
            with unresponsive_listener(port):
                assert await dial_shop(Dialler(asyncio.get_running_loop(), resolve_two_addresses), port) == "127.0.0.3"

    run(main, on_uvloop=on_uvloop)


async def test_successive_connections_rotate_through_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    """An address may accept connections but never respond, for example if its process is stopped."""
    monkeypatch.setattr(dialling, "ATTEMPT_DELAY_S", PATIENCE_S)  # the second address must not overtake the first
    async with run_greeters("127.0.0.2", "127.0.0.3") as port:
        dialler = Dialler(asyncio.get_running_loop(), resolve_two_addresses)
        assert [await dial_shop(dialler, port) for _ in range(3)] == ["127.0.0.2", "127.0.0.3", "127.0.0.2"]


async def test_slow_lookup_does_not_block_other_connections() -> None:
    may_resolve = threading.Event()

    def look_up(host: str, port: int) -> Sequence[AddressInfo]:
        if host == "slow":
            assert may_resolve.wait(PATIENCE_S)
        return [address_info("127.0.0.1", port)]

    async with run_greeters("127.0.0.1") as port:
        dialler = Dialler(asyncio.get_running_loop(), look_up)
        callers = [Caller() for _ in range(3)]
        slow = [
            asyncio.create_task(dialler.connect(partial(lambda caller: caller, caller), "slow", port, PATIENCE_S / 2))
            for caller in callers
        ]
        assert await dial_shop(dialler, port) == "127.0.0.1"
        assert not any(task.done() for task in slow)
        may_resolve.set()
        await asyncio.gather(*slow, *(caller.received for caller in callers))


async def test_concurrent_connections_share_one_lookup(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lookups: list[str] = []

    def look_up(host: str, port: int) -> Sequence[AddressInfo]:
        lookups.append(host)
        return [address_info(f"127.0.0.{1 + len(lookups)}", port)]

    monkeypatch.setattr(dialling, "LOOKUP_TTL_S", 0.0)
    async with run_greeters("127.0.0.2", "127.0.0.3") as port:
        dialler = Dialler(asyncio.get_running_loop(), look_up)
        assert await asyncio.gather(*(dial_shop(dialler, port) for _ in range(5))) == ["127.0.0.2"] * 5
        assert await dial_shop(dialler, port) == "127.0.0.3", "a later connection should look up the name again"


async def test_failed_lookup_is_reported_and_can_be_retried() -> None:
    errors: list[Exception] = [
        socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution"),
        UnicodeError("label too long"),
    ]

    def look_up(_host: str, port: int) -> Sequence[AddressInfo]:
        if errors:
            raise errors.pop(0)
        return [address_info("127.0.0.1", port)]

    async with run_greeters("127.0.0.1") as port:
        dialler = Dialler(asyncio.get_running_loop(), look_up)
        with pytest.raises(OSError, match="the name shop cannot be resolved: Temporary failure"):
            await dial_shop(dialler, port)
        with pytest.raises(OSError, match="label too long"):
            await dial_shop(dialler, port)
        assert await dial_shop(dialler, port) == "127.0.0.1"


async def test_lookup_that_cannot_start_a_thread_can_be_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_to_start(_self: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    async with run_greeters("127.0.0.3") as port:
        dialler = Dialler(asyncio.get_running_loop(), resolve_two_addresses)
        with monkeypatch.context() as patched:
            patched.setattr(threading.Thread, "start", fail_to_start)
            with pytest.raises(OSError, match="can't start new thread") as caught:
                await dial_shop(dialler, port)
            assert caught.value.errno == errno.EAGAIN
        assert await dial_shop(dialler, port) == "127.0.0.3"


async def test_connect_times_out() -> None:
    with unresponsive_listener() as port:
        dialler = Dialler(asyncio.get_running_loop(), lambda _host, port: [address_info("127.0.0.2", port)])
        with pytest.raises(TimeoutError, match=r"no response within 0\.05 s"):
            await dial_shop(dialler, port, timeout_s=0.05)


@pytest.mark.parametrize("on_uvloop", [False, True])
def test_listen_binds_only_the_local_addresses_of_a_name(on_uvloop: bool) -> None:
    """Many /etc/hosts files map `localhost` to ::1 even if IPv6 is disabled."""

    async def main() -> None:
        loop = asyncio.get_running_loop()
        remote = address_info("192.0.2.1", 0)  # reserved for documentation, so never local
        local = [address_info("127.0.0.2", 0), address_info("127.0.0.3", 0), address_info("127.0.0.2", 0)]
        network = TcpNetwork(loop, Dialler(loop, lambda _host, _port: [remote, *local]))
        listener = await network.listen("shop:0", lambda: Greeter(b"here"))
        port = int(listener.address.rpartition(":")[2])
        for host in ("127.0.0.2", "127.0.0.3"):
            reader, writer = await asyncio.open_connection(host, port)
            assert await reader.read() == b"here"
            writer.close()
            await writer.wait_closed()
        listener.close()
        remote_only = TcpNetwork(loop, Dialler(loop, lambda _host, _port: [remote]))
        with pytest.raises(OSError) as caught:
            await remote_only.listen("shop:0", lambda: Greeter(b""))
        assert caught.value.errno == errno.EADDRNOTAVAIL

    run(main, on_uvloop=on_uvloop)


@pytest.mark.parametrize("on_uvloop", [False, True])
def test_immediately_aborted_connection_leaks_no_socket(on_uvloop: bool) -> None:
    """Regression test: on garbage collection, a leaked socket object closed its descriptor a second time, after another
    file had reused the number."""

    class AbortingProtocol(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            cast(asyncio.Transport, transport).abort()

    async def main() -> None:
        async with run_greeters("127.0.0.3") as port:
            await Dialler(asyncio.get_running_loop()).connect(AbortingProtocol, "127.0.0.3", port, PATIENCE_S)
            await asyncio.sleep(0)  # asyncio closes it in the next loop iteration
            with warnings.catch_warnings(record=True) as caught:
                warnings.simplefilter("always")
                gc.collect()
            assert not [str(warning.message) for warning in caught]

    run(main, on_uvloop=on_uvloop)


def test_timeout_never_closes_an_established_connection() -> None:
    """If it did, uvloop would not call `connection_lost`, and a client would never reconnect to the node."""
    transports: list[asyncio.BaseTransport] = []

    class SlowProtocol(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            transports.append(transport)
            time.sleep(0.3)  # stall until the timeout has passed

    async def connect(port: int) -> None:
        try:
            await Dialler(asyncio.get_running_loop()).connect(SlowProtocol, "127.0.0.1", port, 0.25)
        except TimeoutError:  # a busy machine may time out before connecting
            assert not transports
        else:
            transports[0].close()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        uvloop.run(connect(listener.getsockname()[1]))
