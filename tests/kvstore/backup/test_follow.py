"""Tests for `kvstore backup --follow` and point-in-time restores, driven one poll at a time."""

from __future__ import annotations

import asyncio
import errno
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest
from msgspec import msgpack
from msgspec.structs import replace

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from kvstore import Client, Put, Refused
from kvstore.backup import directory as backup_directory
from kvstore.backup import follow as backup_follower
from kvstore.backup.directory import DirectoryWriter
from kvstore.backup.format import BackupWriter, Header
from kvstore.backup.times import format_time
from kvstore.cli.main import run
from kvstore.cli.shared.options import Connection
from kvstore.protocol import model
from kvstore.protocol.errors import StartupError
from kvstore.raft.health.preflight import open_checked
from kvstore.redis.node.counts import recount
from kvstore.redis.storage.database import REDIS_ROOT, Kind
from kvstore.server.assembly import open_read_only
from kvstore.state import reader
from kvstore.state.mvcc import Records
from kvstore.state.storage.storage import RocksStorage
from kvstore.system.env import SystemClock, SystemFiles
from tests.kvstore.backup.sites import Site, restore_file

pytestmark = pytest.mark.integration

HOUR_MS = 3_600_000


async def test_restore_is_exact_and_ignores_partly_saved_transaction(site: Site) -> None:
    kv = site.kv
    await site.catch_up()
    await asyncio.gather(*(kv.add(b"hot", 1) for _ in range(2)))  # a single log entry
    await kv.txn(success=[Put(b"large/%d" % number, bytes(700_000)) for number in range(2)])  # spans two pages
    with site.following() as follower:
        assert not await follower.poll()
    restored, replay = site.restore()
    assert (restored.revision, restored.digest) == (3, await site.digest(3))
    assert site.restore_error(revision=4) == site.restore_error(at_ms=replay.time_ms + 1) == "backup_incomplete"
    last = (await kv.delete_prefix(b"large/")).revision
    await site.catch_up()
    for revision in (2, 4, last):
        assert site.restore(revision=revision)[0].digest == await site.digest(revision)
    assert site.reader().check()


@pytest.mark.parametrize("source", ["file", "directory"])
async def test_restored_state_has_exact_counts_and_opens_without_a_scan(site: Site, source: str) -> None:
    await site.kv.put(b"deleted", b"value")
    await site.catch_up()
    await site.kv.put(b"first", b"a longer value", ttl=3600)
    await site.kv.put(REDIS_ROOT + b"0/key", b"value")
    await site.kv.delete(b"deleted")
    if source == "file":
        await site.kv.backup(site.path / "file")
        data_dir = site.path / "restored"
        restore_file(site.path / "file", data_dir)
    else:
        await site.catch_up()
        site.restore()
        data_dir = site.restored
    expected_bytes = (await site.kv.report()).statistics["records_bytes"]
    with (
        patch.object(Records, "scan", autospec=True, side_effect=Records.scan) as scan,
        open_checked(SystemFiles(), str(data_dir), partial(open_read_only, RocksStorage)) as (_, state),
    ):
        scan.assert_not_called()
        assert state is not None
        assert state.describe(False)["records_bytes"] == expected_bytes
        assert state.state.position.command_counts == recount(state.state.records)
        assert state.state.position.command_counts.keys[0] == 1


