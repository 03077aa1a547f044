"""Durable jobs: each is completed, and its effect happens once, whichever process dies."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import msgspec
import pytest
import structlog

import kvstore
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.work import jobs
from services.shared.work.jobs import Again, ClaimLost, JobRun, Park, decode_job, decode_parked
from services.shared.work.worker import Handler, Worker
from tests.cluster.harness import until
from tests.patience import PATIENCE_S

DONE = b"done/"


@asynccontextmanager
async def working(store: kvstore.Client, count: int = 1, **handlers: Handler) -> AsyncIterator[None]:
    tasks = [asyncio.create_task(Worker(store, Service.ORDERS, handlers).run()) for _ in range(count)]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        ended = await asyncio.gather(*tasks, return_exceptions=True)
        assert [type(one) for one in ended] == [asyncio.CancelledError] * count


async def count_of(store: kvstore.Client, prefix: bytes) -> int:
    return (await store.range(prefix=prefix, count_only=True)).count


async def counted(run: JobRun) -> None:
    """A handler whose effect is counted in the store."""
    assert await run.finish(success=[kvstore.Add(DONE + run.job.subject.encode(), 1)])


async def all_done(store: kvstore.Client) -> None:
    async def none_left() -> bool:
        return await count_of(store, jobs.jobs_of(Service.ORDERS)) == 0

    await until(none_left, PATIENCE_S, "no job is left")


async def test_a_completed_job_leaves_nothing_behind(store: kvstore.Client) -> None:
    seen: list[object] = []

    async def handler(run: JobRun) -> None:
        seen.append((run.job.subject, run.job.arguments))
        await counted(run)

    async with working(store, kind=handler):
        await store.txn(success=[jobs.put(Service.ORDERS, "kind", "order/1", amount=7)])
        await all_done(store)
    assert seen == [("order/1", {"amount": 7})]
    assert await store.get(DONE + b"order/1") is not None
    assert await count_of(store, jobs.claims_of(Service.ORDERS)) == 0


async def test_a_job_waits_for_its_time_and_can_be_cancelled(store: kvstore.Client) -> None:
    done_at: list[int] = []

    async def handler(run: JobRun) -> None:
        done_at.append(now_ms())
        await counted(run)

    due_ms = now_ms() + 300
    async with working(store, kind=handler):
        await store.txn(
            success=[
                jobs.put(Service.ORDERS, "kind", "a", due_ms=due_ms),
                jobs.put(Service.ORDERS, "kind", "never", due_ms=due_ms + 100),
            ]
        )
        await store.txn(success=[jobs.cancel(Service.ORDERS, "kind", "never", due_ms + 100)])
        await all_done(store)
    assert len(done_at) == 1
    assert done_at[0] >= due_ms


async def test_a_job_that_is_cancelled_while_it_is_done_leaves_no_claim(store: kvstore.Client) -> None:
    """In the past, the claim stayed as long as the worker, and no other worker could do a later job of this name."""

    async def handler(run: JobRun) -> None:
        await store.txn(success=[jobs.cancel(Service.ORDERS, "kind", "a", run.job.due_ms)])
        await run.finish()

    async def no_claims() -> bool:
        return await count_of(store, jobs.claims_of(Service.ORDERS)) == 0

    async with working(store, kind=handler):
        await store.txn(success=[jobs.put(Service.ORDERS, "kind", "a")])
        await all_done(store)
        await until(no_claims, PATIENCE_S, "no job is claimed")


async def test_any_number_of_workers_do_each_job_once(store: kvstore.Client) -> None:
    attempts: Counter[str] = Counter()

    async def handler(run: JobRun) -> None:
        attempts[run.job.subject] += 1
        await asyncio.sleep(0)
        await counted(run)

    for first in range(0, 200, 50):
        await store.txn(
            success=[jobs.put(Service.ORDERS, "kind", f"{number:03d}") for number in range(first, first + 50)]
        )
    async with working(store, 3, kind=handler):
        await all_done(store)
    found = await store.range(prefix=DONE)
    assert [record.value for record in found.records] == [b"1"] * 200
    assert set(attempts.values()) == {1}


async def test_two_jobs_with_one_subject_do_not_run_at_the_same_time(store: kvstore.Client) -> None:
    """For example, a webhook asks for a job that exists already."""
    at_once: list[int] = []
    ended: list[str] = []

    async def handler(run: JobRun) -> None:
        at_once.append(len(at_once) - len(ended) + 1)
        await store.get(b"something")  # gives the other workers time to begin
        assert await run.finish()
        ended.append(run.job.subject)

    now = now_ms()
    await store.txn(success=[jobs.put(Service.ORDERS, "kind", "a", due_ms=now - earlier) for earlier in range(5)])
    async with working(store, kind=handler):
        await all_done(store)
    assert at_once == [1] * 5
    assert ended == ["a"] * 5


async def test_a_failed_job_is_tried_again_later(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jobs, "BACKOFF_MIN_S", 0.01)
    seen: list[tuple[int, str]] = []

    async def handler(run: JobRun) -> None:
        seen.append((run.job.attempt, run.job.code))
        if run.job.attempt == 0:
            raise Again("provider_timeout")
        if run.job.attempt == 1:
            raise Again("provider_busy", after_s=0.0)
        if run.job.attempt == 2:
            raise RuntimeError("a mistake of ours")
        if run.job.attempt == 3:
            return  # another mistake: it forgets to end the job
        await counted(run)

    async with working(store, kind=handler):
        await store.txn(success=[jobs.put(Service.ORDERS, "kind", "a")])
        await all_done(store)
    assert seen == [(0, ""), (1, "provider_timeout"), (2, "provider_busy"), (3, "internal"), (4, "internal")]


async def test_a_job_is_parked_after_too_many_attempts_or_if_it_cannot_succeed(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(jobs, "BACKOFF_MIN_S", 0.001)
    monkeypatch.setattr(jobs, "ATTEMPTS_MAX", 3)
    may_succeed = False

    async def stubborn(run: JobRun) -> None:
        if not may_succeed:
            raise Again("provider_timeout")
        await counted(run)

    async def hopeless(run: JobRun) -> None:
        raise Park("charge_unknown", "the provider knows no such charge")

    async with working(store, stubborn=stubborn, hopeless=hopeless):
        await store.txn(
            success=[
                jobs.put(Service.ORDERS, "stubborn", "a"),
                jobs.put(Service.ORDERS, "hopeless", "b"),
                jobs.put(Service.ORDERS, "unheard-of", "c"),
            ]
        )
        await all_done(store)
        parked = [
            decode_parked(record.value) for record in (await store.range(prefix=jobs.parked_of(Service.ORDERS))).records
        ]
        assert [(one.job.kind, one.code, one.job.attempt) for one in parked] == [
            ("hopeless", "charge_unknown", 0),
            ("stubborn", "provider_timeout", 2),
            ("unheard-of", "unknown_kind", 0),
        ]
        may_succeed = True
        assert await jobs.unpark(store, Service.ORDERS, "stubborn", "a")
        assert not await jobs.unpark(store, Service.ORDERS, "stubborn", "a")
        await all_done(store)
    assert await store.get(DONE + b"a") is not None


async def test_a_refusal_of_the_store_counts_as_a_failed_attempt(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In the past, it was tried again for ever, and the attempts were not counted."""
    monkeypatch.setattr(jobs, "BACKOFF_MIN_S", 0.001)
    monkeypatch.setattr(jobs, "ATTEMPTS_MAX", 3)

    async def below_zero(run: JobRun) -> None:
        await run.finish(success=[kvstore.Add(DONE, -1, min=0)])

    async with working(store, kind=below_zero):
        await store.txn(success=[jobs.put(Service.ORDERS, "kind", "a")])
        await all_done(store)
    [record] = (await store.range(prefix=jobs.parked_of(Service.ORDERS))).records
    parked = decode_parked(record.value)
    assert (parked.code, parked.job.attempt) == ("store_refused", 2)
    assert "out_of_range" in parked.detail
    assert await count_of(store, jobs.claims_of(Service.ORDERS)) == 0


