"""The key layout of `kv.queue(name)`, and migration of jobs from the 1.0.0 layout."""

from __future__ import annotations

from itertools import permutations
from typing import Any

import msgspec
import pytest

import kvstore
from kvstore import Transaction, TypedJob, unstable
from kvstore.client.queue.jobs import encode
from kvstore.client.transport.url import Credentials
from kvstore.embedded import EmbeddedClient, EmbeddedConnector
from tests.kvstore.client.queue.helpers import count_becomes, count_of
from tests.kvstore.client.queue.test_typed import counts_become, working

OLD = kvstore.key_bytes(("mails",))
"""The prefix that 1.0.0 used for the queue `mails`. A queue name given as bytes is used verbatim as the prefix."""


async def sent(txn: Transaction, job: TypedJob[int]) -> None:
    txn.add(f"sent/{job.value}", 1)


async def test_a_queue_and_a_collection_of_one_name_do_not_meet(store: kvstore.Client) -> None:
    queue, collection = store.queue("mails", int), store.collection("mails", int)
    await queue.put(1)
    await collection.put("ada", 2)
    assert [item.value async for item in collection.scan()] == [2]
    await store.delete_prefix(("mails",))
    assert await queue.counts() == (1, 0, 0)


async def test_no_queue_is_inside_another_one(store: kvstore.Client) -> None:
    names: list[Any] = ["a", "ab", "a/job", "a%2Fjob", ("a", "job"), '("a", "job")', ("a", "/"), (b"a",), (1,), "1", ""]
    prefixes = [store.queue(name, int)._queue.prefix for name in names]
    assert not [pair for pair in permutations(prefixes, 2) if pair[0].startswith(pair[1])]
    assert prefixes[0] == store.queue(("a",), int)._queue.prefix == b"_queue/a/"


async def test_old_jobs_go_on_once_and_other_records_stay(store: kvstore.Client) -> None:
    old, new, plain = store.queue(OLD, int), store.queue("mails", int), unstable.Queue(OLD)
    await store.txn(success=[*map(old.put_op, range(300)), old.put_op(-1, delay_s=3600)])
    dead = unstable.Job("job", "f" * 32, 1, 1, value=msgspec.Raw(b"-2"))
    await store.put(plain.parked_key("job", dead.subject), encode(unstable.ParkedJob(dead, "internal", "", 1)))
    await store.put(OLD + b"begun/job/" + b"0" * 32, b"7")
    others = [plain.put("job", "of a plain queue"), kvstore.Put(("mails", "job/"), "1"), kvstore.Put(("mails", 1), "1")]
    await store.txn(success=others)
    async with working(new, sent), working(new, sent):
        await count_becomes(store, b"sent/", 300)
        await counts_become(new, 0, 1, 1)
    assert {record.value async for record in store.scan(prefix="sent/")} == {b"1"}
    assert {record.key async for record in store.scan(prefix=OLD)} == {put.key for put in others}
    assert await new.retry(dead.subject)


async def test_a_key_without_the_new_right_is_told_what_it_needs(store: EmbeddedClient) -> None:
    await store.queue(OLD, int).put(1)
    secret = "s" * 32
    await store.access_add("anybody", admin=True)
    await store.access_add("mailer", read=[OLD], write=[OLD, "sent/"], secret=secret)
    connector = EmbeddedConnector(store._embedded_connector.node)
    async with kvstore.Client(("embedded",), connector=connector, credentials=Credentials("mailer", secret)) as narrow:
        queue = narrow.queue("mails", int)
        for call in (lambda: queue.put(2), queue.counts, lambda: queue.work(sent)):
            with pytest.raises(kvstore.Refused, match="--read-write '_queue/mails/'"):
                await call()
        for done, rights in enumerate(([OLD, b"_queue/mails/", b"sent/"], [b"_queue/mails/", b"sent/"]), 1):
            await store.access_change("mailer", read=rights, write=rights)
            async with working(queue, sent):
                await count_becomes(store, b"sent/", done)
            await queue.put(2)


async def test_counts_move_old_jobs_although_a_stopped_worker_has_left_its_record(store: kvstore.Client) -> None:
    await store.put(OLD + b"worker/member/1", b"")
    await store.queue(OLD, int).put(1)
    assert await store.queue("mails", int).counts() == (1, 0, 0)
    assert await count_of(store, OLD) == 1
