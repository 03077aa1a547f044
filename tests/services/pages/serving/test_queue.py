"""The numbered queue, through the storefront and the order service."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from unittest.mock import Mock

import pytest

from bench.rig.patience import PATIENCE_S, until
from services.orders.api.queue import COUNTERS_KEY, StoredQueue
from services.pages.serving import proxy_files
from services.pages.serving.queue_reports import QueueReports
from services.pages.serving.waiting_room import WaitingRoom
from services.pages.visitor import checkout_pass
from services.pages.visitor.visit import Visit
from services.shared.http import admission
from services.shared.http.client_addresses import PROXIES, Proxies
from services.shared.problems import Problem
from services.shared.queue import counters, member
from services.shared.queue.member import QUEUE
from tests.services.pages.browsing import ADDRESS, Visitor
from tests.services.pages.conftest import Pages
from tests.services.pages.serving.queueing import ManualQueue, buy_now, overloaded, place_of, queue, resubmit

__all__ = ["queue"]

pytestmark = pytest.mark.integration

ORDER = {**ADDRESS, "email": "ada@example.com", "way": "sandbox:tok_ok"}
SHOWN = "section:not([hidden])"


def cookies_of(visitor: Visitor) -> dict[str, str]:
    return {morsel.key: morsel.value for morsel in visitor.session.cookie_jar}


async def test_place_survives_retries_signing_in_and_a_restart(pages: Pages, queue: ManualQueue) -> None:
    await pages.customer("ada@example.com")
    _, ada, late = [await queue.arrive(**{"Accept-Language": "de"}) for _ in range(3)]
    assert (ada.status, ada.headers["Retry-After"]) == (503, "1")
    assert ada.headers["Cache-Control"] == "no-store, no-transform"
    assert "Warteschlange: 2" in ada.text(SHOWN)
    url = place_of(ada)["url"]
    assert place_of(await buy_now(ada))["number"] == 2
    await ada.sign_in("ada@example.com")
    await queue.reported(3)
    await pages.server.close()
    await pages.serve()
    for visitor in (ada, late):
        visitor.url = visitor.url.with_port(pages.server.port)
    assert place_of(await ada.open(url))["number"] == 2
    assert place_of(await queue.arrive())["number"] == 4
    await queue.call(2)
    assert place_of(await buy_now(late))["position"] == 1
    assert (await ada.open("/cart")).status == 200, "another tab must not use up the ticket"
    await (await ada.open(url)).submit("order", {**ADDRESS, "way": "sandbox:tok_ok"})
    assert ada.url.path.startswith("/orders/")
    assert place_of(await buy_now(ada))["number"] == 5


async def test_buyer_whose_pass_expires_before_the_checkout_keeps_their_turn(
    queue: ManualQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checkout_pass, "_UNPRICED_PASS_TTL_S", 0)
    ada, _ = [await queue.arrive() for _ in range(2)]
    await queue.call(1)
    assert "order" in (await buy_now(ada)).forms()


@pytest.mark.parametrize("limit", ["CALLED_BUYERS_MAX", "WAIT_TIMEOUT_S"])
async def test_only_an_overflow_takes_a_call_back(
    pages: Pages, queue: ManualQueue, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    ada, _ = [await queue.arrive() for _ in range(2)]
    await queue.call(1)
    monkeypatch.setattr(counters.Counters, "_call_numbers", Mock())
    monkeypatch.setattr(admission, limit, 0)
    with overloaded(pages):
        assert place_of(await buy_now(ada))["number"] == 1
    await queue.arrive()
    await queue.reported(3)
    assert queue.member.status.serving == (0 if limit == "CALLED_BUYERS_MAX" else 1)


@pytest.mark.parametrize("is_signed_in", [False, True])
async def test_admitted_buyer_can_go_back_to_the_product(pages: Pages, queue: ManualQueue, is_signed_in: bool) -> None:
    ada = await buy_now(await (pages.customer() if is_signed_in else pages.guest()), "pot")
    for _ in range(18):
        await queue.arrive("pot")
    await queue.call(1)
    await until(lambda: bool(queue.member.status.closed_pages))
    await buy_now(ada, "pot")
    await ada.open("/products/a-pot")
    await ada.submit("add", {"quantity": 2, "then": "checkout"})
    await ada.submit("order", {**ADDRESS, "way": "sandbox:tok_ok"} if is_signed_in else ORDER)
    assert ada.url.path.startswith("/orders/")


async def test_pass_does_not_extend_to_another_product(queue: ManualQueue) -> None:
    bot, _ = [await queue.arrive() for _ in range(2)]
    await queue.call(1)
    await buy_now(bot)
    assert place_of(await buy_now(bot, "pot"))["number"] == 3
    bot.session.cookie_jar.update_cookies({"shop-cart-0": "pot:1"}, bot.url.with_path("/"))
    await bot.open("/products/a-cup")
    assert "A pot" in (await bot.submit("add", {"then": "checkout"})).text()
    await (await bot.open("/checkout")).submit("order", ORDER, status=503)


async def test_tickets_issued_during_an_outage_keep_their_order(pages: Pages, queue: ManualQueue) -> None:
    await queue.arrive()
    await queue.reported(1)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(StoredQueue, "apply", apply := Mock(side_effect=Problem("store_unavailable", "election")))
        numbers = [place_of(await queue.arrive())["number"] for _ in range(2)]
        await until(lambda: any(call.args[0].issued == 2 for call in apply.call_args_list))
    await queue.reported(3)
    assert [*numbers, place_of(await queue.arrive())["number"]] == [2, 3, 4]


async def test_report_that_times_out_does_not_open_the_queue(
    queue: ManualQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    ada = await queue.arrive()
    await queue.reported(1)
    monkeypatch.setattr(StoredQueue, "apply", Mock(side_effect=Problem("body_timeout", "too slow")))
    await queue.member.report()
    assert (await buy_now(ada)).status == 503


async def test_order_without_a_pass_waits_until_a_new_process_knows_the_queue(pages: Pages, queue: ManualQueue) -> None:
    await queue.arrive()
    await queue.reported(1)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(StoredQueue, "apply", Mock(side_effect=Problem("contended", "other processes")))
        patch.setattr(member, "WAIT_TIMEOUT_S", 0)
        await pages.serve()
        late = await (await queue.arrive()).submit("order", ORDER, status=503)
    await queue.reported(1)
    assert "position in the queue: 2" in (await resubmit(late)).text()


async def test_first_order_waits_for_the_first_status(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    enter_new_cart = WaitingRoom.enter_new_cart

    async def end_outage_and_enter(room: WaitingRoom, visit: Visit) -> None:
        outage.undo()
        await enter_new_cart(room, visit)

    monkeypatch.setattr(member, "WAIT_TIMEOUT_S", PATIENCE_S)
    with monkeypatch.context() as outage:
        outage.setattr(StoredQueue, "apply", Mock(side_effect=Problem("store_unavailable", "starting")))
        await pages.serve()
        ada = await (await pages.guest()).start_checkout("cup")
        outage.setattr(WaitingRoom, "enter_new_cart", end_outage_and_enter)
        await ada.submit("order", ORDER)
    assert ada.url.path.startswith("/orders/")


@pytest.mark.parametrize("failure", ["fails", "hangs"])
async def test_browsing_does_not_wait_for_the_first_status(
    pages: Pages, monkeypatch: pytest.MonkeyPatch, failure: str
) -> None:
    async def exchange(*_: object) -> None:
        if failure == "hangs":
            await asyncio.Event().wait()

    monkeypatch.setattr(member, "WAIT_TIMEOUT_S", 2 * PATIENCE_S)
    monkeypatch.setattr(QueueReports, "exchange", exchange)
    await pages.serve()
    ada = await pages.guest()
    async with asyncio.timeout(PATIENCE_S):
        for path in ("/", "/products/a-cup", "/cart", "/sign-in"):
            assert (await ada.open(path)).status == 200
        if failure == "fails":  # a new cart waits for a report that is in progress, but not for the next one
            assert "order" in (await buy_now(ada)).forms()


async def test_reports_continue_after_an_unexpected_error(queue: ManualQueue) -> None:
    await queue.arrive()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(member, "log", log := Mock())
        patch.setattr(queue.member, "_exchange", Mock(side_effect=KeyError))
        await until(lambda: log.exception.called)
    await queue.call(1)


async def test_copies_of_a_ticket_admit_one_order_across_processes(pages: Pages, queue: ManualQueue) -> None:
    bot = await queue.arrive()
    await queue.arrive()
    await queue.call(1)
    clones = []
    for _ in range(3):
        await pages.serve()
        clone = await pages.guest()
        clone.session.cookie_jar.update_cookies(cookies_of(bot), clone.url)
        clones.append(await buy_now(clone))
    await asyncio.gather(*(clone.request("POST", clone.url, data=clone.fields("order", ORDER)) for clone in clones))
    assert sorted(clone.status for clone in clones) == [200, 409, 409]
    loser = next(clone for clone in clones if clone.status == 409)
    assert "already placed an order" in loser.text()
    assert "position in the queue: 2" in (await loser.submit("order", status=503)).text()
    await queue.reported(3)
    await queue.call(3)
    loser.url = loser.url.with_port(pages.server.port)
    assert (await resubmit(loser)).url.path.startswith("/orders/")


async def test_forged_or_expired_ticket_goes_to_the_back(
    pages: Pages, queue: ManualQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = [await queue.arrive() for _ in range(2)]
    await queue.call(1)
    assert place_of(await queue.arrive(Cookie=f"queue=1{cookies_of(second)['queue'][1:]}"))["number"] == 3
    assert (await first.open(place_of(second)["url"])).url.path == "/products/a-cup", "a foreign link adds nothing"
    monkeypatch.setattr(counters, "CALL_TTL_S", 0)
    await until(lambda: queue.member.status.expired == 1)
    assert place_of(await buy_now(first))["number"] == 4


async def test_one_address_cannot_hoard_tickets_or_close_a_queue(
    pages: Pages, queue: ManualQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(member, "FAIR_SHARE_RATE", (20, 3600.0))
    await pages.serve()
    statuses = [(await queue.arrive("pot", "203.0.113.66")).status for _ in range(22)]
    assert statuses == [503] * 20 + [429] * 2
    await queue.reported(20)
    await until(lambda: queue.member.status.stock == {"pot": 5})
    assert place_of(await queue.arrive("pot"))["number"] == 21


async def test_queue_closes_by_variant_and_reopens_when_stock_returns(pages: Pages, queue: ManualQueue) -> None:
    shop = pages.paid_shop
    variants = [{"sku": size, "price": 900, "options": [size]} for size in "SM"]
    shirt = {"name": "Shirt", "currency": "EUR", "options": ["Size"], "variants": variants}
    await shop.post_ok(shop.staff, "/v1/catalogue/products", shirt)
    guest = await pages.guest()
    for size in "SM":
        await shop.post_ok(shop.staff, f"/v1/products/{size}/stock", {"delta": 1, "reason": "received"})
        assert "add" in (await guest.open("/products/shirt")).forms()
        holder, *_ = [await queue.arrive(size) for _ in range(4)]
        await until(lambda size=size: size in queue.member.status.closed)
        late = await queue.arrive(size)
        assert ("More people are waiting" in late.text(SHOWN), cookies_of(late)) == (True, {})
    await guest.open("/products/shirt")
    assert (guest.status, place_of(guest)["state"], "public" in guest.headers["Cache-Control"]) == (200, "closed", True)
    assert "add" in (await guest.open("/products/a-cup")).forms(), "forms sent to its URL must not close another page"
    assert place_of(await buy_now(holder, "M"))["isScarce"]
    staff = await pages.staff()
    assert "add" in (await staff.open("/products/shirt")).forms()
    assert "queue" in (await staff.open("/staff")).text("#queue")
    await (await buy_now(staff, "M")).submit("order", {**ADDRESS, "way": "sandbox:tok_ok"})
    await until(lambda: queue.member.status.stock["M"] == 0)
    for visitor in (await queue.arrive("M"), await buy_now(holder, "M")):
        assert (visitor.status, "out of stock" in visitor.text(SHOWN)) == (409, True)
    await shop.post_ok(shop.staff, "/v1/products/S/stock", {"delta": 1, "reason": "received"})
    await until(lambda: not queue.member.status.closed_pages)
    assert place_of(await queue.arrive("S"))["state"] == "waiting"


async def test_api_orders_take_their_turn(pages: Pages, queue: ManualQueue, monkeypatch: pytest.MonkeyPatch) -> None:
    shop = pages.paid_shop.shop
    ada, ben = [await shop.customer() for _ in range(2)]
    await queue.arrive()
    await queue.reported(1)
    api_member = shop.orders.app[QUEUE]
    response = await shop.order(ada, {"cup": 1}, "key")
    assert (response.status, response.headers["Retry-After"]) == (503, "1")
    await queue.reported(2)
    assert (await shop.orders.post("/v1/guest-orders", json={}, headers={"Idempotency-Key": "g" * 16})).status == 503
    assert (await shop.order(pages.paid_shop.staff, {"cup": 1})).status == 201
    await queue.reported(3)
    for number, checkout_s, status in ((1, 0, 503), (2, 3600, 503), (2, 0, 201), (2, 0, 201)):
        monkeypatch.setattr(counters, "_CHECKOUT_S", checkout_s)
        await queue.call(number)
        await api_member.report()
        assert (await shop.order(ada, {"cup": 1}, "key")).status == status
    assert (
        (await shop.order(ada, {"cup": 1}, "other")).status == (await shop.order(ben, {"cup": 1}, "key")).status == 503
    )


async def test_only_the_storefront_may_report(pages: Pages, queue: ManualQueue) -> None:
    for forwarded in ("192.0.2.1", "192.0.2.1%pages=0, 127.0.0.1"):
        response = await pages.paid_shop.shop.orders.post(
            "/v1/queue-reports", json={"process": 1, "issued": 1000}, headers={"X-Forwarded-For": forwarded}
        )
        assert response.status == 403
    await queue.member.report()
    assert await pages.store.get(COUNTERS_KEY) is None, "a quiet shop must write nothing"


async def test_untrusted_storefront_queues_on_its_own(
    pages: Pages, queue: ManualQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pages.paid_shop.shop.orders.app[PROXIES], "identify", Proxies().identify)
    first, second = [await queue.arrive() for _ in range(2)]
    await queue.call(1)
    await queue.reported(2)
    assert [(await buy_now(visitor)).status for visitor in (first, second)] == [200, 503]


async def test_public_files_are_cacheable_and_copied_while_tickets_are_valid(
    pages: Pages, queue: ManualQueue, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(proxy_files, "_current_period", lambda: 1)
    await pages.serve(file_cache=tmp_path)
    ada = await queue.arrive('"><script>')
    assert len(ada.page.select("script")) == 1
    await queue.reported(1)
    assert json.loads((tmp_path / "1/queue/now.json").read_text())["issued"] == 1
    for name in ("now.json", "reloads.js", "wait.zh.html"):
        headers = (await ada.open(f"/queue/{name}")).headers
        assert (headers["Cache-Control"][:6], headers["X-Content-Type-Options"]) == ("public", "nosniff")
        assert "frame-ancestors 'none'" in headers["Content-Security-Policy"]
    assert ada.html == (tmp_path / "1/queue/wait.zh.html").read_text()
    monkeypatch.setattr(counters, "CALL_TTL_S", 0)
    await queue.call(1)
    assert not (tmp_path / "1/queue/now.json").exists()
