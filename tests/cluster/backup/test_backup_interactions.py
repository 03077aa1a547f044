from __future__ import annotations

import asyncio
import shutil
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

import kvstore
from bench.rig.cluster import Cluster, run_command, until
from bench.rig.patience import PATIENCE_S
from kvstore.backup.directory import DirectoryReader, DirectoryWriter
from kvstore.backup.follow import Follower


async def test_backup_survives_compaction_and_preserves_lease_ownership(tmp_path: Path) -> None:
    backup_dir = str(tmp_path / "backups")
    file = str(tmp_path / "file")
    async with Cluster(tmp_path, nodes=1) as cluster:
        node = cluster.nodes["n1"]
        async with cluster.client() as kv:
            admin_url = f"kvstore://ops:{await kv.access_add('ops', admin=True)}@{node.client_address}"
        async with kvstore.connect(admin_url, timeout_s=PATIENCE_S) as kv:
            secrets = {name: await kv.access_add(name, read=[b"a/"], write=[b"a/"]) for name in ("app", "other")}
            app, other = (
                kvstore.connect(f"kvstore://{name}:{secret}@{node.client_address}", timeout_s=PATIENCE_S)
                for name, secret in secrets.items()
            )
            lease = (await app.grant_lease(3600)).lease
            await app.put(b"a/held", b"", lease=lease)

            async def write() -> None:
                while True:
                    await kv.add(b"count", 1)
                    await asyncio.sleep(0.01)

            async def is_saved() -> bool:
                return any(chain.bases and chain.revision >= revision for chain in writer.manifest.chains)

            with closing(DirectoryWriter(backup_dir, ())) as writer:
                follower = Follower(kv, writer, Mock(), keep_s=3600, base_every_s=3600)
                tasks = [asyncio.create_task(follower.run()), asyncio.create_task(write())]
                revision = 0
                await until(is_saved, PATIENCE_S, "the follower to save a base backup")
                for _ in range(3):
                    revision = (await kv.add(b"count", 1)).revision
                    await kv.compact(revision)
                await until(is_saved, PATIENCE_S, "the follower to catch up")
                for task in tasks:
                    task.cancel()
                await asyncio.wait(tasks)
            assert DirectoryReader(backup_dir, None, ()).check()
            assert not (await kv.status()).alarms
            await kv.backup(file)
        cluster.initialised.add("n1")
        async with app, other:
            for source in (backup_dir, file):
                cluster.kill("n1")
                shutil.rmtree(node.data_dir)
                restore = (
                    "restore",
                    source,
                    "--name",
                    "n1",
                    "--data-dir",
                    str(node.data_dir),
                    "--peers",
                    cluster.peers,
                )
                assert (await run_command(*restore))[0] == 0
                cluster.start("n1")
                assert all([await client.get(b"a/held") for client in (app, other)])
                with pytest.raises(kvstore.LeaseNotFound):
                    await other.revoke_lease(lease)
                await app.revoke_lease(lease)
                assert await app.get(b"a/held") is None


async def test_client_detects_rollback_and_keeps_working(tmp_path: Path) -> None:
    async with Cluster(tmp_path, nodes=1) as cluster, cluster.client() as kv, cluster.client() as reader:
        data_dir = cluster.nodes["n1"].data_dir
        copy = tmp_path / "copy"

        await kv.put(b"key", b"kept")
        cluster.kill("n1")
        shutil.copytree(data_dir, copy)
        cluster.start("n1")
        async with reader.watch(b"key") as watch:
            await kv.put(b"key", b"lost")
            await anext(watch)
            assert await reader.get(b"key", level="local")
            cluster.kill("n1")
            shutil.rmtree(data_dir)
            copy.rename(data_dir)
            cluster.start("n1")
            with pytest.raises(kvstore.RevisionCompacted, match="rolled back"):
                await anext(watch)
        record = await reader.get(b"key", level="local")
        assert record is not None
        assert (record.value, reader.revision) == (b"kept", 1)
