"""Fixtures for the tests of the services: a real embedded store, and both services on it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from unittest.mock import patch

import pytest
from argon2 import PasswordHasher

import kvstore
from tests.campaigns.security.effort import get_effort
from tests.support.rig.cluster import Cluster
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.programs import with_programs
from tests.support.shop.shop import Shop
from tests.support.stores import embedded_store


@pytest.fixture
def attacked(request: pytest.FixtureRequest) -> Cluster | None:
    """The running nodes, if `python -m tests.campaigns.security` attacks them."""
    return request.getfixturevalue("tls_cluster") if get_effort(request.config).nodes else None


@pytest.fixture(autouse=True)
def _prompt_invoices(monkeypatch: pytest.MonkeyPatch) -> None:
    """Unlike customers, many tests wait until no job is left."""
    monkeypatch.setattr("services.orders.records.invoices._BATCH_WINDOW_MS", 250)


@pytest.fixture
def cheap_hashes() -> Iterator[None]:
    """Passwords get the cheapest argon2id, which saves 25 ms each. A file about the hashes replaces this fixture."""
    cheapest = PasswordHasher(time_cost=1, memory_cost=8, parallelism=1)
    with patch("services.users.authentication.passwords.PasswordHasher", return_value=cheapest):
        yield


@pytest.fixture
async def store(attacked: Cluster | None, tmp_path: Path, cheap_hashes: None) -> AsyncIterator[kvstore.Client]:
    """An empty store in this process, or an empty cluster."""
    if attacked is not None:
        async with attacked.client() as client:
            await client.delete(b"", b"")
            yield client
        return
    async with embedded_store(tmp_path / "store") as client, with_programs(client):
        yield client


@pytest.fixture
async def shop(store: kvstore.Client) -> AsyncIterator[Shop]:
    async with Shop(store) as both:
        yield both


@pytest.fixture
async def quiet_shop(store: kvstore.Client) -> AsyncIterator[Shop]:
    """For tests that count the user service's requests to the store: it sends no events meanwhile."""
    async with Shop(store, notifies_orders=False) as both:
        yield both


@pytest.fixture
async def second_store(tmp_path: Path) -> AsyncIterator[kvstore.Client]:
    """Another empty store in this process."""
    async with embedded_store(tmp_path / "second-store") as client, with_programs(client):
        yield client


@pytest.fixture
async def split_shop(store: kvstore.Client, second_store: kvstore.Client) -> AsyncIterator[Shop]:
    """Both services, each on its own store."""
    async with Shop(store, accounts_store=second_store) as both:
        yield both


@pytest.fixture
async def paid(store: kvstore.Client, tmp_path: Path) -> AsyncIterator[PaidShop]:
    async with PaidShop(store, tmp_path) as shop:
        await shop.shop.stock(shop.staff, "cup", 10, price=1250)
        await shop.shop.stock(shop.staff, "pot", 5, price=4000)
        yield shop
