"""The storefront and the APIs apply admission control before parsing or handling a request."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest
from aiohttp import FormData, web
from aiohttp.test_utils import TestClient, TestServer, make_mocked_request

import kvstore
from services.pages.serving import routing
from services.shared.http.admission import Gate, Overloaded, Stage
from services.shared.http.client_addresses import PROXIES, Proxies
from services.shared.http.connections import rejection_reason
from services.shared.http.limits import Limit
from services.shared.http.responses import CONTEXT
from services.users.app import create_app
from tests.services.pages.browsing import ADDRESS
from tests.services.pages.conftest import Pages
from tests.services.pages.serving.queueing import throttled

pytestmark = pytest.mark.integration


async def test_uploads_are_parsed_only_for_staff_browsers(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    staff = await (await pages.staff()).open("/staff/new-product")
    editor = staff.url, staff.html
    await (await staff.open("/account")).submit("sign-out")
    staff.url, staff.html = editor
    form = FormData(staff.fields("save", {"name": "A vase"}), default_to_multipart=True)
    assert (await staff.request("POST", staff.url, data=form)).status == 403
    assert staff.page.select("[name=held]"), "form input must survive the end of the session"
    monkeypatch.setattr(web.BaseRequest, "multipart", parse := Mock())
    headers = {"Content-Type": "multipart/form-data; boundary=x"}
    guest = await pages.guest()
    customer = await pages.customer()
    for visitor in (guest, customer):
        await visitor.request("POST", visitor.url.with_path("/staff/import"), data=b"\n" * 100, headers=headers)
    assert (parse.called, guest.url.path, customer.status) == (False, "/sign-in", 403)


async def test_only_probes_and_staff_bypass_admission_control(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    shop = pages.paid_shop.shop
    guest = await pages.guest()
    monkeypatch.setattr(Gate, "enter", Mock(side_effect=Overloaded(0)))
    monkeypatch.setattr(routing, "parse_qsl", parse := Mock())
    requests: list[tuple[str, str, dict[str, Any]]] = [
        ("POST", "/cart", {"data": b"%%"}),
        ("PUT", "/cart", {}),
        ("POST", "/robots.txt", {}),
        ("POST", "/cart", {"headers": {"Sec-Fetch-Site": "cross-site"}}),
        ("POST", "/cart", {"headers": {"If-None-Match": "*"}}),
        ("POST", "/cart", {"data": b"%41" * 3000}),
        ("POST", "/cart", {"data": b"%41" * 30_000}),
        ("POST", "/staff/import", {"headers": {"Content-Type": "multipart/form-data"}}),
    ]
    for path in ("/nothing", "/static/x", "/problems/internal", "/staff"):
        assert (await guest.open(path)).status == 503, path
    with throttled(pages.server.app):  # these need only CPU time, and no slot
        for method, path, options in requests:
            assert (await guest.request(method, guest.url.with_path(path), **options)).status == 429, (method, path)
    assert (parse.called, (await guest.open("/livez")).status) == (False, 200)
    for api, post_path in ((shop.users, "/v1/sessions"), (shop.orders, "/v1/quote")):
        for path in ("/nothing", "/docs", "/openapi.json"):
            assert (await api.get(path)).status == 503, path
        assert (await api.patch(post_path)).status == (await api.post(f"{post_path}?x=1", json=[])).status == 503
        assert (await api.get("/livez")).status == 200
    assert (await shop.orders.get("/v1/products", headers=pages.paid_shop.staff.headers)).status == 200


async def test_webhooks_queue_after_too_many_forgeries_from_one_address(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Gate, "enter", enter := Mock(side_effect=Overloaded(0)))
    app = create_app(store, None, Limit("users", 1))
    app[PROXIES] = Proxies(["127.0.0.1"])
    async with TestClient(TestServer(app), headers={"X-Forwarded-For": "192.0.2.1"}) as client:
        for queued in (0, 1):
            await client.post("/v1/erased-contacts", json={})
            assert enter.call_count == queued


def test_query_with_too_many_parameters_is_rejected() -> None:
    assert [bool(rejection_reason(make_mocked_request("GET", "/?" + "a&" * count))) for count in (99, 100)] == [
        False,
        True,
    ]


@pytest.mark.parametrize("method", ["tok_ok", "declined", "transfer"])
async def test_only_a_payment_gives_an_order_priority(
    pages: Pages, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    paid_orders = []

    async def enter(gate: Gate, request: web.Request, stage: Stage, *arguments: Any) -> None:
        if stage is Stage.CONFIRMATION:
            paid_orders.append(request[CONTEXT].paid_order)

    guest = await (await pages.guest()).start_checkout("cup")
    monkeypatch.setattr(Gate, "enter", enter)
    way = guest.page.select(f"[name=way][value*={method}]")[0]["value"]
    await guest.submit("order", {**ADDRESS, "email": "ada@example.com", "way": way})
    assert paid_orders[0] == (int(guest.url.name) if method == "tok_ok" else 0)
