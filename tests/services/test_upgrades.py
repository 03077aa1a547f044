"""Finishing an upgrade: the fence, the gate for new writes, and background migrations."""

from __future__ import annotations

import asyncio
import signal
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.orders.migrations import MIGRATIONS
from services.orders.records.orders import ATTENTION_INDEX
from services.orders.records.software_releases import RELEASE_4_0, RELEASE_5_0
from services.shared.problems import Problem
from services.shared.store import migrations
from services.shared.store.migrations import (
    Conversion,
    EmptyStep,
    Migration,
    Migrations,
    Position,
    Release,
    UpgradeState,
)
from services.shared.store.owners import Service
from services.shared.store.records import encode
from services.users.migrations import MIGRATIONS as USER_MIGRATIONS
from tests.services.full_store import JUNK_PREFIX, QUOTA_BYTES, free_space
from tests.services.sample_migration import NUMBERS_PREFIX, add_one, build_migrations, distinct_values, put_zeros
from tests.support.shop.programs import client_for
from tests.support.stores import embedded_store

RELEASE = Release(Service.ORDERS, 2, "3.2.0")
POLL_S = 0.02


@pytest.fixture(autouse=True)
def poll_quickly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(migrations, "POLL_INTERVAL_S", POLL_S)
    monkeypatch.setattr(migrations, "GATE_CACHE_S", 0.0)


def new_version(convert: Any = add_one, *later_steps: Migration | Release) -> Migrations:
    """Return the successor of `build_migrations()`."""
    background = Migration(3, "add one more", NUMBERS_PREFIX, lambda _: True, convert)
    return Migrations(Service.ORDERS, *build_migrations().steps, RELEASE, background, *later_steps)


async def put_old_shop(store: kvstore.Client, count: int = 3) -> None:
    await put_zeros(store, count)
    await store.put(MIGRATIONS.position_key, encode(Position(1)))


async def finish(version: Migrations, store: kvstore.Client) -> int:
    async with asyncio.timeout(PATIENCE_S):
        return await version.finish(store, print)


async def is_finished(version: Migrations, store: kvstore.Client) -> bool:
    return await version.state(store) is UpgradeState.FINISHED


@pytest.mark.parametrize("version", [MIGRATIONS, USER_MIGRATIONS], ids=["orders", "users"])
async def test_new_shop_starts_finished(store: kvstore.Client, version: Migrations) -> None:
    await RELEASE_5_0.require(store)
    await version.run(store)
    assert await is_finished(version, store)


@pytest.mark.parametrize("version", [MIGRATIONS, USER_MIGRATIONS], ids=["orders", "users"])
def test_every_release_after_4_0_0_is_a_step(version: Migrations) -> None:
    assert kvstore.__version__ in {"4.0.0", *(step.version for step in version.steps if isinstance(step, Release))}


def released_version(version: Migrations, last_step: int) -> Migrations:
    """Return the steps as an earlier version had them, in which each empty step still waited for `finish-upgrade`."""
    steps = [
        Release(version.service, step.number, f"{step.number}.0.0") if isinstance(step, EmptyStep) else step
        for step in version.steps[:last_step]
    ]
    return Migrations(version.service, *steps)


# Where 4.0.0 may stand if `finish-upgrade` was never run, or is still running. Its last steps are 24 and 7.
@pytest.mark.integration
@pytest.mark.parametrize(
    ("version", "last_step", "position"),
    [
        *((MIGRATIONS, 24, Position(done)) for done in range(20, 25)),
        (MIGRATIONS, 24, Position(20, b"fenced")),
        (MIGRATIONS, 24, Position(21, b"orders/order/5", 1000)),
        (USER_MIGRATIONS, 7, Position(6)),
        (USER_MIGRATIONS, 7, Position(6, b"fenced")),
    ],
)
async def test_startup_finishes_earlier_upgrades_while_the_previous_release_serves(
    store: kvstore.Client, version: Migrations, last_step: int, position: Position
) -> None:
    async def has_polled() -> bool:
        return refresh.call_count > 5

    async def has_reached_last_step() -> bool:
        return (await store.get(version.position_key)).value == encode(Position(last_step))

    client = client_for(store, version.service)
    await store.put(version.position_key, encode(position))
    previous = released_version(version, last_step)
    is_serving = asyncio.Event()
    with patch("signal.raise_signal") as stop, patch.object(previous, "_refresh", wraps=previous._refresh) as refresh:
        async with previous.running(client, is_serving):
            with patch.object(is_serving, "clear") as close:
                await asyncio.gather(*(version.run(client) for _ in range(3)))
                async with version.running(client, asyncio.Event()):
                    await until(has_reached_last_step, PATIENCE_S, "the earlier upgrade to finish")
                refresh.reset_mock()
                await until(has_polled, PATIENCE_S, "several polls")
    assert (is_serving.is_set(), close.called, stop.called) == (True, False, False)
    assert await has_reached_last_step()
    assert await version.state(store) is UpgradeState.UNFINISHED
    await previous.run(client)  # a rollback
    assert await is_finished(previous, store)


