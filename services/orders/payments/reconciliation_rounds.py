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
from services.orders.rules.draft import PAYMENT_JOB, payment_subject
from services.shared.store.ids import ID_MAX, now_ms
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
_THEN: Final = dict(pairwise((OrderState.COMPLETED, OrderState.CANCELLING, OrderState.CANCELLED, OrderState.EXPIRED)))
# Together, the two jobs poll at most ten charges a second, a tenth of what large providers allow per account.
PAGE: Final = 10
PAUSE_MS: Final = 2_000
# Hourly rounds are enough, because orders are rarely packed within an hour.
ROUND_MS: Final = 3_600_000
# Banks accept chargebacks for 120 days.
ENDED_FOR_MS: Final = 120 * 24 * 3_600_000
# Marks that the two jobs have been created. They reschedule themselves from then on.
BEGUN: Final = b"orders/reconcile/begun"


async def begin_rounds(store: kvstore.Client) -> None:
    """Create the two recurring jobs, unless they exist. Called at worker startup."""
    first = [jobs.put(Service.ORDERS, RECONCILE_JOB, state, traceparent="") for state in ROUNDS]
    await store.txn(
        compare=[kvstore.absent(BEGUN)],
        success=[kvstore.Put(BEGUN, b""), *first],
    )


async def reconcile_page(store: kvstore.Client, run: JobRun) -> None:
    """Enqueue polls for the next page of orders, and schedule the next run."""
    arguments, now = run.job.arguments, now_ms()
    state = OrderState(arguments.get("state", run.job.subject))
    began_ms, after = int(arguments.get("began_ms", now)), str(arguments.get("after", ""))
    orders = STATE_INDEX + state.encode() + b"/"
    page = await store.range(orders + after.encode(), kvstore.prefix_end(orders), limit=PAGE, keys_only=True)
    places = [record.key[len(orders) :] for record in page.records]
    records = await store.get_many(order_key(ID_MAX - int(place)) for place in places)
    read = await decode_intact(store, records, decode_order)
    recent = [one for one in read if state is OrderState.CONFIRMED or one.created_ms > now - ENDED_FOR_MS]
    # With `is_regular`, a poll is dropped if the provider is unavailable, so that retries do not pile up.
    asked = [
        jobs.put(Service.ORDERS, PAYMENT_JOB, payment_subject(order.id, order.live_payment), once=True, is_regular=True)
        for order in recent
        if order.live_payment
    ]
    asked += [
        jobs.put(Service.ORDERS, OLD_PARCELS_JOB, str(order.id), once=True)
        for order in recent
        if may_have_old_parcels(order, now)
    ]
    if page.more and len(recent) == len(read):  # newest first, so stop at the first order that is too old
        after, due_ms = places[-1].decode() + "\0", now + PAUSE_MS
    elif state in _THEN:
        state, after, due_ms = _THEN[state], "", now + PAUSE_MS
    else:
        state, after, due_ms = OrderState(run.job.subject), "", max(now + PAUSE_MS, began_ms + ROUND_MS)
        began_ms = due_ms
    following = jobs.put(
        Service.ORDERS,
        RECONCILE_JOB,
        run.job.subject,
        due_ms=due_ms,
        traceparent="",
        began_ms=began_ms,
        after=after,
        state=state,
    )
    await run.finish(success=[following, *asked])
