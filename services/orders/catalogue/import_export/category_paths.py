"""Finds or creates the categories that an import file names. A dry run applies the same limits, but creates none."""

from __future__ import annotations

import asyncio

from services.contracts.catalogue.products import CATEGORIES_MAX, DEPTH_MAX, PRODUCT_CATEGORIES_MAX
from services.orders.catalogue.categories import Categories, Tree
from services.orders.catalogue.import_export.entries import Entry, is_valid
from services.orders.catalogue.inputs import Label
from services.shared.problems import Problem
from services.shared.store.audit_log import StaffRequest

Path = tuple[str, ...]


class CategoryPaths:
    def __init__(self, categories: Categories, staff: StaffRequest | None, *, is_dry_run: bool) -> None:
        self._categories = categories
        self._staff = staff
        self._is_dry_run = is_dry_run
        self.tree = Tree({}, {}, 0)
        self._planned: dict[Path, int] = {}  # placeholder ids of the categories that a dry run would have created
        self._lock = asyncio.Lock()  # so that both kinds of run reach the limit at the same product

    async def refresh(self) -> None:
        """Read `tree` again, because staff may have renamed or deleted categories."""
        self.tree = await self._categories.tree()

    async def ids(self, entry: Entry) -> list[int] | None:
        """Return the ids of an entry's categories, or None to keep the product's. Warn about each that is left out."""
        if entry.categories is None:
            return None
        ids: list[int] = []
        for path in list(dict.fromkeys(entry.categories))[: PRODUCT_CATEGORIES_MAX + 1]:
            is_allowed = len(ids) < PRODUCT_CATEGORIES_MAX and len(path) <= DEPTH_MAX
            if is_allowed and all(is_valid(name, Label) for name in path) and (category_id := await self._id(path)):
                ids.append(category_id)
            else:
                column = next(name for name in ("categories", "type", "taxonomy") if name in entry.source[0].columns)
                entry.warn(entry.rows[0], "category_left_out", " > ".join(path), column)
        return ids if ids or not entry.categories else None

    async def _id(self, path: Path) -> int:
        """Return the id of a category, or 0 if it cannot be created."""
        async with self._lock:
            return self.tree.find(path) or self._planned.get(path) or await self._create(path)

    async def _create(self, path: Path) -> int:
        tree = self.tree
        ancestry = (path[:depth] for depth in range(1, len(path) + 1))
        missing = [part for part in ancestry if tree.find(part) is None and part not in self._planned]
        if len(tree.by_id) + len(self._planned) + len(missing) > CATEGORIES_MAX:
            return 0
        if self._is_dry_run:
            for part in missing:
                self._planned[part] = len(self._planned) + 1
            return self._planned[path]
        try:
            category_id = await self._categories.ensure(path, self._staff)
        except Problem as problem:
            if problem.code != "too_many_categories":
                raise
            return 0
        await self.refresh()
        return category_id
