"""The newest transactions of the store, as far as the access key may read their records.

There is one watch for each prefix that may be read. Their events of one revision are one transaction.

A busy store has thousands of transactions in a second, and people see only twelve. So the watches run in *rounds*. A
round begins shortly before the newest revision, and ends after `_ROUND_EVENTS` new events. At most two rounds begin in
a second. The transactions between two rounds are skipped, and the nodes do not send them.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from typing import Final, NamedTuple

import structlog
from msgspec import Struct

import kvstore
from services.pages.cluster.printable import printable_key
from services.pages.cluster.readable import readable
from services.shared.web.app import READY_KEY

ENTRIES: Final = 12  # as many as fit beside the plots
CHANGES: Final = 4  # of one transaction: an order has its record, an index entry and two numbers of the stock
_KEY_BYTES_MAX: Final = 120  # a line of the page. A key may have 4 KiB
_LOOKED_BACK: Final = 100  # revisions: enough to find twelve, even if the key may not read most of them
_ROUND_EVENTS: Final = 500  # they take this process a few milliseconds
_ROUND_MIN_S: Final = 0.5  # the page does not change more often
_RIGHTS_AGE_S: Final = 30.0  # after this time, the list follows a change of the access key

log = structlog.get_logger("services")


class Entry(Struct, frozen=True):
    """A transaction.

    - `at_s`: when this process heard of it, in seconds since 1970. The store keeps no time. So this is 0 if the
      transaction happened before somebody looked.
    - `changes`: pairs of "put" or "delete" and a printable key. `more` is the number of further changes.
    """

    revision: int
    at_s: float
    changes: list[tuple[str, str]]
    more: int


class _Part(NamedTuple):
    """The changes of a transaction under one prefix: the first ones, and the number of all."""

    changes: list[tuple[str, bytes]]
    total: int


class Entries:
    """Keeps the newest transactions while `follow` runs."""

    def __init__(self, store: kvstore.Client) -> None:
        self._store = store
        self._heard: dict[int, tuple[float, dict[bytes, _Part]]] = {}  # by revision: its time, and its parts
        self._prefixes: list[bytes] = []
        self._first_revision: int | None = None  # of the store, when the first round began
        self._new_events = 0  # in this round

    def newest(self) -> list[Entry]:
        """Return the newest transactions, the newest first."""
        entries = []
        for revision, (at_s, parts) in sorted(self._heard.items(), reverse=True):
            changes = [change for _, part in sorted(parts.items()) for change in part.changes][:CHANGES]
            more = sum(part.total for part in parts.values()) - len(changes)
            entries.append(Entry(revision, at_s, [(verb, _shortened(key)) for verb, key in changes], more))
        return entries

    def forget(self) -> None:
        """Forget all transactions. Call this if another cluster has taken the place of the first one."""
        self._heard.clear()
        self._first_revision = None

    async def follow(self) -> None:
        """Watch the store until cancelled. After an error of the store, begin again."""
        rights_until_s, looked_back, failed_with = 0.0, _LOOKED_BACK, ""
        while True:
            began_s = time.monotonic()
            next_round_s = began_s + _ROUND_MIN_S
            try:
                if began_s >= rights_until_s:
                    await self._learn_rights()
                    rights_until_s = began_s + _RIGHTS_AGE_S
                await self._round(looked_back, rights_until_s - began_s)
                looked_back, failed_with = _LOOKED_BACK, ""
            except* kvstore.KvError as errors:
                error = errors.exceptions[0]
                assert isinstance(error, kvstore.KvError)
                if error.code == "revision_compacted" and looked_back:
                    looked_back //= 2  # the history is shorter, and the store does not say how short
                    next_round_s = began_s
                else:
                    if error.code != failed_with:
                        log.info("cannot watch the store", code=error.code)
                    rights_until_s, failed_with = 0.0, error.code
            await asyncio.sleep(next_round_s - time.monotonic())

    async def _learn_rights(self) -> None:
        prefixes = await readable(self._store)
        if prefixes != self._prefixes:
            self._prefixes = prefixes
            self._heard.clear()  # otherwise a change could be there twice, under two prefixes

    async def _round(self, looked_back: int, longest_s: float) -> None:
        revision = (await self._store.range(READY_KEY)).revision
        if self._first_revision is None:
            self._first_revision = revision
        self._new_events = 0
        enough = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            first = max(1, revision + 1 - looked_back)
            watches = [group.create_task(self._watch(prefix, first, revision, enough)) for prefix in self._prefixes]
            with contextlib.suppress(TimeoutError):  # the round also ends if the store is quiet
                await asyncio.wait_for(enough.wait(), longest_s)
            for watch in watches:
                watch.cancel()

    async def _watch(self, prefix: bytes, first: int, newest: int, enough: asyncio.Event) -> None:
        """Note the changes under a prefix from the revision `first` on. Those after `newest` count for the round."""
        # The node that serves the watch may not have reached `first` yet.
        async with self._store.watch(prefix=prefix, from_revision=first, future=True) as watch:
            async for events in watch.revisions():
                self._note(prefix, events)
                if events[0].revision > newest:
                    self._new_events += len(events)
                if self._new_events >= _ROUND_EVENTS:
                    enough.set()

    def _note(self, prefix: bytes, events: tuple[kvstore.Event, ...]) -> None:
        revision = events[0].revision
        at_s = time.time() if revision > (self._first_revision or 0) else 0.0
        changes = [("delete" if event.deleted else "put", event.key) for event in events[:CHANGES]]
        _, parts = self._heard.setdefault(revision, (at_s, {}))
        parts[prefix] = _Part(changes, len(events))
        if len(self._heard) > ENTRIES:
            del self._heard[min(self._heard)]


def _shortened(key: bytes) -> str:
    return printable_key(key[:_KEY_BYTES_MAX]) + ("…" if len(key) > _KEY_BYTES_MAX else "")
