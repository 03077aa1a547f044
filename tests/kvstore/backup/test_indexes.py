"""Indexes survive each kind of backup, and are known to be stale after a restore by 3.6.0."""

from __future__ import annotations

import pytest

import kvstore
from bench.rig.patience import PATIENCE_S
from kvstore import IndexState, NotUnique
from kvstore.protocol import versions
from kvstore.server.identity import read_meta
from kvstore.system.env import SystemFiles
from tests.kvstore.backup.sites import restore_file
from tests.kvstore.client.indexes.ledger import INDEXES, Transfer, scanned


def open_store(directory):
    return kvstore.open_embedded(directory, timeout_s=PATIENCE_S)


async def add(kv, number):
    await kv.collection("transfers", Transfer).put(number, Transfer("ada", None, f"psp-{number}"))


async def build(kv):
    await add(kv, 1)
    await kv.collection("transfers", Transfer, indexes=INDEXES).build_indexes()


async def check(directory, state, expected):
    """Check the state that the indexes are found in, and their contents after a write that declares none."""
    async with open_store(directory) as kv:
        await add(kv, 9)
        assert [index.state for index in await kv.indexes()] == [state, state]
        transfers = kv.collection("transfers", Transfer, indexes=INDEXES)
        with pytest.raises(NotUnique):
            await transfers.put(10, Transfer("eve", None, f"psp-{expected[-1]}"))
        assert await scanned(transfers.by("statement")) == [*expected, 9]


async def test_backup_of_a_restored_store(site, tmp_path):
    await build(site.kv)
    await site.kv.backup(tmp_path / "first")
    async with open_store(restore_file(tmp_path / "first", tmp_path / "a")) as kv:
        await kv.backup(tmp_path / "second")
    await check(restore_file(tmp_path / "second", tmp_path / "b"), IndexState.READY, [1])


async def test_point_in_time_restore(site):
    await site.catch_up()
    await build(site.kv)
    await add(site.kv, 2)
    revision = site.kv.revision
    await add(site.kv, 3)
    await site.catch_up()
    site.restore(revision=revision)
    await check(site.restored, IndexState.READY, [1, 2])


async def test_indexes_that_an_older_release_restored_are_rebuilt(site, tmp_path, monkeypatch):
    await build(site.kv)
    await site.kv.backup(tmp_path / "first")
    with monkeypatch.context() as older_release:
        older_release.setattr(versions, "VERSION", 15)
        older_release.setattr("kvstore.state.index_catalog.Catalog.is_maintained_at", lambda *_: False)
        older_id = read_meta(SystemFiles(), str(restore_file(tmp_path / "first", tmp_path / "a"))).cluster_id
        async with open_store(tmp_path / "a") as kv:
            await add(kv, 2)
            await kv.backup(tmp_path / "second")
    newer_id = read_meta(SystemFiles(), str(restore_file(tmp_path / "first", tmp_path / "c"))).cluster_id
    assert newer_id != older_id, "members that were restored by different releases must not form a cluster"
    for directory in (tmp_path / "a", restore_file(tmp_path / "second", tmp_path / "b")):
        await check(directory, IndexState.DROPPING, [1, 2])
