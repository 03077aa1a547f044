"""Detects a restore from backup and prevents the shop from repeating work whose records were lost.

Parcels may have been shipped and payments received since the backup, and the shop cannot know which. From the time it
detects a restore until an admin confirms it:

- no order is shipped, even if paid later, although an admin may record a parcel that has already left;
- restored orders neither expire nor prompt for payment, since they may have been paid;
- customers cannot cancel restored orders or change their address, since they may have received the goods;
- emails about restored orders are delayed, since an erasure or address correction may not have been replayed yet.

Three effects outlast the confirmation: workers list the lost payments (`payments/unknown_payments.py`), open orders get
`is_handover_unknown`, and guest links and their key are replaced in case they had been revoked (`contacts.py`).

The record `orders/restore` is created on first start. If it originates from a backup, the store was restored. Every
reader checks this, so nothing can ship before detection. A restore of only the user service is reported by an event
(`user_events.py`). It also suspends shipping, because customer blocks may have been lost.

A rollback of the store (`rollbacks.py`) counts as a restore. While the shop cannot rule one out, the four restrictions
above apply and no document is numbered, but nothing outlasts them.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import secrets
import time
from typing import Final

import msgspec
import structlog
from msgspec import Struct
from msgspec.structs import replace

import kvstore
from services.contracts.invoices import series_base
from services.contracts.shop import AlertKind
from services.orders.records.alerts import put_store_alarm, raise_alert
from services.orders.records.damage import decode_intact
from services.orders.records.invoices import COUNTER_KEY, Counter, decode_counter
from services.orders.records.public_events import EVENT_LOG
from services.orders.records.rollbacks import (
    READ_UNCHECKED_STARTS,
    ROLLBACK_KEY,
    UNCHECKED_STARTS,
    FoundRollback,
    awaited_starts,
    decode_rollback,
)
from services.shared.store.alarms import REPEAT_INTERVAL_S, ROLLBACK_UNCHECKED, has_new_rollback
from services.shared.store.ids import first_id, now_ms
from services.shared.store.owners import Service, use_reserve
from services.shared.store.personal_data import shop_keys_key
from services.shared.store.records import encode, record_of, revision_of
from services.shared.work import jobs

RESTORE_KEY: Final = b"orders/restore"
LIST_PAYMENTS_JOB: Final = "list-payments"
RESTORE_RETRY_DELAY_MS: Final = 300_000  # for jobs awaiting confirmation; a longer delay would postpone expiry
_CHECK_INTERVAL_S: Final = 10.0  # affects only the alert, and a rollback that the follower notices while the shop runs
_CHECKS_PER_REWRITE: Final = 8640  # daily, because an untouched record appears restored after 10^10 store writes
_READS: Final = (
    kvstore.Range(RESTORE_KEY),
    kvstore.Range(shop_keys_key(Service.ORDERS), keys_only=True),
    READ_UNCHECKED_STARTS,
    kvstore.Range(ROLLBACK_KEY),
)

log = structlog.get_logger("services.orders")


class LostInterval(Struct, frozen=True):
    """The period lost in a restore: from the backup's last write (0 if unknown) until the restore was detected."""

    from_ms: int
    until_ms: int

    def merge(self, earlier: LostInterval | None) -> LostInterval:
        return self if earlier is None else LostInterval(min(self.from_ms, earlier.from_ms), self.until_ms)


class Restore(Struct, frozen=True, omit_defaults=True, tag_field="v", tag=1):
    """The shop's restore status.

    - `orders`, `accounts`: the period that each service lost. Confirmation clears both.
    - `orders_ms`: when a restore of the order store was last detected, or 0.
    - `are_payments_listed`: all provider payments have since been compared with the orders.
    - `link_key`, `link_key_ms`: the replaceable part of the key that signs guest links, and when it was last replaced.
      It is empty until the first replacement.
    - `rollback_ms`: when a review was last opened for a rollback, or 0. Its lost period may have ended long before.
    - `unchecked_ms`: the last start at which a rollback has not been ruled out, or 0. It mirrors `UncheckedStart`.
    """

    orders: LostInterval | None = None
    accounts: LostInterval | None = None
    orders_ms: int = 0
    are_payments_listed: bool = False
    confirmed_ms: int = 0
    link_key: str = ""
    link_key_ms: int = 0
    rollback_ms: int = 0
    unchecked_ms: int = 0

    @property
    def is_open(self) -> bool:
        """Whether shipping is paused, until an admin confirms a restore or a rollback is ruled out."""
        return self.needs_review or bool(self.unchecked_ms)

    @property
    def needs_review(self) -> bool:
        """Whether an admin still has to confirm a restore."""
        return self.orders is not None or self.accounts is not None

    @property
    def detected_ms(self) -> int:
        """When the latest unconfirmed restore was detected, or 0."""
        return max((period.until_ms for period in (self.orders, self.accounts) if period is not None), default=0)

    def has_restored(self, order_id: int) -> bool:
        """Return whether an order comes from a backup."""
        return order_id < first_id(self.orders_ms)

    def is_in_doubt(self, order_id: int) -> bool:
        """Return whether an order may have been paid in the lost period, and no admin has checked that yet."""
        return (self.orders is not None and self.has_restored(order_id)) or order_id < first_id(self.unchecked_ms)

    def with_new_link_key(self, at_ms: int) -> Restore:
        return replace(self, link_key=secrets.token_hex(16), link_key_ms=max(at_ms, self.link_key_ms + 1))


decode_restore: Final = msgspec.json.Decoder(Restore).decode


