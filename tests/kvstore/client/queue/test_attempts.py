"""Outcomes of a job attempt: finished, retried or dead-lettered."""

from __future__ import annotations

import asyncio
import time
from collections import Counter

import pytest

import kvstore
from kvstore import Again, Park, unstable
from kvstore.client.queue.worker import DeadLetterHook
from kvstore.unstable import Job, JobLost, JobRun
from tests.kvstore.client.queue.helpers import (
    DONE,
    QUEUE,
    all_done,
    count_becomes,
    count_of,
    counted,
    jobs_in,
    parked_in,
    running,
    unpark,
    working,
)

FENCE = kvstore.absent(b"somebody else owns it")


@pytest.fixture
def hurried(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(QUEUE, "pause_max_s", 0.0)
    monkeypatch.setattr(QUEUE, "attempts_max", 3)


async def begun(store: kvstore.Client, job: Job) -> JobRun:
    put = QUEUE.write(job)
    await store.txn(success=[put])
    record = await store.get(put.key)
    assert record is not None
    return JobRun(store, QUEUE, record, FENCE)


async def hopeless(run: JobRun) -> None:
    raise Park("hopeless", "it cannot be done")


def parking_that(how: str, marks: list[int]) -> DeadLetterHook:
    """Return a hook whose writes fail, and which appends the job's attempt number to `attempts` on each call."""

    async def also(job: Job, code: str) -> tuple[list[kvstore.Compare], list[kvstore.Operation]]:
        marks.append(job.attempt)
        if how == "refused":
            return [], [kvstore.Add(b"stock", -1, min=0)]
        return [kvstore.unchanged(b"absent", 1)], []

    return also


async def test_a_finished_job_leaves_only_its_effect(store: kvstore.Client) -> None:
    seen: list[object] = []

    async def handler(run: JobRun) -> None:
        seen.append((run.job.subject, run.job.arguments, run.revision))
        await counted(run)

    async with working(store, kind=handler):
        cause = await store.txn(success=[QUEUE.put("kind", "order/1 é", {"amount": 7})])
        await all_done(store)
    assert seen == [("order/1 é", {"amount": 7}, cause.revision)]
    assert [record.key async for record in store.scan(b"\0", b"")] == [DONE + "order/1 é".encode()]


async def test_a_failed_job_is_tried_again(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(QUEUE, "pause_max_s", 0.0)
    seen: list[str] = []

    async def handler(run: JobRun) -> None:
        seen.append(run.job.code)
        match run.job.attempt:
            case 0:
                raise Again("timeout")
            case 1:
                raise Again("busy", after_s=0.02)
            case 2:
                raise RuntimeError("a mistake of ours")
            case 3:
                raise asyncio.CancelledError  # as if it had awaited a cancelled task
            case 4:
                return  # without finishing the job
        await counted(run)

    async with working(store, kind=handler):
        await store.txn(success=[QUEUE.put("kind", "a")])
        await all_done(store)
    assert seen == ["", "timeout", "busy", "internal", "internal", "internal"]


@pytest.mark.usefixtures("fast_retries")
async def test_a_job_becomes_a_dead_letter_after_too_many_attempts_or_if_it_cannot_succeed(
    store: kvstore.Client,
) -> None:
    may_succeed = False

    async def stubborn(run: JobRun) -> None:
        if not may_succeed:
            raise Again("timeout")
        await counted(run)

    async def refused(run: JobRun) -> None:
        await run.finish(success=[kvstore.Add(DONE, -1, min=0)])

    async with working(store, stubborn=stubborn, hopeless=hopeless, refused=refused):
        kinds = ("stubborn", "hopeless", "refused", "unheard-of")
        await store.txn(success=[*(QUEUE.put(kind, "a") for kind in kinds), QUEUE.put("hopeless", "b", once=True)])
        await all_done(store)
        parked = await parked_in(store)
        assert [(one.job.kind, one.code, one.job.attempt) for one in parked] == [
            ("hopeless", "hopeless", 0),
            ("refused", "store_refused", 2),
            ("stubborn", "timeout", 2),
            ("unheard-of", "unknown_kind", 0),
        ]
        assert "out_of_range" in parked[1].detail
        may_succeed = True
        assert await unpark(store, "stubborn", "a")
        assert not await unpark(store, "stubborn", "a")
        await all_done(store)
    assert await store.get(DONE + b"a") is not None


@pytest.mark.usefixtures("fast_retries")
@pytest.mark.parametrize(("how", "tries", "last"), [("refused", 1, 2), ("contended", 8, 10)])
async def test_a_job_that_cannot_become_a_dead_letter_counts_as_a_failed_attempt(
    store: kvstore.Client, how: str, tries: int, last: int
) -> None:
    marks: list[int] = []
    worker = unstable.Worker(store, QUEUE, {"kind": hopeless}, on_dead_letter=parking_that(how, marks))
    before_ms = QUEUE.clock_ms()
    async with running(worker):
        await store.txn(success=[QUEUE.put("kind", "a")])
        await all_done(store)
    assert Counter(marks) == dict.fromkeys(range(last + 1), tries)
    [parked] = await parked_in(store)
    assert (parked.code, parked.detail, parked.job.attempt) == ("hopeless", "it cannot be done", last)
    assert parked.parked_ms >= before_ms


@pytest.mark.parametrize("how", ["refused", "contended"])
async def test_failed_jobs_wait_for_different_times_also_if_they_cannot_become_a_dead_letter(
    store: kvstore.Client, how: str
) -> None:
    worker = unstable.Worker(store, QUEUE, {"kind": hopeless}, on_dead_letter=parking_that(how, []))
    runs = await asyncio.gather(*(begun(store, Job("kind", str(n), 1, 1, attempt=20)) for n in range(20)))
    before = QUEUE.clock_ms()
    assert set(await asyncio.gather(*map(worker.attempt, runs))) == {(unstable.AttemptOutcome.RETRIED, "hopeless")}
    later = await jobs_in(store)
    assert {(job.attempt, job.code) for job in later} == {(21, "hopeless")}
    due = [job.due_ms for job in later]
    assert before + 225_000 <= min(due) <= max(due) <= QUEUE.clock_ms() + 300_000
    # Twenty draws from a 75 s range all fall within 10 s with a probability below 1e-15.
    assert max(due) - min(due) > 10_000


def test_pauses_grow_to_five_minutes_and_chance_takes_a_quarter_at_most() -> None:
    assert [QUEUE.pause_s(attempt) for attempt in range(12)] == [
        0.5, 1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 300.0, 300.0,
    ]  # fmt: skip
    assert QUEUE.pause_s(100_000) == 300.0
    for attempt in (0, 5, 33):
        assert QUEUE.pause_s(attempt, 1.0) == QUEUE.pause_s(attempt) * 0.75
    hours = [sum(QUEUE.pause_s(n, chance) for n in range(QUEUE.attempts_max - 1)) / 3600 for chance in (0.0, 1.0)]
    assert (round(hours[0], 1), round(hours[1], 1)) == (2.1, 1.5)


async def test_unreadable_jobs_become_dead_letters_and_returned_unchanged(store: kvstore.Client) -> None:
    values = [b'{"v":2}', b"", b'{"v":1,"kind":"x\xff"}', b'{"v":1,"arguments":{"a":' + b"[" * 50_000]
    values.append(QUEUE.put("kind", "another subject").value)
    keys = [QUEUE.key("kind", str(number), 1) for number in range(len(values))]
    await store.txn(success=[*map(kvstore.Put, keys, values), QUEUE.put("kind", "good")])
    async with working(store, kind=counted):
        await all_done(store)
    assert await count_of(store, DONE) == 1
    assert [parked.code for parked in await parked_in(store)] == ["unreadable"] * len(values)
    for number, (key, value) in enumerate(zip(keys, values, strict=True)):
        assert await unpark(store, "kind", str(number))
        assert [record.value for record in (await store.range(key)).records] == [value]
    assert await parked_in(store) == []


async def test_records_that_cannot_be_handled_do_not_stop_the_worker(store: kvstore.Client) -> None:
    await store.put(QUEUE.key("kind", "large", 1), b"[" * (900 * 1024))  # its dead letter exceeds the size limit
    await store.put(QUEUE.key("kind", "small", 1), b"nonsense")
    foreign = [prefix + key for prefix in QUEUE.partition_prefixes for key in (b"0000000000000001", b"0/kind/a")]
    await store.txn(success=[kvstore.Put(key, b"") for key in foreign])
    async with running(unstable.Worker(store, QUEUE, {"kind": counted}, on_dead_letter=parking_that("refused", []))):
        await store.txn(success=[QUEUE.put("kind", "good")])
        await count_becomes(store, QUEUE.jobs_prefix, len(foreign) + 1)
    assert await count_of(store, DONE) == 1
    assert [parked.job.subject for parked in await parked_in(store)] == ["small"]


async def test_a_job_becomes_a_dead_letter_even_if_its_side_write_fails(store: kvstore.Client) -> None:
    async def fails(job: Job, code: str) -> tuple[list[kvstore.Compare], list[kvstore.Operation]]:
        if job.subject == "c":
            return [], [kvstore.Put(b"flag", code.encode())]
        raise ValueError(job.subject)

    unreadable = [kvstore.Put(QUEUE.key("kind", subject, 1), b"nonsense") for subject in "bc"]
    await store.txn(success=[QUEUE.put("kind", "a"), *unreadable])
    async with running(unstable.Worker(store, QUEUE, {"kind": hopeless}, on_dead_letter=fails)):
        await all_done(store)
    assert len(await parked_in(store)) == 3
    assert [record.value for record in (await store.range(b"flag")).records] == [b"unreadable"]


async def test_an_unreadable_dead_letter_is_listed_and_kept(store: kvstore.Client) -> None:
    await store.put(QUEUE.parked_key("kind", "a"), b'{"v":2}')
    assert not await unpark(store, "kind", "a")
    [parked] = await parked_in(store)
    assert (parked.code, parked.job.kind, parked.job.subject) == ("unreadable", "kind", "a")


@pytest.mark.parametrize("compare", [[], [kvstore.absent(b"mark")]])
@pytest.mark.parametrize(
    "change", [kvstore.Put(FENCE.key, b""), QUEUE.put("kind", "a", due_ms=1), QUEUE.cancel("kind", "a", 1)]
)
async def test_a_lost_job_changes_nothing(
    store: kvstore.Client, change: kvstore.Operation, compare: list[kvstore.Compare]
) -> None:
    run = await begun(store, Job("kind", "a", 1, 1))
    changed = await store.txn(success=[change])
    with pytest.raises(JobLost):
        await run.finish(compare, [kvstore.Add(DONE, 1)])
    with pytest.raises(JobLost):
        await unstable.Worker(store, QUEUE, {"kind": hopeless}).attempt(run)
    assert (await store.range(DONE)).revision == changed.revision


async def test_an_effect_whose_condition_does_not_hold_leaves_the_job(store: kvstore.Client) -> None:
    run = await begun(store, Job("kind", "a", 1, 1))
    await store.put(QUEUE.parked_key("kind", "a"), b"")
    assert not await run.finish([kvstore.unchanged(b"mark", 1)], [kvstore.Add(DONE, 1)])
    assert await count_of(store, DONE) == 0
    assert await run.finish(success=[QUEUE.cancel("kind", "a", 1)])
    assert await count_of(store, b"queue/") == 0


@pytest.mark.parametrize(("kind", "subject", "due_ms"), [("a/b", "c", 1), ("", "c", 1), ("a", "", 1), ("a", "c", -1)])
def test_a_job_that_no_worker_would_find_is_refused(kind: str, subject: str, due_ms: int) -> None:
    with pytest.raises(ValueError, match="not"):
        QUEUE.put(kind, subject, due_ms=due_ms)


async def test_a_failure_in_a_task_group_of_the_handler_counts_as_an_attempt(
    store: kvstore.Client, hurried: None
) -> None:
    async def in_a_group(run: JobRun) -> None:
        async with asyncio.TaskGroup() as group:  # before Python 3.13, this leaves the task marked as cancelled
            group.create_task(hopeless(run))

    async with working(store, kind=in_a_group):
        await store.txn(success=[QUEUE.put("kind", "a")])
        await all_done(store)
    assert [(parked.code, parked.job.attempt) for parked in await parked_in(store)] == [("internal", 2)]


async def test_a_job_that_is_interrupted_again_and_again_waits_longer_each_time(store: kvstore.Client) -> None:
    times_s: list[float] = []

    async def refused(run: JobRun) -> None:
        times_s.append(time.monotonic())
        if len(times_s) <= 5:
            raise kvstore.Refused("the store is full", code="quota_exceeded")
        await counted(run)

    async with working(store, kind=refused):
        await store.txn(success=[QUEUE.put("kind", "a")])
        await all_done(store)
    assert times_s[5] - times_s[4] > 0.1  # the fixture sets the initial delay to 0.01 s


@pytest.mark.parametrize("code", ["unauthenticated", "lease_full"])
async def test_a_refusal_that_concerns_only_the_handler_counts_as_an_attempt(
    store: kvstore.Client, hurried: None, code: str
) -> None:
    async def refused(run: JobRun) -> None:
        raise kvstore.Refused("from the handler's own client or lease", code=code)

    async with working(store, kind=refused):
        await store.txn(success=[QUEUE.put("kind", "a")])
        await all_done(store)
    assert [parked.code for parked in await parked_in(store)] == ["store_refused"]
