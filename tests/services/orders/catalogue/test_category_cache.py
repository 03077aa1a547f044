"""Each process's cache of the category tree."""

from __future__ import annotations

from unittest.mock import patch

import pytest

import kvstore
from services.orders.catalogue.categories import VERSION_KEY, Categories, Tree
from services.orders.records.products import Category, category_key
from services.shared.store.records import encode


def paths(tree: Tree) -> list[str]:
    return ["/".join(body.path) for body in tree.bodies(list(tree.descendants()))]


async def test_processes_that_take_turns_read_only_the_new_categories(store: kvstore.Client) -> None:
    first, second = Categories(store), Categories(store)
    await first.ensure(["Tea"], None)
    snapshot = await second.tree()
    with patch.object(store, "scan", side_effect=AssertionError("the whole tree was reloaded")):
        for name in "abc":
            assert await first.ensure(["Tea", name], None) == await second.ensure(["Tea", name], None)
            await second.ensure(["Tea", name, "x"], None)
        assert paths(await first.tree()) == ["Tea", "Tea/a", "Tea/a/x", "Tea/b", "Tea/b/x", "Tea/c", "Tea/c/x"]
    assert paths(snapshot) == ["Tea"]


@pytest.mark.parametrize("change", ["rename", "delete", "compact", "low id"])
async def test_other_changes_are_not_hidden_by_a_new_category(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    monkeypatch.setattr("services.orders.catalogue.categories._NEWEST_READ", 2)
    reader, writer = Categories(store), Categories(store)
    tea_id = await writer.ensure(["Tea"], None)
    await reader.tree()
    writes = {
        "rename": kvstore.Put(category_key(tea_id), encode(Category(tea_id, "Coffee"))),
        "delete": kvstore.Delete(category_key(tea_id)),
        "compact": kvstore.Put(category_key(tea_id + 1), encode(Category(tea_id + 1, "Pots"))),
        "low id": kvstore.Put(category_key(1), encode(Category(1, "Pots"))),
    }
    result = await store.txn(success=[writes[change], kvstore.Put(VERSION_KEY, b"")])
    if change == "compact":
        await store.compact(result.revision)
    await writer.ensure(["Cups"], None)
    assert paths(await reader.tree()) == paths(await Categories(store).tree())


async def test_tree_that_a_restore_lost_is_not_extended(store: kvstore.Client) -> None:
    categories = Categories(store)
    await categories.ensure(["Kept"], None)
    lost_revision = (await store.txn(success=[kvstore.Put(b"other", b"")])).revision
    await categories.ensure(["New"], None)
    categories._tree = Tree({1: Category(1, "Lost")}, {}, lost_revision)
    assert paths(await categories.tree()) == ["Kept", "New"]