@pytest.mark.parametrize(("version", "last_step"), [(MIGRATIONS, 20), (MIGRATIONS, 13), (USER_MIGRATIONS, 6)])
async def test_startup_stops_a_process_older_than_the_previous_release(
    store: kvstore.Client, version: Migrations, last_step: int
) -> None:
    forgotten = released_version(version, last_step)
    signals = asyncio.Queue[int]()
    with patch("signal.raise_signal", signals.put_nowait):
        async with forgotten.running(store, asyncio.Event()), asyncio.timeout(PATIENCE_S):
            await version.run(store)
            assert await signals.get() == signal.SIGTERM
    with pytest.raises(kvstore.StartupError, match="a newer version"):
        await forgotten.run(store)


async def test_startup_after_3_1_0_does_not_scan_the_orders(store: kvstore.Client) -> None:
    await store.put(MIGRATIONS.position_key, encode(Position(13)))
    with patch.object(store, "range", wraps=store.range) as read:
        await MIGRATIONS.run(store)
    starts = {call.args[0] for call in read.call_args_list if call.args}
    assert starts == {b"orders/parked/refund/", ATTENTION_INDEX}


@pytest.mark.parametrize(
    "position",
    [
        *(Position(done) for done in range(13, 20)),
        *(Position(done, b"fenced") for done in (13, 14, 17, 18, 19)),
        Position(16, ATTENTION_INDEX + b"5", 1000),
    ],
)
async def test_startup_continues_the_unfinished_upgrade_of_an_older_release(
    store: kvstore.Client, position: Position
) -> None:
    await store.put(MIGRATIONS.position_key, encode(position))
    await MIGRATIONS.run(client_for(store, Service.ORDERS))
    assert (await store.get(MIGRATIONS.position_key)).value == encode(Position(RELEASE_4_0.number - 1, b"fenced"))
    assert await MIGRATIONS.state(store) is UpgradeState.UNFINISHED


async def test_startup_migrates_only_to_the_format_of_the_previous_release(store: kvstore.Client) -> None:
    await put_zeros(store, 3)
    version = new_version()
    migrated = asyncio.Event()

    async def has_polled() -> bool:
        return advance.call_count > 5

    with patch.object(version, "_advance", wraps=version._advance) as advance:
        async with version.running(store, migrated):
            await until(has_polled, PATIENCE_S, "several polls")
            assert migrated.is_set()
    assert await distinct_values(store) == {b"1"}
    assert await version.state(store) is UpgradeState.UNFINISHED
    await version.check(store)
    await build_migrations().run(store)  # a rollback
    with pytest.raises(Problem, match="orders finish-upgrade") as error:
        await RELEASE.require(store)
    assert (error.value.code, error.value.is_stored) == ("upgrade_unfinished", False)


async def test_fence_stops_old_process_while_gate_is_closed(store: kvstore.Client) -> None:
    await put_old_shop(store)
    signals = asyncio.Queue[int]()
    with patch("signal.raise_signal", signals.put_nowait):
        async with build_migrations().running(store, asyncio.Event()), asyncio.timeout(PATIENCE_S):
            await new_version().approve(store)
            assert await signals.get() == signal.SIGTERM
    assert not await RELEASE.is_enabled(store)
    assert await new_version().state(store) is UpgradeState.FINISHING


async def test_gate_and_scan_each_wait_three_polls(store: kvstore.Client) -> None:
    gate_at_poll = []

    async def write_old_record(delay_s: float) -> None:
        if delay_s == POLL_S:
            gate_at_poll.append(await RELEASE.is_enabled(store))
            await store.put(NUMBERS_PREFIX, b"0")
            await new_version().check(store)

    await put_old_shop(store)
    with patch.object(migrations, "asyncio", sleep=write_old_record):
        await finish(new_version(), store)
    assert gate_at_poll == [False] * 3 + [True] * 3
    assert await distinct_values(store) == {b"1"}


