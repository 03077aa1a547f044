"""Tests for how the gateway handles cluster timeouts and failures."""

from __future__ import annotations

import asyncio
from pathlib import Path
from random import Random
from typing import Any, cast
from unittest import mock

import pytest

from bench.rig.patience import until
from kvstore.client.client import Client
from kvstore.client.transport.call import Call, Dispatcher
from kvstore.client.transport.session import LateResultCall
from kvstore.protocol.errors import Refused, Unavailable
from kvstore.protocol.model import Block, CommandsResult
from kvstore.redis.gateway.cluster.store import IN_FLIGHT_MAX, NO_REVISION, NOT_RUN, Store
from kvstore.redis.gateway.commands import blocking
from tests.kvstore.redis.gateway.connections import ManualClient
from tests.support.fakes.gateway import InProcessGateway
from tests.support.stores import embedded_store


async def respond_to_next(client: ManualClient, reply: bytes) -> None:
    """Reply to the next request, or fail it if `reply` is empty."""
    await until(lambda: client.sent)
    future = client.sent.pop()[2]
    if reply:
        future.set_result(CommandsResult(1, (reply,)))
    else:
        future.set_exception(Unavailable("no leader"))


def block(name: bytes) -> Block:
    return Block(0, 3, ((b"INCR", name),))


async def test_command_is_not_sent_close_to_its_deadline() -> None:
    client = ManualClient()
    store = Store(cast(Client, cast(Any, client)), b"", Random(1))
    now = asyncio.get_running_loop().time()

    async def submit(name: bytes, seconds: float) -> asyncio.Task[tuple[bytes, int]]:
        task = asyncio.create_task(store.execute(block(name), writes=True, deadline=now + seconds))
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        return task

    first, *_ = [await submit(b"%d" % number, 60) for number in range(IN_FLIGHT_MAX)]
    late = await submit(b"late", 0.1)
    in_time = await submit(b"in time", 30)
    assert len(client.sent) == IN_FLIGHT_MAX
    client.sent[0][2].set_result(CommandsResult(1, (b":1\r\n",)))
    assert await first == (b":1\r\n", 1)
    response, revision = await late
    assert response.startswith(NOT_RUN), "expected a 'not run' error, because the store is healthy"
    assert b"store" not in response
    assert revision == NO_REVISION
    request, timeout_s, future = client.sent[-1]
    assert (request.blocks, request.defers) == ((block(b"in time"),), True)
    assert round(timeout_s, 6) <= 30  # adding and subtracting the clock can leave a rounding error
    future.set_result(CommandsResult(2, (b":2\r\n",)))
    assert await in_time == (b":2\r\n", 2)
    _, late = await submit(b"under way", 60), await submit(b"late", 0.1)
    client.sent[-1][2].set_exception(Unavailable("no leader"))
    assert (await late)[0].startswith(b"-LOADING the command was not sent: no leader")


@pytest.mark.idle_clock
async def test_short_deadline_does_not_affect_other_commands() -> None:
    client = ManualClient()
    store = Store(cast(Client, cast(Any, client)), b"", Random(1))
    now = asyncio.get_running_loop().time()
    replies = []
    for seconds in (1.4, 60):
        store.run(
            block(b"n"), lambda reply, _: replies.append(reply), writes=False, size_bytes=1, deadline=now + seconds
        )
    await until(lambda: client.sent)
    assert client.sent[-1][1] > 30
    for _, _, future in client.sent:
        future.set_exception(Unavailable("no answer", code="timeout"))
    await until(lambda: len(replies) == 2)
    assert sorted(reply[:8] for reply in replies) == [b"-ERR not", b"-LOADING"], (
        "expected LOADING only after a full timeout"
    )


