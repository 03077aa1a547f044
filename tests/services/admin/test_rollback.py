"""A server is rolled back to an image, but its backup disk is not."""

from __future__ import annotations

import asyncio
import itertools
import os
import re
import shlex
import shutil
import signal
import subprocess
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path
from threading import Event
from typing import Any
from unittest.mock import Mock, patch

import pytest
from click.testing import CliRunner, Result

import kvstore
from bench.rig import cluster
from bench.rig.cluster import free_base_port
from bench.rig.patience import PATIENCE_S, block_until, until
from bench.rig.process import Process, python
from services.admin.own_shop import backup, comparison, restore, rollback
from services.admin.own_shop.archive import ERASURES, MASTER_KEYS, Generation, ensure_keys
from services.admin.own_shop.layout import ARMED_MARKER, CLIENT_PORT_OFFSET, CLOSED_MARKER, KEYS_FILE
from services.orders.records.restores import Restore, read_restore
from services.orders.records.rollbacks import UNCHECKED_STARTS
from services.shared.local_shop import LocalStore
from services.shared.store.alarms import alarm_kind, read_alarms
from services.shared.store.ids import now_ms
from tests.campaigns.one_machine.trading_day import TradingDay
from tests.campaigns.one_machine.visitors import BANK_DETAILS, ORDERS, USERS, Visitors
from tests.services.admin.backup_machine import FIRST_KEY, ROTATED_KEY, Machine, machine
from tests.services.admin.make_shop import own_shop

__all__ = ["machine"]


async def check(machine: Machine) -> Result:
    options = ["--endpoints", machine.url, "--directory", str(machine.shop_dir)]
    return await asyncio.to_thread(CliRunner().invoke, rollback.main, options, catch_exceptions=False)


async def start(machine: Machine) -> Result:
    with machine.run_node():
        return await check(machine)


async def sell(machine: Machine, order: str) -> None:
    """Back up an order, and then kill the node, as a power cut would."""
    async with machine.run() as store:
        await store.put(f"order/{order}", order)
        await until((machine.shop_dir / ARMED_MARKER).exists)
        await machine.wait_for_backup()


async def orders(machine: Machine) -> set[str]:
    async with machine.run() as store:
        return {record.text async for record in store.scan(prefix="order/")}


def replace_directory(directory: Path, image: Path) -> None:
    shutil.rmtree(directory, ignore_errors=True)
    shutil.copytree(image, directory)


async def roll_back(machine: Machine) -> None:
    await sell(machine, "yesterday")
    shutil.copytree(machine.shop_dir, machine.path / "image")
    shutil.copytree(machine.disk, machine.path / "old-disk")
    machine.write(MASTER_KEYS[0], f"{ROTATED_KEY}\n{FIRST_KEY}\n")
    machine.write(ERASURES, "first\ntoday\n")
    await sell(machine, "today")
    replace_directory(machine.shop_dir, machine.path / "image")


async def test_shop_stays_closed_until_it_is_restored(machine: Machine) -> None:
    await roll_back(machine)
    refusal = await start(machine)
    assert refusal.exit_code == 1
    assert f"--from {machine.disk}" in refusal.output
    everything, earlier_state = re.findall(r"^    \S*kvstore-shop restore .+", refusal.output, re.M)
    assert ("--keep-current-files" in everything, "--keep-current-files" in earlier_state) == (False, True)
    assert (await check(machine)).output == refusal.output
    for segment in machine.shop_dir.glob("data/n1/wal/*.wal"):
        os.utime(segment, (0, time.time() + 5 * 3600))
    assert "--allow-data-loss" in machine.restore("--from", str(machine.path / "old-disk"), code=1)
    machine.restore()
    assert (await start(machine)).exit_code == 0
    assert await orders(machine) == {"yesterday", "today"}


@pytest.mark.slow
async def test_new_backup_keys_do_not_pause_shipping(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rollback, "_DISK_TIMEOUT_S", 0.5)
    await sell(machine, "before")
    for name in (KEYS_FILE, "data/backup-cluster-id"):
        (machine.shop_dir / name).unlink(missing_ok=True)
    ensure_keys(machine.shop_dir)
    with machine.run_node():
        assert (await check(machine)).output == ""
        async with kvstore.connect(machine.url) as store:
            assert not (await read_restore(store)).is_open


@pytest.mark.slow
async def test_old_server_stays_closed_after_a_restore_on_a_new_one(machine: Machine) -> None:
    await sell(machine, "before")
    shutil.copytree(machine.shop_dir, machine.path / "old-server")
    machine.restore()
    await sell(machine, "moved")
    assert (await start(machine)).exit_code == 0
    replace_directory(machine.shop_dir, machine.path / "old-server")
    refusal = await start(machine)
    assert (refusal.exit_code, "[shop_replaced]" in refusal.output) == (1, True)
    (machine.shop_dir / CLOSED_MARKER).unlink()
    assert (await start(machine)).exit_code == 0
    await sell(machine, "opened anyway")
    assert (await start(machine)).exit_code == 0


