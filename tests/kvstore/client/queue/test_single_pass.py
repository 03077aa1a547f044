"""`work_due`, and the list of jobs that shows what it left behind."""

from __future__ import annotations

import asyncio

import pytest

import kvstore
from bench.rig.patience import PATIENCE_S
from kvstore.client.queue.attempts import JobRun
from kvstore.client.queue.suspects import ALONE, Marks
from kvstore.protocol.model import VALUE_BYTES_MAX
from kvstore.unstable import Job, Queue, Worker
from tests.kvstore.client.queue.workers import run_typed_worker


async def succeed(txn, job):
    txn.add("finished", 1)


async def list_jobs(queue):
    return [(job.id, job.state, job.attempt, job.code, job.detail) async for job in queue.jobs()]


class Blocker:
    """A handler that waits for `release`."""

    def __init__(self):
        self.started = asyncio.Event()
        self.release = asyncio.Event()

    async def __call__(self, txn, job):
        self.started.set()
        await self.release.wait()


async def test_each_due_job_gets_one_attempt(store):
    queue = store.queue("jobs", str, attempts_max=2, pause_min_s=0)
    queue._queue.clock_ms = lambda: 1000  # so that retries and new jobs are due within the same pass
    assert await queue.work_due(succeed) == (0, 0, 0, 0)
    for id in ("fails", "parks", "repeats"):
        await queue.put_if_absent(id, "")
    await queue.put_if_absent("later", "", delay_s=1)

    async def handle(txn, job):
        if job.id == "fails":
            raise KeyError("missing")
        if job.id == "parks":
            raise kvstore.Park("bad", "Bad")
        await queue.within(txn).replace(job.id, "")

    assert await queue.work_due(handle) == (1, 1, 1, 2)
    assert await list_jobs(queue) == [
        ("fails", "unassigned", 1, "internal", "KeyError('missing')"),
        ("repeats", "unassigned", 0, "", ""),
        ("later", "delayed", 0, "", ""),
    ]
    assert await queue.work_due(handle) == (1, 0, 1, 1)
    assert await queue.retry("fails")
    assert (await list_jobs(queue))[0] == ("fails", "unassigned", 0, "", "")
    assert not (await store.range(prefix=queue._queue.workers_prefix)).records


async def test_backlog_is_paged_in_order_and_new_jobs_are_left(store, monkeypatch):
    monkeypatch.setattr("kvstore.client.queue.jobs._PARTITION_PAGE_MAX", 2)
    queue = store.queue("jobs", int)
    queue._queue.clock_ms = lambda: 1000
    await store.txn(success=[queue.put_op(number) for number in range(100)])
    listing = queue.jobs()
    ids = [(await anext(listing)).id]
    handled = []

    async def add_another(txn, job):
        handled.append(job.id)
        queue.within(txn).put(0)

    assert await queue.work_due(add_another, at_once=1) == (100, 0, 0, 100)
    ids += [job.id async for job in listing]  # still its snapshot
    assert handled == ids == sorted(ids)


async def test_job_cancelled_during_the_pass_is_not_started(store):
    queue = store.queue("jobs", int)
    for id in "ab":
        await queue.put_if_absent(id, 0)
    started = []

    async def cancel_other(txn, job):
        started.append(job.id)
        await queue.within(txn).cancel("b")

    assert await queue.work_due(cancel_other, at_once=1) == (1, 0, 0, 0)
    assert started == ["a"]


async def test_jobs_of_another_worker_are_left_to_it(store):
    queue = store.queue("jobs", int)
    await queue.put_if_absent("a", 0)
    blocker = Blocker()
    async with run_typed_worker(queue, blocker):
        await blocker.started.wait()
        assert await queue.work_due(succeed) == (0, 0, 0, 1)
        assert await list_jobs(queue) == [("a", "assigned", 0, "", "")]
    assert await queue.work_due(succeed) == (1, 0, 0, 0)


