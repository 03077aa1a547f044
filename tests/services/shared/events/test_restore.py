from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.orders.records.public_events import EVENT_LOG
from services.shared.events.records import Progress, SubscriberKeys, Subscription
from services.shared.events.subscriptions import SubscriptionSecretsBody, _with_new_secrets
from services.shared.store.owners import Service
from services.shared.store.personal_data import SHOP, personal_data
from services.shared.store.records import encode
from services.shared.work import jobs
from tests.services.restoring import restore_backup
from tests.services.shared.events.conftest import Publisher, Receiver
from tests.services.shared.events.subscribing import get_events
from tests.support.stores import embedded_store

JOB = jobs.put(Service.ORDERS, jobs.DELIVER_JOB, "7", once=True, traceparent="")


@pytest.fixture
def subscription_and_secrets(receiver: Receiver) -> tuple[Subscription, SubscriptionSecretsBody]:
    return _with_new_secrets(Subscription(7, "Books", receiver.url, (), 1, "", ""))


@pytest.fixture
async def store(
    tmp_path: Path, subscription_and_secrets: tuple[Subscription, SubscriptionSecretsBody]
) -> AsyncIterator[kvstore.Client]:
    """Yield a restored store that contains a subscription, an event and its delivery job."""
    keys = SubscriberKeys(Service.ORDERS, 7)
    async with embedded_store(tmp_path / "store") as old:
        await old.put(
            keys.subscription, await personal_data(old, Service.ORDERS).encode(subscription_and_secrets[0], SHOP)
        )
        await old.put(keys.progress, encode(Progress()))
        await old.txn(success=[EVENT_LOG.append(("order.confirmed", "orders/1", {"n": 1})), JOB])
        await old.backup(tmp_path / "backup")
    async with embedded_store(await restore_backup(tmp_path / "backup")) as new:
        yield new


async def test_restored_subscription_is_suspended_until_rotated(
    publisher: Publisher, receiver: Receiver, subscription_and_secrets: tuple[Subscription, SubscriptionSecretsBody]
) -> None:
    async def has_no_job() -> bool:
        return await publisher.shop.store.get(JOB.key) is None

    old = subscription_and_secrets[1].token
    await until(has_no_job, PATIENCE_S, "the restored job to finish", poll_s=0.01)
    for _ in range(2):  # the update rewrites the record, which must not reactivate it
        assert ((await get_events(publisher, old)).status, receiver.delivered) == (401, [])
        assert (await publisher.request_ok("GET", ""))["data"][0]["is_suspended"]
        assert (await publisher.request_ok("PATCH", "/7", {"name": "Ledger"}))["is_suspended"]
    new = (await publisher.request_ok("POST", "/7/rotate", {}))["token"]
    await publisher.wait_until_idle(7)
    assert [(await get_events(publisher, token)).status for token in (old, new)] == [401, 200]
    assert receiver.delivered == [1]
    assert str(receiver.requests[0][0]).count("v1,") == 1  # not signed with the old secret
