"""The reconciliation of payments: it compares the payments of all recent orders with the provider's charges.

Webhooks may be lost, and some providers send none for changes in their dashboard. So changes must also be found without
them (`reconciliation_rules.py`).

There are two recurring jobs. One goes through the confirmed orders, which are still to be shipped. The other one goes
through the orders that ended in the last months: the completed, the cancelled, then the expired ones. Each run reads
one page of orders, and writes a job for each order's payment, as a webhook does. Then the job is due again: after a
short pause, or at the end of a round, an hour after the round began.

The request rate at the provider is thus bounded, however many orders there are. With more orders, a round only takes
longer. A provider that lists its events does not depend on that: see `lost_webhooks.py`.

The same rounds find the parcels that were shipped long ago (`fulfilment/old_parcels.py`).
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
# The subjects of the two jobs. (An order that waits for payment has a payment in progress, or none. A payment in
# progress has a job of its own.)
ROUNDS: Final = (OrderState.CONFIRMED, OrderState.COMPLETED)
# After the orders of one state, the same round goes through those of another. A cancelled order needs it as well: a
# chargeback may be won, and then the money belongs to the customer. Or the bank takes back money that was refunded.
# An order stays `cancelling` while staff owe a refund that has failed. An expired order may have got money late, and
# its refund may fail later.
_THEN: Final = dict(pairwise((OrderState.COMPLETED, OrderState.CANCELLING, OrderState.CANCELLED, OrderState.EXPIRED)))
# Both rounds together ask for at most ten charges a second. Large providers allow one account ten times as many.
PAGE: Final = 10
PAUSE_MS: Final = 2_000
# One round an hour is enough: goods are seldom packed sooner after an order.
ROUND_MS: Final = 3_600_000
# Banks accept a chargeback for 120 days.
ENDED_FOR_MS: Final = 120 * 24 * 3_600_000
# This key says that the two jobs exist. It is written once, because they recur for ever.
BEGUN: Final = b"orders/reconcile/begun"


async def begin_rounds(store: kvstore.Client) -> None:
    """Write the two jobs, if that was never done. Call it when a worker starts."""
    first = [jobs.put(Service.ORDERS, RECONCILE_JOB, state, traceparent="") for state in ROUNDS]
    await store.txn(
        compare=[kvstore.absent(BEGUN)],
        success=[kvstore.Put(BEGUN, b""), *first],
    )


async def reconcile_page(store: kvstore.Client, run: JobRun) -> None:
    """The handler of `RECONCILE_JOB`: have workers reconcile the payments of the next page of orders."""
    arguments, now = run.job.arguments, now_ms()
    state = OrderState(arguments.get("state", run.job.subject))
    began_ms, after = int(arguments.get("began_ms", now)), str(arguments.get("after", ""))
    orders = STATE_INDEX + state.encode() + b"/"
    page = await store.range(orders + after.encode(), kvstore.prefix_end(orders), limit=PAGE, keys_only=True)
    places = [record.key[len(orders) :] for record in page.records]
    records = await store.get_many(order_key(ID_MAX - int(place)) for place in places)
    read = await decode_intact(store, records, decode_order)
    recent = [one for one in read if state is OrderState.CONFIRMED or one.created_ms > now - ENDED_FOR_MS]
    # `is_regular`: if the provider is unavailable, the payment's job is dropped. Otherwise there would be a waiting job
    # for each order.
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
    if page.more and len(recent) == len(read):  # the newest orders come first, so the next page may have recent ones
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
