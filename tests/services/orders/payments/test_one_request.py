"""The common sale: a single request places and pays for an order, and a single provider call charges the card."""

from __future__ import annotations

import asyncio
import time
from typing import Any
from unittest.mock import patch

import msgspec
import pytest

import kvstore
from bench.rig.patience import until
from demo.sandbox.adapter import CARD, SandboxProvider
from services.orders.order.order_store import OrderStore
from services.orders.payments import long_polling
from services.orders.providers.provider import Ability, Authorise, Capture, Refund
from services.orders.records.declined_cards import DECLINES
from services.orders.records.orders import part_key
from services.orders.records.public_events import EVENT_LOG
from services.shared.events.signatures import sign
from services.shared.http.in_flight import STATE
from services.shared.store.ids import now_ms
from tests.support.shop.event_history import check_changes_emit_events
from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.psp import WEBHOOK_SECRET
from tests.support.shop.shop import problem

pytestmark = pytest.mark.integration


def sale(token: str = "tok_ok", **options: str) -> dict[str, Any]:
    return {"lines": [{"sku": "cup", "quantity": 2}], "ship_to": ADDRESS, "payment": {"token": token, **options}}


async def wait_for_payment(paid_shop: PaidShop, order: dict[str, Any], attempt: int = 1) -> Any:
    return await paid_shop.get(f"/v1/orders/{order['id']}/payments/{attempt}?wait={long_polling.WAIT_MAX_S}")


async def test_sale_is_idempotent_and_needs_one_provider_call_and_no_read(paid_shop: PaidShop) -> None:
    await paid_shop.stop_workers()
    paid_shop.start_patient_worker()
    headers = paid_shop.buyer.command_headers()
    with (
        patch.object(
            OrderStore, "read", side_effect=AssertionError("unexpected read: the job should already contain the order")
        ),
        patch.object(paid_shop.provider, "authorise", wraps=paid_shop.provider.authorise) as authorise,
        patch.object(paid_shop.provider, "find", wraps=paid_shop.provider.find) as find,
    ):
        first = await paid_shop.shop.orders.post("/v1/orders", json=sale(), headers=headers)
        order = await first.json()
        assert (await wait_for_payment(paid_shop, order))["state"] == "captured"
    assert (authorise.call_count, find.call_count) == (1, 0)
    replay = await paid_shop.shop.orders.post("/v1/orders", json=sale(), headers=headers)
    assert (replay.status, await replay.read()) == (201, await first.read())
    history = ["order.pending_payment", "payment.authorising", "payment.captured", "order.confirmed"]
    assert await paid_shop.event_types(order) == history
    log = await EVENT_LOG.read(paid_shop.shop.store, "", 100)
    assert [event.type for event in log.events if event.subject.startswith("orders/")] == ["order.placed", *history[1:]]
    assert await paid_shop.stock_levels("cup") == (8, 0, 2)
    await paid_shop.assert_audit_clean()


async def test_sale_transactions_have_the_documented_size(paid_shop: PaidShop) -> None:
    await paid_shop.stop_workers()
    paid_shop.start_patient_worker()
    path = f"/v1/orders?wait={long_polling.WAIT_MAX_S}"
    skus = [f"p{number}" for number in range(23)]
    await asyncio.gather(*(paid_shop.shop.stock(paid_shop.staff, sku, 10) for sku in skus))

    async def transaction_sizes(body: dict[str, Any]) -> list[tuple[int, int, int]]:
        await paid_shop.post_ok(paid_shop.buyer, path, body)  # warm the caches
        with patch.object(kvstore.Client, "txn", autospec=True, side_effect=kvstore.Client.txn) as txn:
            order = await paid_shop.post_ok(paid_shop.buyer, path, body)
        assert order["state"] == "confirmed"
        transactions = [call.args[1:3] for call in txn.call_args_list if str(order["id"]) in repr(call.args[1:])]
        return [
            (len(compare), len(success), len(msgspec.msgpack.encode((compare, success))))
            for compare, success in transactions
        ]

    sizes = await transaction_sizes(sale())
    print(f"comparisons, operations and bytes of each transaction: {sizes}")
    assert [size[:2] for size in sizes] == [(6, 9), (3, 7)]
    assert sum(size[2] for size in sizes) < 5000
    large_order_sizes = await transaction_sizes(sale() | {"lines": [{"sku": sku, "quantity": 2} for sku in skus]})
    assert [size[:2] for size in large_order_sizes] == [(6 + 22, 9 + 22), (3, 7)], (
        "each extra line should add one comparison and one operation"
    )


