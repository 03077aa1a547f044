"""Transactions with write intents: real nodes and real clients, on a simulated network in virtual time."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from random import Random

import pytest

from kvstore import Client, Conflict, Delete, Transaction
from kvstore.client.transactions.intents import HOLD_TIMEOUT_MIN_S, WriteIntent, _send
from kvstore.protocol.codec import encode_request
from kvstore.protocol.intents import IntentBegin, IntentEnd
from kvstore.protocol.model import REQUEST_BYTES_MAX, Block, RunCommands
from kvstore.redis.protocol.block_replies import DEFERRED
from tests.kvstore.server.virtual_cluster import NAMES, SECRET, Cluster, use_virtual_loop

pytestmark = pytest.mark.integration

A = b"bank/a"
B = b"bank/b"


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with use_virtual_loop(Cluster()) as cluster:
        yield cluster
        tables = [node.components.intents for node in cluster.nodes.values()]
        cluster.until(
            lambda: not any(table._intents or table._held or table._readers or table.granted for table in tables)
        )


async def cancel(*tasks: asyncio.Future[None]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def read_int(txn: Transaction, key: bytes) -> int:
    record = await txn.get(key)
    return 0 if record is None else int(record.value)


async def transfer(
    kv: Client, before_commit: Callable[[int], Awaitable[object]] | None = None, timeout: float = 5.0
) -> int:
    """Move 1 from A to B, and return the number of attempts. `before_commit` receives the attempt number."""
    attempts = 0

    async def body(txn: Transaction) -> None:
        nonlocal attempts
        attempts += 1
        txn.put(A, str(await read_int(txn, A) - 1))
        txn.put(B, str(await read_int(txn, B) + 1))
        if before_commit is not None:
            await before_commit(attempts)

    await kv.run_transaction(body, timeout=timeout)
    return attempts


async def hang_holding_intent(kv: Client, other: Client, has_intent: asyncio.Event) -> None:
    async def before_commit(attempt: int) -> None:
        if attempt == 1:
            with kv.outside():
                await other.add(A, 0)
        else:
            has_intent.set()
            await asyncio.sleep(3600)

    await transfer(kv, before_commit)


@pytest.mark.parametrize(("clients", "reachable"), [(1, NAMES), (200, NAMES), (4, ("n2",))])
def test_contended_transfers_commit_within_two_attempts(
    cluster: Cluster, clients: int, reachable: tuple[str, ...]
) -> None:
    async def scenario() -> None:
        await cluster.client(*NAMES).access_add("admin", admin=True, secret=SECRET)
        admin = cluster.client(*NAMES, name="admin")
        await admin.access_add("bank", read=["bank/"], write=["bank/"], secret=SECRET)
        kvs = [cluster.client(*reachable, name="bank") for _ in range(clients)]
        attempts = await asyncio.gather(*(transfer(kvs[index % clients]) for index in range(200)))
        assert max(attempts) == 2
        assert [record.value async for record in admin.scan()] == [b"-200", b"200"]

    cluster.run(scenario())


@pytest.mark.parametrize("reads_range", [False, True])
def test_slow_transaction_is_not_starved_by_blind_writes(cluster: Cluster, reads_range: bool) -> None:
    attempts = Counter[str]()

    async def slow_body(txn: Transaction) -> None:
        attempts["slow"] += 1
        await (txn.range(prefix="bank/") if reads_range else txn.get(A))
        await asyncio.sleep(0.1)
        txn.put(B, "slow")

    async def write_forever(kv: Client) -> None:
        while True:
            await kv.add(A, 1)

    async def scenario(kv: Client) -> None:
        await kv.put(A, "0")
        writers = [asyncio.ensure_future(write_forever(kv)) for _ in range(2)]
        await kv.run_transaction(slow_body)
        assert not any(writer.done() for writer in writers)
        await cancel(*writers)

    cluster.run(scenario(cluster.client(*NAMES)))
    assert attempts["slow"] == 2


@pytest.mark.parametrize("silently", [False, True])
def test_dead_client_delays_others_by_at_most_one_hold_timeout(cluster: Cluster, silently: bool) -> None:
    async def scenario(dying: Client, other: Client) -> None:
        has_intent = asyncio.Event()
        tasks = [asyncio.ensure_future(hang_holding_intent(dying, other, has_intent)) for _ in range(20)]
        await has_intent.wait()
        await asyncio.sleep(0.1)
        cluster.network.kill("c1", silently=silently)
        started_at = cluster.time.monotonic()
        await transfer(other)
        await transfer(other)
        assert cluster.time.monotonic() - started_at < (HOLD_TIMEOUT_MIN_S + 0.1 if silently else 0.1)
        await cancel(*tasks)

    cluster.run(scenario(cluster.client(*NAMES), cluster.client(*NAMES)))


def test_intent_timeout_error_includes_key(cluster: Cluster) -> None:
    async def scenario(kv: Client) -> None:
        has_intent = asyncio.Event()
        holder = asyncio.ensure_future(hang_holding_intent(kv, kv, has_intent))
        await has_intent.wait()
        with pytest.raises(Conflict, match=r"no write intent was granted within 0\.1 s.*key: bank/a") as caught:
            await kv.run_transaction(conflicting_body, timeout=0.1)
        assert caught.value.key == A
        await cancel(holder)

    async def conflicting_body(txn: Transaction) -> None:
        await txn.get("other")
        await txn.get(A)
        with kv.outside():
            await kv.txn(success=[Delete(A, end=B)])  # does not wait for an intent
        txn.put("other", "")  # the holder does not read this, but writes A

    kv = cluster.client(*NAMES)
    cluster.run(scenario(kv))


def test_transactions_survive_leader_change(cluster: Cluster) -> None:
    async def scenario(kv: Client) -> None:
        all_done = asyncio.gather(*(transfer(kv, lambda _: asyncio.sleep(0.01)) for _ in range(30)))
        await asyncio.sleep(0.15)
        assert cluster.nodes["n1"].components.intents.granted
        await kv.transfer_leader("n2")
        await all_done
        assert [record.value async for record in kv.scan()] == [b"-30", b"30"]

    cluster.run(scenario(cluster.client(*NAMES)))


def test_intent_without_write_permission_does_not_delay_writes(cluster: Cluster) -> None:
    async def scenario() -> None:
        await cluster.client(*NAMES).access_add("admin", admin=True, secret=SECRET)
        admin = cluster.client(*NAMES, name="admin")
        reader = cluster.client(*NAMES, name="reader")
        await admin.access_add("reader", read=[""], write=["own/"], secret=SECRET)
        await reader._submitter.await_result(
            _send(reader._submitter, IntentBegin(1, 1, (A,), ((b"", b""),), (A,), 1000, 2000), 5)
        )
        started_at = cluster.time.monotonic()
        await admin.put(A, "1")
        assert cluster.time.monotonic() - started_at < 0.1
        await reader._submitter.await_result(_send(reader._submitter, IntentEnd(1, 1), 5))

    cluster.run(scenario())


def test_unreleased_intents_do_not_delay_unrelated_transactions(cluster: Cluster) -> None:
    async def scenario() -> None:
        await cluster.client(*NAMES).access_add("admin", admin=True, secret=SECRET)
        admin = cluster.client(*NAMES, name="admin")
        eve = cluster.client(*NAMES, name="eve")
        await admin.access_add("eve", read=["eve"], write=["eve"], secret=SECRET)

        def request_intent(kv: Client, session: int, *keys: bytes) -> asyncio.Future[object]:
            call = _send(kv._submitter, IntentBegin(session, 1, keys, (), keys, 60_000, 2000), 60)
            return asyncio.ensure_future(kv._submitter.await_result(call))

        eve_intents = [request_intent(eve, session, b"eve") for session in range(4)]
        await asyncio.sleep(0.1)
        blocked_intent = request_intent(admin, 1, b"eve", A)
        await asyncio.sleep(0.1)
        started_at = cluster.time.monotonic()
        assert max(await asyncio.gather(*(transfer(admin) for _ in range(20)))) == 2
        assert cluster.time.monotonic() - started_at < 1
        await asyncio.gather(*eve_intents[:-1])
        await asyncio.sleep(3)
        await request_intent(admin, 2, A)  # also overtakes `blocked_intent`, and outlasts eve's intents
        await asyncio.sleep(1.5)
        assert not blocked_intent.done()
        await asyncio.gather(blocked_intent, *eve_intents)

    cluster.run(scenario())


def test_intent_granted_early_sees_previous_holder_writes(cluster: Cluster) -> None:
    def request(*command: bytes) -> RunCommands:
        return RunCommands(b"redis/", (Block(0, 2, (command,)),))

    async def scenario(kv: Client) -> None:
        await kv.run_commands(request(b"SET", b"n", b"0"), writes=True)
        first = WriteIntent(kv, Random(1))
        second = WriteIntent(kv, Random(2))
        await first.acquire([b"redis/0/n"], 5, 0)
        acquire_task = asyncio.ensure_future(second.acquire([b"redis/0/n"], 5, 0))
        commit = first.commit(request(b"INCR", b"n"), 5)
        await acquire_task
        assert not commit.done()
        assert (await second.read(request(b"GET", b"n"), 5)).answers == (b"$1\r\n1\r\n",)
        second.release()
        await commit

    cluster.run(scenario(cluster.client(*NAMES)))


@pytest.mark.parametrize(("room_bytes", "expected"), [(100, DEFERRED + b"redis/0/n"), (0, b":1\r\n")])
def test_request_too_large_for_deferral_markers_ignores_intent(
    cluster: Cluster, room_bytes: int, expected: bytes
) -> None:
    def request(padding_bytes: int) -> RunCommands:
        commands = [(b"INCR", b"n"), (b"SET", b"a", bytes(800_000)), (b"SET", b"b", bytes(padding_bytes))]
        return RunCommands(b"redis/", tuple(Block(0, 2, (command,)) for command in commands), defers=True)

    async def scenario(kv: Client) -> None:
        largest = request(100_000 + REQUEST_BYTES_MAX - room_bytes - len(encode_request(request(100_000))))
        intent = WriteIntent(kv, Random(1))
        await intent.acquire([b"redis/0/n"], 5, 0)
        assert (await kv.run_commands(largest, writes=True)).answers == (expected, b"+OK\r\n", b"+OK\r\n")
        assert any(node.components.intents.granted for node in cluster.nodes.values()), (
            "the intent should still be held"
        )
        intent.release()

    cluster.run(scenario(cluster.client(*NAMES)))
