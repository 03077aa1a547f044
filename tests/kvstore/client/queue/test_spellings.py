"""Jobs that 4.0.0 stored under another Python's spelling of the queue's name."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

import kvstore
from kvstore import Transaction, TypedJob, unstable
from kvstore.client.queue.jobs import encode
from kvstore.client.transport.url import Credentials
from kvstore.embedded import EmbeddedClient, EmbeddedConnector
from tests.kvstore.client.queue.workers import count_keys, record_requests, run_typed_worker, wait_for_key_count

NAME = ("room", "\U0001fa77\u2ffc\U0001fae9")
PREFIX = '_queue/("room", "\U0001fa77\u2ffc\U0001fae9")/'.encode()
OLD_PREFIXES = [
    b'_queue/("room", "\\U0001fa77\\u2ffc\\U0001fae9")/',  # Python 3.11
    '_queue/("room", "\U0001fa77\\u2ffc\\U0001fae9")/'.encode(),  # 3.12
    '_queue/("room", "\U0001fa77\u2ffc\\U0001fae9")/'.encode(),  # 3.13
]


async def mark_sent(txn: Transaction, job: TypedJob[int]) -> None:
    txn.add(f"sent/{job.value}", 1)


async def add_dead_letter(store: kvstore.Client, prefix: bytes, value: int) -> None:
    letter = unstable.ParkedJob(unstable.Job("job", "dead", 1, 1, value=msgspec.Raw(b"%d" % value)), "internal", "", 1)
    await store.put(prefix + b"parked/job/dead", encode(letter))


async def test_worker_runs_jobs_that_old_clients_keep_adding(store: kvstore.Client) -> None:
    async with run_typed_worker(store.queue(NAME, int), mark_sent):
        for number, prefix in enumerate([*OLD_PREFIXES, PREFIX] * 2, 1):
            await store.queue(prefix, int).put_if_absent(f"a/{number}", number)
            await wait_for_key_count(store, b"sent/", number)
    assert {record.value async for record in store.scan(prefix="sent/")} == {b"1"}
    assert [await count_keys(store, prefix) for prefix in OLD_PREFIXES] == [0, 0, 0]


@pytest.mark.parametrize(
    ("method", "arguments", "result"),
    [
        ("counts", (), (1, 0, 1)),
        ("jobs", (), ["waiting"]),
        ("dead_letters", (), ["dead"]),
        ("cancel", ("waiting",), True),
        ("replace", ("waiting", 3), True),
        ("put_if_absent", ("waiting", 3), False),
        ("put_if_absent", ("dead", 3), False),
        ("retry", ("dead",), True),
        ("drop", ("dead",), True),
        ("work_due", (mark_sent,), (1, 0, 0, 0)),
    ],
)
async def test_call_finds_old_jobs(store: kvstore.Client, method: str, arguments: Any, result: object) -> None:
    await store.queue(OLD_PREFIXES[1], int).put_if_absent("waiting", 1)
    await add_dead_letter(store, OLD_PREFIXES[2], 2)
    call = getattr(store.queue(NAME, int), method)(*arguments)
    assert ([job.id async for job in call] if isinstance(result, list) else await call) == result


@pytest.mark.parametrize("is_added", [False, True])
async def test_transaction_with_an_earlier_snapshot_finds_old_job(store: kvstore.Client, is_added: bool) -> None:
    queue = store.queue(NAME, int)
    id = await store.queue(OLD_PREFIXES[1], int).put(1)

    async def body(txn: Transaction) -> bool:
        await txn.get("other")
        return await (queue.within(txn).put_if_absent(id, 2) if is_added else queue.within(txn).cancel(id))

    assert await store.run_transaction(body) is not is_added
    assert await queue.counts() == (int(is_added), 0, 0)


async def test_id_under_two_spellings_loses_nothing(store: kvstore.Client) -> None:
    queue = store.queue(NAME, int)
    await store.queue(PREFIX, int).put_if_absent("same", 1, delay_s=3600)
    await store.queue(OLD_PREFIXES[0], int).put_if_absent("same", 2)
    await add_dead_letter(store, PREFIX, 3)
    await add_dead_letter(store, OLD_PREFIXES[0], 4)
    assert await queue.work_due(mark_sent) == (1, 0, 0, 0)
    assert await queue.cancel("same")
    for value in (3, 4):
        assert [letter.value async for letter in queue.dead_letters()] == [value]
        assert await queue.drop("dead")
    assert await queue.counts() == (0, 0, 0)


async def test_access_key_must_cover_both_prefixes_to_move_jobs(store: EmbeddedClient) -> None:
    await store.queue(OLD_PREFIXES[0], int).put(1)
    secret = "s" * 32
    both = [PREFIX, OLD_PREFIXES[0]]
    await store.access_add("anybody", admin=True)
    await store.access_add("app", read=[PREFIX], write=[PREFIX], secret=secret)
    connector = EmbeddedConnector(store._embedded_connector.node)
    async with kvstore.Client(("embedded",), connector=connector, credentials=Credentials("app", secret)) as app:
        queue = app.queue(NAME, int)
        assert await queue.put_if_absent("new", 2)
        for read, write in ((both, []), (OLD_PREFIXES, OLD_PREFIXES)):
            await store.access_change("app", read=read, write=write)
            with pytest.raises(kvstore.Refused) as raised:
                await queue.counts()
            assert raised.value.code == "access_denied"
        await store.access_change("app", read=both, write=both)
        assert await queue.counts() == (2, 0, 0)


async def test_old_spelling_may_exceed_the_key_limit(store: kvstore.Client) -> None:
    assert await store.queue(("room", "\U0001fa77" * 500), int).put_if_absent("id", 1)


async def test_name_with_one_spelling_costs_no_extra_request(store: kvstore.Client) -> None:
    requests = record_requests(store)
    assert not await store.queue(("room", "Zoë \U0001f600"), int).drop("id")
    assert len(requests) == 1


def test_blocking_client_finds_old_dead_letters(blocking_kv: kvstore.SyncClient) -> None:
    thread = blocking_kv._thread()
    thread.run(lambda: add_dead_letter(thread.client, OLD_PREFIXES[0], 2))
    assert [letter.value for letter in blocking_kv.queue(NAME, int).dead_letters()] == [2]