def parking_that(how: str, marks: list[int]) -> jobs.AlsoParked:
    """Return a function that writes something together with a parked job, and fails. `marks` records
    the attempt of each try."""

    async def also(job: jobs.Job, code: str) -> tuple[list[kvstore.Compare], list[kvstore.Operation]]:
        marks.append(job.attempt)
        if how == "refused":
            return [], [kvstore.Add(b"stock", -1, min=0)]
        return [kvstore.Compare(b"absent", kvstore.Target.VERSION, kvstore.Relation.GREATER, 0)], []

    return also


@pytest.mark.parametrize(("how", "tries", "last"), [("refused", 1, 2), ("contended", 8, 10)])
async def test_a_job_that_cannot_be_parked_counts_as_a_failed_attempt(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch, how: str, tries: int, last: int
) -> None:
    """In the past, it was tried at least every second, for ever, and the attempts were not counted."""
    monkeypatch.setattr(jobs, "BACKOFF_MIN_S", 0.001)
    monkeypatch.setattr(jobs, "BACKOFF_MAX_S", 0.01)
    monkeypatch.setattr(jobs, "ATTEMPTS_MAX", 3)
    attempts: list[tuple[int, str]] = []
    marks: list[int] = []

    async def hopeless(run: JobRun) -> None:
        attempts.append((run.job.attempt, run.job.code))
        raise Park("void_refused", "the provider says no")

    worker = asyncio.create_task(
        Worker(store, Service.ORDERS, {"kind": hopeless}, also_parked=parking_that(how, marks)).run()
    )
    with structlog.testing.capture_logs() as lines:
        await store.txn(success=[jobs.put(Service.ORDERS, "kind", "a")])
        await all_done(store)
    worker.cancel()
    assert attempts == [(0, ""), *((number, "void_refused") for number in range(1, last + 1))]
    assert Counter(marks) == dict.fromkeys(range(last + 1), tries)
    [record] = (await store.range(prefix=jobs.parked_of(Service.ORDERS))).records
    parked = decode_parked(record.value)
    assert (parked.code, parked.detail, parked.job.attempt) == ("void_refused", "the provider says no", last)
    told = [(line["event"], line["attempt"]) for line in lines if line["event"] in ("cannot park now", "parked alone")]
    assert told == [*(("cannot park now", number) for number in range(last)), ("parked alone", last)]
    assert await count_of(store, jobs.claims_of(Service.ORDERS)) == 0


