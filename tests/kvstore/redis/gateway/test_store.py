"""Tests for how the gateway handles cluster timeouts and failures."""

from __future__ import annotations

import asyncio
from pathlib import Path
from random import Random
from typing import Any, cast
from unittest import mock

import pytest

from kvstore.client.client import Client
from kvstore.client.transport.call import Call, Dispatcher
from kvstore.client.transport.session import LateResultCall
from kvstore.protocol.errors import Refused, Unavailable
from kvstore.protocol.model import Block, CommandsResult, RunCommands
from kvstore.redis.gateway.cluster.store import IN_FLIGHT_MAX, NO_REVISION, NOT_RUN, Store
from kvstore.redis.gateway.commands import blocking
from tests.support.fakes.gateway import InProcessGateway
from tests.support.patience import until
from tests.support.stores import embedded_store


class SilentClient:
    """A cluster client whose requests stay pending until the test resolves them."""

    def __init__(self) -> None:
        self.sent: list[tuple[RunCommands, float, asyncio.Future[CommandsResult]]] = []

    def run_commands(
        self, request: RunCommands, *, writes: bool, timeout: float, on_late: object
    ) -> asyncio.Future[CommandsResult]:
        future: asyncio.Future[CommandsResult] = asyncio.get_running_loop().create_future()
        self.sent.append((request, timeout, future))
        return future


def block(name: bytes) -> Block:
    return Block(0, 3, ((b"INCR", name),))


async def test_a_command_is_not_sent_when_its_client_has_nearly_given_up() -> None:
    client = SilentClient()
    store = Store(cast(Client, cast(Any, client)), b"", Random(1))
    now = asyncio.get_running_loop().time()

    async def ask(name: bytes, seconds: float) -> asyncio.Task[tuple[bytes, int]]:
        task = asyncio.create_task(store.execute(block(name), writes=True, until=now + seconds))
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        return task

    first, *_ = [await ask(b"%d" % number, 60) for number in range(IN_FLIGHT_MAX)]
    late, in_time = await ask(b"late", 0.1), await ask(b"in time", 30)
    assert len(client.sent) == IN_FLIGHT_MAX
    client.sent[0][2].set_result(CommandsResult(1, (b":1\r\n",)))
    assert await first == (b":1\r\n", 1)
    response, revision = await late
    assert response.startswith(NOT_RUN), "the store replied promptly, so the error must not blame it"
    assert b"store" not in response
    assert revision == NO_REVISION
    request, timeout_s, future = client.sent[-1]
    assert (request.blocks, request.defers) == ((block(b"in time"),), True)
    assert timeout_s <= 30
    future.set_result(CommandsResult(2, (b":2\r\n",)))
    assert await in_time == (b":2\r\n", 2)
    _, late = await ask(b"under way", 60), await ask(b"late", 0.1)
    client.sent[-1][2].set_exception(Unavailable("no leader"))
    assert (await late)[0].startswith(b"-LOADING the command was not sent: no leader")


async def test_a_command_with_little_time_does_not_shorten_that_of_others() -> None:
    client = SilentClient()
    store = Store(cast(Client, cast(Any, client)), b"", Random(1))
    now, replies = asyncio.get_running_loop().time(), []
    for seconds in (1.4, 60):
        store.run(block(b"n"), lambda reply, _: replies.append(reply), writes=False, size_bytes=1, until=now + seconds)
    await until(lambda: client.sent)
    assert client.sent[-1][1] > 30
    for _, _, future in client.sent:
        future.set_exception(Unavailable("no answer", code="timeout"))
    await until(lambda: len(replies) == 2)
    assert sorted(reply[:8] for reply in replies) == [b"-ERR not", b"-LOADING"], "only one gave the store its time"


async def test_a_pipeline_is_not_retried_after_a_part_has_run() -> None:
    """After `LOADING`, redis-py resends the whole pipeline."""
    client = SilentClient()
    gateway = InProcessGateway(cast(Client, cast(Any, client)), Random(1))
    pipeline = [(b"INCR", b"n")] * 300  # more than fit in one block

    async def run_next(replies: bytes) -> None:
        """Reply to the next request, or fail it if `replies` is empty."""
        while not client.sent:
            await asyncio.sleep(0)
        request, _, future = client.sent.pop()
        if replies:
            future.set_result(CommandsResult(1, (replies * len(request.blocks[0].commands),)))
        else:
            future.set_exception(Unavailable("no leader"))

    with gateway.connected() as redis:
        running = asyncio.create_task(redis.run(*pipeline))
        await run_next(b"")
        await until(lambda: running.done() or client.sent)
        assert not client.sent, "the client resends the rest, which would then run twice"
        assert all(str(reply).startswith("LOADING ") for reply in await running)
        running = asyncio.create_task(redis.run(*pipeline))
        await run_next(b":1\r\n")
        await run_next(b"")
        assert str((await running)[-1]).startswith("ERR not run")


