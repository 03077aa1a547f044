"""Staff can list failed jobs that are awaiting a retry, and run them immediately."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import msgspec
import pytest

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from kvstore import unstable
from kvstore.unstable import Job
from services.orders.records.invoices import ISSUE_JOB
from services.orders.rules.draft import EXPIRY_JOB, FORGET_ORDER_JOB, PAYMENT_JOB, REFUND_JOB
from services.shared.store.idempotency import Idempotency, Response
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.work import jobs
from services.shared.work.waiting import run_now
from tests.support.shop.job_runs import decode_job, job_put
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.psp import API_KEY
from tests.support.shop.shop import Person, Shop, problem

pytestmark = pytest.mark.integration

LIST_PATH = "/v1/waiting-jobs"
RUN_PATH = "/v1/waiting-jobs/{}/{}/run"
FOUR_MINUTES_MS = 240_000


def failed_job(subject: str, due_in_ms: int = FOUR_MINUTES_MS, **overrides: Any) -> Job:
    now = now_ms()
    return Job(
        "payment",
        subject,
        now + due_in_ms,
        now - 1000,
        **{"attempt": 9, "code": "provider_unknown", **overrides},
    )


async def put_jobs(store: kvstore.Client, *new_jobs: Job) -> None:
    await store.txn(success=[job_put(job) for job in new_jobs])


async def all_jobs(store: kvstore.Client) -> list[Job]:
    result = await store.range(prefix=jobs.queue_of(Service.ORDERS).jobs_prefix)
    return sorted((decode_job(record.value) for record in result.records), key=lambda job: job.due_ms)


async def subjects_by_page(shop: Shop, staff: Person, limit: int) -> list[list[str]]:
    subjects = []
    query = f"?limit={limit}"
    while True:
        response = await shop.orders.get(LIST_PATH + query, headers=staff.headers)
        assert response.status == 200, await response.text()
        page = await response.json()
        subjects.append([job["subject"] for job in page["data"]])
        if not page["has_more"]:
            assert page["next_cursor"] is None
            return subjects
        query = f"?limit={limit}&starting_after={page['next_cursor']}"


async def run_payment_job(store: kvstore.Client, subject: str) -> Job:
    """Request an immediate retry of a payment job, and return the job from the response."""
    command = Idempotency(store, Service.ORDERS).new(f"1 POST /run {subject}", None, "/run", "")
    response = await run_now(
        store, Service.ORDERS, command, "payment", subject, lambda job: Response(200, msgspec.json.encode(job))
    )
    return decode_job(response.body)


async def test_staff_see_failed_jobs_and_their_next_attempt(shop: Shop) -> None:
    staff = await shop.staff()
    expiry = Job("expire", "7", now_ms() + 60_000, now_ms())
    later = failed_job("12-1")
    soon = failed_job("13-1", 1000, attempt=2, arguments={"n": 1})
    await put_jobs(shop.store, later, expiry, soon)
    await shop.store.put(jobs.queue_of(Service.ORDERS).key("payment", "bad", now_ms() + 2000), b"nonsense")
    page = await (await shop.orders.get(LIST_PATH, headers=staff.headers)).json()
    assert [(job["kind"], job["subject"], job["attempts"], job["code"]) for job in page["data"]] == [
        ("payment", "13-1", 2, "provider_unknown"),
        ("payment", "12-1", 9, "provider_unknown"),
    ]
    assert page["data"][0]["arguments"] == {"n": 1}
    assert page["data"][0]["due_at"] < page["data"][1]["due_at"]
    assert not page["has_more"]
    buyer = await shop.customer()
    await problem(await shop.orders.get(LIST_PATH, headers=buyer.headers), 403, "forbidden")


async def test_pagination_returns_every_waiting_job(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("services.shared.work.waiting._SCANNED_MAX", 3)
    staff = await shop.staff()
    now = now_ms()
    expiries = [Job("expire", str(n), now + 10_000 + n, now) for n in range(7)]
    await put_jobs(shop.store, *expiries, *(failed_job(f"{n}-1", 20_000 + n) for n in range(4)), failed_job("9-1", 1))
    for limit in (1, 2, 3, 100):
        listing = await subjects_by_page(shop, staff, limit)
        assert [subject for page in listing for subject in page] == ["9-1", "0-1", "1-1", "2-1", "3-1"]
        assert all(len(page) <= limit for page in listing)
    assert [] in await subjects_by_page(shop, staff, 100)  # one page scanned only jobs that have not failed
    # A forged cursor returns an empty page.
    response = await shop.orders.get(f"{LIST_PATH}?starting_after=OTk5", headers=staff.headers)
    assert (response.status, (await response.json())["data"]) == (200, [])


async def test_running_a_job_now_preserves_its_attempt_count(shop: Shop) -> None:
    staff = await shop.staff()
    job = failed_job("12-1")
    other = failed_job("112-1")
    await put_jobs(shop.store, job, other)
    before = now_ms()
    response = await shop.orders.post(RUN_PATH.format("payment", "12-1"), headers=staff.command_headers())
    assert response.status == 200, await response.text()
    assert (await response.json())["attempts"] == 9
    rescheduled, untouched = await all_jobs(shop.store)
    assert untouched == other
    assert before <= rescheduled.due_ms <= now_ms()
    assert rescheduled == msgspec.structs.replace(job, due_ms=rescheduled.due_ms)


async def test_replayed_request_runs_a_job_only_once(shop: Shop) -> None:
    staff = await shop.staff()
    await put_jobs(shop.store, failed_job("12-1"))
    headers = staff.command_headers()
    path = RUN_PATH.format("payment", "12-1")
    responses = await asyncio.gather(*(shop.orders.post(path, headers=headers) for _ in range(5)))
    assert [response.status for response in responses] == [200] * 5
    assert sum("Idempotent-Replayed" in response.headers for response in responses) == 4
    [rescheduled] = await all_jobs(shop.store)
    # The job fails again, and a late replay must not reschedule it.
    failed_again = failed_job("12-1", attempt=10)
    await shop.store.txn(success=[kvstore.Delete(job_put(rescheduled).key), job_put(failed_again)])
    assert (await shop.orders.post(path, headers=headers)).status == 200
    assert await all_jobs(shop.store) == [failed_again]


async def test_only_a_failed_job_can_be_run_now(shop: Shop) -> None:
    staff = await shop.staff()
    expiry = Job("expire", "7", now_ms() + 60_000, now_ms())
    parked = unstable.ParkedJob(failed_job("8-1"), "provider_unknown", "no answer", 1)
    await put_jobs(shop.store, expiry)
    await shop.store.put(jobs.queue_of(Service.ORDERS).parked_prefix + b"payment/8-1", msgspec.json.encode(parked))
    headers = staff.command_headers()
    await problem(await shop.orders.post(RUN_PATH.format("expire", "7"), headers=headers), 404, "not_found")
    for subject in ("8-1", "9-1"):
        await problem(
            await shop.orders.post(RUN_PATH.format("payment", subject), headers=staff.command_headers()),
            404,
            "not_found",
        )
    assert await all_jobs(shop.store) == [expiry]
    await put_jobs(shop.store, msgspec.structs.replace(expiry, due_ms=expiry.due_ms + 1, attempt=1))
    replay = await shop.orders.post(RUN_PATH.format("expire", "7"), headers=headers)
    await problem(replay, 404, "not_found")
    assert replay.headers["Idempotent-Replayed"] == "true"
    buyer = await shop.customer()
    await problem(
        await shop.orders.post(RUN_PATH.format("expire", "7"), headers=buyer.command_headers()), 403, "forbidden"
    )


async def test_job_that_is_already_due_is_left_unchanged(store: kvstore.Client) -> None:
    job = failed_job("12-1", -1)
    await put_jobs(store, job)
    record = await store.get(job_put(job).key)
    assert await run_payment_job(store, "12-1") == job
    assert await store.get(job_put(job).key) == record


@pytest.mark.parametrize("method", ["get", "txn"])
async def test_job_retried_concurrently_is_looked_up_again(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    first = failed_job("12-1")
    second = failed_job("12-1", FOUR_MINUTES_MS + 1, attempt=10)
    await put_jobs(store, first)
    original = getattr(store, method)
    txn = store.txn
    has_raced = False

    async def race_then_call(*args: Any, **kwargs: Any) -> Any:
        nonlocal has_raced
        if not has_raced:
            has_raced = True
            await txn(success=[kvstore.Delete(job_put(first).key), job_put(second)])
        return await original(*args, **kwargs)

    monkeypatch.setattr(type(store), method, lambda _, *args, **kwargs: race_then_call(*args, **kwargs))
    job = await run_payment_job(store, "12-1")
    assert job.attempt == 10
    assert await all_jobs(store) == [job]


async def test_staff_can_retry_a_failed_payment_immediately(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The automatic retry would only happen after five minutes."""
    monkeypatch.setattr(jobs.queue_of(Service.ORDERS), "pause_min_s", jobs.queue_of(Service.ORDERS).pause_max_s)
    async with PaidShop(store, tmp_path, rates={"error_before": 1.0}) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 10)
        order = await paid_shop.place_order()
        await paid_shop.pay(order)

        async def has_waiting_job() -> bool:
            return bool((await paid_shop.get(LIST_PATH, paid_shop.staff))["data"])

        await until(has_waiting_job, PATIENCE_S, "the first attempt to fail", poll_s=0.02)
        (job,) = (await paid_shop.get(LIST_PATH, paid_shop.staff))["data"]
        assert (job["subject"], job["code"], job["attempts"]) == (f"{order['id']}-1", "provider_unknown", 1)
        async with paid_shop.session.put(
            paid_shop.psp.make_url("/control/failures"),
            json={"rates": {}},
            headers={"Authorization": f"Bearer {API_KEY}"},
        ) as response:
            assert response.status == 200, await response.text()
        await paid_shop.post_ok(paid_shop.staff, RUN_PATH.format(job["kind"], job["subject"]))
        await paid_shop.wait_for_order(order, state="confirmed", payment_status="paid")
        assert (await paid_shop.get(LIST_PATH, paid_shop.staff))["data"] == []