@pytest.mark.parametrize("how", ["refused", "contended"])
async def test_a_job_that_cannot_be_parked_waits_as_long_as_after_other_failures(
    store: kvstore.Client, how: str
) -> None:
    await store.put(
        jobs.job_key(Service.ORDERS, "kind", "a", 1),
        msgspec.json.encode(jobs.Job(Service.ORDERS, "kind", "a", 1, 1, attempt=20)),
    )
    [record] = (await store.range(prefix=jobs.jobs_of(Service.ORDERS))).records
    run = await JobRun.claim(
        store, decode_job(record.value), record.mod_revision, (await store.grant_lease(60.0)).lease
    )
    assert run is not None
    run.also_parked, run.chance = parking_that(how, []), lambda: 0.0
    before = now_ms()
    assert await run.park("void_refused", "no") is jobs.Ending.RETRIED
    [record] = (await store.range(prefix=jobs.jobs_of(Service.ORDERS))).records
    later = decode_job(record.value)
    assert before + 300_000 <= later.due_ms <= now_ms() + 300_000
    assert (later.attempt, later.code) == (21, "void_refused")


async def test_an_unreadable_job_that_cannot_be_parked_does_not_stop_the_worker(store: kvstore.Client) -> None:
    """In the past, its worker gave its lease back and began again every second, and did nothing else."""
    too_large = b"[" * (900 * 1024)  # the parked form of this job is larger than a value may be
    await store.put(jobs.job_key(Service.ORDERS, "kind", "bad", 1), too_large)
    await store.put(jobs.job_key(Service.ORDERS, "kind", "small", 1), b"nonsense")
    worker = asyncio.create_task(
        Worker(store, Service.ORDERS, {"kind": counted}, also_parked=parking_that("refused", [])).run()
    )
    with structlog.testing.capture_logs() as lines:
        await store.txn(success=[jobs.put(Service.ORDERS, "kind", "good")])

        async def done() -> bool:
            return await count_of(store, DONE) == 1 and await count_of(store, jobs.parked_of(Service.ORDERS)) == 1

        await until(done, PATIENCE_S, "a job is done and one is parked")
    assert not worker.done()
    worker.cancel()
    assert not [line for line in lines if line["event"] == "worker waits for the store"]
    [left] = (await store.range(prefix=jobs.jobs_of(Service.ORDERS))).records
    assert left.value == too_large