async def test_nothing_runs_that_was_sent_together_with_a_command_that_got_loading() -> None:
    client = SilentClient()
    gateway = InProcessGateway(cast(Client, cast(Any, client)), Random(1))
    pipeline = "INCR a | PUBLISH c m | BLPOP l 0 | EVAL return 0 | MULTI | INCR b | EXEC"
    with gateway.connected() as redis:
        running = asyncio.create_task(redis.run(*[tuple(one.encode().split()) for one in pipeline.split("|")]))
        await until(lambda: client.sent)
        client.sent.pop()[2].set_exception(Unavailable("no leader"))
        await until(lambda: running.done() or client.sent)
        assert not client.sent
        replies = await running
        assert all(str(reply).startswith("LOADING ") for reply in (*replies[:4], replies[-1]))


async def test_a_command_of_the_gateway_also_knows_that_a_part_of_its_pipeline_has_run() -> None:
    class WithoutReads(SilentClient):
        async def get(self, key: bytes) -> None:
            raise Unavailable("no leader")

    client = WithoutReads()
    with InProcessGateway(cast(Client, cast(Any, client)), Random(1)).connected() as redis:
        running = asyncio.create_task(redis.run((b"INCR", b"n"), (b"SCRIPT", b"EXISTS", b"0" * 40)))
        await until(lambda: client.sent)
        client.sent.pop()[2].set_result(CommandsResult(1, (b":1\r\n",)))
        assert str((await running)[-1]).startswith("ERR not run")


async def test_a_job_of_a_client_that_is_gone_goes_back_when_there_is_a_leader_again() -> None:
    client = SilentClient()
    with InProcessGateway(cast(Client, cast(Any, client)), Random(1)).connected() as gone:
        running = asyncio.create_task(gone.run((b"INCR", b"n"), (b"BLPOP", b"jobs", b"0")))
        await until(lambda: client.sent)
        client.sent.pop()[2].set_result(CommandsResult(1, (b":1\r\n",)))
        await until(lambda: client.sent)
    running.cancel()
    client.sent.pop()[2].set_result(CommandsResult(2, (b"*2\r\n$4\r\njobs\r\n$1\r\nj\r\n",)))
    await until(lambda: client.sent)
    client.sent.pop()[2].set_exception(Unavailable("no leader"))
    await until(lambda: client.sent)
    assert list(client.sent[0][0].blocks[0].commands[0]) == [b"LPUSH", b"jobs", b"j"]


@pytest.mark.parametrize("null", [b"*-1\r\n", b"_\r\n"])
def test_a_late_pop_that_found_nothing_has_nothing_to_put_back(null: bytes) -> None:
    assert blocking._undo_command([b"BLPOP", b"jobs", b"0"], null) == []


@pytest.mark.parametrize("arrives", [True, False])
async def test_a_job_is_there_once_after_a_pop_whose_outcome_was_unknown(tmp_path: Path, arrives: bool) -> None:
    attempt, calls = Dispatcher.attempt, list[Call]()

    def lose_the_first(dispatcher: Dispatcher, call: Call) -> None:
        """Expire the first pop, after either delivering or dropping its request."""
        if calls or not isinstance(call, LateResultCall):
            attempt(dispatcher, call)
            return
        calls.append(call)
        if arrives:
            attempt(dispatcher, call)
        call.outcome_unknown = True
        dispatcher.done(call)
        asyncio.get_running_loop().call_soon(call.expire)

    async with embedded_store(tmp_path / "store") as store:
        with InProcessGateway(store, Random(1)).connected() as redis:
            await redis.run((b"RPUSH", b"jobs", b"a", b"b"))
            before = (await store.range(b"redis/0/jobs")).revision
            with mock.patch.object(Dispatcher, "attempt", lose_the_first):
                assert str(*await redis.run((b"BLPOP", b"jobs", b"0"))).startswith("ERR outcome unknown")
            if not arrives:
                calls[0].wake()
            await until(calls[0].future.done)
            if arrives:
                async with store.watch(b"redis/0/jobs", from_revision=before + 1) as changes:
                    await anext(changes), await anext(changes)  # popped, then pushed back
            assert await redis.run((b"LRANGE", b"jobs", b"0", b"-1")) == [[b"a", b"b"]]


