"""The jobs and dead letters that release 1.0.0 stored through `kv.queue`, which its archive does not contain."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

import kvstore
from bench.rig.patience import PATIENCE_S
from kvstore import Client, Put, SyncClient, Transaction, TypedJob
from kvstore.cli.main import run
from kvstore.cli.shared.options import Connection
from kvstore.client.transport.url import Credentials
from kvstore.embedded import EmbeddedConnector
from kvstore.unstable import Queue
from tests.kvstore.client.queue.workers import record_requests, run_typed_worker, wait_for_counts, wait_for_key_count
from tests.support.stores import embedded_store

OLD_PREFIX = b"\xfamails\x00"
INTERRUPTED = "75e8c4f084cb181187d10378ed249b54"
DUE = "0328236953b697049d21b21b1ead58d1"
DELAYED = "29838f8c218f71bf87e7f4c72e8afe68"
DEAD = "233725ca9bf1e7ebde7babbf1e34fb27"
# All that commit ec833804 stored for `kv.queue("mails", str)` and a collection of the same name, below `OLD_PREFIX`.
RECORDS = {
    b"begun/job/75e8c4f084cb181187d10378ed249b54": b"4",
    b"job/00/0001799417177195/job/75e8c4f084cb181187d10378ed249b54": (
        b'{"v":1,"kind":"job","subject":"75e8c4f084cb181187d10378ed249b54","due_ms":1799417177195,'
        b'"created_ms":1799417177195,"value":"interrupted"}'
    ),
    b"job/05/0001799417179200/job/0328236953b697049d21b21b1ead58d1": (
        b'{"v":1,"kind":"job","subject":"0328236953b697049d21b21b1ead58d1","due_ms":1799417179200,'
        b'"created_ms":1799417179200,"value":"due"}'
    ),
    b"job/12/0004921481179201/job/29838f8c218f71bf87e7f4c72e8afe68": (
        b'{"v":1,"kind":"job","subject":"29838f8c218f71bf87e7f4c72e8afe68","due_ms":4921481179201,'
        b'"created_ms":1799417179201,"value":"delayed"}'
    ),
    b"parked/job/233725ca9bf1e7ebde7babbf1e34fb27": (
        b'{"v":1,"job":{"v":1,"kind":"job","subject":"233725ca9bf1e7ebde7babbf1e34fb27","due_ms":1799417177181,'
        b'"created_ms":1799417177181,"value":"dead"},"code":"bounced","detail":"no such mailbox",'
        b'"parked_ms":1799417177206,"unread":null}'
    ),
    b"\xfaada\x00": b'"kept"',
}
PUTS = [Put(OLD_PREFIX + key, value) for key, value in RECORDS.items()]
NOW_MS = 1_799_417_180_000


@pytest.fixture(autouse=True)
def _queue_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Stop the clock of the queues just after the records were written, so that the same jobs are always due."""
    monkeypatch.setitem(Queue.__init__.__kwdefaults__, "clock_ms", lambda: NOW_MS)


@pytest.fixture
async def store(tmp_path: Path) -> AsyncIterator[Client]:
    async with embedded_store(tmp_path / "store") as client:
        await client.txn(success=PUTS)
        yield client


@pytest.fixture
def kv(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SyncClient]:
    """Yield a blocking client, whose store the command line uses too."""
    with kvstore.open_embedded_sync(tmp_path / "store", timeout_s=PATIENCE_S) as kv:
        kv.txn(success=PUTS)
        thread, client = kv._unwrap()
        monkeypatch.setattr(Connection, "call", lambda _self, use: thread.run(lambda: use(client)))
        yield kv


async def count_run(txn: Transaction, job: TypedJob[str]) -> None:
    txn.add(f"ran/{job.value}", 1)


async def runs(store: Client) -> dict[bytes, bytes]:
    return {record.key: record.value async for record in store.scan(prefix="ran/")}


def on_old_keys(requests: list[Any]) -> list[Any]:
    return [request for request in requests if repr(OLD_PREFIX)[2:-1] in repr(request)]


async def test_workers_run_each_job_once_and_keep_the_rest(store: Client) -> None:
    queue = store.queue("mails", str)
    async with run_typed_worker(queue, count_run), run_typed_worker(queue, count_run):
        await wait_for_key_count(store, b"ran/", 2)
        await wait_for_counts(queue, 0, 1, 1)
        [letter] = [letter async for letter in queue.dead_letters()]
        assert (letter.id, letter.value, letter.code, letter.detail) == (DEAD, "dead", "bounced", "no such mailbox")
        assert await queue.retry(DEAD)
        await wait_for_counts(queue, 0, 1, 0)
    assert await runs(store) == {b"ran/dead": b"1", b"ran/due": b"1", b"ran/interrupted": b"1"}
    assert [record.parts async for record in store.scan(prefix=OLD_PREFIX)] == [("mails", "ada")]
    assert [record.key async for record in store.scan(prefix="_queue/mails/id/")] == [
        f"_queue/mails/id/job/{DELAYED}".encode()
    ]