async def test_restore_uses_commit_time_even_if_log_time_lags(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    ahead_ms = patch_clock_offset(site, monkeypatch)
    await site.catch_up()
    first_ms = site.reader().spans[0].first_ms
    assert site.restore_error(at_ms=first_ms - 1) == "backup_incomplete"
    await site.kv.put(b"before or after the outage", b"")
    ahead_ms[0] = HOUR_MS
    await site.catch_up()
    assert site.restore_error(at_ms=first_ms + HOUR_MS // 2) == "backup_time_unclear"
    await site.kv.put(b"after the outage", b"")
    await site.catch_up()
    at_ms = site.restore(revision=3)[1].time_ms
    assert at_ms >= first_ms + HOUR_MS
    assert [site.restore(at_ms=time_ms)[0].revision for time_ms in (at_ms - 1, at_ms)] == [2, 3]


async def test_leases_and_restores_work_after_the_clock_is_set_back(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    lease = (await site.kv.grant_lease(600)).lease
    wall_ms = SystemClock.wall_ms
    monkeypatch.setattr(SystemClock, "wall_ms", staticmethod(lambda: wall_ms() - 8 * HOUR_MS))
    await site.catch_up()
    remaining_ms = (await site.kv.lease_status(lease)).remaining_ms

    async def has_lease_aged() -> bool:
        return (await site.kv.lease_status(lease)).remaining_ms < remaining_ms - 20

    await until(has_lease_aged, PATIENCE_S, "log time to advance")
    before_ms = SystemClock.wall_ms() - 10
    revision = (await site.kv.txn(success=[Put(b"key", b"")])).revision
    await site.catch_up()
    at_ms = site.restore(revision=revision)[1].time_ms
    assert before_ms <= at_ms <= SystemClock.wall_ms()
    assert [site.restore(at_ms=time_ms)[0].revision for time_ms in (at_ms - 1, at_ms)] == [revision - 1, revision]
    assert (await site.kv.status()).alarms == ()


async def test_leases_and_access_keys_are_restored(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reader, "RENEWALS_PER_PAGE", 2)
    kv = site.kv
    await kv.access_add("ops", admin=True)
    await kv.access_add("removed", read=[b"a"])
    await site.catch_up()
    await kv.put(b"with a ttl", b"", ttl=10**8)  # its lease's expiry is rounded up by hours
    leases = [granted.lease for granted in await asyncio.gather(*(kv.grant_lease(600 + n) for n in range(6)))]
    await kv.access_remove("removed")
    revision = (await kv.txn(success=[Put(b"leased/%d" % n, b"", lease) for n, lease in enumerate(leases)])).revision
    await kv.revoke_lease(leases.pop())
    await site.catch_up()
    restored, replay = site.restore(revision=revision)
    assert (restored.leases, restored.access_keys) == (7, ("ops",))
    assert any(warning.startswith("1 leases ended") for warning in replay.warnings)
    async with kvstore.open_embedded(site.restored, timeout_s=PATIENCE_S) as restored_kv:
        (record,) = (await restored_kv.range(b"with a ttl")).records
        assert (await restored_kv.lease_status(record.lease)).remaining_ms > 10**11 - 300_000
        for number, lease in enumerate(leases):
            status = await restored_kv.lease_status(lease)
            assert (status.ttl_ms, status.key_count) == (1000 * (600 + number), 1)
            assert status.remaining_ms > 300_000


async def test_any_missing_or_damaged_file_is_detected(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backup_directory, "SEGMENT_BYTES", 1)
    for _ in range(3):
        await site.catch_up()
        await site.kv.add(b"count", 1)
    for file in sorted(set(site.backups.iterdir()) - {site.backups / "LOCK"}):
        original = file.read_bytes()
        for damaged in (None, b"", original[:-1], original[:-1] + bytes([original[-1] ^ 1])):
            file.unlink() if damaged is None else file.write_bytes(damaged)
            for read in (lambda: site.reader().check(), lambda: list(site.reader().replay().read())):
                with pytest.raises(Refused, match="backup_damaged"):
                    read()
        file.write_bytes(original)
    max(site.backups.glob("*.log")).unlink()
    assert site.restore(revision=2)[0].revision == 2
    await site.catch_up()
    assert site.restore()[0].revision == 4
    assert "backup_failed" in (await site.kv.status()).alarms


async def test_compacted_history_is_reported_as_gap_until_pruned(site: Site) -> None:
    await site.catch_up()
    for _ in range(2):
        revision = (await site.kv.add(b"count", 1)).revision
    await site.kv.compact(revision)
    await site.catch_up()
    assert "backup_failed" in (await site.kv.status()).alarms
    assert site.restore_error(revision=2) == "backup_incomplete"
    with pytest.raises(Refused, match="does not contain the changes from"):
        site.reader().check()
    await site.kv.add(b"count", 1)
    await site.catch_up(new_base=True)
    assert [span.bases for span in site.reader().spans] == [1, 2]
    await site.catch_up(keep_s=-3600)
    assert site.reader().check()
    assert sorted(file.suffix for file in site.backups.iterdir()) == ["", "", ".base", ".log"]
    assert site.restore()[0].digest == await site.digest(4)


async def test_full_disk_raises_alarm_and_loses_nothing(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    await site.catch_up()
    await site.kv.put(b"second", b"2")
    with monkeypatch.context() as patch, site.following() as follower:
        patch.setattr(DirectoryWriter, "commit", Mock(side_effect=OSError(errno.ENOSPC, "No space left")))
        with pytest.raises(OSError, match="No space"):
            await follower.run()
    assert "backup_failed" in (await site.kv.status()).alarms
    assert site.restore()[0].revision == 1
    await site.catch_up()
    assert site.restore()[0].digest == await site.digest(2)


async def test_follower_recovers_from_failed_first_manifest_write(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch, site.following() as follower:
        patch.setattr(DirectoryWriter, "commit", Mock(side_effect=OSError(errno.ENOSPC, "No space left")))
        with pytest.raises(OSError, match="No space"):
            await follower.run()
    await site.catch_up()
    assert site.restore()[0].digest == await site.digest(1)


async def test_directory_is_exclusive_to_one_follower_and_cluster(site: Site) -> None:
    await site.catch_up()
    with site.following(), pytest.raises(StartupError, match="data_dir_in_use"):
        DirectoryWriter(str(site.backups), ())
    with pytest.raises(StartupError, match="data_dir_not_empty"):
        DirectoryWriter(str(site.path), ())
    site.restore()
    async with kvstore.open_embedded(site.restored, timeout_s=PATIENCE_S) as site.kv:
        with pytest.raises(StartupError, match="wrong_cluster"):
            await site.catch_up()


async def test_cli_checks_and_restores_encrypted_directory(site: Site, capsys: pytest.CaptureFixture[str]) -> None:
    from tests.kvstore.backup.encryption_keys import generate_key

    write_key = generate_key(site.path / "key")
    identity = ("--identity", str(site.path / "key"))
    await site.catch_up(write_key)
    await site.kv.put(b"second", b"2")
    await site.catch_up(write_key)
    with pytest.raises(StartupError, match="are encrypted"):
        await site.catch_up()
    backups = str(site.backups)
    base = str(max(site.backups.glob("*.base")))
    restore = ("restore", backups, "--data-dir", str(site.path / "restored"))
    cases: tuple[Any, ...] = (
        (("backup", "--check", backups), 0, "Only hashes"),
        (("backup", "--check", backups, *identity), 0, "revisions 1 to 2"),
        (("backup", "--check", base, *identity), 0, "1 records and 0 leases at revision 1"),
        (("backup", "--check", base), 2, "--identity"),
        (("backup", base, "--keep", "1d"), 2, "--keep cannot be used"),
        (restore, 2, "--identity"),
        ((*restore, "--at", "2030-01-31T13:00:00"), 2, "no time zone"),
        ((*restore, "--at", "2020-01-31T13:00:00Z"), 1, "It can restore revisions 1 to 2"),
        ((*restore, "--at", format_time(site.reader().spans[0].last_ms), *identity), 0, "2 records"),
    )
    for arguments, code, text in cases:
        assert run(list(arguments)) == code
        assert text in "".join(capsys.readouterr())


@pytest.mark.parametrize("fault", ["", "damaged", "stopped"])
async def test_failed_check_raises_the_alarm(site: Site, fault: str) -> None:
    await site.catch_up()
    if fault == "damaged":
        max(site.backups.glob("*.base")).write_bytes(b"damaged")
    loop = asyncio.get_running_loop()

    def call_site(_: Connection, func: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(func(site.kv), loop).result()

    clock = Mock(time=lambda: (SystemClock.wall_ms() + (2 * HOUR_MS if fault == "stopped" else 0)) / 1000)
    with patch.object(Connection, "call", call_site), patch("kvstore.cli.backup.time", clock):
        code = await asyncio.to_thread(run, ["backup", "--check", "--alarm", str(site.backups)])
    assert code == (1 if fault else 0)
    assert ("backup_failed" in (await site.kv.status()).alarms) == bool(fault)


def patch_clock_offset(site: Site, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return a one-item list whose value sets how far the node's clock runs ahead, in milliseconds."""
    changes = site.kv.changes
    ahead_ms = [0]

    async def shifted_changes(request: model.ReadChanges) -> tuple[str, model.ChangesPage]:
        cluster_id, page = await changes(request)
        return cluster_id, replace(page, clock_ms=page.clock_ms + ahead_ms[0], lag_ms=page.lag_ms + ahead_ms[0])

    monkeypatch.setattr(site.kv, "changes", shifted_changes)
    return ahead_ms


async def test_forward_clock_jump_does_not_break_restore_or_pruning(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    ahead_ms = patch_clock_offset(site, monkeypatch)
    for ahead_ms[0] in (0, 1000 * HOUR_MS, 0):
        await site.catch_up()
        await site.kv.add(b"count", 1)
        await site.catch_up()
    now_ms = site.reader().spans[-1].last_ms
    assert site.restore(at_ms=now_ms)[0].revision == 4
    assert site.restore_error(at_ms=now_ms + HOUR_MS) == "backup_time_unclear"
    await site.catch_up(keep_s=-3600)
    assert site.reader().check()


async def test_backward_clock_jump_does_not_restore_later_state(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    ahead_ms = patch_clock_offset(site, monkeypatch)
    await site.catch_up()
    before_ms = site.reader().spans[0].last_ms
    ahead_ms[0] = -HOUR_MS
    await site.catch_up()
    await site.kv.put(b"mistake", b"")
    for ahead_ms[0] in (-HOUR_MS, 0):
        await site.catch_up()
    assert site.restore(at_ms=before_ms)[0].revision == 1


async def test_access_key_added_during_follower_downtime_is_not_backdated(site: Site) -> None:
    await site.catch_up()
    for _ in range(3):  # one page each
        revision = (await site.kv.put(b"large", bytes(700_000))).revision
    await site.kv.access_add("intruder", admin=True)
    await site.catch_up()
    restored, _ = site.restore(revision=revision)
    assert (restored.later_keys, restored.access_keys, restored.lacks_admin) == (("intruder",), ("anybody",), True)


async def test_follower_reports_its_revision_once_caught_up(site: Site) -> None:
    await site.catch_up()
    for _ in range(2):  # one page each
        revision = (await site.kv.put(b"large", bytes(700_000))).revision
    with site.following() as follower:
        assert [await follower.poll() for _ in range(2)] == [False, True]
    assert (await site.kv.report()).statistics["backup_revision"] == revision


async def test_shorter_retention_frees_space_for_base_after_gap(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    for _ in range(2):
        await site.catch_up(new_base=True)
    for _ in range(2):
        revision = (await site.kv.add(b"count", 1)).revision
    await site.kv.compact(revision)
    monkeypatch.setattr(backup_follower, "back_up_to_file", Mock(side_effect=OSError(errno.ENOSPC, "No space left")))
    for keep_s in (3600, -3600):
        with pytest.raises(OSError, match="No space"):
            await site.catch_up(keep_s=keep_s)
    assert len(list(site.backups.glob("*.base"))) == 1


async def test_repeated_base_failures_raise_alarm(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    await site.catch_up()
    monkeypatch.setattr(backup_follower, "back_up_to_file", Mock(side_effect=kvstore.Unavailable("too slow")))
    monkeypatch.setattr(backup_follower, "_BASE_RETRY_DELAY_S", 0)
    monkeypatch.setattr(backup_follower, "_REPORT_INTERVAL_S", 0)
    with site.following(base_every_s=0) as follower:
        for _ in range(6):
            await follower.poll()
    assert "backup_failed" in (await site.kv.status()).alarms


async def test_pre_upgrade_redis_key_keeps_its_ttl_after_restore(tmp_path: Path) -> None:
    async def ttl_s(kv: Client) -> int:
        request = model.RunCommands(REDIS_ROOT, (model.Block(0, 3, ((b"TTL", b"key"),)),))
        return int((await kv.run_commands(request, writes=True)).answers[0][1:])

    log_time_ms = SystemClock.wall_ms() - 24 * HOUR_MS  # a version 9 store after long outages
    with (tmp_path / "old").open("wb") as file:
        writer = BackupWriter(file)
        writer.write_header(Header(5, "cluster", 7, log_time_ms, "1.0"))
        value = msgpack.encode((Kind.STRING, b"value", log_time_ms + HOUR_MS))
        writer.write_record(model.Record(REDIS_ROOT + b"0/key", value, 7, 7, 1))
        writer.write_leases(())
        writer.finish()
    async with kvstore.open_embedded(restore_file(tmp_path / "old", tmp_path / "store"), timeout_s=PATIENCE_S) as kv:
        await kv.backup(tmp_path / "idle")  # Redis time has not started yet
        assert 3000 < await ttl_s(kv) <= 3600
        await kv.backup(tmp_path / "new")
        site = Site(kv, tmp_path)
        await site.catch_up()
    site.restore(at_ms=site.restore()[1].time_ms)
    for directory in (
        site.restored,
        *(restore_file(tmp_path / name, tmp_path / f"{name}.d") for name in ("idle", "new")),
    ):
        async with kvstore.open_embedded(directory, timeout_s=PATIENCE_S) as kv:
            assert 3000 < await ttl_s(kv) <= 3600
