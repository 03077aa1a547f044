"""Resumes the order service's recurring work after a clock that was ahead has been corrected (`is_misdated`).

Only the recurring jobs are rescheduled. Expiries, erasures and other delayed jobs keep their times, because running one
early cannot be undone.
"""

from __future__ import annotations

import asyncio
from typing import Final

import structlog
from msgspec.structs import replace

import kvstore
from services.contracts.shop import AlertKind
from services.orders.emails.owner import BURST_SIZE, DIGEST_INTERVAL_MS, decode_unsent
from services.orders.payments.lost_webhooks import CHANGES_JOB, POLL_INTERVAL_MS, POLLING_MARKERS, rewound_cursor
from services.orders.payments.reconciliation_rounds import RECONCILE_JOB, ROUND_INTERVAL_MS, ROUNDS
from services.orders.records.damage import decode_intact
from services.orders.records.settings import STORE_ALARMS, UNSENT_KEY, alert_key, decode_alert
from services.shared.store.clocks import END_OF_TIME_MS, is_misdated, latest_plausible_ms, wait_for_correct_clock
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service, use_reserve
from services.shared.store.records import encode
from services.shared.work import jobs

# Not more often, because a check scans parts of the queue, and because each reset lets a machine whose clock is still
# ahead email the owner again.
_CHECK_INTERVAL_S: Final = 300.0

log = structlog.get_logger("services.orders")


async def watch_schedules(store: kvstore.Client) -> None:
    while True:
        await asyncio.sleep(_CHECK_INTERVAL_S)
        await wait_for_correct_clock(store)  # to a machine whose clock is behind, everything looks misdated
        try:
            await reset_misdated_schedules(store)
        except kvstore.KvError as error:
            log.warning("failed to check the schedules", code=error.code)


async def reset_misdated_schedules(store: kvstore.Client) -> None:
    """Reset the alerts, the owner's digest and the recurring jobs if they are misdated. Raises `KvError`."""
    await _redate_alerts(store)  # first, because a reset digest would keep repeating an alert from the future
    await _reset_digest(store)
    for state in ROUNDS:
        await _restart_job(store, RECONCILE_JOB, state, ROUND_INTERVAL_MS)
    async for marker in store.scan(prefix=POLLING_MARKERS, keys_only=True):
        await _restart_job(store, CHANGES_JOB, marker.key.removeprefix(POLLING_MARKERS).decode(), POLL_INTERVAL_MS)


async def _redate_alerts(store: kvstore.Client) -> None:
    records = [record for record in await store.get_many(map(alert_key, AlertKind)) if record is not None]
    records += (await store.range(prefix=STORE_ALARMS)).records
    for record in records:
        for alert in await decode_intact(store, [record], decode_alert):
            if is_misdated(alert.raised_ms, now_ms()):
                await _reset(store, record, kvstore.Put(record.key, encode(replace(alert, raised_ms=now_ms()))))


async def _reset_digest(store: kvstore.Client) -> None:
    record = await store.get(UNSENT_KEY)
    if record is None:
        return
    now = now_ms()
    for digest in await decode_intact(store, [record], decode_unsent):
        is_suspended = is_misdated(digest.rested_ms, now, BURST_SIZE * DIGEST_INTERVAL_MS)
        told_ms = {name: at_ms for name, at_ms in digest.told_ms.items() if not is_misdated(at_ms, now)}
        if is_suspended or told_ms != digest.told_ms:
            await _reset(
                store, record, kvstore.Put(UNSENT_KEY, encode(replace(digest, rested_ms=now, told_ms=told_ms)))
            )


async def _restart_job(store: kvstore.Client, kind: str, subject: str, interval_ms: int) -> None:
    """Make a misdated recurring job due now. A reconciliation continues its round, and a feed is replayed."""
    queue = jobs.queue_of(Service.ORDERS)
    if await queue.find_keys(store, kind, subject, latest_plausible_ms(now_ms(), interval_ms)):
        return  # the usual case, which avoids scanning years of delayed jobs
    for record in await store.get_many(await queue.find_keys(store, kind, subject, END_OF_TIME_MS)):
        job = record and queue.read(record)
        if record and job and is_misdated(job.due_ms, now_ms(), interval_ms):
            restarted = queue.put(kind, subject, rewound_cursor() if kind == CHANGES_JOB else job.arguments)
            await _reset(store, record, kvstore.Delete(record.key), restarted)


async def _reset(store: kvstore.Client, record: kvstore.Record, *writes: kvstore.Operation) -> None:
    """Apply `writes` unless `record` has changed, in which case the next check examines it again."""
    unchanged = kvstore.unchanged(record.key, record.mod_revision)
    if (await store.txn([unchanged], [*writes, use_reserve(Service.ORDERS)])).succeeded:
        log.warning("reset a time that was stored while a clock was ahead", record=record.key.decode())