@pytest.mark.parametrize(("stop_s", "due"), [(0, 2), (PATIENCE_S, 1)])
async def test_cancellation_starts_no_more_jobs(store, stop_s, due):
    queue = store.queue("jobs", int)
    await store.txn(success=[queue.put_op(1), queue.put_op(2)])
    blocker = Blocker()
    task = asyncio.create_task(queue.work_due(blocker, at_once=1, stop_s=stop_s))
    await blocker.started.wait()
    task.cancel()
    if stop_s:
        blocker.release.set()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert [job[1:3] for job in await list_jobs(queue)] == [("unassigned", 0)] * due


async def test_lost_lease_ends_the_pass(store):
    queue = store.queue("jobs", int)
    await queue.put(1)
    blocker = Blocker()
    task = asyncio.create_task(queue.work_due(blocker, lease_s=2))
    await blocker.started.wait()
    await store.revoke_lease((await store.get(queue._queue.owner_key(0))).lease)
    assert await task == (0, 0, 0, 1)


async def test_job_that_crashed_a_pass_in_isolation_fails_its_attempt(store):
    queue = store.queue("jobs", int)
    put = queue.put_op(1)
    await store.txn(success=[put])
    record = await store.get(put.key)
    marks = Marks(queue._queue, queue._queue.partition_of(record), kvstore.unchanged(b"owner", record.mod_revision + 1))
    await marks.load(store, assumes_crash=True)
    run = JobRun(store, queue._queue, record, marks.fence)
    marks.prepare(run, 0)
    await store.put(run._mark.key, ALONE)
    assert await queue.work_due(succeed) == (0, 1, 0, 0)
    assert [job.code async for job in queue.jobs()] == ["interrupted"]


async def test_damaged_records_hide_no_other_job(store):
    queue = store.queue("jobs", int)
    await store.put(queue._queue.key("job", "damaged", 1), b"\xff")
    await store.put(queue._queue.partition_prefixes[0] + b"0", b"")
    await queue.put_if_absent("good", 1)
    assert await list_jobs(queue) == [("damaged", "unassigned", 0, "unreadable", ""), ("good", "unassigned", 0, "", "")]
    assert (await queue.work_due(succeed))[:3] == (1, 0, 1)


async def test_largest_job_has_room_for_any_error(store):
    class Unprintable(Exception):
        def __repr__(self):
            return "\ud800" + "\0" * 5000

    async def fail(txn, job):
        raise Unprintable

    queue = store.queue("jobs", str, attempts_max=2, pause_min_s=0)
    await queue.put("x" * (VALUE_BYTES_MAX - 16 * 1024 - 2))
    assert await queue.work_due(fail) == (0, 1, 0, 1)
    assert await queue.work_due(fail) == (0, 0, 1, 0)


async def test_low_level_job_stores_no_error_text(store):
    async def fail(run):
        raise KeyError("ada@example.com")

    queue = Queue(b"low/")
    put = queue.write(Job("kind", "subject", 1, 1))
    await store.txn(success=[put])
    run = JobRun(store, queue, await store.get(put.key), kvstore.absent(b"fence"))
    await Worker(store, queue, {"kind": fail}).attempt(run)
    (record,) = (await store.range(prefix=b"low/")).records
    assert queue.read(record).code == "internal"
    assert b"detail" not in record.value


def test_blocking_client(tmp_path):
    with kvstore.open_embedded_sync(tmp_path, timeout_s=PATIENCE_S) as kv:
        queue = kv.queue("jobs", int, pause_min_s=3600, pause_max_s=3600)
        queue.put(0)
        queue.put(2)
        assert queue.work_due(lambda txn, job: txn.add("sum", 6 // job.value)) == (1, 1, 0, 0)
        assert kv.get("sum").text == "3"
        (job,) = queue.jobs()
        assert (job.state, job.attempt) == ("delayed", 1)
        assert job.detail.startswith("ZeroDivisionError")
    with pytest.raises(kvstore.Unavailable):
        queue.work_due(print)
