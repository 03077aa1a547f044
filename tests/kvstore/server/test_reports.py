"""Node reports: statistics, events, slow requests, sizes by prefix, and backup age."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from msgspec import Raw
from prometheus_client.exposition import generate_latest

import kvstore
from kvstore.client import sizes
from kvstore.protocol import codec, model
from kvstore.protocol.keys import key_bytes
from kvstore.raft.membership.bootstrap import bootstrap_hash
from kvstore.server.assembly import build_node
from kvstore.server.node import ServerNode
from kvstore.server.options import ServerOptions
from kvstore.server.reads import reads
from kvstore.server.requests.slow_requests import SlowRequests
from kvstore.server.telemetry.metrics import STATISTICS, create_registry
from kvstore.server.writes import batcher
from kvstore.state.access.keys import NOBODY, Access
from kvstore.state.backup_notes import BackupNotes
from kvstore.system.env import system_environment
from kvstore.system.pauses import LoopPauses
from kvstore.unstable import PrefixSize
from tests.kvstore.server.fakes import RecordingLog
from tests.support.fakes.virtual_time import VirtualTime

HOUR_MS = 3600 * 1000


@asynccontextmanager
async def running_node(path: Path) -> AsyncIterator[tuple[ServerNode, str]]:
    """Run a single-node cluster, and yield the node and its client address."""
    members = (model.Member("n1", "", "", "", True),)
    bootstrap_id = bootstrap_hash(["n1"], "token")
    options = ServerOptions(
        name="n1", data_dir=str(path / "n1"), founding_id=bootstrap_id, members=members, client_listen="127.0.0.1:0"
    )
    node = build_node(options, system_environment(asyncio.get_running_loop()), RecordingLog())
    await node.start()
    assert node.listener is not None
    try:
        yield node, node.listener.address
    finally:
        await node.stop()


async def test_backup_notes_survive_restart_and_do_not_advance_revision(tmp_path: Path) -> None:
    async with running_node(tmp_path) as (node, address), kvstore.connect(address) as kv:
        revision = (await kv.put("a", "1")).revision
        assert "backup_age_seconds" not in (await kv.report()).statistics
        with pytest.raises(kvstore.Refused, match="another cluster"):
            await kv.note_backup(revision + 1)
        await kv.note_backup(revision, 600, following=True)
        await kv.note_backup_failure("the disk is full")
        digest = node.machine.digest()
        await kv.note_backup_failure("it has a gap")
        assert node.machine.digest() != digest
    async with running_node(tmp_path) as (node, address), kvstore.connect(address) as kv:
        status = await kv.status()
        report = await kv.report()
        assert (status.revision, status.alarms) == (revision, ("backup_failed", "backup_late"))
        assert 600 <= report.statistics["backup_age_seconds"] < 900
        assert report.backup_problem == "it has a gap"
        assert 0 < report.statistics["disk_free_bytes"] <= report.statistics["disk_total_bytes"]
        assert report.statistics["rocksdb_files_bytes"] > 0
        absent = set(STATISTICS) - set(report.statistics) - {"memory_bytes"}  # available only on Linux
        assert absent == {"rollback_timestamp_seconds"}
        text = generate_latest(create_registry(node, LoopPauses(VirtualTime(), VirtualTime()))).decode()
        assert 'kvstore_alarm{alarm="backup_late"} 1.0' in text
        assert "\nkvstore_snapshots_sent_total 0.0" in text


def test_backup_alarms_are_raised_and_cleared() -> None:
    def note(at_ms: int, age_ms: int = 0, is_continuous: bool = True, problem: str = "") -> model.NoteBackup:
        return model.NoteBackup(at_ms - age_ms, age_ms, is_continuous, problem, at_ms)

    now = 1000 * HOUR_MS
    assert BackupNotes().alarms(now) == ()
    notes = BackupNotes().with_note(note(now))
    assert notes.with_note(note(now + 1, HOUR_MS, is_continuous=False)) == notes  # a backup of an older state
    assert notes.with_note(note(now + HOUR_MS, is_continuous=False)).alarms(now + HOUR_MS) == ("backup_late",)
    assert notes.alarms(2 * now) == ()
    failed = notes.with_note(note(now + 1, problem="gap"))
    assert failed.alarms(2 * now) == ("backup_failed",)
    assert failed.with_note(note(now + 2)).alarms(now + 2) == ("backup_failed",)
    assert failed.with_note(note(now + 2 * HOUR_MS)).alarms(now + 2 * HOUR_MS) == ()
    wrong_clock = notes.with_note(note(2 * now))
    assert wrong_clock.with_note(note(now)) == notes


async def test_report_is_filtered_by_permissions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batcher, "SLOW_THRESHOLD_S", 0)
    monkeypatch.setattr(reads, "SLOW_THRESHOLD_S", 0)
    async with running_node(tmp_path) as (_, address):
        async with kvstore.connect(address) as kv:
            secret = await kv.access_add("root", admin=True)
        async with kvstore.connect(f"kvstore://root:{secret}@{address}") as root:
            secret = await root.access_add("app", read=["app/"], write=["app/", "inbox/"])
            await root.note_backup_failure("/secret/path is full")
            await root.put("app/of-root", "value")
            async with kvstore.connect(f"kvstore://app:{secret}@{address}") as app:
                await app.put("inbox/1", "value")
                await app.sizes("app/")
                report = await app.report()
                for denied_call in (app.sizes, lambda: app.note_backup(0), lambda: app.note_backup_failure("lie")):
                    with pytest.raises(kvstore.Refused, match="may not read"):
                        await denied_call()
            assert (report.is_admin, report.events, report.backup_problem) == (False, (), "")
            assert report.readable == (b"app/",)
            seen = {
                (request.access_key, request.kind, request.key)
                for request in report.slowest
                if request.kind != "OpenSession"
            }
            assert seen == {("app", "Put", b""), ("app", "CountSizes", b"app/")}
            report = await root.report()
            assert {b"inbox/1", b"app/of-root"} <= {request.key for request in report.slowest}
            assert "became leader" in {line.event for line in report.events}
            assert b"value" not in codec.encode_result(report)


def test_slow_requests_are_bounded_and_expire_after_one_hour() -> None:
    time = VirtualTime()
    slow_requests = SlowRequests(time, lambda: Access({}, 0))
    puts = [Raw(codec.encode_request(model.Put(key, b""))) for key in (b"small", b"k" * 4000)]
    for seconds in range(100):
        slow_requests.record_write(seconds, [codec.RawBatchItem(0, 0, 0, put) for put in puts])
    seen = [(request.seconds, request.key, request.together) for request in slow_requests.visible_to(NOBODY)]
    assert seen == [(seconds, b"k" * 256, 2) for seconds in range(99, 83, -1)]
    time.now_s += 3660
    assert slow_requests.visible_to(NOBODY) == ()


async def test_sizes_are_exact_and_large_group_does_not_hide_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(model, "DIGEST_RECORDS_MAX", 10)
    monkeypatch.setattr(sizes, "DIGEST_RECORDS_MAX", 10)
    groups = {b"a/": 200, b"b:": 13, key_bytes(("t/x",)): 21, key_bytes((-47,)): 2, key_bytes((255,)): 11}
    keys = [group + key_bytes((number,)) for group, count in groups.items() for number in range(count)]
    keys += [b"a/", b"alone", b"\xfb", b"\xff"]
    async with running_node(tmp_path) as (_, address), kvstore.connect(address) as kv:
        assert await kv.sizes() == (PrefixSize(b"", 0, 0, True),)
        await kv.txn(success=[model.Put(key, b"12") for key in keys])
        prefix_sizes = await kv.sizes()
        assert {size.prefix: size.records for size in prefix_sizes} == groups | {b"": 4}
        assert all(size.complete for size in prefix_sizes)
        assert sum(size.size_bytes for size in prefix_sizes) == sum(len(key) + 2 for key in keys)

        largest_group, *others = await kv.sizes(records_max=150)
        assert (largest_group.prefix, largest_group.complete, others) == (b"a/", False, list(prefix_sizes[1:]))
        assert not (await kv.sizes(records_max=1))[-1].complete
        assert [(size.prefix, size.records) for size in await kv.sizes(("t/x",))] == [(key_bytes(("t/x",)), 21)]

        monkeypatch.setattr(sizes, "_GROUPS_MAX", 1)
        assert [size.records for size in await kv.sizes()] == [200, len(keys) - 200]
