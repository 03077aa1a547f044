from __future__ import annotations

import asyncio
from typing import Any

import pytest

from bench.rig.patience import until
from services.pages.serving import waiting_room
from services.pages.visitor import cookie
from services.pages.visitor.backend import Reply, Service
from services.shared.http import admission
from services.shared.http.admission import GATE, Gate, Stage
from services.shared.http.in_flight import STATE
from services.shared.http.limits import Limit
from tests.services.pages.browsing import ADDRESS, Visitor
from tests.services.pages.conftest import Pages
from tests.services.pages.serving.queueing import overloaded, resubmit
from tests.support.shop.shop import PASSWORD

pytestmark = pytest.mark.integration

ADA_HEADERS = {"X-Forwarded-For": "192.0.2.1"}


@pytest.fixture
def no_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reject requests immediately if there is no slot."""
    monkeypatch.setattr(admission, "WAIT_TIMEOUT_S", 0)


@pytest.fixture
def admissions(monkeypatch: pytest.MonkeyPatch) -> list[tuple[Stage, float]]:
    """Record the stage and arrival time of each storefront request that asks for a slot."""
    calls = []
    enter = Gate.enter

    async def record(gate: Gate, request: object, stage: Stage, arrived_s: float) -> None:
        if not request.path.startswith("/v1/"):  # type: ignore[attr-defined]
            calls.append((stage, arrived_s))
        await enter(gate, request, stage, arrived_s)  # type: ignore[arg-type]

    monkeypatch.setattr(Gate, "enter", record)
    return calls


async def test_order_without_a_slot_is_resubmitted_with_the_priority_of_its_cart(
    pages: Pages, no_waiting: None, admissions: list[tuple[Stage, float]]
) -> None:
    ada = await (await pages.guest()).add_to_cart("cup")
    admissions.clear()
    await ada.open("/checkout")
    with overloaded(pages):
        await ada.submit("order", {**ADDRESS, "email": "ada@example.com", "way": "sandbox:tok_ok"}, 503)
    replay = Visitor(ada.session, ada.url, html=ada.html)
    assert (await resubmit(ada)).url.path.startswith("/orders/")
    arrived_s = admissions[0][1]
    assert admissions[:3] == [(Stage.CART, arrived_s), (Stage.ORDER, arrived_s), (Stage.ORDER, arrived_s)]
    assert (await resubmit(replay)).url == ada.url, "a replay must lead to the same order"


async def test_flooding_address_is_told_why_it_waits(pages: Pages, no_waiting: None) -> None:
    flooder = await pages.guest(**ADA_HEADERS)
    with overloaded(pages):
        texts = [(await flooder.open("/cart")).text() for _ in range(2 * admission.FAIR_SHARE_RATE[0])]
    assert "The shop is very busy" in texts[0]
    assert any("too many requests" in text for text in texts)


async def test_priority_covers_only_the_admitted_items(pages: Pages, admissions: list[tuple[Stage, float]]) -> None:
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
    assert await admission_stage("/checkout", form) is Stage.ORDER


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


async def test_waiting_page_never_resubmits_passwords_or_cross_site_forms(pages: Pages, no_waiting: None) -> None:
    ada = await (await pages.guest()).open("/sign-in")
    with overloaded(pages):
        await ada.submit("sign-in", {"email": "ada@example.com", "password": PASSWORD}, 503)
        assert PASSWORD not in ada.html
    assert "Thank you for waiting" in (await resubmit(ada)).text()
    assert ada.fields("sign-in")["email"] == "ada@example.com"
    with overloaded(pages):
        form = {"do": "add", "sku": "cup", "quantity": "1"}
        url = ada.url.with_path("/products/cup")
        for headers in ({"Sec-Fetch-Site": "cross-site"}, {"Origin": "https://evil.example"}, {}):
            await ada.request("POST", url, data=form, headers=headers)
            assert (ada.status, ada.page.select("form[data-retry]")) == (403, [])
        await ada.request("POST", url, data=form | {"form_token": "old"}, headers={"Sec-Fetch-Site": "same-origin"})
    assert "we did not save this form" in (await resubmit(ada)).text()


async def test_no_slot_is_held_for_a_slow_sender_or_the_payment_provider(
    pages: Pages, monkeypatch: pytest.MonkeyPatch
) -> None:
    order_pool = pages.server.app[GATE]._pools[Stage.ORDER]
    _, slow_writer = await asyncio.open_connection(pages.server.host, pages.server.port)
    slow_writer.write(b"POST /checkout HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\nd")
    ada = await (await pages.guest()).start_checkout("cup")
    send = Service.send
    provider_called = asyncio.Event()
    provider_responded = asyncio.Event()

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
    pages: Pages, no_waiting: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cookie, "_PROXY_HEADERS", ())  # otherwise its cookies would need https
    await pages.serve(limit=Limit("pages", 6, clock_s=lambda: 0.0), has_cache=True)
    ada = await (await pages.guest(**ADA_HEADERS)).open("/products/cup")
    with overloaded(pages):
        for _ in range(7):
            await Visitor(ada.session, ada.url, html=ada.html).submit("add", status=503)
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