async def test_stock_shows_as_reserved_while_card_payment_is_in_flight(paid_shop: PaidShop) -> None:
    async def check_stock(*figures: int) -> str:
        response = await paid_shop.shop.orders.get("/v1/products/cup/stock", headers=paid_shop.staff.headers)
        assert tuple((await response.json()).values()) == ("cup", *figures)
        await paid_shop.assert_audit_clean()
        return response.headers["ETag"]

    await paid_shop.stop_workers()
    tokens = ("tok_ok", "tok_declined", "tok_requires_action", "tok_ok")
    *orders, cancelled = [await paid_shop.post_ok(paid_shop.buyer, "/v1/orders", sale(token)) for token in tokens]
    await check_stock(2, 8, 0)
    await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{cancelled['id']}/cancel", {"reason": "no"})
    await check_stock(2, 8, 0)
    paid_shop.start_patient_worker()
    assert [(await wait_for_payment(paid_shop, order))["state"] for order in orders] == [
        "captured",
        "failed",
        "requires_action",
    ]
    await paid_shop.wait_for_order(cancelled, state="cancelled")
    await check_stock(4, 4, 2)
    await paid_shop.stop_workers()
    order = await paid_shop.post_ok(paid_shop.buyer, "/v1/orders", sale())
    before = await check_stock(2, 6, 2)
    paid_shop.start_patient_worker()
    await wait_for_payment(paid_shop, order)
    assert await check_stock(2, 4, 4) != before, "the ETag should change when reserved stock becomes allocated"
    await check_changes_emit_events(paid_shop.shop.store)


async def test_order_request_with_wait_returns_the_same_body_as_a_get(paid_shop: PaidShop) -> None:
    async def place_and_check(headers: dict[str, str], token: str, state: str) -> str:
        response = await paid_shop.shop.orders.post(
            f"/v1/orders?wait={long_polling.WAIT_MAX_S}", json=sale(token), headers=headers
        )
        assert (response.status, (await response.json())["state"]) == (201, state)
        assert await response.json() == await paid_shop.get(response.headers["Location"])
        return response.headers["Location"]

    first_headers = paid_shop.buyer.command_headers()
    path = await place_and_check(first_headers, "tok_ok", "confirmed")
    await place_and_check(paid_shop.buyer.command_headers(), "tok_declined", "pending_payment")
    await paid_shop.stop_workers()
    await paid_shop.post_ok(paid_shop.buyer, f"{path}/cancel", {"reason": "no"})
    assert await place_and_check(first_headers, "tok_ok", "cancelling") == path


async def test_waiting_request_watches_only_its_payment_and_sees_earlier_result(paid_shop: PaidShop) -> None:
    wait = long_polling.PaymentResults.wait

    async def delayed_wait(
        results: long_polling.PaymentResults, request: Any, user_id: int, key: bytes, *args: Any
    ) -> Any:
        assert await wait(results, request, user_id, key, *args[:-1]) is not None  # the result is now stored
        return await wait(results, request, user_id, key, *args)

    with (
        patch.object(long_polling.PaymentResults, "wait", delayed_wait),
        patch.object(kvstore.Client, "watch", autospec=True, side_effect=kvstore.Client.watch) as watch,
        patch(
            "services.orders.api.orders.encode_order_body",
            side_effect=AssertionError("the watch should have delivered the result"),
        ),
    ):
        order = await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders?wait={long_polling.WAIT_MAX_S}", sale())
    assert order["state"] == "confirmed"
    watched = {call.kwargs.get("prefix") or call.args[1] for call in watch.call_args_list}
    payment_keys = {key for key in watched if key.startswith(b"orders/payment") and key != DECLINES}
    assert payment_keys == {part_key("payment", order["id"], 1)}