def restore_from_record(record: kvstore.Record | None) -> Restore:
    return Restore() if record is None else decode_restore(record.value)


async def read_restore(store: kvstore.Client) -> Restore:
    """Return the restore status, first recording any newly detected restore. Raises `KvError`."""
    return (await read_stored_restore(store))[0]


async def read_seen_restore(store: kvstore.Client) -> Restore:
    """Like `read_restore`, but without the leader. The result is at least as recent as anything the client has seen."""
    result = await store.range(RESTORE_KEY, level="local")
    record = record_of(result)
    return await read_restore(store) if result.is_from_backup(record) else restore_from_record(record)


async def read_stored_restore(store: kvstore.Client) -> tuple[Restore, kvstore.Compare]:
    """Return the result of `read_restore` and a comparison that fails if the record changes."""
    while True:  # repeats only after a write by this or another process
        result, keys, starts, rollback = (await store.txn(success=_READS)).ranges
        record = record_of(result)
        restore, unchanged = restore_from_record(record), kvstore.unchanged(RESTORE_KEY, revision_of(record))
        restore = replace(restore, unchecked_ms=max((start.started_ms for start in awaited_starts(starts)), default=0))
        # Version 1.0.0 had no restore record, but rewrote its encryption keys after each restore.
        marker = record or record_of(keys)
        compare = [unchanged]
        writes: list[kvstore.Operation] = [use_reserve(Service.ORDERS)]
        if marker is not None and result.is_from_backup(marker):
            lost = LostInterval(await EVENT_LOG.last_before_restore(store, marker), now_ms())
            for start in awaited_starts(starts):  # the restored cluster can no longer be compared with those backups
                lost = lost.merge(LostInterval(start.backed_up_ms, start.started_ms))
            restore, list_payments = _open_review(restore, lost)
            writes += [list_payments, kvstore.Delete(UNCHECKED_STARTS, end=kvstore.prefix_end(UNCHECKED_STARTS))]
        elif rollback.records:
            (found,) = await decode_intact(store, rollback.records, decode_rollback) or [FoundRollback(0, now_ms())]
            lost = LostInterval(found.from_ms, max(found.until_ms, restore.orders_ms + 1))
            restore, list_payments = _open_review(replace(restore, rollback_ms=now_ms()), lost)
            counter_unchanged, start_series = await _prepare_new_series(store)
            compare += [kvstore.unchanged(ROLLBACK_KEY, rollback.records[0].mod_revision), counter_unchanged]
            writes += [list_payments, start_series, kvstore.Delete(ROLLBACK_KEY)]
        if restore.orders is not None and not restore.link_key:
            restore = restore.with_new_link_key(now_ms())
        if record is not None and restore == restore_from_record(record):
            return restore, unchanged
        await store.txn(compare, [kvstore.Put(RESTORE_KEY, encode(restore)), *writes])


def _open_review(restore: Restore, lost: LostInterval) -> tuple[Restore, kvstore.Put]:
    """Return the status after the order store has lost a period, and the job that lists the lost payments."""
    lost = lost.merge(restore.orders)
    restore = replace(restore, orders=lost, orders_ms=lost.until_ms, are_payments_listed=False)
    restore = replace(restore, link_key="", link_key_ms=0)  # it may have been stolen and replaced since
    job = jobs.put(Service.ORDERS, LIST_PAYMENTS_JOB, str(lost.until_ms), traceparent="", from_ms=lost.from_ms)
    return restore, job


async def _prepare_new_series(store: kvstore.Client) -> tuple[kvstore.Compare, kvstore.Put]:
    """Return the write that starts a new series of document numbers, and its condition. Raises `KvError`.

    A restored counter needs none, because its revision shows that it comes from a backup.
    """
    record = await store.get(COUNTER_KEY)
    unchanged = kvstore.unchanged(COUNTER_KEY, revision_of(record))
    (counter,) = await decode_intact(store, [record], decode_counter) or [Counter()]
    return unchanged, kvstore.Put(COUNTER_KEY, encode(replace(counter, number=series_base(now_ms(), counter.number))))


async def notice_rollback(store: kvstore.Client) -> tuple[Restore, kvstore.Compare]:
    """Like `read_stored_restore`, but first open a review if the backup has reported a rollback to the store."""
    restore, unchanged = await read_stored_restore(store)
    if not await has_new_rollback(store, max(restore.orders_ms, restore.rollback_ms)):
        return restore, unchanged
    compare = [unchanged, kvstore.absent(ROLLBACK_KEY)]  # the backup process knows the period better
    await store.txn(compare, [FoundRollback(0, now_ms()).put(), use_reserve(Service.ORDERS)])
    return await read_stored_restore(store)


async def watch_for_restores(store: kvstore.Client) -> None:
    """Alert the owner whenever shipping is paused for a restore or a possible rollback. Runs until cancelled."""
    remind_at_s = -math.inf
    for iteration in itertools.count(1):
        try:
            restore, unchanged = await notice_rollback(store)
            if restore.needs_review:
                await raise_alert(store, AlertKind.RESTORED)
            if restore.unchecked_ms and time.monotonic() >= remind_at_s:
                await store.txn(success=[put_store_alarm(ROLLBACK_UNCHECKED), use_reserve(Service.ORDERS)])
                remind_at_s = time.monotonic() + REPEAT_INTERVAL_S
            if iteration % _CHECKS_PER_REWRITE == 0:
                await store.txn([unchanged], [kvstore.Put(RESTORE_KEY, encode(restore))])
        except kvstore.KvError as error:
            log.warning("failed to check for a restore", code=error.code)
        await asyncio.sleep(_CHECK_INTERVAL_S)