async def test_partly_run_pipeline_does_not_get_a_retryable_error() -> None:
    """After `LOADING`, redis-py resends the whole pipeline."""
    client = ManualClient()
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
        task = asyncio.create_task(redis.run(*pipeline))
        await run_next(b"")
        await until(lambda: task.done() or client.sent)
        assert not client.sent, "the rest of the pipeline should not be sent after LOADING"
        assert all(str(reply).startswith("LOADING ") for reply in await task)
        task = asyncio.create_task(redis.run(*pipeline))
        await run_next(b":1\r\n")
        await run_next(b"")
        assert str((await task)[-1]).startswith("ERR not run")


async def test_rest_of_pipeline_does_not_run_after_loading_error() -> None:
    client = ManualClient()
    gateway = InProcessGateway(cast(Client, cast(Any, client)), Random(1))
    pipeline = "INCR a | PUBLISH c m | BLPOP l 0 | EVAL return 0 | MULTI | INCR b | EXEC"
    with gateway.connected() as redis:
        task = asyncio.create_task(redis.run(*[tuple(command.encode().split()) for command in pipeline.split("|")]))
        await respond_to_next(client, b"")
        await until(lambda: task.done() or client.sent)
        assert not client.sent
        replies = await task
        assert all(str(reply).startswith("LOADING ") for reply in (*replies[:4], replies[-1]))


async def test_gateway_command_in_partly_run_pipeline_is_not_retryable() -> None:
    class FailingReadsClient(ManualClient):
        async def get(self, key: bytes) -> None:
            raise Unavailable("no leader")

    client = FailingReadsClient()
    with InProcessGateway(cast(Client, cast(Any, client)), Random(1)).connected() as redis:
        task = asyncio.create_task(redis.run((b"INCR", b"n"), (b"SCRIPT", b"EXISTS", b"0" * 40)))
        await respond_to_next(client, b":1\r\n")
        assert str((await task)[-1]).startswith("ERR not run")


async def test_putting_back_a_popped_job_is_retried_after_an_outage() -> None:
    client = ManualClient()
    with InProcessGateway(cast(Client, cast(Any, client)), Random(1)).connected() as consumer:
        task = asyncio.create_task(consumer.run((b"INCR", b"n"), (b"BLPOP", b"jobs", b"0")))
        await respond_to_next(client, b":1\r\n")
        await until(lambda: client.sent)
    task.cancel()
    client.sent.pop()[2].set_result(CommandsResult(2, (b"*2\r\n$4\r\njobs\r\n$1\r\nj\r\n",)))
    await respond_to_next(client, b"")
    await until(lambda: client.sent)
    assert list(client.sent[0][0].blocks[0].commands[0]) == [b"LPUSH", b"jobs", b"j"]


@pytest.mark.parametrize("null", [b"*-1\r\n", b"_\r\n"])
def test_late_empty_pop_needs_no_undo(null: bytes) -> None:
    assert blocking._undo_command([b"BLPOP", b"jobs", b"0"], null) == []


@pytest.mark.parametrize("arrives", [True, False])
async def test_pop_with_unknown_outcome_neither_loses_nor_duplicates_job(tmp_path: Path, arrives: bool) -> None:
    attempt = Dispatcher.attempt
    calls = list[Call]()

    def expire_first_pop(dispatcher: Dispatcher, call: Call) -> None:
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
            with mock.patch.object(Dispatcher, "attempt", expire_first_pop):
                assert str(*await redis.run((b"BLPOP", b"jobs", b"0"))).startswith("ERR outcome unknown")
            if not arrives:
                calls[0].wake()
            await until(calls[0].future.done)
            if arrives:
                async with store.watch(b"redis/0/jobs", from_revision=before + 1) as changes:
                    await anext(changes), await anext(changes)  # popped, then pushed back
            assert await redis.run((b"LRANGE", b"jobs", b"0", b"-1")) == [[b"a", b"b"]]