async def test_event_stream_and_list_include_events_without_own_records(paid_shop: PaidShop) -> None:
    await paid_shop.stop_workers()
    order = await paid_shop.post_ok(paid_shop.buyer, "/v1/orders", sale())
    path = f"/v1/orders/{order['id']}"
    async with paid_shop.shop.orders.get(f"{path}/events/stream", headers=paid_shop.buyer.headers) as stream:
        received = await stream.content.readuntil(b"id: 2\n")
        paid_shop.start_patient_worker()
        received += await stream.content.readuntil(b"id: 4\n")
        await paid_shop.stop_workers()
        await paid_shop.post_ok(paid_shop.buyer, f"{path}/cancel", {"reason": "no"})
        received += await stream.content.readuntil(b"id: 7\n")
    assert [int(line[4:]) for line in received.splitlines() if line.startswith(b"id: ")] == [1, 2, 3, 4, 5, 6, 7]
    first = await paid_shop.get(f"{path}/events?limit=4")
    rest = await paid_shop.get(f"{path}/events?limit=4&starting_after={first['next_cursor']}")
    assert ([event["seq"] for event in first["data"] + rest["data"]], rest["has_more"]) == (
        [7, 6, 5, 4, 3, 2, 1],
        False,
    )


async def test_expiry_job_is_created_if_order_is_not_paid_immediately(paid_shop: PaidShop) -> None:
    await problem(await paid_shop.post(paid_shop.buyer, "/v1/orders", sale(capture="manual")), 403, "forbidden")
    for token, state in (("tok_declined", "failed"), ("tok_requires_action", "requires_action")):
        order = await paid_shop.post_ok(paid_shop.buyer, "/v1/orders", sale(token))
        assert (await wait_for_payment(paid_shop, order))["state"] == state
        keys = [record.key async for record in paid_shop.shop.store.scan(prefix=b"orders/job/")]
        assert sum(key.endswith(b"/expire/%d" % order["id"]) for key in keys) == 1
    await paid_shop.assert_audit_clean()


async def test_charge_request_arriving_after_cancellation_has_no_effect(paid_shop: PaidShop) -> None:
    """A stalled worker's request arrives late at a provider that cannot void payments it has not yet seen."""
    await paid_shop.stop_workers()
    assert isinstance(paid_shop.provider, SandboxProvider)
    paid_shop.provider.method = msgspec.structs.replace(CARD, abilities=CARD.abilities - {Ability.VOID_UNSEEN})
    order = await paid_shop.post_ok(paid_shop.buyer, "/v1/orders", sale())
    cancelled = await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{order['id']}/cancel", {"reason": "no"})
    assert cancelled["state"] == "cancelling"
    paid_shop.start_workers(1)
    await paid_shop.wait_for_order(order, state="cancelled")
    key = f"{order['id']}:1:authorise"
    reference = f"Order {order['number']}"
    await paid_shop.books.authorise(
        Authorise(key=key, amount=2500, currency="EUR", token="tok_ok", reference=reference, capture=True)
    )
    assert [(charge.captured, charge.refunded) for charge in await paid_shop.charges()] == [(2500, 2500)]
    await paid_shop.assert_audit_clean()


async def test_webhook_queues_a_job_only_if_it_may_carry_new_information(paid_shop: PaidShop) -> None:
    confirmed = await paid_shop.post_ok(paid_shop.buyer, "/v1/orders", sale("tok_webhook_lost"))
    await paid_shop.wait_for_order(confirmed, state="confirmed")
    await paid_shop.stop_workers()
    unsent = await paid_shop.post_ok(paid_shop.buyer, "/v1/orders", sale())

    async def is_queued(name: str, order: dict[str, Any], kind: str, age_ms: int = 0, **fields: bool) -> bool:
        name = name.replace(",", "").replace(" ", "-")
        event = {"id": name, "type": kind, "key": f"{order['id']}:1:authorise", "charge": "ch", **fields}
        body = msgspec.json.encode({**event, "created_ms": now_ms() - age_ms})
        inbox_key = b"orders/inbox/sandbox/" + name.encode()
        before = await paid_shop.shop.store.get(inbox_key)
        headers = sign([WEBHOOK_SECRET], name, body, time.time())
        assert (await paid_shop.shop.orders.post("/v1/webhooks/sandbox", data=body, headers=headers)).status == 204
        return await paid_shop.shop.store.get(inbox_key) != before

    with patch(
        "kvstore.Client.get_many",
        side_effect=AssertionError("this webhook should be dropped without reading the store"),
    ):
        assert not await is_queued("before the answer", unsent, "charge.captured", in_answer=True)
    assert not await is_queued("late, and stored", confirmed, "charge.captured", 60_000, in_answer=True)
    assert not await is_queued("a stored result", confirmed, "charge.captured")
    assert await is_queued("late, and not stored", unsent, "charge.captured", 60_000, in_answer=True)
    assert await is_queued("a new result", unsent, "charge.captured")
    assert await is_queued("a change", confirmed, "charge.charged_back")
    assert not await is_queued("a change", confirmed, "charge.charged_back")


