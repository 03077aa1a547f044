from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import pytest

from services.pages.serving import waiting_room
from services.pages.visitor import cookie
from services.pages.visitor.backend import Reply, Service
from services.shared.http import admission
from services.shared.http.admission import GATE, Gate, Stage
from services.shared.http.in_flight import STATE
from services.shared.http.limits import Limit
from tests.services.pages.conftest import Pages
from tests.services.pages.visitor import ADDRESS, Visitor
from tests.support.patience import until
from tests.support.shop.shop import PASSWORD

ADA_HEADERS = {"X-Forwarded-For": "192.0.2.1"}


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Disable queueing, and return a fake clock for tickets. Set `now_s` to advance it."""
    for module, name in (
        (admission, "WAIT_TIMEOUT_S"),
        (admission, "_FRONT_OF_QUEUE_MAX"),
        (waiting_room, "WAIT_TIMEOUT_S"),
    ):
        monkeypatch.setattr(module, name, 0)
    fake_clock = SimpleNamespace(now_s=float(int(time.time())), time=lambda: fake_clock.now_s, monotonic=time.monotonic)
    monkeypatch.setattr(waiting_room, "time", fake_clock)
    return fake_clock


@pytest.fixture
def admissions(monkeypatch: pytest.MonkeyPatch) -> list[tuple[Stage, float]]:
    """Record the stage and arrival time of each storefront request that asks for a slot."""
    calls, enter = [], Gate.enter

    async def record(gate: Gate, request: object, stage: Stage, arrived_s: float, *units: int | None) -> None:
        if not request.path.startswith("/v1/"):  # type: ignore[attr-defined]
            calls.append((stage, arrived_s))
        await enter(gate, request, stage, arrived_s, *units)  # type: ignore[arg-type]

    monkeypatch.setattr(Gate, "enter", record)
    return calls


@contextmanager
def overloaded(pages: Pages) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        for pool in set(pages.server.app[GATE]._pools):
            patch.setattr(pool, "free", 0)
        yield


async def resubmit(visitor: Visitor) -> Visitor:
    fields = {str(field["name"]): str(field["value"]) for field in visitor.page.select("form[data-retry] input")}
    return await visitor.request("POST", visitor.url, data=fields, headers={"Origin": str(visitor.url.origin())})


async def test_buyer_keeps_queue_position_across_instances_then_has_priority(
    pages: Pages, clock: SimpleNamespace, admissions: list[tuple[Stage, float]]
) -> None:
    await pages.serve(has_cache=True)
    ada, arrived_at = await (await pages.guest(**{"Accept-Language": "de"})).open("/products/cup"), clock.now_s
    admissions.clear()
    with overloaded(pages):
        await ada.submit("add", status=503)
        assert ada.headers is not None
        assert (ada.headers["Retry-After"], ada.headers["Cache-Control"]) == ("1", "no-store")
        assert ("Warteschlange" in ada.text(), len(ada.html) < 1500) == (True, True)
        cached = await Visitor(ada.session, ada.url).open()
        assert cached.headers is not None
        assert ("public" in cached.headers["Cache-Control"], "Set-Cookie" in cached.headers) == (True, False)
    assert (await resubmit(ada)).status == 503, "an early reload must fail even if a slot is free"
    clock.now_s += 1
    await pages.serve()
    ada.url = ada.url.with_port(pages.server.port)
    await (await resubmit(ada)).open("/checkout")
    with overloaded(pages):
        await ada.submit("order", {**ADDRESS, "email": "ada@example.com", "way": "sandbox:tok_ok"}, 503)
    clock.now_s += 1
    replay = Visitor(ada.session, ada.url, html=ada.html)
    assert (await resubmit(ada)).url.path.startswith("/orders/")
    stages = [Stage.NEW_CART] * 2 + [Stage.CART] * 2 + [Stage.ORDER] * 2 + [Stage.CONFIRMATION]
    assert ([stage for stage, _ in admissions], admissions[1][1]) == (stages, arrived_at)
    assert (await resubmit(replay)).url == ada.url, "a replay must lead to the same order"
    with overloaded(pages):
        assert (await ada.open("/?q=cup")).status == 503
    staff = await pages.staff()
    with overloaded(pages):
        assert "queue" in (await staff.open("/staff")).text("#queue")


async def test_forged_expired_used_or_stolen_ticket_gives_no_priority(
    pages: Pages, clock: SimpleNamespace, admissions: list[tuple[Stage, float]]
) -> None:
    with overloaded(pages):
        ada = await (await pages.guest(**ADA_HEADERS)).open("/cart")
    assert ada.headers is not None
    assert ada.headers["Refresh"] == "1; url=/cart"
    assert {"Secure", "HttpOnly"} <= set(ada.headers["Set-Cookie"].split("; "))
    ticket, arrived_at = ada.headers["Set-Cookie"].partition(";")[0], clock.now_s
    forged = ticket.replace("queue=1", "queue=0")
    attempts = (forged, "1", 1), (ticket, "2", 1), (ticket, "1", 130), (ticket, "1", 1), (ticket, "1", 2)
    for cookie_header, address, delay_s in attempts:
        clock.now_s = arrived_at + delay_s
        await (await pages.guest(Cookie=cookie_header, **{"X-Forwarded-For": f"192.0.2.{address}"})).open("/cart")
    assert [since_s - arrived_at for _, since_s in admissions] == [0, 1, 1, 130, 0, 2]


async def test_repeated_early_reloads_are_held_by_the_proxy(
    pages: Pages, clock: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(waiting_room, "_DELAYED_PROXY_REQUESTS_MAX", 0)
    monkeypatch.setattr(waiting_room, "_FAST_RELOAD_LIMIT", (2, 3600.0))
    await pages.serve()
    ada, proxy_redirects = await pages.guest(**{"Shop-Proxy": "holds"}), []
    with overloaded(pages):
        for _ in range(4):
            async with ada.session.get(ada.url.with_path("/cart")) as response:
                proxy_redirects.append(response.headers.get("X-Accel-Redirect"))
    assert proxy_redirects == [None, None, None, "@hold2"]


async def test_flooding_address_loses_its_place_in_the_queue(pages: Pages, clock: SimpleNamespace) -> None:
    flooder = await pages.guest(**ADA_HEADERS)
    with overloaded(pages):
        texts = [(await flooder.open("/cart")).text() for _ in range(2 * admission.FAIR_SHARE_RATE[0])]
    assert "Your place in the queue is saved" in texts[0]
    assert any("too many requests" in text for text in texts)


async def test_priority_covers_one_order_for_the_admitted_items(
    pages: Pages, admissions: list[tuple[Stage, float]]
) -> None:
    bot = await (await pages.guest()).start_checkout("cup")
    form = bot.fields("order") | {"do": "order", **ADDRESS, "email": "bot@example.com", "way": "sandbox:tok_ok"}
    cookies = "; ".join(f"{morsel.key}={morsel.value}" for morsel in bot.session.cookie_jar)

    async def admission_stage(path: str, fields: dict[str, str]) -> Stage:
        clone = await pages.guest()
        admissions.clear()
        headers = {"Cookie": cookies, "Sec-Fetch-Site": "same-origin"}
        async with clone.session.post(bot.url.with_path(path), data=fields, headers=headers, allow_redirects=False):
            return admissions[0][0]

    assert await admission_stage("/products/pot", {"do": "add", "sku": "pot", "quantity": "1"}) is Stage.NEW_CART
    assert await admission_stage("/checkout", form | {"pieces:pot": "1", "key": "a" * 32}) is Stage.NEW_CART
    assert await admission_stage("/checkout", form | {"cart_id": "1", "key": "b" * 32}) is Stage.NEW_CART
    assert await admission_stage("/checkout", form | {"email": "a typo", "key": "c" * 32}) is Stage.ORDER
    await asyncio.gather(admission_stage("/checkout", form | {"total": ""}), admission_stage("/checkout", form))
    assert await admission_stage("/checkout", form | {"key": "e" * 32}) is Stage.NEW_CART, (
        "a failed duplicate request must not restore the buyer's priority"
    )
    assert await admission_stage("/checkout", form) is Stage.ORDER, "a retry must keep its priority"
    assert await admission_stage("/checkout", form | {"key": "d" * 32}) is Stage.NEW_CART


async def test_buyer_keeps_priority_after_signing_in(pages: Pages, admissions: list[tuple[Stage, float]]) -> None:
    await pages.customer("ada@example.com")
    ada = await (await (await pages.guest()).add_to_cart("cup")).sign_in("ada@example.com")
    admissions.clear()
    await (await ada.open("/checkout")).submit("order", {"then": "update"})
    assert [stage for stage, _ in admissions] == [Stage.CART, Stage.ORDER]


async def test_cart_changed_on_another_device_loses_priority(
    pages: Pages, admissions: list[tuple[Stage, float]]
) -> None:
    first_device = await (await pages.customer("bot@example.com")).add_to_cart("cup")
    second_device = await (await (await pages.guest()).sign_in("bot@example.com")).add_to_cart("pot")
    for visitor, stage in ((first_device, Stage.NEW_CART), (second_device, Stage.ORDER)):
        await visitor.open("/checkout")
        admissions.clear()
        await visitor.submit("order", {"then": "update"})
        assert admissions[0][0] is stage


async def test_waiting_page_reports_low_stock_and_sell_out(
    pages: Pages, clock: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(waiting_room, "_STOCK_TTL_S", 0)
    monkeypatch.setattr(admission, "_RATE_MIN", 0.01)
    shop = pages.paid_shop.shop
    await shop.stock(pages.paid_shop.staff, "vase", 1)
    product = await (await pages.guest()).open("/products/vase")
    winner = await (await pages.guest()).start_checkout("vase")

    async def arrive(status: int) -> str:
        clock.now_s += 0.001
        with overloaded(pages):
            visitor = Visitor((await pages.guest()).session, product.url, html=product.html)
            return (await visitor.submit("add", status=status)).text()

    first, *_, last = [await arrive(503) for _ in range(4)]
    assert ("may sell out" in first, "may sell out" in last, "Estimated wait" in last) == (False, True, True)
    await winner.submit("order", {**ADDRESS, "email": "ada@example.com", "way": "sandbox:tok_ok"})
    assert "Sold out" in await arrive(409)
    await shop.stock(pages.paid_shop.staff, "vase", 1)
    await arrive(503)


async def test_waiting_page_never_resubmits_passwords_or_cross_site_forms(pages: Pages, clock: SimpleNamespace) -> None:
    ada = await (await pages.guest()).open("/sign-in")
    with overloaded(pages):
        await ada.submit("sign-in", {"email": "ada@example.com", "password": PASSWORD}, 503)
        assert PASSWORD not in ada.html
    clock.now_s += 1
    assert "Thank you for waiting" in (await resubmit(ada)).text()
    assert ada.fields("sign-in")["email"] == "ada@example.com"
    with overloaded(pages):
        form, url = {"do": "add", "sku": "cup", "quantity": "1"}, ada.url.with_path("/products/cup")
        for headers in ({"Sec-Fetch-Site": "cross-site"}, {"Origin": "https://evil.example"}, {}):
            await ada.request("POST", url, data=form, headers=headers)
            assert (ada.status, ada.page.select("form[data-retry]")) == (503, [])
        await ada.request("POST", url, data=form | {"form_token": "old"}, headers={"Sec-Fetch-Site": "same-origin"})
    clock.now_s += 1
    assert "we did not save this form" in (await resubmit(ada)).text()


async def test_no_slot_is_held_for_a_slow_sender_or_the_payment_provider(
    pages: Pages, monkeypatch: pytest.MonkeyPatch
) -> None:
    order_pool = pages.server.app[GATE]._pools[Stage.ORDER]
    _, slow_writer = await asyncio.open_connection(pages.server.host, pages.server.port)
    slow_writer.write(b"POST /checkout HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\nd")
    ada = await (await pages.guest()).start_checkout("cup")
    send, provider_called, provider_responded = Service.send, asyncio.Event(), asyncio.Event()

    async def slow_provider(service: Service, *arguments: Any, **options: Any) -> Reply:
        if "?wait=" in arguments[1]:
            provider_called.set()
            await provider_responded.wait()
        return await send(service, *arguments, **options)

    monkeypatch.setattr(Service, "send", slow_provider)
    values = {**ADDRESS, "email": "ada@example.com", "way": "sandbox:tok_ok"}
    async with asyncio.TaskGroup() as clicks:
        for _ in range(3):
            clicks.create_task(Visitor(ada.session, ada.url, html=ada.html).submit("order", values))
        await until(lambda: provider_called.is_set() and pages.server.app[STATE].in_flight == 3)
        await until(lambda: order_pool.free == waiting_room.SLOTS)
        provider_responded.set()
    slow_writer.close()
    await slow_writer.wait_closed()


async def test_rate_limit_counts_only_uncached_requests(
    pages: Pages, clock: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cookie, "_PROXY_HEADERS", ())  # otherwise its cookies would need https
    await pages.serve(limit=Limit("pages", 6, clock_s=lambda: 0.0), has_cache=True)
    ada = await (await pages.guest(**ADA_HEADERS)).open("/products/cup")
    with overloaded(pages):
        for _ in range(7):
            await Visitor(ada.session, ada.url, html=ada.html).submit("add", status=503)
            clock.now_s += 1
    await (await ada.submit("add")).open("/checkout")
    await ada.submit("order", {**ADDRESS, "email": "ada@example.com", "way": "sandbox:tok_ok"})
    colleague = await (await pages.guest(**ADA_HEADERS)).open("/?q=cup")
    assert colleague.status == 200
    cached_statuses = [
        (await Visitor(colleague.session, ada.url).open(path)).status for path in ("/?q=cup", "/robots.txt")
    ]
    assert [*cached_statuses, (await ada.open()).status, (await colleague.open("/?q=pot")).status] == [
        200,
        200,
        200,
        429,
    ]
    assert "your network" in colleague.text()
    for unknown_path in ("/orders/1?token=x", "/pictures/abc/small"):
        assert (await colleague.open(unknown_path)).status == 429
    assert (await (await pages.guest(**{"X-Forwarded-For": "192.0.2.2"})).open("/?q=pot")).status == 200