def test_pauses_grow_to_five_minutes_and_chance_takes_a_quarter_at_most() -> None:
    assert [jobs.backoff_s(attempt) for attempt in range(12)] == [
        0.5, 1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 300.0, 300.0,
    ]  # fmt: skip
    assert jobs.backoff_s(100_000) == 300.0
    for attempt in (0, 5, 33):
        assert jobs.backoff_s(attempt, 1.0) == jobs.backoff_s(attempt) * 0.75
        assert jobs.backoff_s(attempt, 0.5) == jobs.backoff_s(attempt) * 0.875
    hours = [sum(jobs.backoff_s(n, chance) for n in range(jobs.ATTEMPTS_MAX - 1)) / 3600 for chance in (0.0, 1.0)]
    assert (round(hours[0], 1), round(hours[1], 1)) == (2.1, 1.5)


async def test_jobs_that_failed_together_are_repeated_at_different_times(store: kvstore.Client) -> None:
    failed = 0

    async def fails(run: JobRun) -> None:
        nonlocal failed
        failed += 1
        raise Again("provider_unknown")

    first = [msgspec.structs.replace(jobs.Job(Service.ORDERS, "kind", str(n), 1, 1), attempt=20) for n in range(20)]
    await store.txn(success=[kvstore.Put(job.key, msgspec.json.encode(job)) for job in first])

    async def all_failed() -> bool:
        return failed == 20 and await count_of(store, jobs.claims_of(Service.ORDERS)) == 0

    before = now_ms()
    async with working(store, kind=fails):
        await until(all_failed, PATIENCE_S, "all jobs have failed once")
    due = [
        decode_job(record.value).due_ms for record in (await store.range(prefix=jobs.jobs_of(Service.ORDERS))).records
    ]
    assert before + 225_000 <= min(due)
    assert max(due) <= now_ms() + 300_000
    # The chance that twenty draws from 75 s lie within 10 s is 1 in 10^16.
    assert max(due) - min(due) > 10_000 + now_ms() - before


@pytest.mark.parametrize("value", [b'{"v":2,"kind":"kind"}', b"nonsense", b'{"v":1,"kind":"x\xff"}', b"[" * 5000])
async def test_an_unreadable_job_is_parked_and_returned_unchanged(store: kvstore.Client, value: bytes) -> None:
    """In the past, such a job ended the worker, and every worker after it."""
    key = jobs.job_key(Service.ORDERS, "kind", "bad", 1)
    await store.put(key, value)
    async with working(store, kind=counted):
        await store.txn(success=[jobs.put(Service.ORDERS, "kind", "good")])
        await all_done(store)
    assert await count_of(store, DONE) == 1
    [record] = (await store.range(prefix=jobs.parked_of(Service.ORDERS))).records
    parked = decode_parked(record.value)
    assert (parked.code, parked.job.kind, parked.job.subject) == ("unreadable", "kind", "bad")
    assert await jobs.unpark(store, Service.ORDERS, "kind", "bad")
    given_back = await store.get(key)
    assert given_back is not None
    assert given_back.value == value
    assert await count_of(store, jobs.parked_of(Service.ORDERS)) == 0


