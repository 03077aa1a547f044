"""Staff can list failed jobs that are awaiting a retry, and run them immediately."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import msgspec
import pytest

import kvstore
from kvstore import unstable
from kvstore.unstable import Job
from services.shared.store.idempotency import Idempotency, Response
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.work import jobs
from services.shared.work.waiting import run_now
from tests.support.patience import PATIENCE_S
from tests.support.rig.cluster import until
from tests.support.shop.job_runs import decode_job, write_of
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.psp import API_KEY
from tests.support.shop.shop import Person, Shop, problem

LIST = "/v1/waiting-jobs"
RUN = "/v1/waiting-jobs/{}/{}/run"
IN_FOUR_MINUTES_MS = 240_000


def failed(subject: str, in_ms: int = IN_FOUR_MINUTES_MS, **more: Any) -> Job:
    now = now_ms()
    return Job(
        "payment",
        subject,
        now + in_ms,
        now - 1000,
        **{"attempt": 9, "code": "provider_unknown", **more},
    )


async def put(store: kvstore.Client, *several: Job) -> None:
    await store.txn(success=[write_of(job) for job in several])


async def all_jobs(store: kvstore.Client) -> list[Job]:
    found = await store.range(prefix=jobs.queue_of(Service.ORDERS).jobs_prefix)
    return sorted((decode_job(record.value) for record in found.records), key=lambda job: job.due_ms)


async def pages(shop: Shop, staff: Person, limit: int) -> list[list[str]]:
    found, query = [], f"?limit={limit}"
    while True:
        response = await shop.orders.get(LIST + query, headers=staff.headers)
        assert response.status == 200, await response.text()
        page = await response.json()
        found.append([job["subject"] for job in page["data"]])
        if not page["has_more"]:
            assert page["next_cursor"] is None
            return found
        query = f"?limit={limit}&starting_after={page['next_cursor']}"


async def run(store: kvstore.Client, subject: str) -> Job:
    """Request an immediate retry of a payment job, and return the job from the response."""
    command = Idempotency(store, Service.ORDERS).new(f"1 POST /run {subject}", None, "/run", "")
    response = await run_now(
        store, Service.ORDERS, command, "payment", subject, lambda job: Response(200, msgspec.json.encode(job))
    )
    return decode_job(response.body)


async def test_staff_see_failed_jobs_and_their_next_attempt(shop: Shop) -> None:
    staff = await shop.staff()
    expiry = Job("expire", "7", now_ms() + 60_000, now_ms())
    later, soon = failed("12-1"), failed("13-1", 1000, attempt=2, arguments={"n": 1})
    await put(shop.store, later, expiry, soon)
    await shop.store.put(jobs.queue_of(Service.ORDERS).key("payment", "bad", now_ms() + 2000), b"nonsense")
    page = await (await shop.orders.get(LIST, headers=staff.headers)).json()
    assert [(one["kind"], one["subject"], one["attempts"], one["code"]) for one in page["data"]] == [
        ("payment", "13-1", 2, "provider_unknown"),
        ("payment", "12-1", 9, "provider_unknown"),
    ]
    assert page["data"][0]["arguments"] == {"n": 1}
    assert page["data"][0]["due_at"] < page["data"][1]["due_at"]
    assert not page["has_more"]
    buyer = await shop.customer()
    await problem(await shop.orders.get(LIST, headers=buyer.headers), 403, "forbidden")


async def test_pages_of_waiting_jobs_are_complete(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("services.shared.work.waiting._SCANNED_MAX", 3)
    staff = await shop.staff()
    now = now_ms()
    expiries = [Job("expire", str(n), now + 10_000 + n, now) for n in range(7)]
    await put(shop.store, *expiries, *(failed(f"{n}-1", 20_000 + n) for n in range(4)), failed("9-1", 1))
    for limit in (1, 2, 3, 100):
        found = await pages(shop, staff, limit)
        assert [subject for page in found for subject in page] == ["9-1", "0-1", "1-1", "2-1", "3-1"]
        assert all(len(page) <= limit for page in found)
    assert [] in await pages(shop, staff, 100)  # one page scanned only jobs that have not failed
    # A forged cursor returns an empty page.
    response = await shop.orders.get(f"{LIST}?starting_after=OTk5", headers=staff.headers)
    assert (response.status, (await response.json())["data"]) == (200, [])


async def test_running_a_waiting_job_now_keeps_its_number_of_attempts(shop: Shop) -> None:
    staff = await shop.staff()
    job, other = failed("12-1"), failed("112-1")
    await put(shop.store, job, other)
    before = now_ms()
    response = await shop.orders.post(RUN.format("payment", "12-1"), headers=staff.once())
    assert response.status == 200, await response.text()
    assert (await response.json())["attempts"] == 9
    moved, kept = await all_jobs(shop.store)
    assert kept == other
    assert before <= moved.due_ms <= now_ms()
    assert moved == msgspec.structs.replace(job, due_ms=moved.due_ms)


async def test_copies_of_a_request_run_a_job_only_once(shop: Shop) -> None:
    staff = await shop.staff()
    await put(shop.store, failed("12-1"))
    once, path = staff.once(), RUN.format("payment", "12-1")
    responses = await asyncio.gather(*(shop.orders.post(path, headers=once) for _ in range(5)))
    assert [response.status for response in responses] == [200] * 5
    assert sum("Idempotent-Replayed" in response.headers for response in responses) == 4
    [moved] = await all_jobs(shop.store)
    # The job fails again, and a late replay must not reschedule it.
    again = failed("12-1", attempt=10)
    await shop.store.txn(success=[kvstore.Delete(write_of(moved).key), write_of(again)])
    assert (await shop.orders.post(path, headers=once)).status == 200
    assert await all_jobs(shop.store) == [again]


async def test_only_a_failed_job_can_be_run_now(shop: Shop) -> None:
    """Scheduled, dead-lettered and unknown jobs all return 404."""
    staff = await shop.staff()
    expiry = Job("expire", "7", now_ms() + 60_000, now_ms())
    parked = unstable.ParkedJob(failed("8-1"), "provider_unknown", "no answer", 1)
    await put(shop.store, expiry)
    await shop.store.put(jobs.queue_of(Service.ORDERS).parked_prefix + b"payment/8-1", msgspec.json.encode(parked))
    once = staff.once()
    await problem(await shop.orders.post(RUN.format("expire", "7"), headers=once), 404, "not_found")
    for subject in ("8-1", "9-1"):
        await problem(await shop.orders.post(RUN.format("payment", subject), headers=staff.once()), 404, "not_found")
    assert await all_jobs(shop.store) == [expiry]
    await put(shop.store, msgspec.structs.replace(expiry, due_ms=expiry.due_ms + 1, attempt=1))
    again = await shop.orders.post(RUN.format("expire", "7"), headers=once)
    await problem(again, 404, "not_found")
    assert again.headers["Idempotent-Replayed"] == "true"
    buyer = await shop.customer()
    await problem(await shop.orders.post(RUN.format("expire", "7"), headers=buyer.once()), 403, "forbidden")


async def test_a_job_that_is_due_already_is_left_to_its_worker(store: kvstore.Client) -> None:
    job = failed("12-1", -1)
    await put(store, job)
    record = await store.get(write_of(job).key)
    assert await run(store, "12-1") == job
    assert await store.get(write_of(job).key) == record


@pytest.mark.parametrize("before", ["get", "txn"])
async def test_a_job_that_is_tried_meanwhile_is_looked_up_again(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch, before: str
) -> None:
    first, second = failed("12-1"), failed("12-1", IN_FOUR_MINUTES_MS + 1, attempt=10)
    await put(store, first)
    whole, txn, overtaken = getattr(store, before), store.txn, False

    async def overtaking(*args: Any, **more: Any) -> Any:
        nonlocal overtaken
        if not overtaken:
            overtaken = True
            await txn(success=[kvstore.Delete(write_of(first).key), write_of(second)])
        return await whole(*args, **more)

    monkeypatch.setattr(type(store), before, lambda _, *args, **more: overtaking(*args, **more))
    found = await run(store, "12-1")
    assert found.attempt == 10
    assert await all_jobs(store) == [found]


async def test_staff_can_have_a_failed_payment_tried_now(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The automatic retry would only happen after five minutes."""
    monkeypatch.setattr(jobs.queue_of(Service.ORDERS), "pause_min_s", jobs.queue_of(Service.ORDERS).pause_max_s)
    async with PaidShop(store, tmp_path, rates={"error_before": 1.0}) as paid:
        await paid.shop.stock(paid.staff, "cup", 10)
        order = await paid.placed()
        await paid.paid(order)

        async def waits() -> bool:
            return bool((await paid.get(LIST, paid.staff))["data"])

        await until(waits, PATIENCE_S, "the first attempt to fail", poll_s=0.02)
        (job,) = (await paid.get(LIST, paid.staff))["data"]
        assert (job["subject"], job["code"], job["attempts"]) == (f"{order['id']}-1", "provider_unknown", 1)
        async with paid.session.put(
            paid.psp.make_url("/control/failures"), json={"rates": {}}, headers={"Authorization": f"Bearer {API_KEY}"}
        ) as healed:
            assert healed.status == 200, await healed.text()
        await paid.did(paid.staff, RUN.format(job["kind"], job["subject"]))
        await paid.becomes(order, state="confirmed", payment_status="paid")
        assert (await paid.get(LIST, paid.staff))["data"] == []
