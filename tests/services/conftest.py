"""Fixtures that run both services on a real embedded store."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Iterator
from contextlib import nullcontext
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import time_machine
from aiohttp import web
from aiohttp.test_utils import TestServer
from argon2 import PasswordHasher

import kvstore
from bench.rig.cluster import Cluster
from bench.rig.patience import PATIENCE_S
from services.orders.app import create_app as create_orders
from services.shared.api.endpoints import Api, Endpoint
from services.shared.telemetry import tracing
from services.users.app import create_app as create_users
from tests.campaigns.security.run_options import get_run_options
from tests.services.trace_collector import ENDPOINT_VARIABLE, Collector, StartRecording
from tests.support.length import IS_LONG_RUN
from tests.support.shop.caches import cache_startup_work
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.programs import service_clients
from tests.support.shop.shop import Person, Shop
from tests.support.stores import embedded_store
from tests.support.tiers import is_integration

# Far from the end of an hour or a day, when budgets, invoice dates and the like change.
_START_TIME = datetime(2027, 3, 10, 8, 10, tzinfo=UTC)
# After these timeouts of a second or less, a service continues without a result. A busy machine must not trigger them.
_SHORT_TIMEOUTS = (
    "services.orders.catalogue.search.search._PARTIAL_TIMEOUT_S",
    "services.orders.records.stock._ALERT_TIMEOUT_S",
    "services.shared.serving.app.READY_TIMEOUT_S",
    "services.shared.store.alarms._NODE_TIMEOUT_S",
    "services.shared.store.clocks._STATUS_TIMEOUT_S",
)
_RELAXED_TIMEOUT_S = 5.0  # tests of outages wait this long


@pytest.fixture(autouse=not IS_LONG_RUN)
def _fixed_start_time(request: pytest.FixtureRequest) -> Iterator[None]:
    """Start each quick test at the same time. Tests that may talk to other processes keep the real time."""
    uses_real_time = is_integration(request.node) or get_run_options(request.config).nodes
    with nullcontext() if uses_real_time else time_machine.travel(_START_TIME.timestamp()):
        yield


@pytest.fixture(autouse=True)
def _relaxed_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in _SHORT_TIMEOUTS:
        monkeypatch.setattr(name, _RELAXED_TIMEOUT_S)


@pytest.fixture
def target_cluster(request: pytest.FixtureRequest) -> Cluster | None:
    """Return the cluster under attack by `python -m tests.campaigns.security`, or None in a normal run."""
    return request.getfixturevalue("tls_cluster") if get_run_options(request.config).nodes else None


@pytest.fixture(autouse=True)
def _short_invoice_window(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the invoice batch window, because many tests wait for the job queue to drain."""
    monkeypatch.setattr("services.orders.records.invoices._BATCH_WINDOW_MS", 250)


@pytest.fixture(autouse=True)
def _ordered_audit_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give audit entries descending ids, because random ones would shuffle the entries of the same millisecond."""
    ids = itertools.count(2**63, -1)
    monkeypatch.setattr(
        "services.shared.store.audit_log.secrets", SimpleNamespace(token_hex=lambda _size: f"{next(ids):016x}")
    )


@pytest.fixture(scope="session", autouse=True)
def _resolved_annotations() -> None:
    """Build both services before any test patches a limit, because msgspec evaluates each annotation only once."""
    unused_store = kvstore.connect("127.0.0.1:1")
    create_orders(unused_store)
    create_users(unused_store)


@pytest.fixture(autouse=True)
def _cached_startup_work(monkeypatch: pytest.MonkeyPatch) -> None:
    cache_startup_work(monkeypatch)


@pytest.fixture
def cheap_hashes() -> Iterator[None]:
    """Use the cheapest argon2id parameters, saving 25 ms per hash. Tests of hashing override this fixture."""
    cheapest = PasswordHasher(time_cost=1, memory_cost=8, parallelism=1)
    with patch("services.users.authentication.passwords.PasswordHasher", return_value=cheapest):
        yield


@pytest.fixture
async def store(target_cluster: Cluster | None, tmp_path: Path, cheap_hashes: None) -> AsyncIterator[kvstore.Client]:
    """Yield a client for an empty embedded store, or for the emptied cluster under attack."""
    if target_cluster is not None:
        async with target_cluster.client() as client:
            await client.delete(b"", end=b"")
            yield client
        return
    async with embedded_store(tmp_path / "store") as client, service_clients(client):
        yield client


@pytest.fixture
async def shop(store: kvstore.Client) -> AsyncIterator[Shop]:
    async with Shop(store) as shop:
        yield shop


@pytest.fixture
async def ada(shop: Shop) -> Person:
    """Return a registered customer who is signed in."""
    return await shop.register()


@pytest.fixture
async def quiet_shop(store: kvstore.Client) -> AsyncIterator[Shop]:
    """Yield a shop that sends no user events, for tests that count the user service's store requests."""
    async with Shop(store, notifies_orders=False) as shop:
        yield shop


@pytest.fixture
async def second_store(tmp_path: Path) -> AsyncIterator[kvstore.Client]:
    async with embedded_store(tmp_path / "second-store") as client, service_clients(client):
        yield client


@pytest.fixture
async def split_shop(store: kvstore.Client, second_store: kvstore.Client) -> AsyncIterator[Shop]:
    """Yield a shop with a separate store for each service."""
    async with Shop(store, accounts_store=second_store) as shop:
        yield shop


@pytest.fixture
async def paid_shop(store: kvstore.Client, tmp_path: Path) -> AsyncIterator[PaidShop]:
    async with PaidShop(store, tmp_path) as shop:
        await shop.shop.stock(shop.staff, "cup", 10, price=1250)
        await shop.shop.stock(shop.staff, "pot", 5, price=4000)
        yield shop


@pytest.fixture
def record(monkeypatch: pytest.MonkeyPatch) -> Iterator[StartRecording]:
    """Yield a function that starts recording spans with the given environment variables."""

    def start(**variables: str) -> None:
        for name, value in {ENDPOINT_VARIABLE: "http://127.0.0.1:1", **variables}.items():
            monkeypatch.setenv(name, value)
        tracing.start_recording("shop")

    monkeypatch.setattr(tracing, "_recorder", None)
    yield start
    if tracing._recorder is not None:
        tracing._recorder.close(0)


@pytest.fixture
async def collector(record: StartRecording) -> AsyncIterator[Collector]:
    receiver = Collector([], [])
    app = web.Application()
    app.router.add_post("/v1/traces", receiver.handle_export)
    async with TestServer(app) as server:
        record(**{ENDPOINT_VARIABLE: str(server.make_url("")), "OTEL_BSP_SCHEDULE_DELAY": "20"})
        yield receiver
        assert tracing._recorder is not None
        await asyncio.to_thread(tracing._recorder.close, PATIENCE_S)


@pytest.fixture
def endpoints(monkeypatch: pytest.MonkeyPatch) -> dict[str, Endpoint]:
    by_name: dict[str, Endpoint] = {}
    add = Api.add

    def recording_add(self: Api, owner: object, *, tag: str) -> None:
        add(self, owner, tag=tag)
        by_name.update({bound.endpoint.handler.__name__: bound.endpoint for bound in self.endpoints})

    monkeypatch.setattr(Api, "add", recording_add)
    store = kvstore.connect("127.0.0.1:1")  # the services do not use the store before they are started
    create_orders(store)
    create_users(store)
    return by_name
