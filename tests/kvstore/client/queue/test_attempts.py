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
from tests.kvstore.client.queue.workers import (
    DONE_PREFIX,
    QUEUE,
    count_keys,
    counting_handler,
    list_dead_letters,
    list_jobs,
    requeue_dead_letter,
    run_one_job,
    run_workers,
    wait_for_key_count,
    wait_until_drained,
    worker_pool,
)

FENCE = kvstore.absent(b"somebody else owns it")


@pytest.fixture
def fast_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(QUEUE, "pause_max_s", 0.0)
    monkeypatch.setattr(QUEUE, "attempts_max", 3)


async def start_job(store: kvstore.Client, job: Job) -> JobRun:
    put = QUEUE.write(job)
    await store.txn(success=[put])
    record = await store.get(put.key)
    assert record is not None
    return JobRun(store, QUEUE, record, FENCE)


async def fail_permanently(run: JobRun) -> None:
    raise Park("hopeless", "it cannot be done")


def failing_dead_letter_hook(failure: str, attempts: list[int]) -> DeadLetterHook:
    """Return a hook that records each attempt number in `attempts` and produces a transaction that fails."""

    async def hook(job: Job, code: str) -> tuple[list[kvstore.Compare], list[kvstore.Operation]]:
        attempts.append(job.attempt)
        if failure == "refused":
            return [], [kvstore.Add(b"stock", -1, min=0)]
        return [kvstore.unchanged(b"absent", 1)], []

    return hook


async def test_finished_job_leaves_only_its_writes(store: kvstore.Client) -> None:
    seen: list[object] = []

    async def handler(run: JobRun) -> None:
        seen.append((run.job.subject, run.job.arguments, run.revision))
        await counting_handler(run)

    async with worker_pool(store, kind=handler):
        enqueued = await store.txn(success=[QUEUE.put("kind", "order/1 é", {"amount": 7})])
        await wait_until_drained(store)
    assert seen == [("order/1 é", {"amount": 7}, enqueued.revision)]
    assert [record.key async for record in store.scan(b"\0", b"")] == [DONE_PREFIX + "order/1 é".encode()]


