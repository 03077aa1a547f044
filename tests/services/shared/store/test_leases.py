"""Leases that end too early. The services take a new lease, and no client notices."""

from __future__ import annotations

import asyncio
import time

import pytest

import kvstore
from kvstore import JobRun
from services.shared.store.leases import SharedLease, forget_lost
from services.shared.store.owners import Service
from services.shared.work import jobs
from services.shared.work.jobs import queue_of
from services.shared.work.worker import Worker
from tests.support.patience import PATIENCE_S
from tests.support.shop.shop import PASSWORD, Shop


async def revoke(store: kvstore.Client, *prefixes: bytes) -> None:
    """Revoke the leases of all records."""
    leases = {record.lease for prefix in prefixes for record in (await store.range(prefix=prefix)).records}
    assert leases - {0}
    for lease in leases - {0}:
        await store.revoke_lease(lease)


async def test_orders_and_carts_outlive_their_leases(shop: Shop) -> None:
    staff, ada = await shop.staff(), await shop.customer()
    await shop.stock(staff, "cup", 10)
    assert (await shop.order(ada, {"cup": 1})).status == 201
    assert (await shop.orders.post("/v1/carts", headers=ada.once())).status == 201
    await revoke(shop.store, b"orders/idem/", b"orders/cart/")
    # Several requests at once find the lease gone, and all of them succeed.
    responses = await asyncio.gather(*(shop.order(ada, {"cup": 1}) for _ in range(4)))
    assert [response.status for response in responses] == [201] * 4
    assert (await shop.orders.post("/v1/carts", headers=ada.once())).status == 201
    assert len({record.lease for record in (await shop.store.range(prefix=b"orders/idem/")).records}) == 1
    assert await shop.on_hand("cup") == 5


async def test_accounts_outlive_their_leases(shop: Shop) -> None:
    ada = await shop.register()
    await revoke(shop.store, b"users/audit/", b"users/session/")
    ada = await shop.sign_in(ada.email)
    assert ada.token
    await revoke(shop.store, b"users/audit/")
    changed = {"old_password": PASSWORD, "new_password": "another horse battery"}
    response = await shop.users.post("/v1/users/me/password", json=changed, headers=ada.at_users)
    assert response.status in (200, 204), await response.text()


@pytest.mark.parametrize("code", ["lease_not_found", "lease_full"])
async def test_only_older_leases_are_forgotten(store: kvstore.Client, code: str) -> None:
    lease, idle = SharedLease(store, 60.0, 60.0), SharedLease(store, 60.0, 60.0)
    first = await lease.take()
    gone = kvstore.Refused("there is no such lease", code=code)
    assert not forget_lost(kvstore.Refused("no", code="out_of_range"), time.monotonic())
    assert await lease.take() == first
    began_s = time.monotonic()
    assert forget_lost(gone, began_s)
    second = await lease.take()
    assert second != first
    assert forget_lost(gone, began_s)  # also for a request that began at the same time as the first
    assert await lease.take() == second
    assert await idle.take()  # this one had no lease to forget


async def test_a_lease_is_shared_until_it_is_full_or_old(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("services.shared.store.leases.LEASE_RECORDS_MAX", 4)
    now_s = [100.0]
    shared = SharedLease(store, 60.0, 10.0, lambda: now_s[0])
    first = await shared.take()
    assert [await shared.take(2), await shared.take()] == [first, first]
    second = await shared.take()
    assert second != first
    assert await shared.take(4) not in (first, second)  # there is room for three records
    third = await shared.take()
    now_s[0] += 9.9
    assert await shared.take() == third
    now_s[0] += 0.1
    assert await shared.take() != third
    # Each lease is kept for as long as its youngest record needs: 60 s after the next lease was taken.
    assert {(await store.lease_status(lease)).ttl_ms for lease in (first, second, third)} == {80_000}


async def test_a_job_takes_another_lease(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jobs.queue_of(Service.ORDERS), "pause_min_s", 0.01)
    shared = SharedLease(store, 60.0, 60.0)
    await store.revoke_lease(await shared.take())
    done = asyncio.Event()

    async def handler(run: JobRun) -> None:
        await store.put(b"mailed", b"", lease=await shared.take())
        assert await run.finish()
        done.set()

    await store.txn(success=[jobs.put(Service.ORDERS, "kind", "a")])
    worker = asyncio.create_task(Worker(store, queue_of(Service.ORDERS), {"kind": handler}).run())
    async with asyncio.timeout(PATIENCE_S):
        await done.wait()
    worker.cancel()
    with pytest.raises(asyncio.CancelledError):
        await worker
