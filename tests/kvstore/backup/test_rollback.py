"""Tests for detecting that a store's disks were rolled back to an earlier copy, so that revisions are reused."""

from __future__ import annotations

import asyncio
import json
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import pytest

import kvstore
from bench.rig.patience import PATIENCE_S
from kvstore import Add, Client, RevisionCompacted
from kvstore.backup import follow as backup_follower
from kvstore.backup.directory import DirectoryWriter
from kvstore.cli.main import run
from tests.kvstore.backup.sites import Site

pytestmark = pytest.mark.usefixtures("quick_followers")


class Machine(Site):
    """A site whose store can be stopped, copied and rolled back."""

    def __init__(self, path: Path) -> None:
        super().__init__(None, path)  # type: ignore[arg-type]

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Client]:
        async with kvstore.open_embedded(self.path / "store", timeout_s=PATIENCE_S) as self.kv:
            yield self.kv

    def copy(self) -> None:
        shutil.copytree(self.path / "store", self.path / "copy")

    def roll_back(self) -> None:
        shutil.rmtree(self.path / "store")
        shutil.copytree(self.path / "copy", self.path / "store")

    async def transfer(self, *accounts: str) -> None:
        for account in accounts:
            await self.kv.txn(success=[Add("bank", -10), Add(account, 10)])


@pytest.fixture
async def machine(tmp_path: Path) -> Machine:
    """Return a machine with a copy taken at revision 1."""
    machine = Machine(tmp_path)
    async with machine.running():
        await machine.transfer("ada")
    machine.copy()
    return machine


@pytest.mark.parametrize("transfers", ["", "yx", "yxz"], ids=["behind", "same revision and last write", "ahead"])
async def test_follower_starts_new_chain_and_keeps_the_old_one(machine: Machine, transfers: str) -> None:
    async with machine.running():
        await machine.catch_up()
        await machine.transfer(*"wx")
        await machine.catch_up()
        lost_digest = await machine.digest(3)
    machine.roll_back()
    async with machine.running() as kv:
        await machine.transfer(*transfers)
        with machine.following() as follower:
            assert not await follower.poll()  # stops before it can notify the cluster
        await machine.catch_up()
        assert "backup_failed" in (await kv.status()).alarms
        assert "rolled back" in (await kv.report()).backup_problem
        assert machine.restore()[0].digest == await machine.digest(1 + len(transfers))
    assert (
        machine.restore(chain=1)[0].digest
        == machine.restore(at_ms=machine.reader().spans[0].last_ms)[0].digest
        == lost_digest
    )
    if len(transfers) < 3:
        assert machine.restore_error(revision=1 + len(transfers)) == "backup_revision_unclear"
        assert machine.restore(revision=3, chain=1)[0].digest == lost_digest
    assert run(["backup", "--check", str(machine.backups)]) == 1


async def test_restart_and_compaction_are_not_mistaken_for_rollback(machine: Machine) -> None:
    for account in "xy":
        async with machine.running() as kv:
            await machine.transfer(account)
            await machine.catch_up()
            await kv.compact(kv.revision)
            await machine.catch_up()
            assert not (await kv.status()).alarms
    assert machine.reader().check()


async def test_base_taken_from_lost_history_is_discarded(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    """The follower's last poll survives the rollback, but its base contains a lost write."""
    real_back_up = backup_follower.back_up_to_file
    may_start = asyncio.Event()

    async def delayed_back_up(*arguments: object, **options: object) -> object:
        await may_start.wait()
        return await real_back_up(*arguments, **options)  # type: ignore[arg-type]

    monkeypatch.setattr(backup_follower, "back_up_to_file", delayed_back_up)
    async with machine.running():
        following = machine.following()
        follower = following.__enter__()
        await follower.poll()
        await machine.transfer("lost")
        may_start.set()
        assert follower._pending_base is not None
        await follower._pending_base.task
    machine.roll_back()
    async with machine.running() as follower._client:
        await machine.transfer(*"xy")
        await follower.poll()
        following.__exit__(None, None, None)
        await machine.catch_up()
        assert machine.restore()[0].digest == await machine.digest(3)


async def test_directory_without_fingerprint_gets_new_chain(machine: Machine) -> None:
    async with machine.running():
        await machine.transfer("lost")
        await machine.catch_up()
    with closing(DirectoryWriter(str(machine.backups), ())) as writer:
        writer.manifest.format, writer.chain.fingerprint = 1, None  # as written by 1.0.0
        writer.commit()
    machine.roll_back()
    async with machine.running():
        await machine.transfer(*"xy")
        await machine.catch_up()
        assert machine.restore()[0].digest == machine.restore(revision=3)[0].digest == await machine.digest(3)
        assert not (await machine.kv.status()).alarms
    assert [span.last_revision for span in machine.reader().spans] == [2, 3]
    assert run(["backup", "--check", str(machine.backups)]) == 0


@pytest.mark.parametrize("later_keys", ["", "ab"])
async def test_rollback_that_only_revives_an_access_key_is_detected(tmp_path: Path, later_keys: str) -> None:
    machine = Machine(tmp_path)
    async with machine.running() as kv:
        for name in ("ops", "stolen"):
            await kv.access_add(name, admin=True)
        await machine.transfer("ada")
    machine.copy()
    async with machine.running() as kv:
        await machine.catch_up()
        await kv.access_remove("stolen")
        await machine.catch_up()
    machine.roll_back()
    async with machine.running() as kv:
        for name in later_keys:
            await kv.access_add(name)
        await machine.catch_up()
        assert "backup_failed" in (await kv.status()).alarms
    assert machine.restore(revision=1, chain=1)[0].access_keys == ("ops",)
    assert "reinstated removed access keys" in "".join(machine.restore()[1].warnings)


async def test_watch_resumes_after_restart_but_not_after_rollback(machine: Machine) -> None:
    async with machine.running() as kv, kv.watch("bank") as watch:
        await machine.transfer("lost")
        await anext(watch)
        revision, fingerprint = json.loads(json.dumps([watch.next_revision, watch.fingerprint]))
    async with machine.running() as kv, kv.watch("bank", from_revision=revision, fingerprint=fingerprint) as watch:
        await machine.transfer("also lost")
        assert (await anext(watch)).revision == 3
    machine.roll_back()
    async with machine.running() as kv:
        for account in "xyz":  # behind the watch, level with it, and ahead
            with pytest.raises(RevisionCompacted, match="rolled back"):
                await anext(kv.watch("bank", from_revision=revision, fingerprint=fingerprint, future=True))
            await machine.transfer(account)


async def test_session_and_lease_ids_are_not_reused_after_rollback(machine: Machine) -> None:
    """Two ids collide with probability 1/65,536, so require only that three are not all equal."""
    sessions = set()
    leases = set()
    for _ in range(3):
        machine.roll_back()
        async with machine.running() as kv:
            leases.add((await kv.grant_lease(60)).lease)
            sessions.add(kv._submitter.loop_state().sessions.id)
    assert min(len(sessions), len(leases)) > 1
