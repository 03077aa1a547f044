"""The job that matches an unauthenticated withdrawal to its order (see `records/withdrawals.py`)."""

from __future__ import annotations

import kvstore
from kvstore import unstable
from services.contracts.email_addresses import base_address
from services.contracts.withdrawals import WithdrawalSource
from services.orders.order.contacts import read_ship_to
from services.orders.order.order_store import OrderStore
from services.orders.records.alerts import AlertKind, put_alert
from services.orders.records.withdrawals import Declaration, declaration_key
from services.orders.rules.draft import Draft
from services.orders.rules.withdrawal_rules import record_unconfirmed
from services.shared.problems import Problem
from services.shared.store.ids import parse_order_number
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data


async def match_withdrawal(store: kvstore.Client, orders: OrderStore, run: unstable.JobRun) -> None:
    """Attach a withdrawal declaration to its order.

    Alert staff instead if the order is unknown, has no email address, or has reached its withdrawal limit.
    """
    key = declaration_key(int(run.job.subject))
    personal = personal_data(store, Service.ORDERS)
    if (record := await store.get(key)) is None:
        await run.finish()
        return
    declaration = await personal.decode(Declaration, record.value)
    order_id = parse_order_number(declaration.order)
    if order_id is not None and (contact := await read_ship_to(store, order_id)) is not None and contact.email:
        email_matches = base_address(contact.email) == base_address(declaration.email)
        source = WithdrawalSource.NUMBER_AND_EMAIL if email_matches else WithdrawalSource.NUMBER

        def add(draft: Draft) -> None:
            record_unconfirmed(
                draft, source, declaration.received_ms, declaration.name, declaration.email, declaration.items
            )

        async def write(compare: list[kvstore.Compare], success: list[kvstore.Operation]) -> bool:
            return await run.finish(compare, [*success, kvstore.Delete(key)])

        try:
            if await orders.apply(order_id, add, write, shop_key=await personal.shop_key()):
                return
        except Problem as problem:
            if problem.code != "too_many_withdrawals":
                raise
    await run.finish(success=[put_alert(AlertKind.UNMATCHED_WITHDRAWAL)])