async def test_failed_job_is_retried(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(QUEUE, "pause_max_s", 0.0)
    codes: list[str] = []

    async def handler(run: JobRun) -> None:
        codes.append(run.job.code)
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
        await counting_handler(run)

    await run_one_job(store, handler)
    assert codes == ["", "timeout", "busy", "internal", "internal", "internal"]


@pytest.mark.usefixtures("fast_retries")
async def test_job_is_dead_lettered_on_last_attempt_or_permanent_failure(store: kvstore.Client) -> None:
    may_succeed = False

    async def time_out(run: JobRun) -> None:
        if not may_succeed:
            raise Again("timeout")
        await counting_handler(run)

    async def write_out_of_range(run: JobRun) -> None:
        await run.finish(success=[kvstore.Add(DONE_PREFIX, -1, min=0)])

    async with worker_pool(store, stubborn=time_out, hopeless=fail_permanently, refused=write_out_of_range):
        kinds = ("stubborn", "hopeless", "refused", "unheard-of")
        await store.txn(success=[*(QUEUE.put(kind, "a") for kind in kinds), QUEUE.put("hopeless", "b", once=True)])
        await wait_until_drained(store)
        letters = await list_dead_letters(store)
        assert [(letter.job.kind, letter.code, letter.job.attempt) for letter in letters] == [
            ("hopeless", "hopeless", 0),
            ("refused", "store_refused", 2),
            ("stubborn", "timeout", 2),
            ("unheard-of", "unknown_kind", 0),
        ]
        assert "out_of_range" in letters[1].detail
        may_succeed = True
        assert await requeue_dead_letter(store, "stubborn", "a")
        assert not await requeue_dead_letter(store, "stubborn", "a")
        await wait_until_drained(store)
    assert await store.get(DONE_PREFIX + b"a") is not None


@pytest.mark.usefixtures("fast_retries")
@pytest.mark.parametrize(("failure", "calls_per_attempt", "last_attempt"), [("refused", 1, 2), ("contended", 8, 10)])
async def test_failure_to_dead_letter_counts_as_failed_attempt(
    store: kvstore.Client, failure: str, calls_per_attempt: int, last_attempt: int
) -> None:
    attempts: list[int] = []
    worker = unstable.Worker(
        store, QUEUE, {"kind": fail_permanently}, on_dead_letter=failing_dead_letter_hook(failure, attempts)
    )
    before_ms = QUEUE.clock_ms()
    async with run_workers(worker):
        await store.txn(success=[QUEUE.put("kind", "a")])
        await wait_until_drained(store)
    assert Counter(attempts) == dict.fromkeys(range(last_attempt + 1), calls_per_attempt)
    [letter] = await list_dead_letters(store)
    assert (letter.code, letter.detail, letter.job.attempt) == ("hopeless", "it cannot be done", last_attempt)
    assert letter.parked_ms >= before_ms


@pytest.mark.parametrize("failure", ["refused", "contended"])
async def test_retries_are_jittered_when_dead_lettering_fails(store: kvstore.Client, failure: str) -> None:
    worker = unstable.Worker(
        store, QUEUE, {"kind": fail_permanently}, on_dead_letter=failing_dead_letter_hook(failure, [])
    )
    runs = await asyncio.gather(*(start_job(store, Job("kind", str(n), 1, 1, attempt=20)) for n in range(20)))
    before = QUEUE.clock_ms()
    assert set(await asyncio.gather(*map(worker.attempt, runs))) == {(unstable.AttemptOutcome.RETRIED, "hopeless")}
    rescheduled = await list_jobs(store)
    assert {(job.attempt, job.code) for job in rescheduled} == {(21, "hopeless")}
    due_times_ms = [job.due_ms for job in rescheduled]
    assert before + 225_000 <= min(due_times_ms) <= max(due_times_ms) <= QUEUE.clock_ms() + 300_000
    # Twenty draws from a 75 s range all fall within 10 s with a probability below 1e-15.
    assert max(due_times_ms) - min(due_times_ms) > 10_000


def test_backoff_is_capped_at_five_minutes_with_25_percent_jitter() -> None:
    assert [QUEUE.pause_s(attempt) for attempt in range(12)] == [
        0.5, 1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 300.0, 300.0,
    ]  # fmt: skip
    assert QUEUE.pause_s(100_000) == 300.0
    for attempt in (0, 5, 33):
        assert QUEUE.pause_s(attempt, 1.0) == QUEUE.pause_s(attempt) * 0.75
    hours = [sum(QUEUE.pause_s(n, jitter) for n in range(QUEUE.attempts_max - 1)) / 3600 for jitter in (0.0, 1.0)]
    assert (round(hours[0], 1), round(hours[1], 1)) == (2.1, 1.5)


async def test_unreadable_jobs_are_dead_lettered_and_requeued_unchanged(store: kvstore.Client) -> None:
    values = [b'{"v":2}', b"", b'{"v":1,"kind":"x\xff"}', b'{"v":1,"arguments":{"a":' + b"[" * 50_000]
    values.append(QUEUE.put("kind", "another subject").value)
    keys = [QUEUE.key("kind", str(number), 1) for number in range(len(values))]
    await store.txn(success=[*map(kvstore.Put, keys, values), QUEUE.put("kind", "good")])
    async with worker_pool(store, kind=counting_handler):
        await wait_until_drained(store)
    assert await count_keys(store, DONE_PREFIX) == 1
    assert [letter.code for letter in await list_dead_letters(store)] == ["unreadable"] * len(values)
    for number, (key, value) in enumerate(zip(keys, values, strict=True)):
        assert await requeue_dead_letter(store, "kind", str(number))
        assert [record.value for record in (await store.range(key)).records] == [value]
    assert await list_dead_letters(store) == []


async def test_malformed_records_do_not_stop_worker(store: kvstore.Client) -> None:
    await store.put(QUEUE.key("kind", "large", 1), b"[" * (900 * 1024))  # its dead letter exceeds the size limit
    await store.put(QUEUE.key("kind", "small", 1), b"nonsense")
    malformed_keys = [prefix + key for prefix in QUEUE.partition_prefixes for key in (b"0000000000000001", b"0/kind/a")]
    await store.txn(success=[kvstore.Put(key, b"") for key in malformed_keys])
    async with run_workers(
        unstable.Worker(
            store, QUEUE, {"kind": counting_handler}, on_dead_letter=failing_dead_letter_hook("refused", [])
        )
    ):
        await store.txn(success=[QUEUE.put("kind", "good")])
        await wait_for_key_count(store, QUEUE.jobs_prefix, len(malformed_keys) + 1)
    assert await count_keys(store, DONE_PREFIX) == 1
    assert [letter.job.subject for letter in await list_dead_letters(store)] == ["small"]


async def test_job_is_dead_lettered_even_if_hook_raises(store: kvstore.Client) -> None:
    async def hook(job: Job, code: str) -> tuple[list[kvstore.Compare], list[kvstore.Operation]]:
        if job.subject == "c":
            return [], [kvstore.Put(b"flag", code.encode())]
        raise ValueError(job.subject)

    unreadable = [kvstore.Put(QUEUE.key("kind", subject, 1), b"nonsense") for subject in "bc"]
    await store.txn(success=[QUEUE.put("kind", "a"), *unreadable])
    async with run_workers(unstable.Worker(store, QUEUE, {"kind": fail_permanently}, on_dead_letter=hook)):
        await wait_until_drained(store)
    assert len(await list_dead_letters(store)) == 3
    assert [record.value for record in (await store.range(b"flag")).records] == [b"unreadable"]


async def test_unreadable_dead_letter_is_listed_and_kept(store: kvstore.Client) -> None:
    await store.put(QUEUE.parked_key("kind", "a"), b'{"v":2}')
    assert not await requeue_dead_letter(store, "kind", "a")
    [letter] = await list_dead_letters(store)
    assert (letter.code, letter.job.kind, letter.job.subject) == ("unreadable", "kind", "a")


@pytest.mark.parametrize("compare", [[], [kvstore.absent(b"mark")]])
@pytest.mark.parametrize(
    "change", [kvstore.Put(FENCE.key, b""), QUEUE.put("kind", "a", due_ms=1), QUEUE.cancel("kind", "a", 1)]
)
async def test_lost_job_writes_nothing(
    store: kvstore.Client, change: kvstore.Operation, compare: list[kvstore.Compare]
) -> None:
    run = await start_job(store, Job("kind", "a", 1, 1))
    changed = await store.txn(success=[change])
    with pytest.raises(JobLost):
        await run.finish(compare, [kvstore.Add(DONE_PREFIX, 1)])
    with pytest.raises(JobLost):
        await unstable.Worker(store, QUEUE, {"kind": fail_permanently}).attempt(run)
    assert (await store.range(DONE_PREFIX)).revision == changed.revision


async def test_finish_with_failed_compare_keeps_job(store: kvstore.Client) -> None:
    run = await start_job(store, Job("kind", "a", 1, 1))
    await store.put(QUEUE.parked_key("kind", "a"), b"")
    assert not await run.finish([kvstore.unchanged(b"mark", 1)], [kvstore.Add(DONE_PREFIX, 1)])
    assert await count_keys(store, DONE_PREFIX) == 0
    assert await run.finish(success=[QUEUE.cancel("kind", "a", 1)])
    assert await count_keys(store, b"queue/") == 0


@pytest.mark.parametrize(("kind", "subject", "due_ms"), [("a/b", "c", 1), ("", "c", 1), ("a", "", 1), ("a", "c", -1)])
def test_put_rejects_invalid_kind_subject_or_due_time(kind: str, subject: str, due_ms: int) -> None:
    with pytest.raises(ValueError, match="not"):
        QUEUE.put(kind, subject, due_ms=due_ms)


async def test_failure_in_handler_task_group_counts_as_attempt(store: kvstore.Client, fast_retries: None) -> None:
    async def handler(run: JobRun) -> None:
        async with asyncio.TaskGroup() as group:  # before Python 3.13, this leaves the task marked as cancelled
            group.create_task(fail_permanently(run))

    await run_one_job(store, handler)
    assert [(letter.code, letter.job.attempt) for letter in await list_dead_letters(store)] == [("internal", 2)]


async def test_repeatedly_interrupted_job_backs_off(store: kvstore.Client) -> None:
    times_s: list[float] = []

    async def handler(run: JobRun) -> None:
        times_s.append(time.monotonic())
        if len(times_s) <= 5:
            raise kvstore.Refused("the store is full", code="quota_exceeded")
        await counting_handler(run)

    await run_one_job(store, handler)
    assert times_s[5] - times_s[4] > 0.1  # the fixture sets the initial delay to 0.01 s


@pytest.mark.parametrize("code", ["unauthenticated", "lease_full"])
async def test_handler_specific_rejection_counts_as_attempt(
    store: kvstore.Client, fast_retries: None, code: str
) -> None:
    async def handler(run: JobRun) -> None:
        raise kvstore.Refused("from the handler's own client or lease", code=code)

    await run_one_job(store, handler)
    assert [letter.code for letter in await list_dead_letters(store)] == ["store_refused"]
