"""Periodically reconciles the payments of recent orders with the provider's charges (`reconciliation_rules.py`).

This is necessary because webhooks can be lost, and some providers send none for changes made in their dashboard.

There are two recurring jobs. One scans confirmed orders, which are still being fulfilled, and the other scans closed
orders from the last few months. Each run reads one page of orders, enqueues a poll for each payment, and reschedules
itself after a short delay. A new round starts at most once an hour.

This bounds the request rate at the provider: more orders only make a round take longer. Providers with an event feed do
not depend on the length of a round (`lost_webhooks.py`).

The rounds also find parcels that were shipped long ago (`fulfilment/old_parcels.py`).
"""

from __future__ import annotations

from itertools import pairwise
from typing import Final

import kvstore
from kvstore.unstable import JobRun
from services.contracts.states import OrderState
from services.orders.fulfilment.old_parcels import OLD_PARCELS_JOB, may_have_old_parcels
from services.orders.records.damage import decode_intact
from services.orders.records.orders import STATE_INDEX, decode_order, order_key
from services.orders.rules.draft import PAYMENT_JOB, job_subject
from services.shared.store.ids import ID_MAX, first_id, now_ms
from services.shared.store.owners import Service
from services.shared.work import jobs

RECONCILE_JOB: Final = "reconcile"
# The subjects of the two jobs. Unpaid orders need no round, because a payment in progress has its own job.
ROUNDS: Final = (OrderState.CONFIRMED, OrderState.COMPLETED)
# The states that the second job scans in turn. Money can still move in all of them:
#
# - An order stays `cancelling` while a failed refund is outstanding.
# - For a cancelled order, the shop may win a dispute and then owe the money, or a bank may charge back a refunded
#   amount.
# - An expired order may have been paid late, and the resulting refund may fail.
_NEXT_STATE: Final = dict(
    pairwise((OrderState.COMPLETED, OrderState.CANCELLING, OrderState.CANCELLED, OrderState.EXPIRED))
)
# Together, the two jobs poll at most ten charges a second, a tenth of what large providers allow per account.
PAGE_SIZE: Final = 10
PAGE_DELAY_MS: Final = 2_000
# Hourly rounds are enough, because orders are rarely packed within an hour.
ROUND_INTERVAL_MS: Final = 3_600_000
# Banks accept chargebacks for 120 days.
CHARGEBACK_WINDOW_MS: Final = 120 * 24 * 3_600_000
# Marks that the two jobs have been created. They reschedule themselves from then on.
JOBS_CREATED_KEY: Final = b"orders/reconcile/begun"


async def ensure_reconciliation_jobs(store: kvstore.Client) -> None:
    """Create the two recurring jobs, unless they exist. Called at worker startup."""
    initial_jobs = [jobs.put(Service.ORDERS, RECONCILE_JOB, state, traceparent="") for state in ROUNDS]
    await store.txn(
        compare=[kvstore.absent(JOBS_CREATED_KEY)],
        success=[kvstore.Put(JOBS_CREATED_KEY, b""), *initial_jobs],
    )


async def reconcile_page(store: kvstore.Client, run: JobRun) -> None:
    """Enqueue polls for the next page of orders, and schedule the next run."""
    arguments = run.job.arguments
    now = now_ms()
    state = OrderState(arguments.get("state", run.job.subject))
    started_ms = min(int(arguments.get("began_ms", now)), now)  # the clock may have been ahead
    after = str(arguments.get("after", ""))
    prefix = STATE_INDEX + state.encode() + b"/"
    page = await store.range(prefix + after.encode(), kvstore.prefix_end(prefix), limit=PAGE_SIZE, keys_only=True)
    suffixes = [record.key[len(prefix) :] for record in page.records]
    records = await store.get_many(order_key(ID_MAX - int(suffix)) for suffix in suffixes)
    orders = await decode_intact(store, records, decode_order)
    recent_orders = [
        order for order in orders if state is OrderState.CONFIRMED or order.created_ms > now - CHARGEBACK_WINDOW_MS
    ]
    # With `is_regular`, a poll is dropped if the provider is unavailable, so that retries do not pile up.
    order_jobs = [
        jobs.put(Service.ORDERS, PAYMENT_JOB, job_subject(order.id, order.live_payment), once=True, is_regular=True)
        for order in recent_orders
        if order.live_payment
    ]
    order_jobs += [
        jobs.put(Service.ORDERS, OLD_PARCELS_JOB, str(order.id), once=True)
        for order in recent_orders
        if may_have_old_parcels(order, now)
    ]
    # The index is sorted by id, newest first. An old order has a recent id if its process once had a fast clock.
    is_past_window = state is not OrderState.CONFIRMED and any(
        order.id < first_id(now - CHARGEBACK_WINDOW_MS) for order in orders
    )
    if page.more and not is_past_window:
        after = suffixes[-1].decode() + "\0"
        due_ms = now + PAGE_DELAY_MS
    elif state in _NEXT_STATE:
        state = _NEXT_STATE[state]
        after = ""
        due_ms = now + PAGE_DELAY_MS
    else:
        state, after, due_ms = OrderState(run.job.subject), "", max(now + PAGE_DELAY_MS, started_ms + ROUND_INTERVAL_MS)
        started_ms = due_ms
    next_job = jobs.put(
        Service.ORDERS,
        RECONCILE_JOB,
        run.job.subject,
        due_ms=due_ms,
        traceparent="",
        began_ms=started_ms,
        after=after,
        state=state,
    )
    await run.finish(success=[next_job, *order_jobs])