async def test_a_job_is_parked_even_if_its_side_write_is_refused(store: kvstore.Client) -> None:
    """For example, the order that the job belongs to cannot be read."""

    async def hopeless(run: JobRun) -> None:
        raise Park("charge_unknown", "the provider knows no such charge")

    async def fails(job: jobs.Job, code: str) -> tuple[list[kvstore.Compare], list[kvstore.Operation]]:
        if job.subject == "c":
            return [], [kvstore.Put(b"flag", code.encode())]
        raise ValueError(job.subject)

    await store.put(jobs.job_key(Service.ORDERS, "kind", "b", 1), b"nonsense")
    await store.put(jobs.job_key(Service.ORDERS, "kind", "c", 1), b"nonsense")
    worker = asyncio.create_task(Worker(store, Service.ORDERS, {"kind": hopeless}, also_parked=fails).run())
    await store.txn(success=[jobs.put(Service.ORDERS, "kind", "a")])
    await all_done(store)
    assert not worker.done()
    worker.cancel()
    with pytest.raises(asyncio.CancelledError):
        await worker
    assert await count_of(store, jobs.parked_of(Service.ORDERS)) == 3
    flag = await store.get(b"flag")
    assert flag is not None
    assert flag.value == b"unreadable"


async def test_a_job_claimed_by_a_newer_worker_is_left_alone(store: kvstore.Client) -> None:
    key = jobs.job_key(Service.ORDERS, "kind", "bad", 1)
    await store.put(key, b'{"v":2}')
    record = await store.get(key)
    assert record is not None
    said = jobs.job_at(Service.ORDERS, key)
    assert said is not None
    await store.put(jobs.claims_of(Service.ORDERS) + b"kind/bad", b"")
    assert not await jobs.park_unread(store, record, said)
    assert await store.get(key) == record


async def test_foreign_keys_among_the_jobs_are_ignored(store: kvstore.Client) -> None:
    await store.put(b"orders/job/0000000000000001", b"")
    await store.put(b"orders/job/0/kind/a", b"")
    async with working(store, kind=counted):
        await store.txn(success=[jobs.put(Service.ORDERS, "kind", "good")])

        async def done() -> bool:
            return await count_of(store, DONE) == 1

        await until(done, PATIENCE_S, "the job is done")
    assert await count_of(store, jobs.jobs_of(Service.ORDERS)) == 2


async def test_an_unreadable_parked_job_is_listed_and_kept(store: kvstore.Client) -> None:
    await store.put(jobs.parked_of(Service.ORDERS) + b"kind/a", b'{"v":2}')
    [record] = (await store.range(prefix=jobs.parked_of(Service.ORDERS))).records
    parked = jobs.read_parked(Service.ORDERS, record)
    assert (parked.code, parked.job.kind, parked.job.subject) == ("unreadable", "kind", "a")
    assert await jobs.unpark(store, Service.ORDERS, "kind", "a") is None
    assert await count_of(store, jobs.parked_of(Service.ORDERS)) == 1


async def one_job(store: kvstore.Client) -> tuple[jobs.Job, int]:
    await store.txn(success=[jobs.put(Service.ORDERS, "kind", "a")])
    [record] = (await store.range(prefix=jobs.jobs_of(Service.ORDERS))).records
    return decode_job(record.value), record.mod_revision