async def test_moved_jobs_can_be_cancelled(store: Client) -> None:
    queue = store.queue("mails", str)
    has_cancelled = asyncio.Event()

    async def count_run_later(txn: Transaction, job: TypedJob[str]) -> None:
        await has_cancelled.wait()
        await count_run(txn, job)

    async with run_typed_worker(queue, count_run_later):
        await wait_for_counts(queue, 2, 1, 1)
        assert not await queue.put_if_absent(DELAYED, "duplicate")
        assert [await queue.cancel(id) for id in (DUE, DELAYED, DEAD)] == [True, True, True]
        has_cancelled.set()
        await wait_for_counts(queue, 0, 0, 0)
    assert await runs(store) == {b"ran/interrupted": b"1"}


async def test_job_that_took_an_old_id_keeps_it(store: Client) -> None:
    queue = store.queue("mails", str)
    assert await queue.put_if_absent(DUE, "newer", delay_s=3600)
    async with run_typed_worker(queue, count_run):
        await wait_for_key_count(store, b"ran/", 2)
        await wait_for_counts(queue, 0, 2, 1)
    assert await queue.cancel(DUE)
    assert await queue.counts() == (0, 1, 1)


async def test_damaged_job_becomes_a_dead_letter(store: Client) -> None:
    await store.put(next(put.key for put in PUTS if put.key.endswith(DUE.encode())), b"damaged")
    queue = store.queue("mails", str)
    async with run_typed_worker(queue, count_run):
        await wait_for_counts(queue, 0, 1, 2)
    assert {letter.id: letter.code async for letter in queue.dead_letters()} == {DUE: "unreadable", DEAD: "bounced"}


async def test_worker_with_a_narrow_key_leaves_the_jobs_for_another(store: Any) -> None:
    prefixes = ["_queue/mails/", "ran/"]
    await store.access_add("anybody", admin=True)
    credentials = Credentials("mailer", await store.access_add("mailer", read=prefixes, write=prefixes))
    connector = EmbeddedConnector(store._embedded_connector.node)
    async with Client(("embedded",), connector=connector, credentials=credentials) as mailer:
        await mailer.queue("mails", str).put("new")
        async with run_typed_worker(mailer.queue("mails", str), count_run):
            await wait_for_key_count(store, b"ran/", 1)
    assert (await store.range(prefix=OLD_PREFIX)).count == len(RECORDS)
    async with run_typed_worker(store.queue("mails", str), count_run):
        await wait_for_key_count(store, b"ran/", 3)


async def test_worker_reads_the_old_keys_once_if_nothing_is_left(store: Client) -> None:
    await store.delete_prefix(OLD_PREFIX)
    queue = store.queue("mails", str)
    requests = record_requests(store)
    async with run_typed_worker(queue, count_run):
        for count in (1, 2):
            await queue.put(str(count))
            await wait_for_key_count(store, b"ran/", count)
    assert [type(request) for request in on_old_keys(requests)] == [kvstore.Range]


async def test_other_calls_do_not_touch_the_old_keys(store: Client) -> None:
    queue = store.queue("mails", str)
    requests = record_requests(store)
    assert await queue.cancel(await queue.put("new"))
    assert await queue.put_if_absent("id", "new")
    assert await queue.replace("id", "newer")
    assert await queue.counts() == (1, 0, 0)
    assert [letter async for letter in queue.dead_letters()] == []
    assert not await queue.retry("id")
    assert not await queue.drop("id")
    assert requests
    assert on_old_keys(requests) == []


def test_blocking_dead_letters_do_not_touch_the_old_keys(kv: Any) -> None:
    requests = record_requests(kv)
    assert list(kv.queue("mails", str).dead_letters()) == []
    assert [request.start for request in requests] == [b"_queue/mails/parked/"]


@pytest.mark.parametrize(
    ("command", "output", "counts"),
    [
        (["counts", "mails"], "2 due, 1 delayed, 1 dead", (2, 1, 1)),
        (["dead-letters", '("mails",)'], "no such mailbox [bounced]", (2, 1, 1)),
        (["retry", "mails", DEAD], f"requeued {DEAD}", (3, 1, 0)),
        (["drop", "mails", DEAD], f"dropped {DEAD}", (2, 1, 0)),
    ],
)
def test_commands_find_the_jobs_without_a_worker(
    kv: SyncClient, capfd: pytest.CaptureFixture[str], command: list[str], output: str, counts: tuple[int, ...]
) -> None:
    kv.put(OLD_PREFIX + b"worker/member/1", b"")  # the lease of a dead worker must not delay the move
    assert run(["queue", *command]) == 0
    assert output in capfd.readouterr().out
    assert kv.queue("mails", str).counts() == counts
    assert kv.range(prefix=OLD_PREFIX).count == 2


def test_command_with_a_read_only_key_leaves_the_jobs(
    kv: SyncClient, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    kv.access_add("anybody", admin=True)
    credentials = Credentials("reader", kv.access_add("reader", read=[b""]))
    thread, store = kv._unwrap()

    async def as_reader(use: Any) -> object:
        connector = EmbeddedConnector(store._embedded_connector.node)
        async with Client(("embedded",), connector=connector, credentials=credentials) as reader:
            return await use(reader)

    monkeypatch.setattr(Connection, "call", lambda _self, use: thread.run(lambda: as_reader(use)))
    assert run(["queue", "counts", "mails"]) == 0
    assert "0 due" in capfd.readouterr().out
    assert kv.range(prefix=OLD_PREFIX).count == len(RECORDS)
