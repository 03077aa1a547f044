"""`python -m services reconcile-credit`: brings the store credit ledger back in line with the orders after a restore.

The orders are authoritative, whichever store was restored. Operations that an order records as successful are added to
the ledger, and those that no order records are removed. Requests in flight are left for their jobs to resolve or retry.

The ledger is locked during the corrections, so that no request takes effect between reading and correcting an order.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial
from typing import Final

import click
from msgspec.structs import replace

import kvstore
from services.contracts.credit import PROVIDER, CreditOperation, CreditRequest, Hold
from services.contracts.currencies import format_amount
from services.contracts.states import PaymentState, RefundState
from services.orders.migrations import MIGRATIONS as ORDER_MIGRATIONS
from services.orders.order.order_store import OrderStore
from services.orders.records.full_order import FullOrder
from services.orders.records.orders import PAYMENTS, decode_payment, decode_refund
from services.orders.rules.payment_rules import HOLD_LOST
from services.shared.store.connecting import connect_service
from services.shared.store.ids import now_ms, order_number
from services.shared.store.owners import Service
from services.users.credit import RECEIPTS, CreditLedger, OrderCredit, Receipt
from services.users.migrations import MIGRATIONS as USER_MIGRATIONS

_REFUNDS: Final = b"orders/refund/"


async def run_reconciliation(endpoints: str, users_endpoints: str, *, apply: bool) -> None:
    """Print the corrections, and apply them if `apply` is true. Raises `click.ClickException` or `KvError`."""
    async with (
        connect_service(endpoints, Service.ORDERS, is_command=True) as orders_store,
        kvstore.connect(users_endpoints or endpoints, update_cluster_file=False) as users_store,
    ):
        for store, service, option in ((orders_store, Service.ORDERS, ""), (users_store, Service.USERS, "users-")):
            if not (await store.range(prefix=service.prefix, limit=1, keys_only=True)).records:
                raise click.ClickException(f"--{option}endpoints does not point to the {service} service's store")
        await ORDER_MIGRATIONS.check(orders_store)
        await USER_MIGRATIONS.check(users_store)
        async for line in reconcile_credit(orders_store, users_store, apply=apply):
            click.echo(line)
    click.echo(
        "Store credit is reconciled and unlocked."
        if apply
        else "Nothing was changed. Run again with --apply to make these changes."
    )


async def reconcile_credit(
    orders_store: kvstore.Client, users_store: kvstore.Client, *, apply: bool
) -> AsyncIterator[str]:
    """Yield a description of each balance correction. Raises `KvError`.

    With `apply`, also correct and unlock the ledger. If that is interrupted, it stays locked until the next run.
    """
    ledger = CreditLedger(users_store, now_ms)
    orders = OrderStore(orders_store)

    async def correct(order_id: int, *, writes: bool) -> list[str] | None:
        get_expected = partial(_expected_credit, await orders.read(order_id))
        changes = await ledger.correct(order_id, get_expected, writes=writes)
        if changes is None:
            return None
        return [
            f"order {order_number(order_id)}: the credit of user {user_id} changes by {format_amount(amount, currency)}"
            for (user_id, currency), amount in changes.items()
        ]

    mismatched_ids: list[int] = []
    for order_id in sorted(await _find_credit_orders(orders_store, users_store)):
        if (lines := await correct(order_id, writes=False)) is not None:
            mismatched_ids.append(order_id)
            for line in () if apply else lines:
                yield line
    if apply:
        await ledger.set_closed(True)
        for order_id in mismatched_ids:
            for line in await correct(order_id, writes=True) or ():
                yield line
        await ledger.set_closed(False)


async def _find_credit_orders(orders_store: kvstore.Client, users_store: kvstore.Client) -> set[int]:
    """Return the ids of the orders that involve store credit, according to either store."""
    receipts = users_store.scan(prefix=RECEIPTS, keys_only=True)
    ids = {int(record.key[len(RECEIPTS) :].partition(b":")[0]) async for record in receipts}
    payments = (decode_payment(record.value) async for record in orders_store.scan(prefix=PAYMENTS))
    ids |= {payment.order_id async for payment in payments if payment.provider == PROVIDER}
    refunds = (decode_refund(record.value) async for record in orders_store.scan(prefix=_REFUNDS))
    return ids | {refund.order_id async for refund in refunds if refund.to_credit}


def _expected_credit(order: FullOrder | None, current: OrderCredit) -> OrderCredit:
    """Return the holds and receipts that the ledger should contain for an order, given its `current` ones."""
    holds: dict[str, Hold] = {}
    # Keep receipts that moved no money: rejections, and releases of holds that never arrived.
    receipts = {
        key: receipt
        for key, receipt in current.receipts.items()
        if receipt.refusal or (":void" in key and key.rpartition(":")[0] not in current.holds)
    }
    if order is None:
        return OrderCredit(holds, receipts)
    for payment in order.payments.values():
        name = f"{payment.order_id}:{payment.attempt}"
        new_hold = Hold(payment.user_id, payment.amount, payment.currency)
        hold = current.holds.get(name)
        # If the hold does not match, it was left by a different payment that had the same key and was lost in the
        # restore.
        if hold is None or Hold(hold.user_id, hold.amount, hold.currency) != new_hold:
            hold = new_hold if payment.authorised else None
        elif payment.state is PaymentState.CREATED or (payment.state is PaymentState.FAILED and not payment.authorised):
            hold = None
        if hold is None or payment.provider != PROVIDER:
            continue
        if hold is not new_hold:
            prefixes = (f"{name}:capture", f"{name}:void")
            receipts |= {key: receipt for key, receipt in current.receipts.items() if key.startswith(prefixes)}
        key = f"{name}:authorise"
        receipts[key] = Receipt(CreditRequest(key, CreditOperation.HOLD, hold.amount, hold.currency, hold.user_id))
        if payment.captured:
            hold = replace(hold, captured=payment.captured, is_released=False)
        elif payment.state is PaymentState.VOIDED or payment.failure == HOLD_LOST:
            hold = replace(hold, captured=0, is_released=True)
        holds[name] = replace(hold, refunded=0)
    _add_refunds(order, current, holds, receipts)
    return OrderCredit(holds, receipts)


def _add_refunds(order: FullOrder, current: OrderCredit, holds: dict[str, Hold], receipts: dict[str, Receipt]) -> None:
    """Update `holds` and `receipts` with the order's credit refunds that have succeeded or reached the ledger."""
    for refund in order.refunds.values():
        name = f"{refund.order_id}:{refund.attempt}"
        key = refund.request_key
        request = CreditRequest(key, CreditOperation.REFUND, refund.amount, refund.currency)
        if refund.to_credit:
            request = replace(request, operation=CreditOperation.GRANT, user_id=order.order.user_id)
        is_applied = refund.state is RefundState.PENDING and current.receipts.get(key) == Receipt(request)
        if (refund.state is RefundState.SUCCEEDED or is_applied) and (refund.to_credit or name in holds):
            receipts[key] = Receipt(request)
            if not refund.to_credit:
                holds[name] = replace(holds[name], refunded=holds[name].refunded + refund.amount)