@pytest.mark.slow
async def test_shop_opens_after_a_deliberate_restore_of_the_earlier_state(machine: Machine) -> None:
    await roll_back(machine)
    machine.restore("--keep-current-files", "--at", re.findall(r"--at (\S+)", (await start(machine)).output)[0])
    assert (await start(machine)).exit_code == 0
    await sell(machine, "later")
    assert (await start(machine)).exit_code == 0
    assert await orders(machine) == {"yesterday", "later"}


@pytest.mark.slow
@pytest.mark.parametrize("disk_name", ["disk", "remounted"])
async def test_shop_that_opened_anyway_stays_open_and_has_two_histories(machine: Machine, disk_name: str) -> None:
    await roll_back(machine)
    os.remove(re.findall(r" rm (\S+)", (await start(machine)).output)[0])
    assert [(await start(machine)).exit_code for _ in range(2)] == [0, 0]
    with machine.run_node():
        async with kvstore.connect(machine.url) as store:
            assert (await read_restore(store)).orders, "the review must open before any service acts"
    machine.disk = machine.disk.rename(machine.path / disk_name)
    machine.backup = backup.Backup(machine.url, machine.shop_dir, machine.disk)
    await sell(machine, "later")
    assert (await start(machine)).exit_code == 0
    async with machine.run() as store:
        assert list(map(alarm_kind, await read_alarms(store))) == ["rolled_back"]
    for at, order in zip(re.findall(r"--at (\S+)", machine.restore(code=1)), ("today", "later"), strict=True):
        shutil.rmtree(machine.shop_dir)
        machine.restore("--at", at)
        assert await orders(machine) == {"yesterday", order}
        assert ROTATED_KEY in (machine.shop_dir / MASTER_KEYS[0]).read_text()
        assert "today" in (machine.shop_dir / ERASURES).read_text()


@pytest.mark.slow
async def test_shop_opens_after_a_power_cut_with_older_backups_and_after_an_upgrade(machine: Machine) -> None:
    await sell(machine, "yesterday")
    shutil.copytree(machine.disk, machine.path / "old-disk")
    await sell(machine, "today")
    results = [await start(machine)]
    replace_directory(machine.disk, machine.path / "old-disk")
    results.append(await start(machine))
    shutil.rmtree(machine.shop_dir / ARMED_MARKER.parent)  # 3.3.0 has no markers
    results.append(await start(machine))
    assert [(result.exit_code, result.output) for result in results] == [(0, "")] * 3


async def start_without_waiting(machine: Machine) -> Result:
    with patch.object(rollback, "_DISK_TIMEOUT_S", 0):
        return await start(machine)


async def wait_for_review(store: kvstore.Client) -> None:
    async def is_review_open() -> bool:
        return (await read_restore(store)).orders is not None

    await cluster.until(is_review_open, PATIENCE_S, "the review")


async def test_start_waits_for_a_slow_disk(machine: Machine) -> None:
    await roll_back(machine)
    unmounted = machine.disk.rename(machine.path / "unmounted")
    seconds = itertools.count(step=10)

    def mount_after_a_minute() -> float:
        if (now_s := next(seconds)) == 60:
            unmounted.rename(machine.disk)
        return now_s

    with patch.object(rollback, "time", Mock(monotonic=mount_after_a_minute)):
        result = await start(machine)
    assert (result.exit_code, "Waiting up to" in result.output, "stays closed" in result.output) == (1, True, True)


@pytest.mark.slow
@pytest.mark.parametrize("meanwhile", ["missing", "empty", "other directory"])
async def test_rollback_is_reviewed_when_the_disk_returns(machine: Machine, meanwhile: str) -> None:
    await roll_back(machine)
    disk, lost_generation = machine.disk, machine.generation
    unmounted = disk.rename(machine.path / "unmounted")
    if meanwhile != "missing":
        machine.disk = disk if meanwhile == "empty" else machine.path / "new-disk"
        machine.disk.mkdir()
    for _ in range(2):
        assert (await start_without_waiting(machine)).exit_code == 0
    machine.backup = backup.Backup(machine.url, machine.shop_dir, machine.disk)
    async with machine.run() as store:
        assert (await read_restore(store)).is_open
        for number in range(50):  # the store then looks newer than the backups, and cannot verify their fingerprint
            await store.put(f"order/{number}", "")
        await store.compact((await store.status()).revision)
        if meanwhile != "missing":
            await until((machine.shop_dir / ARMED_MARKER).exists)  # backups continue
        assert (await read_restore(store)).orders is None
        lost_generation.parent.mkdir(parents=True, exist_ok=True)
        (unmounted / lost_generation.relative_to(disk)).rename(lost_generation)
        await wait_for_review(store)
        await until(lambda: any(lost_generation.glob("files-*-lost-*")))
        if meanwhile != "other directory":  # the follower reports a gap before its new chain has a base
            await until(lambda: len(Generation.read(lost_generation).chains) == 2)

        async def is_rollback_reported() -> bool:
            return "rolled_back" in map(alarm_kind, await read_alarms(store))

        await cluster.until(is_rollback_reported, PATIENCE_S, "the alarm that ends all sessions")