async def test_services_finish_two_releases_after_command_is_killed(store: kvstore.Client) -> None:
    later = Migration(5, "add a third", NUMBERS_PREFIX, lambda _: True, add_one)
    version = new_version(add_one, Release(Service.ORDERS, 4, "3.3.0"), later)
    await put_old_shop(store, 300)
    await version.approve(store)
    async with AsyncExitStack() as processes:
        for _ in range(3):
            await processes.enter_async_context(version.running(store, asyncio.Event()))
        await until(partial(is_finished, version, store), PATIENCE_S, "the upgrade to finish")
    await finish(version, store)
    assert await distinct_values(store) == {b"2"}


async def test_approval_does_not_cover_a_later_release(store: kvstore.Client) -> None:
    await put_old_shop(store)
    version = new_version(add_one, Release(Service.ORDERS, 4, "3.3.0"))
    async with version.running(store, asyncio.Event()):
        await finish(new_version(), store)
    assert await version.state(store) is UpgradeState.UNFINISHED


async def test_second_process_works_only_when_first_stalls(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def poll(cursor: migrations._Cursor) -> int:
        await version._refresh(store, cursor)
        records = cursor.position.records
        await version._advance(store, cursor)
        return cursor.position.records - records

    monkeypatch.setattr(migrations, "RECORDS_PER_PAGE", 1)
    version = new_version()
    await put_zeros(store, 10)
    await store.put(version.position_key, encode(Position(2, NUMBERS_PREFIX)))
    first = migrations._Cursor(page_size=1)
    second = migrations._Cursor(page_size=1)
    assert [await poll(cursor) for cursor in (first, first, second, first, second)] == [0, 1, 0, 1, 0]
    assert [await poll(cursor) for cursor in (second, first, second)] == [1, 0, 1]


async def test_busy_records_do_not_stall_migration(store: kvstore.Client) -> None:
    async def change_previous_record(store: kvstore.Client, record: kvstore.Record) -> Conversion:
        for previous in (await store.range(NUMBERS_PREFIX, record.key, reverse=True, limit=1)).records:
            await store.put(previous.key, previous.value)
        return await add_one(store, record)

    await put_old_shop(store)
    await finish(new_version(change_previous_record), store)
    assert await distinct_values(store) == {b"1"}


async def test_finish_counts_damaged_records_and_retries_them(store: kvstore.Client) -> None:
    await put_old_shop(store)
    await store.put(NUMBERS_PREFIX, b"damaged")
    assert await finish(new_version(), store) == 1
    await store.put(NUMBERS_PREFIX, b"0")
    assert await finish(new_version(), store) == 0
    assert await distinct_values(store) == {b"1"}


async def test_restore_closes_gate_and_ends_command(store: kvstore.Client) -> None:
    async def restore(store: kvstore.Client, record: kvstore.Record) -> Conversion:
        await RELEASE.require(store)
        await store.delete(RELEASE.approval_key)
        await put_old_shop(store, 1)
        return await add_one(store, record)

    await put_old_shop(store, 1)
    with pytest.raises(Problem, match="backup was restored"):
        await finish(new_version(restore), store)
    assert not await RELEASE.is_enabled(store)
    assert await distinct_values(store) == {b"0"}


async def test_background_migration_pauses_before_store_is_full(tmp_path: Path) -> None:
    async with embedded_store(tmp_path / "store", quota_bytes=QUOTA_BYTES) as store:
        await put_old_shop(store)
        while (size_bytes := (await store.status()).size_bytes) < QUOTA_BYTES * 0.9:
            await store.put(b"%b%d" % (JUNK_PREFIX, size_bytes), bytes(100_000))
        with pytest.raises(kvstore.QuotaExceeded, match="paused"):
            await finish(new_version(), client_for(store, "worker"))
        assert await distinct_values(store) == {b"0"}
        await free_space(store)
        await finish(new_version(), store)
        assert await distinct_values(store) == {b"1"}


async def test_shop_that_started_finished_recovers_from_damaged_position(store: kvstore.Client) -> None:
    version = new_version()
    await version.run(store)
    await store.put(version.position_key, b"damaged")
    async with version.running(store, asyncio.Event()):
        assert await version.state(store) is not UpgradeState.UNFINISHED
        await until(partial(is_finished, version, store), PATIENCE_S, "the position to recover")


async def test_finish_does_not_report_success_on_wrong_cluster(store: kvstore.Client) -> None:
    await put_old_shop(store)
    with pytest.raises(kvstore.StartupError, match="users service has not started"):
        await finish(USER_MIGRATIONS, store)
    assert await store.get(USER_MIGRATIONS.position_key) is None
