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
from tests.kvstore.client.queue.workers import run_typed_worker, wait_for_counts, wait_for_key_count

LEGACY_PREFIX = kvstore.key_bytes(("mails",))
"""The prefix that 1.0.0 used for the queue `mails`. A queue name given as bytes is used verbatim as the prefix."""


async def mark_sent(txn: Transaction, job: TypedJob[int]) -> None:
    txn.add(f"sent/{job.value}", 1)


async def test_queue_and_collection_with_same_name_do_not_collide(store: kvstore.Client) -> None:
    queue = store.queue("mails", int)
    collection = store.collection("mails", int)
    await queue.put(1)
    await collection.put("ada", 2)
    assert [item.value async for item in collection.scan()] == [2]
    await store.delete_prefix(("mails",))
    assert await queue.counts() == (1, 0, 0)


async def test_queue_prefixes_never_nest(store: kvstore.Client) -> None:
    names: list[Any] = ["a", "ab", "a/job", "a%2Fjob", ("a", "job"), '("a", "job")', ("a", "/"), (b"a",), (1,), "1", ""]
    prefixes = [store.queue(name, int)._queue.prefix for name in names]
    assert not [pair for pair in permutations(prefixes, 2) if pair[0].startswith(pair[1])]
    assert prefixes[0] == store.queue(("a",), int)._queue.prefix == b"_queue/a/"


async def test_legacy_jobs_run_once_and_other_records_are_kept(store: kvstore.Client) -> None:
    old = store.queue(LEGACY_PREFIX, int)
    new = store.queue("mails", int)
    plain = unstable.Queue(LEGACY_PREFIX)
    await store.txn(success=[*map(old.put_op, range(300)), old.put_op(-1, delay_s=3600)])
    dead_job = unstable.Job("job", "f" * 32, 1, 1, value=msgspec.Raw(b"-2"))
    await store.put(plain.parked_key("job", dead_job.subject), encode(unstable.ParkedJob(dead_job, "internal", "", 1)))
    await store.put(LEGACY_PREFIX + b"begun/job/" + b"0" * 32, b"7")
    others = [plain.put("job", "of a plain queue"), kvstore.Put(("mails", "job/"), "1"), kvstore.Put(("mails", 1), "1")]
    await store.txn(success=others)
    async with run_typed_worker(new, mark_sent), run_typed_worker(new, mark_sent):
        await wait_for_key_count(store, b"sent/", 300)
        await wait_for_counts(new, 0, 1, 1)
    assert {record.value async for record in store.scan(prefix="sent/")} == {b"1"}
    assert {record.key async for record in store.scan(prefix=LEGACY_PREFIX)} == {put.key for put in others}
    assert await new.retry(dead_job.subject)


async def test_access_error_names_missing_queue_permission(store: EmbeddedClient) -> None:
    await store.queue(LEGACY_PREFIX, int).put(1)
    secret = "s" * 32
    await store.access_add("anybody", admin=True)
    await store.access_add("mailer", read=[LEGACY_PREFIX], write=[LEGACY_PREFIX, "sent/"], secret=secret)
    connector = EmbeddedConnector(store._embedded_connector.node)
    async with kvstore.Client(("embedded",), connector=connector, credentials=Credentials("mailer", secret)) as mailer:
        queue = mailer.queue("mails", int)
        for call in (lambda: queue.put(2), queue.counts, lambda: queue.work(mark_sent)):
            with pytest.raises(kvstore.Refused, match=r"--(read|write|read-write) _queue/mails/ in addition"):
                await call()
        for expected_count, prefixes in enumerate(
            ([LEGACY_PREFIX, b"_queue/mails/", b"sent/"], [b"_queue/mails/", b"sent/"]), 1
        ):
            await store.access_change("mailer", read=prefixes, write=prefixes)
            async with run_typed_worker(queue, mark_sent):
                await wait_for_key_count(store, b"sent/", expected_count)
            await queue.put(2)
