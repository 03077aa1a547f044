"""Subscriptions after a restore from backup."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import kvstore
from services.orders.records.public_events import EVENT_LOG
from services.shared.events.records import Progress, SubscriberKeys, Subscription
from services.shared.events.subscriptions import SubscriptionSecretsBody, _with_new_secrets
from services.shared.store.owners import Service
from services.shared.store.personal_data import SHOP, personal_data
from services.shared.store.records import encode
from services.shared.work import jobs
from tests.services.shared.events.conftest import Publisher, Receiver
from tests.services.shared.events.test_reading import ask
from tests.services.test_between_services import restored
from tests.support.patience import PATIENCE_S
from tests.support.rig.cluster import until
from tests.support.stores import embedded_store

JOB = jobs.put(Service.ORDERS, jobs.DELIVER_JOB, "7", once=True, traceparent="")


@pytest.fixture
def subscribed(receiver: Receiver) -> tuple[Subscription, SubscriptionSecretsBody]:
    return _with_new_secrets(Subscription(7, "Books", receiver.url, (), 1, "", ""))


@pytest.fixture
async def store(
    tmp_path: Path, subscribed: tuple[Subscription, SubscriptionSecretsBody]
) -> AsyncIterator[kvstore.Client]:
    """Yield a restored store that contains a subscription, an event and its delivery job."""
    keys = SubscriberKeys(Service.ORDERS, 7)
    async with embedded_store(tmp_path / "store") as old:
        await old.put(keys.subscription, await personal_data(old, Service.ORDERS).encode(subscribed[0], SHOP))
        await old.put(keys.progress, encode(Progress()))
        await old.txn(success=[EVENT_LOG.append(("order.confirmed", "orders/1", {"n": 1})), JOB])
        await old.backup(tmp_path / "backup")
    async with embedded_store(await restored(tmp_path / "backup")) as new:
        yield new


async def test_a_restored_subscription_gets_nothing_until_it_is_rotated(
    publisher: Publisher, receiver: Receiver, subscribed: tuple[Subscription, SubscriptionSecretsBody]
) -> None:
    async def has_no_job() -> bool:
        return await publisher.shop.store.get(JOB.key) is None

    old = subscribed[1].token
    await until(has_no_job, PATIENCE_S, "the restored job to finish", poll_s=0.01)
    for _ in range(2):  # the update rewrites the record, which must not reactivate it
        assert ((await ask(publisher, old)).status, receiver.got) == (401, [])
        assert (await publisher.did("GET", ""))["data"][0]["is_suspended"]
        assert (await publisher.did("PATCH", "/7", {"name": "Ledger"}))["is_suspended"]
    new = (await publisher.did("POST", "/7/rotate", {}))["token"]
    await publisher.settled(7)
    assert [(await ask(publisher, token)).status for token in (old, new)] == [401, 200]
    assert receiver.got == [1]
    assert str(receiver.tried[0][0]).count("v1,") == 1  # not signed with the old secret
