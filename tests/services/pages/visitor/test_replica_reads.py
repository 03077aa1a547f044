"""Anonymous browsing reads from replicas, even when it misses the page cache."""

from __future__ import annotations

import io
from contextvars import ContextVar
from typing import Any

import pytest
from aiohttp import web
from PIL import Image

from demo.seed.load import load_prices
from kvstore.client.submitter import Submitter
from kvstore.client.transport.pool import Route
from services.shared.api.endpoints import Api, Endpoint
from tests.services.pages.conftest import Pages
from tests.support.staleness import stop_staleness_clock

_request_path = ContextVar("request_path", default="")


def record_leader_requests(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return a list that collects an API path for each write or read that a visitor's request sends to the leader."""
    paths: list[str] = []
    authenticate = Api._authenticate

    async def mark_request(api: Api, request: web.Request, endpoint: Endpoint) -> object:
        # Exclude the storefront's periodic polls and queue reports.
        is_from_visitor = "X-Forwarded-For" in request.headers and request.path != "/v1/queue-reports"
        _request_path.set(request.path if is_from_visitor else "")
        return await authenticate(api, request, endpoint)

    def recording(send: Any) -> Any:
        async def record_and_send(*arguments: object) -> object:
            if _request_path.get() and not any(argument is Route.REPLICA for argument in arguments):
                paths.append(_request_path.get())
            return await send(*arguments)

        return record_and_send

    monkeypatch.setattr(Api, "_authenticate", mark_request)
    for name in ("read", "write"):
        monkeypatch.setattr(Submitter, name, recording(getattr(Submitter, name)))
    return paths


async def test_anonymous_visit_sends_nothing_to_the_leader(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    stop_staleness_clock(monkeypatch)
    paid_shop = pages.paid_shop
    api = paid_shop.shop.orders
    await load_prices(pages.store)
    kitchen = await paid_shop.post_ok(paid_shop.staff, "/v1/categories", {"name": "Kitchen"})
    mugs = await paid_shop.post_ok(paid_shop.staff, "/v1/categories", {"name": "Mugs", "parent_id": kitchen["id"]})
    variants = [{"sku": "mug", "price": 900}]  # sold out, so that its page also checks the reserved stock
    body = {"name": "Blue mug", "currency": "EUR", "category_ids": [mugs["id"]], "variants": variants}
    mug = await paid_shop.post_ok(paid_shop.staff, "/v1/catalogue/products", body)
    Image.new("RGB", (8, 8)).save(file := io.BytesIO(), "PNG")
    headers = {**paid_shop.staff.headers, "Content-Type": "image/png"}
    upload = await api.post(f"/v1/catalogue/products/{mug['id']}/pictures", data=file.getvalue(), headers=headers)
    image_hash = (await upload.json())["pictures"][0]["hash"]
    await api.get("/v1/countries")  # changed price tables are loaded from the leader once
    staff = await pages.staff()
    await staff.open("/staff/prices")  # the storefront learns that the shop is in the EU
    guest = await pages.guest()
    leader_requests = record_leader_requests(monkeypatch)

    for path in (
        "/",
        "/products",
        f"/?category={mugs['id']}",
        "/?q=mug",
        "/products/blue-mug",
        "/products/mug",
        f"/pictures/{image_hash}/small",
        "/terms",
        "/legal-guarantee",
        "/shipping-and-payment",
        "/sitemap.xml",
        "/sitemap-categories.xml",
        "/sitemap-1.xml",
    ):
        async with guest.session.get(pages.server.make_url(path)) as response:
            assert response.status == 200, path
    await guest.open("/variant?sku=cup")
    await guest.submit("add")
    assert leader_requests == []

    await staff.open("/products/blue-mug")
    assert "/v1/catalogue/handles/blue-mug" in leader_requests
