"""The category tree. Products refer to categories by id, so renaming or moving a category rewrites no products.

Nor does deleting one: its `CategoryHistory` names its parent, to which readers resolve the deleted id. The history also
keeps a category's former paths, so that old links can be redirected.

Each process caches the whole tree. Every change compares and rewrites `VERSION_KEY`, so one small read validates the
cache, and concurrent changes cannot create cycles or duplicate names. If the only changes are new categories, a
process reads just those.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from copy import copy
from typing import Final

import kvstore
from kvstore.unstable import max_staleness
from services.contracts.catalogue.products import CATEGORIES_MAX, DEPTH_MAX, CategoryBody, CategoryRedirect
from services.orders.records.products import (
    CATEGORIES,
    CATEGORY_HISTORIES,
    Category,
    CategoryHistory,
    category_history_key,
    category_key,
    decode_category,
    decode_category_history,
)
from services.shared.metering import unpaused
from services.shared.problems import Problem, field_problem
from services.shared.store.audit_log import UPDATE_ATTEMPTS_MAX, AuditLog, Change, StaffRequest, diff_fields
from services.shared.store.idempotency import Attempt, IdempotentRequest, Response
from services.shared.store.ids import IdGenerator
from services.shared.store.owners import Service
from services.shared.store.records import encode, record_of, revision_of

VERSION_KEY: Final = b"orders/category-version"
_FORMER_PATHS_MAX: Final = 20  # per category. The oldest are kept, because links from a previous shop use them
# How many of the highest ids are searched for new categories. Ids grow with time, but the processes' clocks may differ.
_NEWEST_READ: Final = 20


class Tree:
    """A snapshot of all categories. `version` is the corresponding revision of `VERSION_KEY`."""

    def __init__(self, by_id: dict[int, Category], histories: dict[int, CategoryHistory], version: int) -> None:
        self.by_id = by_id
        self.histories = histories
        self.version = version
        self._children: defaultdict[int, dict[str, int]] = defaultdict(dict)  # parent id -> name -> id
        for category in by_id.values():
            self._children[category.parent_id][category.name] = category.id
        self._absorbed: defaultdict[int, list[int]] = defaultdict(list)  # id -> the deleted ids that resolve to it
        for deleted_id in histories.keys() - by_id.keys():
            self._absorbed[self.resolve(deleted_id)].append(deleted_id)

    def with_new(self, categories: Iterable[Category], version: int) -> Tree:
        """Return a later snapshot that also has these new categories. It shares the unchanged lists of children."""
        tree = copy(self)
        tree.version = version
        tree.by_id = self.by_id.copy()
        tree._children = self._children.copy()
        for category in categories:
            tree.by_id[category.id] = category
            tree._children[category.parent_id] = tree._children[category.parent_id] | {category.name: category.id}
        return tree

    def resolve(self, category_id: int) -> int:
        """Return the id itself or, for a deleted category, that of its nearest remaining ancestor, or 0."""
        while category_id not in self.by_id:
            if category_id not in self.histories:
                return 0
            category_id = self.histories[category_id].successor_id
        return category_id

    def aliases(self, category_id: int) -> list[int]:
        """Return the ids that put a product directly in this category: its own, and those of deleted subcategories."""
        return [category_id, *self._absorbed.get(category_id, ())]

    def known_paths(self, category_id: int) -> list[tuple[str, ...]]:
        """Return a category's former and current paths, including those that result from changes to its ancestors."""
        paths = list(self.histories[category_id].paths) if category_id in self.histories else []
        if category := self.by_id.get(category_id):
            paths += ((*parent_path, category.name) for parent_path in self.known_paths(category.parent_id) or [()])
        return list(dict.fromkeys(paths))

    def redirects(self) -> Iterator[CategoryRedirect]:
        """Yield each former path that still leads to a category."""
        for former_id in sorted(self.by_id.keys() | self.histories.keys()):
            if current_id := self.resolve(former_id):
                current_path = tuple(category.name for category in self.path(former_id))
                paths = self.known_paths(former_id)
                yield from (CategoryRedirect(former_id, path, current_id) for path in paths if path != current_path)

    def path(self, category_id: int) -> tuple[Category, ...]:
        """Return the categories from the root down to this one, or an empty tuple if it does not exist."""
        category = self.by_id.get(category_id)
        return () if category is None else (*self.path(category.parent_id), category)

    def subtree(self, category_id: int) -> set[int]:
        """Return all ids that put a product in this category or one of its descendants."""
        return {alias for id_ in (category_id, *self.descendants(category_id)) for alias in self.aliases(id_)}

    def descendants(self, parent_id: int = 0) -> Iterator[int]:
        """Yield descendant ids depth-first, with siblings sorted by name."""
        for child in self.children(parent_id):
            yield child
            yield from self.descendants(child)

    def children(self, parent_id: int) -> list[int]:
        """Return the ids of a category's children, sorted by name. Top-level categories have parent 0."""
        children = self._children.get(parent_id, {})
        return [children[name] for name in sorted(children, key=str.casefold)]

    def find(self, names: Sequence[str], parent_id: int = 0) -> int | None:
        for name in names:
            child_id = self._children.get(parent_id, {}).get(name)
            if child_id is None:
                return None
            parent_id = child_id
        return parent_id

    def body(self, category: Category) -> CategoryBody:
        path = (*(ancestor.name for ancestor in self.path(category.parent_id)), category.name)
        return CategoryBody(category.id, category.name, category.parent_id, path)

    def bodies(self, category_ids: Sequence[int]) -> tuple[CategoryBody, ...]:
        current_ids = dict.fromkeys(map(self.resolve, category_ids))
        return tuple(self.body(self.by_id[id_]) for id_ in current_ids if id_)

    def check(self, category: Category) -> None:
        """Validate a new or changed category against the tree.

        Raises `Problem`: `invalid_body`, `category_taken`, `too_many_categories`.
        """
        ancestors = self.path(category.parent_id)
        if category.parent_id and not ancestors:
            raise field_problem("/parent_id", "not_found", "There is no such category")
        if any(ancestor.id == category.id for ancestor in ancestors):
            raise field_problem("/parent_id", "not_combinable", "A category cannot be its own subcategory")
        if self.find([category.name], category.parent_id) not in (None, category.id):
            detail = f"A category named {category.name} already exists under this parent"
            raise field_problem("/name", "category_taken", detail, problem="category_taken")
        if len(ancestors) + self._height(category.id) > DEPTH_MAX:
            raise Problem("too_many_categories", f"Categories may have at most {DEPTH_MAX} levels")
        if category.id not in self.by_id and len(self.by_id) >= CATEGORIES_MAX:
            raise Problem("too_many_categories", f"A shop may have at most {CATEGORIES_MAX} categories: delete some")

    def _height(self, category_id: int) -> int:
        return 1 + max(map(self._height, self._children.get(category_id, {}).values()), default=0)