async def test_a_cut_off_worker_changes_nothing_after_its_claim_has_ended(store: kvstore.Client) -> None:
    job, revision = await one_job(store)
    dead = (await store.grant_lease(1.0)).lease
    lost = await JobRun.claim(store, job, revision, dead)
    assert lost is not None
    living = (await store.grant_lease(60.0)).lease
    assert await JobRun.claim(store, job, revision, living) is None

    async def claimable() -> bool:
        nonlocal taken
        taken = await JobRun.claim(store, job, revision, living)
        return taken is not None

    taken: JobRun | None = None
    await until(claimable, PATIENCE_S, "the job can be claimed")
    assert taken is not None
    for attempt in (lost.finish(success=[kvstore.Add(DONE + b"a", 1)]), lost.again("x"), lost.park("x", "y")):
        with pytest.raises(ClaimLost):
            await attempt
    await counted(taken)
    with pytest.raises(ClaimLost):
        await lost.finish()
    record = await store.get(DONE + b"a")
    assert record is not None
    assert record.value == b"1"


async def test_a_worker_continues_with_its_own_claim(store: kvstore.Client) -> None:
    """For example, the answer to the claim was lost. No other worker can take the job while the lease lives."""
    job, revision = await one_job(store)
    lease = (await store.grant_lease(60.0)).lease
    first = await JobRun.claim(store, job, revision, lease)
    again = await JobRun.claim(store, job, revision, lease)
    assert first is not None
    assert again is not None
    await counted(again)
    with pytest.raises(ClaimLost):
        await first.finish()


async def test_an_effect_whose_condition_does_not_hold_leaves_the_job(store: kvstore.Client) -> None:
    job, revision = await one_job(store)
    run = await JobRun.claim(store, job, revision, (await store.grant_lease(60.0)).lease)
    assert run is not None
    absent = kvstore.absent(b"mark")
    await store.put(b"mark", b"")
    assert not await run.finish([absent], [kvstore.Add(DONE + b"a", 1)])
    assert await store.get(DONE + b"a") is None
    assert await run.finish()
    assert (
        await count_of(store, jobs.jobs_of(Service.ORDERS))
        == await count_of(store, jobs.claims_of(Service.ORDERS))
        == 0
    )


async def test_a_worker_leaves_other_queues_alone(store: kvstore.Client) -> None:
    async with working(store, kind=counted):
        await store.txn(success=[jobs.put(Service.USERS, "theirs", "a"), jobs.put(Service.ORDERS, "kind", "a")])
        await all_done(store)
    assert await count_of(store, jobs.parked_of(Service.ORDERS)) == 0
    (record,) = (await store.range(prefix=jobs.jobs_of(Service.USERS))).records
    worker = asyncio.create_task(Worker(store, Service.USERS, {"theirs": counted}).run())

    async def done() -> bool:
        return await count_of(store, jobs.jobs_of(Service.USERS)) == 0

    await until(done, PATIENCE_S, "the other queue is empty")
    worker.cancel()
    assert decode_job(record.value).service is Service.USERS


@pytest.mark.parametrize("call", ["range", "lease"])
async def test_a_worker_survives_an_outage_of_the_store(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    """In the past, the worker's process ended: a task group always raises an exception group,
    even for a single error."""
    monkeypatch.setattr("services.shared.work.worker.PAUSE_S", 0.01)
    whole, failed = getattr(store, call), 0

    def away(*args: object, **more: object) -> object:
        nonlocal failed
        if asyncio.current_task() in workers and failed < 3:
            failed += 1
            raise kvstore.Unavailable("no leader can be reached now")
        return whole(*args, **more)

    worker = asyncio.create_task(Worker(store, Service.ORDERS, {"kind": counted}).run())
    workers = {worker}
    monkeypatch.setattr(type(store), call, lambda _, *args, **more: away(*args, **more))
    await store.txn(success=[jobs.put(Service.ORDERS, "kind", "1")])
    await all_done(store)
    assert failed == 3
    assert not worker.done()
    worker.cancel()
    with pytest.raises(asyncio.CancelledError):
        await worker
