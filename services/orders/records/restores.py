"""Detects a restore from backup, and keeps the shop from repeating work that the restore has lost.

After a restore, the orders look as they did at the backup, but parcels have left and money has come since. The shop
cannot know which. So from the moment when it notices the restore until an admin confirms it:

- no order is shipped, also none that is paid later. An admin may record a parcel that has left already;
- the orders of the backup do not expire, and their customers are not asked to pay. They may have paid;
- customers cannot cancel the orders of the backup. They may have got the goods;
- emails about these orders wait, because the erasure or correction of an address may not be replayed yet.

Three things are not undone by the confirmation. Workers list the payments that the shop has lost
(`payments/unknown_payments.py`), open orders get `is_handover_unknown`, and the links of guests are replaced,
because one may have been revoked (`contacts.py`).

The record `orders/restore` exists from the first start on. If it comes from a backup, the store was restored. Each
reader checks that itself, so nothing is shipped before the shop has noticed. If only the user service was restored, its
event reports that (`user_events.py`). Then blocks may be lost, so shipping stops as well.
"""

from __future__ import annotations

import asyncio
import itertools
from typing import Final

import msgspec
import structlog
from msgspec import Struct
from msgspec.structs import replace

import kvstore
from services.contracts.shop import Alarm
from services.orders.records.alerts import raise_alert
from services.orders.records.public_events import EVENT_LOG
from services.shared.store.ids import first_id, now_ms
from services.shared.store.owners import Service, use_reserve
from services.shared.store.personal_data import shop_keys_key
from services.shared.store.records import encode, record_of, revision_of
from services.shared.work import jobs

RESTORE_KEY: Final = b"orders/restore"
LIST_PAYMENTS_JOB: Final = "list-payments"
PAUSE_MS: Final = 300_000  # of a job that waits for the confirmation. A longer one would delay the expiry after it
_LOOK_EVERY_S: Final = 10.0  # only the alert waits for this
_LOOKS_PER_WRITE: Final = 8640  # a day. A record that is never written looks restored after 10^10 changes of the store
_READS: Final = (kvstore.Range(RESTORE_KEY), kvstore.Range(shop_keys_key(Service.ORDERS), keys_only=True))

log = structlog.get_logger("services.orders")


class Lost(Struct, frozen=True):
    """The period whose changes a restore has lost, in milliseconds: from the last change in its backup, or 0 if that is
    not known, until it noticed the restore."""

    from_ms: int
    until_ms: int

    def after(self, earlier: Lost | None) -> Lost:
        """Return this time together with an earlier one that nobody has confirmed."""
        return self if earlier is None else Lost(min(self.from_ms, earlier.from_ms), self.until_ms)


class Restore(Struct, frozen=True, omit_defaults=True, tag_field="v", tag=1):
    """The state of the shop's restores.

    - `orders`, `accounts`: the time that each service has lost. The confirmation clears both.
    - `orders_ms`: when the shop last noticed a restore of its orders, or 0.
    - `are_payments_listed`: all payments at the providers were compared with the orders since then.
    """

    orders: Lost | None = None
    accounts: Lost | None = None
    orders_ms: int = 0
    are_payments_listed: bool = False
    confirmed_ms: int = 0

    @property
    def is_open(self) -> bool:
        """Whether an admin still has to confirm a restore."""
        return self.orders is not None or self.accounts is not None

    @property
    def noticed_ms(self) -> int:
        """When the newest open restore was noticed, or 0."""
        return max((one.until_ms for one in (self.orders, self.accounts) if one is not None), default=0)

    def has_restored(self, order_id: int) -> bool:
        """Return whether an order comes from a backup."""
        return order_id < first_id(self.orders_ms)

    def doubts(self, order_id: int) -> bool:
        """Return whether an order may have been paid in the lost period, and no admin has checked that yet."""
        return self.orders is not None and self.has_restored(order_id)


decode_restore: Final = msgspec.json.Decoder(Restore).decode


def restore_in(record: kvstore.Record | None) -> Restore:
    """Return the content of `RESTORE_KEY`, which may be missing."""
    return Restore() if record is None else decode_restore(record.value)


async def read_restore(store: kvstore.Client) -> Restore:
    """Return the newest restore. If nobody has noticed it yet, record it first. Raises `KvError`."""
    return (await read_stored_restore(store))[0]


async def read_stored_restore(store: kvstore.Client) -> tuple[Restore, kvstore.Compare]:
    """Do what `read_restore` does, and also return a comparison that holds while the record is unchanged."""
    while True:  # it repeats only after a write, by this process or by another one
        found, keys = (await store.txn(success=_READS)).ranges
        record = record_of(found)
        restore, unchanged = restore_in(record), kvstore.unchanged(RESTORE_KEY, revision_of(record))
        # 1.0.0 has no such record, but it wrote its keys again after each restore.
        witness = record or record_of(keys)
        writes: list[kvstore.Operation] = [use_reserve(Service.ORDERS)]
        if witness is not None and found.is_from_backup(witness):
            lost = Lost(await EVENT_LOG.last_before_restore(store, witness), now_ms()).after(restore.orders)
            restore = replace(restore, orders=lost, orders_ms=lost.until_ms, are_payments_listed=False)
            subject = str(lost.until_ms)
            writes.append(jobs.put(Service.ORDERS, LIST_PAYMENTS_JOB, subject, traceparent="", from_ms=lost.from_ms))
        elif record is not None:
            return restore, unchanged
        await store.txn([unchanged], [kvstore.Put(RESTORE_KEY, encode(restore)), *writes])


async def watch_for_restores(store: kvstore.Client) -> None:
    """Raise the alert while a restore waits for an admin, until the task is cancelled."""
    for number in itertools.count(1):
        try:
            restore, unchanged = await read_stored_restore(store)
            if restore.is_open:
                await raise_alert(store, Alarm.RESTORED)
            if number % _LOOKS_PER_WRITE == 0:
                await store.txn([unchanged], [kvstore.Put(RESTORE_KEY, encode(restore))])
        except kvstore.KvError as error:
            log.warning("cannot look for a restore now", code=error.code)
        await asyncio.sleep(_LOOK_EVERY_S)
