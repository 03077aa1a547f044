"""A restore does not silently discard what a shop sold after its backup had stalled."""

from __future__ import annotations

import os
import time

import pytest

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.admin.own_shop.archive import Generation
from services.admin.own_shop.layout import replaced_directories
from services.orders.records.backups import read_backup
from tests.services.admin.backup_machine import Machine, machine

__all__ = ["machine"]

pytestmark = pytest.mark.slow


async def test_restore_reports_the_loss_after_damage_stalled_the_backup(machine: Machine) -> None:
    async with machine.run() as store:
        await store.put("order/1", "paid")
        await machine.wait_for_backup()
    old_value = b"only in the history".ljust(10_000)  # fills a block, so that no other record is damaged
    with machine.run_node() as node:
        async with kvstore.connect(machine.url) as store:
            for value in (bytes(10_000), old_value, bytes(10_000), b"current"):
                await store.put("stock", value)
        node.stop()
    (table,) = (path for path in machine.shop_dir.glob("data/n1/state/*/*.sst") if old_value in path.read_bytes())
    table.write_bytes(table.read_bytes().replace(old_value, b"O" + old_value[1:]))

    async with machine.run() as store:

        async def is_damage_recorded() -> bool:
            return any(machine.shop_dir.glob("data/n1/state/*/DAMAGED"))

        await until(is_damage_recorded, PATIENCE_S, "the backup to read the damaged history")
        assert "state_damaged:n1" in (await store.status()).alarms
        await store.put("order/2", "paid")
        stalled_for_s = time.time() - Generation.read(machine.generation).last_ms / 1000
        assert (await read_backup(store))[0].age_seconds >= stalled_for_s - 1

    assert "including paid orders" in machine.restore(code=1)
    (machine.shop_dir / "data/n1").rename(machine.shop_dir / "data/n1.damaged")
    assert "including paid orders" in machine.restore(code=1)
    assert replaced_directories(machine.shop_dir) == []
    assert "has no orders" in machine.restore("--allow-data-loss")
    async with machine.run() as store:
        assert [record.key for record in (await store.range(prefix="order/")).records] == [b"order/1"]


async def test_restore_reports_the_loss_after_the_backup_of_an_intact_store_stopped(machine: Machine) -> None:
    def write_log_an_hour_later() -> None:
        for segment in machine.shop_dir.glob("data/n1/wal/*.wal"):
            os.utime(segment, (0, time.time() + 3600))

    async with machine.run():
        timestamp = await machine.wait_for_backup()
    write_log_an_hour_later()
    assert "--allow-data-loss" in machine.restore(code=1)
    machine.restore("--at", timestamp)
    write_log_an_hour_later()
    machine.restore()  # the restored store has never run, so repeating the command loses nothing