@pytest.mark.slow
async def test_shop_resumes_by_itself_if_the_late_disk_agrees(machine: Machine) -> None:
    await sell(machine, "yesterday")
    unmounted = machine.disk.rename(machine.path / "unmounted")
    assert "[rollback_unchecked]" in (await start_without_waiting(machine)).output
    assert (await start(machine)).output == "", "a dead disk must delay only one start"
    async with machine.run() as store:
        assert (await read_restore(store)).is_open
        unmounted.rename(machine.disk)
        await until((machine.shop_dir / ARMED_MARKER).exists)
        assert await read_restore(store) == Restore()
    assert list(machine.generation.parent.iterdir()) == [machine.generation]


@pytest.mark.slow
async def test_unusable_backups_or_a_failed_check_pause_shipping(machine: Machine) -> None:
    await roll_back(machine)
    shutil.copytree(machine.disk, machine.path / "intact")
    manifest = machine.generation / "store/MANIFEST"
    checksum = manifest.read_text().split()[0]
    body = manifest.read_text().partition("\n")[2]
    never = Event()
    faults: dict[str, Callable[[], object]] = {
        "damaged": lambda: manifest.write_text(manifest.read_text()[:-9]),
        "unsigned": lambda: manifest.write_text(f"{checksum}\n{body}"),
        "hung": patch.object(comparison, "list_series", lambda _: never.wait(PATIENCE_S) and []).start,
        "failed": patch.object(rollback, "Comparer", side_effect=OSError).start,
    }
    with machine.run_node():
        async with kvstore.connect(machine.url) as store:
            for name, inject in faults.items():
                rollback.arm(machine.shop_dir, machine.generation)
                inject()
                with patch.object(rollback, "_DISK_TIMEOUT_S", 0), patch.object(comparison, "_READ_TIMEOUT_S", 0.2):
                    assert (await check(machine)).exit_code == 0, name
                patch.stopall()
                await rollback.take_over_check(store, machine.shop_dir)
                assert (await read_restore(store)).is_open, name
                replace_directory(machine.disk, machine.path / "intact")
                assert (await check(machine)).exit_code == 0, "the shop may have traded in the meantime"
                await store.delete(UNCHECKED_STARTS + machine.generation.name.encode())
    never.set()


@pytest.mark.slow
async def test_backups_of_another_cluster_do_not_count(machine: Machine) -> None:
    await sell(machine, "elsewhere")
    shutil.rmtree(machine.shop_dir / "data/n1")
    machine.restore()
    rollback.arm(machine.shop_dir, machine.generation)
    result = await start_without_waiting(machine)
    assert (result.exit_code, "[rollback_unchecked]" in result.output) == (0, True)


def test_marker_cannot_send_control_characters_to_the_terminal(tmp_path: Path) -> None:
    (tmp_path / CLOSED_MARKER.parent).mkdir(parents=True)
    (tmp_path / CLOSED_MARKER).write_text(r'{"backups": "\rsudo sh", "database_ms": 1, "backups_ms": 2}')
    with pytest.raises(SystemExit, match="is damaged"):
        rollback.exit_if_rolled_back(tmp_path)


class LocalVisitors(Visitors):
    """Visitors of `make shop`, where each service has a port instead of a path."""

    def __init__(self, port: int, password: str) -> None:
        self._ports = {USERS: port + 1, ORDERS: port + 2, "": port}
        super().__init__(Mock(), password)

    def send(self, method: str, path: str, *args: Any, **headers: str) -> AbstractContextManager[HTTPResponse]:
        self._prefix = next(filter(path.startswith, self._ports))
        return super().send(method, path.removeprefix(self._prefix), *args, **headers)

    def _connect(self, host: str) -> HTTPConnection:
        return HTTPConnection("127.0.0.1", self._ports[self._prefix], timeout=PATIENCE_S)


def take_image(shop_dir: Path, image: Path) -> None:
    """Copy a running shop's directory, until the database has not changed during the copy."""

    def is_copy_consistent() -> bool:
        shutil.rmtree(image, ignore_errors=True)
        commands = ["cp", "-a", shop_dir, image], ["diff", "-rq", shop_dir / "data/n1", image / "data/n1"]
        return all(subprocess.run(command).returncode == 0 for command in commands)

    block_until(is_copy_consistent)


