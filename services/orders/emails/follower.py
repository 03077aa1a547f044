"""Follows the event log and turns its notifications (`rules/notifications.py`) into jobs for `sending.py`.

A sale does not enqueue its own email. Instead, each step reads the new log records and, in one transaction, enqueues
their emails in batches, collects the owner's notifications (`owner.py`) and advances the cursor by compare-and-set.
Every email therefore lands in exactly one batch, however many processes follow the log or crash.

The cursor never waits for the mail server. Old events are deleted only after `catch_up`, even if no mail server is
configured, so no email is lost before it is enqueued.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from typing import Final

import structlog

import kvstore
from kvstore import unstable
from services.contracts.shop import OwnerMailKind
from services.orders.emails.owner import PendingDigest, collect, decode_unsent, flush_digest
from services.orders.records.damage import decode_intact, report_damage
from services.orders.records.public_events import EVENT_LOG, DueEmail, parse_notifications
from services.orders.records.settings import OWNER_KEY, UNSENT_KEY, StoredOwner
from services.shared.store.owners import Service, use_reserve
from services.shared.store.personal_data import personal_data
from services.shared.store.records import encode, revision_of
from services.shared.store.sealing import DECODE_ERRORS
from services.shared.work import jobs

BATCH_SIZE: Final = 16  # emails per job; larger batches save little, and a crash resends the whole batch
POLL_INTERVAL_S: Final = 2.0  # alerts have no event, so they are polled
# After each step, the follower sleeps this long per email found, up to the maximum. Under load, more emails then
# accumulate between steps, so that batches fill up.
_DELAY_PER_EMAIL_S: Final = 0.1
_DELAY_MAX_S: Final = 1.0
# Takes a few milliseconds of CPU time. A read returns at most 1 MiB, so its emails fit in one transaction.
_RECORDS_PER_STEP: Final = 1000

log = structlog.get_logger("services.orders")


class NotificationFollower:
    """Follows the event log. One instance per process. Owner notifications are collected only if there is a mailer."""

    def __init__(self, store: kvstore.Client, *, has_mailer: bool) -> None:
        self._store = store
        self._has_mailer = has_mailer
        self._last_digest_at = float("-inf")
        self._delay_s = _DELAY_PER_EMAIL_S

    async def run(self) -> None:
        while True:
            try:
                page = await self._step()
                if not page.records:
                    await self._wait_for_event(page.revision)
                elif not page.more:
                    await asyncio.sleep(self._delay_s)
            except kvstore.KvError as error:
                log.warning("store unavailable, cannot enqueue emails", code=error.code)
                await asyncio.sleep(POLL_INTERVAL_S)
            except Exception as error:  # keep running, because nothing would notice if this task died
                log.error("failed to enqueue emails", exc_info=error)
                await asyncio.sleep(POLL_INTERVAL_S)

    async def catch_up(self) -> None:
        """Process the log to its end. Raises `KvError`.

        If another process wins the last step, the newest events may be left to it.
        """
        while (await self._step()).more:
            pass

    async def _wait_for_event(self, revision: int) -> None:
        with contextlib.suppress(TimeoutError):
            async with (
                asyncio.timeout(POLL_INTERVAL_S),
                self._store.watch(prefix=EVENT_LOG.prefix, from_revision=revision + 1) as changes,
            ):
                await anext(changes)

    async def _step(self) -> kvstore.RangeResult:
        """Process and return the next page of the log. Nothing is written if another process gets there first."""
        store = self._store
        owner, stored = await store.get_many((OWNER_KEY, UNSENT_KEY))
        unsent = await self._decode_state(stored)
        page = await self._records_after(unsent.after.encode())
        kinds = await self._subscribed_kinds(owner)
        emails: list[DueEmail] = []
        for record in page.records:
            unsent.after, notifications = record.key.decode(), parse_notifications(record)
            if notifications is None:
                await report_damage(store, record.key)
                continue
            emails += notifications.emails
            if owner is not None and record.mod_revision >= owner.create_revision:  # ignore events from before setup
                collect(unsent, kinds, notifications.for_shop)
        self._delay_s = min(_DELAY_PER_EMAIL_S * max(1, len(emails)), _DELAY_MAX_S)
        position = unsent.after.rpartition("/")[2]
        writes: list[kvstore.Operation] = [
            jobs.put(Service.ORDERS, jobs.EMAIL_BATCH_JOB, f"{position}-{i}", emails=emails[i : i + BATCH_SIZE])
            for i in range(0, len(emails), BATCH_SIZE)
        ]
        is_digest_due = bool(kinds) and not page.more and time.monotonic() >= self._last_digest_at + POLL_INTERVAL_S
        if is_digest_due:
            writes += await flush_digest(store, unsent, kinds)
        if (value := encode(unsent)) != (stored.value if stored else encode(PendingDigest())):
            # Use the store's reserve, because a full store cannot delete old events until the cursor advances.
            writes += [kvstore.Put(UNSENT_KEY, value), use_reserve(Service.ORDERS)]
            is_digest_due &= (await store.txn([kvstore.unchanged(UNSENT_KEY, revision_of(stored))], writes)).succeeded
        if is_digest_due:
            self._last_digest_at = time.monotonic()
        return page

    async def _decode_state(self, stored: kvstore.Record | None) -> PendingDigest:
        """Return the cursor and the owner's pending notifications.

        If the record is damaged, resume from the revision at which it was written. Restarting from the beginning of the
        log would resend weeks of emails.
        """
        if stored is None:
            return PendingDigest()
        decoded = await decode_intact(self._store, [stored], decode_unsent)
        return (
            decoded[0]
            if decoded
            else PendingDigest(unstable.append_key(EVENT_LOG.prefix, stored.mod_revision).decode())
        )

    async def _records_after(self, key: bytes) -> kvstore.RangeResult:
        while True:  # retry after quarantining a stray record
            start = max(EVENT_LOG.prefix, kvstore.key_after(key))
            page = await self._store.range(start, EVENT_LOG.end, limit=_RECORDS_PER_STEP)
            if not await EVENT_LOG.quarantine_stray(self._store, page.records):
                return page

    async def _subscribed_kinds(self, owner: kvstore.Record | None) -> tuple[OwnerMailKind, ...]:
        if owner is None or not self._has_mailer:
            return ()
        try:
            return (await personal_data(self._store, Service.ORDERS).decode(StoredOwner, owner.value)).kinds
        except DECODE_ERRORS:  # must not block customer emails
            await report_damage(self._store, owner.key)
            return ()
