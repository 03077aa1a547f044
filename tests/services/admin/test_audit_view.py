"""The auditor's view keeps reading its revision while the store and the cluster change."""

from __future__ import annotations

from pathlib import Path

import pytest

import kvstore
from bench.rig.cluster import Cluster
from kvstore.protocol.keys import KEY_BYTES_MAX
from services.admin.audit.findings import Findings
from services.admin.audit.view import SparseRecords, View

KEYS = [b"item/%d" % number for number in range(7)]


async def create_view(store: kvstore.Client) -> View:
    result = await store.txn(success=[kvstore.Put(key, b"old") for key in KEYS])
    return View(store, result.revision, Findings())


@pytest.mark.parametrize("page_size", [1, 3, 7])
async def test_scan_ignores_later_changes_at_the_end_of_its_range(store: kvstore.Client, page_size: int) -> None:
    view = await create_view(store)
    await store.txn(success=[kvstore.Delete(KEYS[-1]), kvstore.Put(KEYS[-2], b"new"), kvstore.Put(b"item/9", b"new")])
    pairs = [(record.key, record.value) async for record in view.scan(b"item/", page_size=page_size)]
    assert pairs == [(key, b"old") for key in KEYS]


async def test_scan_continues_after_the_longest_keys(store: kvstore.Client) -> None:
    keys = [key.ljust(KEY_BYTES_MAX, b"x") for key in KEYS]
    result = await store.txn(success=[kvstore.Put(key, b"") for key in keys])
    view = View(store, result.revision, Findings())
    assert [record.key async for record in view.scan(b"item/", page_size=3)] == keys


@pytest.mark.parametrize("listed_keys_max", [2, 100])
async def test_sparse_records_are_found_even_if_there_are_too_many_to_list(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch, listed_keys_max: int
) -> None:
    monkeypatch.setattr("services.admin.audit.view._LISTED_KEYS_MAX", listed_keys_max)
    view = await create_view(store)
    keys = [b"item/missing", *KEYS, KEYS[0]]
    assert await SparseRecords(view, b"item/").get(keys) == await store.get_many(keys)


@pytest.mark.slow
async def test_view_needs_no_leader(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster, cluster.client() as store:
        view = await create_view(store)
        await cluster.converged()
        leader = await cluster.leader()
        cluster.kill(leader)
        cluster.kill(next(name for name in cluster.nodes if name != leader))
        assert [record.key async for record in view.scan(b"item/")] == KEYS
        assert None not in await view.get(KEYS)