class Categories:
    """Access to categories. One instance per process. `staff` is None for an operator command."""

    def __init__(self, store: kvstore.Client) -> None:
        self._store = store
        self._audit = AuditLog(store, Service.ORDERS)
        self._tree = Tree({}, {}, 0)
        self._ids = IdGenerator()
        self._reload_lock = asyncio.Lock()  # only one request reloads a stale tree
        self._write_lock = asyncio.Lock()  # avoids conflicts within this process

    async def tree(self) -> Tree:
        return (await self.tree_and_records(()))[0]

    async def tree_and_records(self, keys: Iterable[bytes]) -> tuple[Tree, list[kvstore.Record | None]]:
        """Return the current tree and the records at `keys`, which are read together with the tree's version."""
        cached_version = self._tree.version
        marker, *records = await self._store.get_many([VERSION_KEY, *keys])
        version = revision_of(marker)
        async with unpaused(), self._reload_lock:
            if version > self._tree.version or version < cached_version:  # the version drops after a restore
                with max_staleness(0):  # writes trust the cache, so a diverged replica must not fill it
                    self._tree = await self._extend(self._tree, version) or await self._load(version)
        return self._tree, records

    async def _extend(self, tree: Tree, version: int) -> Tree | None:
        """Return `tree` with the categories created since, or None if anything else may have changed.

        Each change affects one category and writes `VERSION_KEY` once. If the key has had as many writes as there are
        new categories, nothing was renamed, moved or deleted.
        """
        if not 0 < tree.version < version:
            return None
        reads = [
            kvstore.Range(VERSION_KEY, revision=tree.version),
            kvstore.Range(VERSION_KEY),
            kvstore.Range(CATEGORIES, kvstore.prefix_end(CATEGORIES), limit=_NEWEST_READ, reverse=True),
        ]
        try:
            old_result, current_result, newest = (await self._store.txn(success=reads)).ranges
        except kvstore.RevisionCompacted:
            return None
        old_marker, marker = record_of(old_result), record_of(current_result)
        if old_marker is None or marker is None or old_marker.mod_revision != tree.version:  # the store was restored
            return None
        created = [decode_category(record.value) for record in newest.records if record.create_revision > tree.version]
        is_complete = len(created) == marker.version - old_marker.version
        return tree.with_new(created, marker.mod_revision) if is_complete else None

    async def _load(self, version: int) -> Tree:
        scan = self._store.scan(prefix=CATEGORIES, page_records=500)
        categories = [decode_category(record.value) async for record in scan]
        scan = self._store.scan(prefix=CATEGORY_HISTORIES, page_records=500)
        histories = [decode_category_history(record.value) async for record in scan]
        by_id = {category.id: category for category in categories}
        return Tree(by_id, {history.id: history for history in histories}, version)

    async def ensure(self, names: Sequence[str], staff: StaffRequest | None) -> int:
        """Return the id of the category at this path, creating it and any missing ancestors.

        Raises `Problem`: `too_many_categories`, `contended`, `invalid_token`.
        """
        if len(names) > DEPTH_MAX:
            raise Problem("too_many_categories", f"Categories may have at most {DEPTH_MAX} levels")
        async with self._write_lock:
            for _ in range(UPDATE_ATTEMPTS_MAX + len(names)):
                tree = await self.tree()
                parent_id = 0
                for name in names:
                    child_id = tree.find([name], parent_id)
                    if child_id is None:
                        category = Category(self._ids.next(), name, parent_id)
                        await self._write(tree, category.id, category, staff)
                        break
                    parent_id = child_id
                else:
                    return parent_id
        raise _conflict_error()

    async def create(self, command: IdempotentRequest, name: str, parent_id: int) -> Response:
        """Create a category. Raises the same problems as `Tree.check`."""

        async def prepare(_: Sequence[kvstore.RangeResult]) -> Attempt:
            tree = await self.tree()
            category = Category(self._ids.next(), name, parent_id)
            compare, operations, change = _build_transaction(tree, category.id, category)
            return Attempt(Response(201, encode(tree.body(category))), compare, operations, change=change)

        return await command.run(self._store, prepare)

    async def read(self, category_id: int) -> tuple[Tree, int]:
        """Return the tree and the revision of a category in it. Raises `Problem` `not_found`."""
        tree, [record] = await self.tree_and_records([category_key(category_id)])
        if record is None or category_id not in tree.by_id:
            raise Problem("not_found", "There is no such category")
        is_current = decode_category(record.value) == tree.by_id[category_id]  # the tree may have been read later
        return tree, record.mod_revision if is_current else tree.version

    async def change(
        self,
        category_id: int,
        category: Category | None,
        staff: StaffRequest,
        check_revision: Callable[[int], None] | None = None,
    ) -> Tree:
        """Replace a category, or delete it if `category` is None. Return the previous tree.

        `check_revision` receives the category's revision, and raises to reject the change.

        Raises `Problem`: `not_found`, `category_not_empty`, `contended`, `invalid_token`, and those of `Tree.check`.
        """
        async with self._write_lock:
            for _ in range(UPDATE_ATTEMPTS_MAX):
                tree, revision = await self.read(category_id)
                if check_revision is not None:
                    check_revision(revision)
                if category is None and any(tree.descendants(category_id)):
                    raise Problem("category_not_empty", "Move or delete its subcategories first")
                if await self._write(tree, category_id, category, staff):
                    return tree
        raise _conflict_error()

    async def _write(self, tree: Tree, category_id: int, category: Category | None, staff: StaffRequest | None) -> bool:
        """Write or delete a category. Return False if `tree` is out of date."""
        compare, operations, change = _build_transaction(tree, category_id, category)
        result = await self._audit.commit(staff, change, compare, operations)
        is_created = result.succeeded and category_id not in tree.by_id
        if category and is_created and result.revision > self._tree.version:  # saves a read per category in an import
            self._tree = tree.with_new([category], result.revision)
        return result.succeeded


def _build_transaction(
    tree: Tree, category_id: int, category: Category | None
) -> tuple[list[kvstore.Compare], list[kvstore.Operation], Change]:
    key = category_key(category_id)
    if category is not None:
        tree.check(category)
    compare = [kvstore.unchanged(VERSION_KEY, tree.version)]
    write = kvstore.Delete(key) if category is None else kvstore.Put(key, encode(category))
    operations: list[kvstore.Operation] = [write, kvstore.Put(VERSION_KEY, b"")]
    old = tree.by_id.get(category_id)
    if old is not None and old != category:
        paths = tuple(tree.known_paths(category_id)[:_FORMER_PATHS_MAX])
        history = CategoryHistory(category_id, paths, successor_id=old.parent_id if category is None else 0)
        operations.append(kvstore.Put(category_history_key(category_id), encode(history)))
    before, after = diff_fields(old, category, ("name", "parent_id"))
    change = Change(target=f"categories/{category_id}", before=before, after=after)
    return compare, operations, change


def _conflict_error() -> Problem:
    return Problem("contended", "The categories were modified concurrently: try again")