async def test_late_webhook_recovers_request_lost_in_a_restore(paid_shop: PaidShop) -> None:
    async def send_late(key: str, kind: str) -> None:
        event = {"id": key, "type": kind, "key": key, "charge": "ch", "in_answer": True}
        body = msgspec.json.encode({**event, "created_ms": now_ms() - 60_000})
        headers = sign([WEBHOOK_SECRET], "late", body, time.time())
        assert (await paid_shop.shop.orders.post("/v1/webhooks/sandbox", data=body, headers=headers)).status == 204

    order = await paid_shop.place_order()
    await paid_shop.pay(order, "tok_webhook_lost", capture="manual")
    await paid_shop.wait_for_order(order, payment_status="authorised")
    charge_args: dict[str, Any] = {"amount": 2500, "currency": "EUR", "charge": (await paid_shop.charges())[0].id}
    await paid_shop.books.capture(Capture(key=f"{order['id']}:1:capture", **charge_args))
    await send_late(f"{order['id']}:1:capture", "charge.captured")
    await paid_shop.wait_for_order(order, captured=2500)
    await paid_shop.books.refund(Refund(key=f"{order['id']}:1:refund", **charge_args))
    await send_late(f"{order['id']}:1:refund", "refund.succeeded")
    await paid_shop.wait_for_order(order, refunded=2500)


async def test_placed_order_returns_201_even_if_store_fails_during_wait(paid_shop: PaidShop) -> None:
    """A 503 would imply that nothing had changed, so the customer would order and pay again."""
    await paid_shop.stop_workers()
    headers = paid_shop.buyer.command_headers()
    error = kvstore.Refused("not now", code="too_many_sessions")
    with patch.object(long_polling.PaymentResults, "wait", side_effect=error):
        for _ in ("the request", "its copy"):
            response = await paid_shop.shop.orders.post("/v1/orders?wait=1", json=sale(), headers=headers)
            assert (response.status, (await response.json()).get("state")) == (201, "pending_payment")


async def test_waiting_requests_are_limited_per_user_and_end_on_shutdown(paid_shop: PaidShop) -> None:
    await paid_shop.stop_workers()
    order = await paid_shop.post_ok(paid_shop.buyer, "/v1/orders", sale())
    app = paid_shop.shop.orders.app
    path = f"/v1/orders/{order['id']}/payments/1?wait={long_polling.WAIT_MAX_S}"
    assert app is not None
    eve = await paid_shop.shop.customer()
    watch_patch = patch.object(
        long_polling.PaymentResults, "_watch", autospec=True, side_effect=long_polling.PaymentResults._watch
    )
    start_s = time.monotonic()
    await problem(await paid_shop.shop.orders.get(path, headers=eve.headers), 404, "not_found")
    with patch.object(long_polling, "WAITERS_PER_USER_MAX", 1), watch_patch as watch:
        waiting = asyncio.create_task(paid_shop.get(path))
        await until(lambda: watch.called)
        assert app[STATE].in_flight == 0
        assert (await paid_shop.get(path))["state"] == "authorising"  # over the limit, so it returns immediately
    assert not waiting.done()
    await watch.call_args.args[0].close(app)
    assert (await waiting)["state"] == "authorising"
    assert time.monotonic() - start_s < long_polling.WAIT_MAX_S


async def test_request_with_etag_waits_for_bank_challenge_to_finish(paid_shop: PaidShop) -> None:
    order = await paid_shop.post_ok(paid_shop.buyer, "/v1/orders", sale("tok_requires_action"))
    await wait_for_payment(paid_shop, order)
    await paid_shop.stop_workers()
    path = f"/v1/orders/{order['id']}/payments/1?wait={long_polling.WAIT_MAX_S}"
    response = await paid_shop.shop.orders.get(path, headers=paid_shop.buyer.headers)
    headers = {**paid_shop.buyer.headers, "If-None-Match": response.headers["ETag"]}
    waiting = asyncio.ensure_future(paid_shop.shop.orders.get(path, headers=headers))
    async with paid_shop.session.post((await response.json())["action_url"], data={"decision": "approve"}) as approved:
        assert approved.status == 200
    paid_shop.start_workers(1)
    assert (await (await waiting).json())["state"] == "captured"