def trade_and_roll_back(path: Path, port: int, store_port: int) -> TradingDay:
    shop_dir = path / "my-shop"
    shop_dir.mkdir()
    (shop_dir / "settings.env").write_text(f"BANK_TRANSFER_INSTRUCTIONS={shlex.quote(BANK_DETAILS)}")
    with own_shop(path, port, store_port) as output:
        day = TradingDay(LocalVisitors(port, re.findall(r"with the password (\S+)", output)[0]))
        block_until((shop_dir / ARMED_MARKER).exists)
        take_image(shop_dir, path / "image")
        day.trade()
        traded_until_ms = now_ms()
        block_until(lambda: Generation.read(Path((shop_dir / ARMED_MARKER).read_text())).last_ms > traded_until_ms)
    replace_directory(shop_dir, path / "image")
    return day


@pytest.mark.slow
def test_make_shop_sells_without_its_backups_and_shows_the_lost_orders_when_they_return(tmp_path: Path) -> None:
    port = free_base_port()
    store_port = free_base_port()
    day = trade_and_roll_back(tmp_path, port, store_port)
    (surviving, _), (lost, lost_number) = day._invoice_numbers.items()
    (backups,) = tmp_path.glob("my-shop-backups/shop-*")
    (generation,) = backups.iterdir()
    unmounted = generation.rename(tmp_path / "unmounted")
    local_store = LocalStore(tmp_path / "my-shop/data", f"127.0.0.1:{store_port + CLIENT_PORT_OFFSET}")
    node = python("kvstore.cli.main", *f"dev --nodes 1 --fixed --data-dir data --base-port {store_port}".split())
    # The check runs in this process first, so that `make shop` does not wait 90 seconds.
    with Process(tmp_path / "node.log", node, directory=tmp_path / "my-shop") as process:
        with patch.object(rollback, "_DISK_TIMEOUT_S", 0):
            options = f"--endpoints={local_store.url('shop-backup')}", f"--directory={tmp_path / 'my-shop'}"
            assert CliRunner().invoke(rollback.main, options).exit_code == 0
        process.stop(signal.SIGINT)
    with own_shop(tmp_path, port, store_port):
        with pytest.raises(AssertionError, match="order_held"):
            day._change(surviving, "shipments", {})
        order = day._visitors.buy()
        receipt = {"amount": day._call("GET", f"/orders/{order}")["total"], "reference": "statement"}
        day._change(order, "payments/1/mark-paid", receipt)
        assert day._call("GET", f"/orders/{order}/documents") == []

        unmounted.rename(generation)
        with kvstore.connect_sync(local_store.url("audit")) as store:
            block_until(lambda: store.get(b"orders/lost/open/%016d" % lost) and store.get("users/sessions-ended"))
        day._token = day._visitors.sign_in()["access_token"]
        assert day._call("GET", "/restore")["orders"]
        listed = {entry["order"]["id"]: entry for entry in day._call("GET", "/lost-orders")["data"]}
        assert (listed[lost]["has_survived"], listed[lost]["order"]["payment_status"]) == (False, "paid")
        assert listed[lost]["contact"]["ship_to"]["name"] == "Ada"
        assert listed[surviving]["changes"]["shipments"]
        assert int(day._invoice_number(order)) > int(lost_number)


@pytest.mark.slow
def test_following_the_message_of_make_shop_brings_back_the_whole_day(tmp_path: Path) -> None:
    port = free_base_port()
    store_port = free_base_port()
    shop_dir = tmp_path / "my-shop"
    day = trade_and_roll_back(tmp_path, port, store_port)

    def read_backups() -> list[bytes]:
        return [path.read_bytes() for path in sorted(tmp_path.glob("my-shop-backups/**/*")) if path.is_file()]

    backups = read_backups()
    make_shop = python("services", "start", f"--port={port}", f"--store-port={store_port}")
    for _ in range(2):
        refusal = subprocess.run(make_shop, cwd=tmp_path, capture_output=True, text=True, timeout=PATIENCE_S)
        assert refusal.returncode == 1
    assert read_backups() == backups
    assert not (shop_dir / "data/logs/worker.log.1").exists(), "a service was started"

    source, keys = re.findall(r"--from (\S+) --keys (\S+)", refusal.stdout)[0]
    options = f"--from={source}", f"--keys={keys}", f"--store-port={store_port}"
    subprocess.run(python(restore.__name__, *options), cwd=tmp_path, check=True)
    with own_shop(tmp_path, port, store_port):
        day.check()
        url = LocalStore(shop_dir / "data", f"127.0.0.1:{store_port + CLIENT_PORT_OFFSET}").url("audit")
        subprocess.run(python("services", f"--shop={shop_dir}", "audit", f"--endpoints={url}"), check=True)