async def test_a_message_does_not_overtake_subscriptions_that_were_sent_before_it(tmp_path: Path) -> None:
    """Clients do not wait for SUBSCRIBE's reply, and during a leader change a read may be slower than a write."""
    async with embedded_store(tmp_path / "store") as store:
        gateway, read, may_read = InProcessGateway(store, Random(1)), store.range, asyncio.Event()

        async def slow_read(key: bytes) -> object:
            await may_read.wait()
            return await read(key)

        with gateway.connected() as other, gateway.connected() as subscriber, gateway.connected() as publisher:
            await other.run((b"SUBSCRIBE", b"other"))
            with mock.patch.object(store, "range", slow_read):
                subscribing = asyncio.create_task(
                    subscriber.run(*[(b"SUBSCRIBE", name) for name in (b"a", b"b", b"c")])
                )
                publishing = asyncio.create_task(publisher.run((b"PUBLISH", b"c", b"hello")))
                for _ in range(3):  # gives a premature PUBLISH time to complete
                    await store.put(b"later", b"")
                message = asyncio.create_task(subscriber.pushed())
                may_read.set()
                assert await publishing == [1]
                await subscribing
                assert await message == [b"message", b"c", b"hello"]


async def respond_to_next(client: SilentClient, reply: bytes) -> None:
    """Reply to the next request, or fail it if `reply` is empty."""
    await until(lambda: client.sent)
    future = client.sent.pop()[2]
    if reply:
        future.set_result(CommandsResult(1, (reply,)))
    else:
        future.set_exception(Unavailable("no leader"))


async def test_loading_is_true_however_slowly_a_pipeline_arrives() -> None:
    """The gateway may reply to the first chunk of a pipeline before the next one arrives."""
    client = SilentClient()
    gateway = InProcessGateway(cast(Client, cast(Any, client)), Random(1))
    for first, then in ((b"INCR", "ERR not run"), (b"GET", "LOADING ")):
        with gateway.connected() as redis:
            await asyncio.gather(redis.run((first, b"n")), respond_to_next(client, b":1\r\n"))
            replies, _ = await asyncio.gather(redis.run((b"INCR", b"n")), respond_to_next(client, b""))
            assert str(replies[0]).startswith(then)
            assert len(gateway.connections.by_id) == (first == b"INCR"), "LOADING must close the connection"


async def test_a_script_that_has_waited_during_an_outage_does_not_blame_other_scripts() -> None:
    """Client libraries retry after `LOADING`, but not after `ERR not run`."""
    client = SilentClient()
    gateway = InProcessGateway(cast(Client, cast(Any, client)), Random(1))
    script = (b"EVAL", b"return redis.call('INCR', 'n')", b"0")
    with mock.patch(
        "kvstore.redis.gateway.scripts.runner.REMAINING_MIN_S", 60
    ):  # as if every script had been queued until its deadline
        with gateway.connected() as redis:
            assert str((await redis.run(script))[0]).startswith("ERR not run"), "the store is healthy"
        with gateway.connected() as other:
            await asyncio.gather(other.run((b"GET", b"n")), respond_to_next(client, b""))
        with gateway.connected() as redis:
            assert str((await redis.run(script))[0]).startswith("LOADING the command has not run: no leader")


async def test_a_flush_has_time_for_each_step_and_says_if_it_is_partly_done() -> None:
    client = SilentClient()
    gateway = InProcessGateway(cast(Client, cast(Any, client)), Random(1))
    for last, expected in ((b":0\r\n", "b'OK'"), (b"", "ERR partly done")):
        with gateway.connected() as redis:
            running = asyncio.create_task(redis.run((b"FLUSHDB",)))
            await until(lambda: client.sent)
            for connection in gateway.connections.by_id.values():
                connection.until = 0.0  # as if the first step had used up the timeout
            await respond_to_next(client, b":1\r\n")
            await until(lambda running=running: client.sent or running.done())  # type: ignore[misc]
            assert not running.done()
            await respond_to_next(client, last)
            assert str((await running)[0]).startswith(expected)


async def test_a_refused_access_key_does_not_make_a_client_send_its_writes_again() -> None:
    """After `NOAUTH`, redis-py resends its whole pipeline, by which time the gateway may have loaded a new secret."""
    client = SilentClient()
    gateway = InProcessGateway(cast(Client, cast(Any, client)), Random(1))

    async def refuse() -> None:
        await until(lambda: client.sent)
        client.sent.pop()[2].set_exception(Refused("the secret has ended", code="unauthenticated"))

    for has_key, first, then in (
        (True, b"INCR", "ERR not run"),
        (True, b"GET", "LOADING "),
        (False, b"INCR", "ERR not run"),
        (False, b"GET", "NOAUTH "),
    ):
        gateway.backend.has_key = has_key
        with gateway.connected() as redis:
            await asyncio.gather(redis.run((first, b"n")), respond_to_next(client, b":1\r\n"))
            for _ in range(2):
                replies, _ = await asyncio.gather(redis.run((b"INCR", b"n")), refuse())
                assert str(replies[0]).startswith(then)
                assert len(gateway.connections.by_id) == (then != "LOADING ")