async def test_publish_does_not_overtake_earlier_subscriptions(tmp_path: Path) -> None:
    """Clients do not wait for SUBSCRIBE's reply, and during a leader change a read may be slower than a write."""
    async with embedded_store(tmp_path / "store") as store:
        gateway = InProcessGateway(store, Random(1))
        read = store.range
        may_read = asyncio.Event()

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
                message = asyncio.create_task(subscriber.next_push())
                may_read.set()
                assert await publishing == [1]
                await subscribing
                assert await message == [b"message", b"c", b"hello"]


async def test_loading_is_safe_to_retry_if_pipeline_arrives_in_chunks() -> None:
    """The gateway may reply to the first chunk of a pipeline before the next one arrives."""
    client = ManualClient()
    gateway = InProcessGateway(cast(Client, cast(Any, client)), Random(1))
    for first, expected in ((b"INCR", "ERR not run"), (b"GET", "LOADING ")):
        with gateway.connected() as redis:
            await asyncio.gather(redis.run((first, b"n")), respond_to_next(client, b":1\r\n"))
            replies, _ = await asyncio.gather(redis.run((b"INCR", b"n")), respond_to_next(client, b""))
            assert str(replies[0]).startswith(expected)
            assert len(gateway.connections.by_id) == (first == b"INCR"), "LOADING must close the connection"


async def test_script_that_times_out_during_an_outage_gets_loading() -> None:
    """Client libraries retry after `LOADING`, but not after `ERR not run`."""
    client = ManualClient()
    gateway = InProcessGateway(cast(Client, cast(Any, client)), Random(1))
    script = (b"EVAL", b"return redis.call('INCR', 'n')", b"0")
    # Behave as if every script had been queued until its deadline.
    with mock.patch("kvstore.redis.gateway.scripts.runner.REMAINING_MIN_S", 60):
        with gateway.connected() as redis:
            assert str((await redis.run(script))[0]).startswith("ERR not run"), (
                "a healthy store should not cause LOADING"
            )
        with gateway.connected() as other:
            await asyncio.gather(other.run((b"GET", b"n")), respond_to_next(client, b""))
        with gateway.connected() as redis:
            assert str((await redis.run(script))[0]).startswith("LOADING the command has not run: no leader")


async def test_flush_has_a_timeout_per_step_and_reports_partial_success() -> None:
    client = ManualClient()
    gateway = InProcessGateway(cast(Client, cast(Any, client)), Random(1))
    for last, expected in ((b":0\r\n", "b'OK'"), (b"", "ERR partly done")):
        with gateway.connected() as redis:
            task = asyncio.create_task(redis.run((b"FLUSHDB",)))
            await until(lambda: client.sent)
            for connection in gateway.connections.by_id.values():
                connection.deadline = 0.0  # as if the first step had used up the timeout
            await respond_to_next(client, b":1\r\n")
            await until(lambda task=task: client.sent or task.done())  # type: ignore[misc]
            assert not task.done()
            await respond_to_next(client, last)
            assert str((await task)[0]).startswith(expected)


async def test_rejected_access_key_does_not_cause_writes_to_be_resent() -> None:
    """After `NOAUTH`, redis-py resends its whole pipeline, by which time the gateway may have loaded a new secret."""
    client = ManualClient()
    gateway = InProcessGateway(cast(Client, cast(Any, client)), Random(1))

    async def reject() -> None:
        await until(lambda: client.sent)
        client.sent.pop()[2].set_exception(Refused("the secret has ended", code="unauthenticated"))

    for has_key, first, expected in (
        (True, b"INCR", "ERR not run"),
        (True, b"GET", "LOADING "),
        (False, b"INCR", "ERR not run"),
        (False, b"GET", "NOAUTH "),
    ):
        gateway.backend.has_key = has_key
        with gateway.connected() as redis:
            await asyncio.gather(redis.run((first, b"n")), respond_to_next(client, b":1\r\n"))
            for _ in range(2):
                replies, _ = await asyncio.gather(redis.run((b"INCR", b"n")), reject())
                assert str(replies[0]).startswith(expected)
                assert len(gateway.connections.by_id) == (expected != "LOADING ")