@pytest.mark.parametrize("scanned_max", [2, 1000])
async def test_failed_order_emails_are_listed_among_other_jobs_by_due_time(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, scanned_max: int
) -> None:
    monkeypatch.setattr("services.shared.work.waiting._SCANNED_MAX", scanned_max)
    staff = await shop.staff()
    for kind, delays_s in {"payment": (200, 210, 220, 240), jobs.EMAIL_JOB: (230, 250, 260, 890)}.items():
        for delay_s in delays_s:
            job = msgspec.structs.replace(failed_job(str(delay_s), delay_s * 1000), kind=kind)
            await shop.store.txn(success=[jobs.queue_of(Service.ORDERS, kind).write(job)])
    for limit in (1, 3, 100):
        pages = await subjects_by_page(shop, staff, limit)
        assert [int(subject) for page in pages for subject in page] == [200, 210, 220, 230, 240, 250, 260, 890]


async def test_staff_can_find_and_run_jobs_that_were_queued_while_the_clock_was_ahead(shop: Shop) -> None:
    staff = await shop.staff()
    year_ms = 365 * 24 * 3_600_000
    next_year_ms = now_ms() + year_ms
    stranded = [Job(kind, "1", next_year_ms, next_year_ms) for kind in (ISSUE_JOB, PAYMENT_JOB, REFUND_JOB)]
    stranded.append(failed_job("2", 2 * year_ms))
    scheduled = [Job(kind, "3", next_year_ms, next_year_ms) for kind in (EXPIRY_JOB, FORGET_ORDER_JOB)]
    scheduled.append(Job(PAYMENT_JOB, "3", next_year_ms, now_ms()))
    await put_jobs(shop.store, *stranded, *scheduled)
    page = await (await shop.orders.get(f"{LIST_PATH}?include_misdated=true", headers=staff.headers)).json()
    assert [(job["kind"], job["subject"]) for job in page["data"]] == [(job.kind, job.subject) for job in stranded]
    for job in stranded + scheduled:
        response = await shop.orders.post(RUN_PATH.format(job.kind, job.subject), headers=staff.command_headers())
        assert response.status == (200 if job in stranded else 404)
    assert [job.subject for job in await all_jobs(shop.store) if job.due_ms > now_ms()] == ["3"] * 3
