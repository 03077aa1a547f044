"""An embedded store counts the time for which it was closed. These tests move the wall clock instead of waiting."""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import time_machine

import kvstore
from kvstore.protocol.model import GrantLease
from kvstore.server.writes.maintenance import Maintenance
from kvstore.state import applier

HOUR = 3600


@pytest.fixture
def clock() -> Iterator[time_machine.Traveller]:
    with time_machine.travel(time.time()) as traveller:
        yield traveller


async def keys_after_opening(path: Path) -> list[bytes]:
    async with kvstore.open_embedded(path) as kv:
        return [record.key for record in (await kv.range(b"", end=b"", level="local")).records]


def copy_as_if_killed(source: Path, target: Path) -> None:
    """Copy an open store without its state, so that opening the copy must replay the log."""
    shutil.copytree(source, target, ignore=shutil.ignore_patterns("state", "*.tmp"))


async def put_for_one_and_three_hours(kv: kvstore.Client) -> None:
    await kv.put(b"1h", b"", ttl=HOUR)
    await kv.put(b"3h", b"", ttl=3 * HOUR)


async def test_records_and_leases_have_expired_by_the_first_read(
    tmp_path: Path, clock: time_machine.Traveller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(applier, "EXPIRED_PER_ENTRY_MAX", 1)  # so that one entry is not enough
    async with kvstore.open_embedded(tmp_path) as kv:
        await kv.put(b"code", b"", ttl=3)
        for lease_id in (1, 2, 3):
            await kv._submitter.write(GrantLease(ttl_ms=10_000, lease=lease_id), None)  # its holder never revokes it
            await kv.put(("lock", lease_id), b"", lease=lease_id)
        await kv.put(b"session", b"", ttl=HOUR)
    clock.shift(20)
    assert await keys_after_opening(tmp_path) == [b"session"]


async def test_downtime_adds_up_and_is_counted_once(tmp_path: Path, clock: time_machine.Traveller) -> None:
    async with kvstore.open_embedded(tmp_path) as kv:
        await put_for_one_and_three_hours(kv)
    clock.shift(2 * HOUR)
    for _ in range(2):
        assert await keys_after_opening(tmp_path) == [b"3h"]
    clock.shift(HOUR + 60)
    assert await keys_after_opening(tmp_path) == []


async def test_downtime_is_counted_once_after_crashes(
    tmp_path: Path, clock: time_machine.Traveller, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with kvstore.open_embedded(tmp_path / "first") as kv:
        await kv.put(b"permanent", b"")
        clock.shift(24 * HOUR)  # as in a suspended laptop, log time does not follow
        await put_for_one_and_three_hours(kv)
        copy_as_if_killed(tmp_path / "first", tmp_path / "second")
    clock.shift(2 * HOUR)

    async def fail(_self: Maintenance) -> None:
        raise RuntimeError("interrupted")

    with monkeypatch.context() as patch:
        patch.setattr(Maintenance, "expire_overdue_leases", fail)
        with pytest.raises(RuntimeError, match="interrupted"):
            await kvstore.open_embedded(tmp_path / "second")
    async with kvstore.open_embedded(tmp_path / "second"):
        copy_as_if_killed(tmp_path / "second", tmp_path / "third")
    assert await keys_after_opening(tmp_path / "third") == [b"3h", b"permanent"]


async def test_clock_that_was_set_back_counts_as_zero(tmp_path: Path, clock: time_machine.Traveller) -> None:
    async with kvstore.open_embedded(tmp_path) as kv:
        await put_for_one_and_three_hours(kv)
    clock.shift(-24 * HOUR)
    assert await keys_after_opening(tmp_path) == [b"1h", b"3h"]
    clock.shift(26 * HOUR)  # correcting the clock is not downtime
    assert await keys_after_opening(tmp_path) == [b"3h"]


async def test_downtime_before_the_upgrade_is_not_counted(tmp_path: Path, clock: time_machine.Traveller) -> None:
    async with kvstore.open_embedded(tmp_path) as kv:
        await put_for_one_and_three_hours(kv)
    (tmp_path / "DOWNTIME").unlink()  # as in a directory of release 3.6.0
    clock.shift(24 * HOUR)
    assert await keys_after_opening(tmp_path) == [b"1h", b"3h"]
    clock.shift(2 * HOUR)
    assert await keys_after_opening(tmp_path) == [b"3h"]


async def test_client_reopens_a_directory_that_was_replaced(tmp_path: Path) -> None:
    kv = kvstore.open_embedded(tmp_path / "data")
    for _ in range(2):
        async with kv:
            assert (await kv.add(b"opened", 1)).value == 1
        shutil.rmtree(tmp_path / "data")
