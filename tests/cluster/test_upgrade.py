"""Rolling upgrades to a simulated next version (`programs/next_version.py`) and from the real previous release.

`make verify NAME=upgrade` checks out that release and passes its path in KVSTORE_PREVIOUS.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from pathlib import Path
from random import Random
from typing import get_args

import pytest
from msgspec import Raw

from bench.rig import patience
from bench.rig.cluster import CLI_MODULE, Cluster, run_command, until
from bench.rig.environment import ROOT
from bench.rig.patience import PATIENCE_S
from kvstore import Client, NotUnique, OutcomeUnknown, Refused, Unavailable
from kvstore.backup.format import FORMAT, BackupWriter, Header
from kvstore.protocol import codec, model, versions
from kvstore.protocol.keys import key_bytes
from kvstore.protocol.model import Record
from tests.cluster.load import WRITE_INTERVAL_S, Load
from tests.cluster.operations import (
    MEGABYTES_WHILE_ALONE,
    join_as_voter,
    replace_first_node,
    run_cli,
    wait_for_version,
)
from tests.kvstore.client.indexes.ledger import INDEXES, Transfer, scanned
from tests.support.damage import TableDamage

NEXT_MAIN = "tests.cluster.programs.next_version"
NEXT_VERSION = versions.VERSION + 1
PREVIOUS = os.environ.get("KVSTORE_PREVIOUS", "")
SCRUB_INTERVAL_S = 1
# The cluster stays open to anonymous clients, so every node decodes these writes from the log and then rejects them.
EXPECTED_ERRORS = {
    model.SetAccess: "admin_key_needed",
    **dict.fromkeys((model.AddSecret, model.EndSecret, model.RemoveAccess), "access_key_unknown"),
}


class MixedCluster(Cluster):
    """A cluster whose `upgraded` nodes run the next version, while the rest run the current one."""

    def __init__(self, path: Path, nodes: int = 3) -> None:
        super().__init__(path, nodes)
        self.upgraded: set[str] = set()

    def run(self, name: str, arguments: list[str]) -> None:
        self.nodes[name].run(NEXT_MAIN if name in self.upgraded else CLI_MODULE, arguments, {})

    async def restart_as(self, name: str, *, new: bool) -> None:
        assert self.stop(name) == 0
        (self.upgraded.add if new else self.upgraded.discard)(name)
        self.start(name)
        await self.wait_until_caught_up(name)

    async def wait_until_caught_up(self, name: str) -> None:
        commit_index = max(
            [status.commit_index for status in [await self.status(member) for member in self.nodes] if status]
        )

        async def has_caught_up() -> bool:
            status = await self.status(name)
            return status is not None and status.applied_index >= commit_index

        await until(has_caught_up, PATIENCE_S, f"{name} to catch up")


class ReleaseCluster(MixedCluster):
    """A cluster whose `upgraded` nodes run the current version, while the rest run the previous release.

    All nodes keep a short log, and scrub continuously.
    """

    initial_version = versions.OLDEST_PEER

    def start(self, name: str) -> None:
        arguments = [*self.serve_arguments(name), f"--scrub-interval={SCRUB_INTERVAL_S}"]
        root = ROOT if name in self.upgraded else Path(PREVIOUS)
        self.nodes[name].run("tests.cluster.programs.small_limits", arguments, {}, root)

    async def make_leader(self, kv: Client, name: str) -> None:
        async def try_transfer() -> bool:
            try:
                await kv.transfer_leader(name)
            except Unavailable as error:
                if error.code != "transfer_failed":  # expected if it already leads, or on a busy machine
                    raise
            return await self.leader() == name

        await until(try_transfer, PATIENCE_S, f"{name} to become the leader")

    async def restart_from_snapshot(self, kv: Client, name: str, *, new: bool, sender: str) -> None:
        """Restart a node after `sender` has dropped the entries that it needs."""

        async def is_installed() -> bool:
            await self.make_leader(kv, sender)
            assert self.stop(name) == 0
            for _ in range(40):  # enough to flush and compact the log several times
                await asyncio.gather(*(kv.put(b"ballast/%d" % key, bytes(1000)) for key in range(20)))
            log_offset = len(self.nodes[name].log())
            (self.upgraded.add if new else self.upgraded.discard)(name)
            self.start(name)
            await self.wait_until_caught_up(name)
            lines = self.nodes[name].log()[log_offset:].splitlines()
            return any("installing a snapshot" in line and sender in line for line in lines)

        # Retry, because the leader may change on a busy machine.
        await until(is_installed, PATIENCE_S, f"{name} to install a snapshot from {sender}")


class GrownCluster(MixedCluster):
    """A cluster whose nodes start and join with the previous release, unless `upgraded`. All keep their log."""

    initial_version = versions.OLDEST_PEER

    def run(self, name: str, arguments: list[str]) -> None:
        root = ROOT if name in self.upgraded else Path(PREVIOUS)
        self.nodes[name].run(CLI_MODULE, arguments, {}, root)


def build_writes(revision: int) -> list[model.Mutation]:
    """Return a write of every kind. `revision` is a recent revision, which also serves as a unique lease id."""
    operations = (
        model.Put(b"kinds/put", b"v", lease=revision, prev=True),
        model.Add(b"kinds/add", 1, min=0),
        model.Append(b"kinds/append/", b"v", lease=-model.LEASE_TTL_MS_MIN),  # the leader proposes `ExpireLeases`
        model.Range(b"kinds/add"),  # reaches the log only inside the transaction
        model.Delete(b"kinds/start", prev=True),
    )
    index = model.IndexSpec((model.IndexField("n", model.FieldKind.TEXT),), True)
    block = model.Block(0, 2, ((b"INCR", b"counter"),), (model.WatchedKey(0, b"absent", 0),))
    return [
        model.KeepSession(),
        model.GrantLease(model.LEASE_TTL_MS_MAX, revision),
        *operations,
        model.Txn((model.absent(b"kinds/absent"),), operations),
        model.PutOnce(revision.to_bytes(model.ONCE_KEY_BYTES), b"v", model.LEASE_TTL_MS_MIN),
        model.KeepLease(revision),
        model.RevokeLease(revision),
        model.RunCommands(b"redis/", (block,)),
        model.SetIndex(key_bytes(("kinds",)), "n", index),
        model.Compact(revision),
        model.NoteBackup(revision, 0, False),
        model.SetAccess("reader", True, read=(b"kinds/",)),
        model.AddSecret("reader", bytes(32), 1000),
        model.EndSecret("reader", 2),
        model.RemoveAccess("reader"),
        model.RevokeCertificates("reader", revision),
    ]


class UpgradeLoad(Load):
    """Adds rounds of every kind of write that the cluster version allows, each round in a new session."""

    def __init__(self, cluster: MixedCluster, kv: Client) -> None:
        super().__init__(kv)
        self._cluster = cluster
        self._round_count = 0
        self.tasks.append(asyncio.ensure_future(self._write_rounds()))

    async def _write_rounds(self) -> None:
        while True:
            async with self._cluster.client() as kv:
                await self._write_round(kv)
            self._round_count += 1

    async def _write_round(self, kv: Client) -> None:
        revision = (await kv.put(b"kinds/start", b"")).revision
        cluster_version = (await kv.status()).cluster_version
        for write in build_writes(revision):
            if versions.required_version(write) > cluster_version:
                continue
            try:
                await kv._submitter.write(write, PATIENCE_S)
            except Refused as error:
                if error.code != EXPECTED_ERRORS.get(type(write)):
                    raise
            await asyncio.sleep(WRITE_INTERVAL_S)

    async def wait_for_round(self) -> None:
        """Wait until every node has applied a round that started after this call."""
        target = self._round_count + 2

        def is_finished() -> bool:
            for task in self.tasks:
                if task.done():
                    task.result()
            for name, node in self._cluster.nodes.items():
                assert node.running, f"{name} exited: {node.log()[-1000:]}"
            return self._round_count >= target

        await patience.until(is_finished)
        for name in self._cluster.nodes:
            await self._cluster.wait_until_caught_up(name)


def test_load_sends_every_kind_of_write() -> None:
    sent = {model.OpenSession, model.CloseSession, *map(type, build_writes(1))}
    internal = {model.ExpireSessions, model.ExpireLeases, model.RaiseVersion, model.SkipRevisions}
    missing = [kind.__name__ for kind in get_args(model.Mutation) if kind not in sent | internal]
    assert not missing, f"add {', '.join(missing)} to `build_writes`"


async def assert_upgrade_pending(kv: Client) -> None:
    async def is_rejected() -> bool:
        with pytest.raises((Unavailable, OutcomeUnknown)) as caught:
            await kv.certificates_revoke("gone", 1, timeout=0.5)
        return caught.value.code == "upgrade_pending"  # on a busy machine, the request may time out instead

    await until(is_rejected, PATIENCE_S, "the request to fail with upgrade_pending")


@pytest.mark.slow
async def test_rolling_upgrade_to_next_version_under_load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(versions.SINCE, model.RevokeCertificates, NEXT_VERSION)  # as on the upgraded nodes
    async with MixedCluster(tmp_path) as cluster, cluster.client() as kv:
        load = UpgradeLoad(cluster, kv)
        first, second, third = cluster.nodes
        await cluster.restart_as(first, new=True)
        # A downgrade is still possible, because the cluster version has not increased.
        await cluster.restart_as(first, new=False)
        await cluster.restart_as(first, new=True)
        await cluster.restart_as(second, new=True)
        leader = await cluster.leader()
        if leader == third:  # make sure that an upgraded node leads the mixed cluster
            await kv.transfer_leader(first)
            await cluster.leader(other_than=third)
        await load.wait_for_round()
        await assert_upgrade_pending(kv)
        await wait_for_version(cluster, versions.VERSION)
        await cluster.restart_as(third, new=True)
        await wait_for_version(cluster, NEXT_VERSION)
        await kv.certificates_revoke("gone", 1)
        await patience.until(lambda: len(load.acknowledged) > 100)
        await load.stop()
        await load.check()
        await cluster.converged()

        # A downgraded node now fails to start, while the others keep serving.
        assert cluster.stop(first) == 0
        cluster.upgraded.discard(first)
        cluster.start(first)
        assert await asyncio.to_thread(cluster.nodes[first].reap) == 5
        assert "data_format_newer" in cluster.nodes[first].log()
        await kv.put(b"on", b"")


@pytest.mark.slow
@pytest.mark.skipif(not PREVIOUS, reason="run with `make verify NAME=upgrade`")
async def test_rolling_upgrade_from_previous_release_under_load(tmp_path: Path) -> None:
    async with ReleaseCluster(tmp_path) as cluster, cluster.client() as kv:
        load = UpgradeLoad(cluster, kv)
        await cluster.restart_from_snapshot(kv, "n1", new=True, sender="n3")
        for leader in ("n1", "n3"):  # each release applies the entries of the other
            await cluster.make_leader(kv, leader)
            await load.wait_for_round()
        damage = TableDamage(cluster, "n1", Random(1), SCRUB_INTERVAL_S)
        await damage.flip()
        await damage.wait_for_repair()  # repaired from an old node
        await cluster.restart_from_snapshot(kv, "n3", new=False, sender="n1")
        await cluster.restart_as("n1", new=False)
        for name in cluster.nodes:
            await cluster.restart_as(name, new=True)
        await wait_for_version(cluster, versions.VERSION)
        # A state from a snapshot gets this note once its checksum has matched those of both peers.
        await patience.until(lambda: any(cluster.nodes["n3"].data_dir.glob("state/state-*/COMPARED")))
        await load.wait_for_round()
        await load.stop()
        await load.check()
        await cluster.converged()
        for error in ("malformed", "replicas_differ"):
            assert not any(error in node.log() for node in cluster.nodes.values())


@pytest.mark.slow
@pytest.mark.skipif(not PREVIOUS, reason="run with `make verify NAME=upgrade`")
async def test_previous_release_upgrades_under_load_and_keeps_its_indexes(tmp_path: Path) -> None:
    async with ReleaseCluster(tmp_path) as cluster, cluster.client() as old_kv, cluster.client() as kv:
        undeclared = old_kv.collection("transfers", Transfer)
        await undeclared.put_many((n, Transfer("ada", None, f"psp-{n}")) for n in range(3000))
        is_upgraded = False

        async def keep_writing() -> None:
            rng = Random(1)
            while not is_upgraded:
                number = rng.randrange(3000)
                await undeclared.put(number, Transfer(rng.choice(["ada", "bob"]), None, f"psp-{number}"))
                await undeclared.delete(rng.randrange(1, 3000))

        writer = asyncio.ensure_future(keep_writing())
        transfers = kv.collection("transfers", Transfer, indexes=INDEXES)
        await transfers.build_indexes()
        await cluster.restart_as("n1", new=True)
        for leader in ("n1", "n2"):  # each release enforces the index that the previous one built
            await cluster.make_leader(kv, leader)
            with pytest.raises(NotUnique):
                await undeclared.put(-1, Transfer("eve", None, "psp-0"))
        for name in ("n2", "n3"):
            await cluster.restart_as(name, new=True)
        is_upgraded = True
        await writer
        for account in ("ada", "bob"):
            expected = [item.key async for item in transfers.scan() if item.value.account == account]
            assert await scanned(transfers.by("statement"), prefix=account) == expected
        with pytest.raises(NotUnique):
            await undeclared.put(-1, Transfer("eve", None, "psp-0"))
        await cluster.converged()


@pytest.mark.slow
@pytest.mark.skipif(not PREVIOUS, reason="run with `make verify NAME=upgrade`")
async def test_clients_of_both_releases_understand_errors_during_an_upgrade(tmp_path: Path) -> None:
    async def errors_seen_by(root: Path | str) -> list[list[str]]:
        command = [sys.executable, str(ROOT / "tests/cluster/programs/print_errors.py"), cluster.endpoints]
        output = await asyncio.to_thread(
            subprocess.check_output, command, env={**os.environ, "PYTHONPATH": str(root)}, text=True
        )
        return [line.split() for line in output.splitlines()]

    async with ReleaseCluster(tmp_path) as cluster, cluster.client() as kv:
        expected = await errors_seen_by(PREVIOUS)
        assert [error[0] for error in expected] == ["NotUnique", "RecordMismatch", "OutOfRange"]
        assert "None" not in expected[0]
        await cluster.restart_as("n1", new=True)
        for leader in ("n2", "n1"):
            await cluster.make_leader(kv, leader)
            assert await errors_seen_by(PREVIOUS) == expected
            assert [error[:2] for error in await errors_seen_by(ROOT)] == [error[:2] for error in expected]

        # An old node relays the new leader's response unchanged, even to an old client.
        write = codec.Write(2, 0, 0, 0, Raw(codec.encode_request(model.Put(b"", b""))))
        answer = await cluster.request("n2", codec.Relayed(write, cluster.nodes["n1"].client_address), PATIENCE_S)
        assert type(codec.decode_result(answer.result)) is model.ErrorResult

        for name in ("n2", "n3"):
            await cluster.restart_as(name, new=True)
        await wait_for_version(cluster, versions.VERSION)
        assert await errors_seen_by(PREVIOUS) == await errors_seen_by(ROOT) == expected
        for leader in cluster.nodes:  # a client that connected before the upgrade now gets facts from every node
            await cluster.make_leader(kv, leader)
            with pytest.raises(NotUnique) as caught:
                await kv.put(("members", "bob"), '{"email":"a"}')
            assert caught.value.index == "email"
        await cluster.converged()


@pytest.mark.slow
@pytest.mark.skipif(not PREVIOUS, reason="run with `make verify NAME=upgrade`")
async def test_grown_cluster_upgrades_and_replaces_its_first_node(tmp_path: Path) -> None:
    cluster = GrownCluster(tmp_path, nodes=1)
    async with cluster:
        async with cluster.client() as kv:
            for number in range(MEGABYTES_WHILE_ALONE):
                await kv.put(b"%d" % number, bytes(1_000_000))
        for name in ("n2", "n3"):
            await join_as_voter(cluster, name)
        async with cluster.client() as kv:
            load = UpgradeLoad(cluster, kv)
            for name in cluster.nodes:
                await cluster.restart_as(name, new=True)
                await load.wait_for_round()

            await replace_first_node(cluster)
            await load.wait_for_round()
            await load.stop()
            await load.check()
        await run_cli(cluster, "health")
        await cluster.converged()


@pytest.mark.slow
@pytest.mark.skipif(not PREVIOUS, reason="run with `make verify NAME=upgrade`")
@pytest.mark.parametrize("nodes", [1, 3])
async def test_previous_release_killed_under_load_keeps_acknowledged_writes(tmp_path: Path, nodes: int) -> None:
    """With the default limits, the writes are only in the log, so this release must replay them."""
    async with GrownCluster(tmp_path, nodes) as cluster, cluster.client() as kv:
        load = UpgradeLoad(cluster, kv)
        await load.wait_for_round()
        cluster.kill_all()
        acknowledged_count = len(load.acknowledged)

        cluster.upgraded.update(cluster.nodes)
        for name in cluster.nodes:
            cluster.start(name)
        await wait_for_version(cluster, versions.VERSION)
        await load.wait_for_round()
        await load.stop()
        assert 0 < acknowledged_count < len(load.acknowledged)
        await load.check()
        await run_cli(cluster, "verify")


async def test_new_cluster_reaches_the_current_version_although_a_member_starts_late(tmp_path: Path) -> None:
    async with Cluster(tmp_path, main="tests.cluster.programs.late_node") as cluster:
        status = await cluster.status(await cluster.leader(), timeout_s=PATIENCE_S)
        assert status.cluster_version == versions.VERSION


async def test_older_version_cannot_join(tmp_path: Path) -> None:
    """Otherwise it would become a voter and exit on the next write, leaving a two-node cluster without a quorum."""
    async with Cluster(tmp_path, nodes=1, main=NEXT_MAIN) as cluster, cluster.client() as kv:
        await wait_for_version(cluster, NEXT_VERSION)
        cluster._main = CLI_MODULE
        node = cluster.join("n2")
        assert await asyncio.to_thread(node.reap) == 5
        assert "[data_format_newer]" in node.log()
        assert [member.name for member in (await kv.status()).members] == ["n1"]
        await kv.put(b"on", b"")


async def test_older_version_rejects_log_that_raises_cluster_version(tmp_path: Path) -> None:
    async with Cluster(tmp_path, nodes=1, main=NEXT_MAIN) as cluster:
        await wait_for_version(cluster, NEXT_VERSION)
        cluster.kill("n1")  # the new version is in the log, but not yet in the flushed state
        cluster._main = CLI_MODULE
        cluster.start("n1")
        assert await asyncio.to_thread(cluster.nodes["n1"].reap) == 5
        assert "[data_format_newer]" in cluster.nodes["n1"].log()
        assert "bug" not in cluster.nodes["n1"].log()
        cluster._main = NEXT_MAIN
        cluster.start("n1")
        await cluster.leader()
        await wait_for_version(cluster, NEXT_VERSION)


@pytest.mark.slow
async def test_members_restored_by_two_versions_form_one_cluster(tmp_path: Path) -> None:
    with (tmp_path / "backup").open("wb") as file:
        writer = BackupWriter(file)
        writer.write_header(Header(FORMAT, "cluster", 7, 1_700_000_000_000, "1.0"))
        writer.write_record(Record(b"k", b"v", 7, 7, 1))
        writer.write_leases(())
        writer.finish()
    cluster = MixedCluster(tmp_path)  # each node runs the version that restored its directory
    cluster.upgraded.add("n1")
    for name, node in cluster.nodes.items():
        code, _, err = await run_command(
            "restore", str(tmp_path / "backup"), "--name", name, "--data-dir", str(node.data_dir),
            "--peers", cluster.peers, main=NEXT_MAIN if name in cluster.upgraded else CLI_MODULE,
        )  # fmt: skip
        assert code == 0, err
        cluster.initialised.add(name)
    async with cluster, cluster.client() as kv:
        await kv.put(b"on", b"")
        await cluster.converged()
        await wait_for_version(cluster, versions.VERSION)
