"""The API pages at `/docs`, and their examples, against the demo's data."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from playwright.async_api import Locator, Page, Response, Route, async_playwright, expect

import kvstore
from demo.scenario.scenario import _PRODUCT_COUNT
from demo.seed.load import load_prices, load_products, load_texts
from tests.support.browser import CHROMIUM_ARGS, NO_CHROMIUM, TIMEOUT_MS, find_chromium
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import Shop

needs_chromium = pytest.mark.skipif(find_chromium() is None, reason=NO_CHROMIUM)

USER_STEPS = ("register", "sign_in", "read_user", "add_address", "read_address")
ORDER_STEPS = (
    "read_sku", "find_product", "read_stock", "list_stock", "read_text", "read_quote", "list_payment_methods",
    "create_cart", "put_cart_line", "change_cart_lines", "read_cart", "delete_cart_line",
    "place_order", "read_order_total", "change_ship_to", "pay_order", "read_payment", "read_order", "cancel_order",
    "place_guest_order",
)  # fmt: skip


@pytest.fixture
async def demo_shop(store: kvstore.Client, tmp_path: Path) -> AsyncIterator[Shop]:
    await load_products(store, 1, _PRODUCT_COUNT, lambda _: None)
    await load_prices(store)
    await load_texts(store)
    async with PaidShop(store, tmp_path, with_users=True) as paid_shop:
        yield paid_shop.shop


@pytest.fixture
async def page() -> AsyncIterator[Page]:
    async with (
        async_playwright() as playwright,
        await playwright.chromium.launch(executable_path=find_chromium(), args=CHROMIUM_ARGS) as chromium,
    ):
        context = await chromium.new_context()
        context.set_default_timeout(TIMEOUT_MS)
        expect.set_options(timeout=TIMEOUT_MS)
        errors: list[object] = []
        context.on("weberror", lambda error: errors.append(error.error))
        yield await context.new_page()
        assert not errors


def example_of(schema: dict[str, Any], schemas: dict[str, Any]) -> Any:
    """Return the value that Swagger UI shows. Raises `KeyError` where it would have to invent one."""
    if "examples" in schema:
        return schema["examples"][0]
    if "$ref" in schema:
        return example_of(schemas[schema["$ref"].rpartition("/")[2]], schemas)
    if "anyOf" in schema:
        return example_of(schema["anyOf"][0], schemas)
    if "items" in schema:
        return [example_of(schema["items"], schemas)]
    return {name: example_of(field, schemas) for name, field in schema["properties"].items()}


async def test_examples_on_the_customers_path_work_as_published(demo_shop: Shop) -> None:
    answers: dict[str, Any] = {}
    record_id = None
    for client, token, steps in (
        (demo_shop.users, "account_token", USER_STEPS),
        (demo_shop.orders, "access_token", ORDER_STEPS),
    ):
        document = await (await client.get("/openapi.json")).json()
        operations = {
            operation["operationId"]: (method, path, operation)
            for path, methods in document["paths"].items()
            for method, operation in methods.items()
        }
        for step in steps:
            method, path, operation = operations[step]
            values: dict[str, dict[str, Any]] = {"path": {}, "query": {}, "header": {}}
            for parameter in operation["parameters"]:
                if "example" in parameter:
                    values[parameter["in"]][parameter["name"]] = parameter["example"]
            if step == "place_guest_order":
                assert not values["header"], "guests share their keys, so none may be published"
                values["header"]["Idempotency-Key"] = "the-secret-key-of-one-guest"
            if "sign_in" in answers:
                values["header"]["Authorization"] = f"Bearer {answers['sign_in'][token]}"
            content = operation.get("requestBody", {}).get("content")
            body = content and example_of(content["application/json"]["schema"], document["components"]["schemas"])
            url = path.format(id=record_id, **values["path"])
            response = await client.request(method, url, params=values["query"], headers=values["header"], json=body)
            assert response.ok, (step, await response.text())
            answers[step] = await response.json()
            if step in ("register", "add_address", "create_cart", "place_order"):
                record_id = answers[step]["id"]
    assert answers["read_order_total"]["id"] == answers["place_order"]["id"]
    assert answers["read_quote"]["can_be_ordered"]
    assert answers["read_quote"]["quote"]["discount"]
    assert answers["read_stock"]["available"] > 100, "many newcomers can order it"
    assert next(iter(operations)) == "place_order"


async def test_only_local_visitors_learn_the_other_services_port(shop: Shop) -> None:
    for client, other in ((shop.users, shop.orders), (shop.orders, shop.users)):
        assert f'data-local-port="{other.port}"' in await (await client.get("/docs")).text()
        for headers in ({"Host": "shop.example"}, {"X-Forwarded-For": "203.0.113.7"}):
            assert str(other.port) not in await (await client.get("/docs", headers=headers)).text()


async def open_step(page: Page, operation_id: str) -> Locator:
    step = page.locator(f"#operations-Start_here-{operation_id}")
    await step.locator(".opblock-summary-control").click()
    return step


async def execute(step: Locator) -> Response:
    async with step.page.expect_response(re.compile("/v1/|/order/|/user/")) as response:
        await step.get_by_role("button", name="Execute").click()
    await expect(step.locator(".live-responses-table")).to_be_visible()
    return await response.value


@pytest.mark.slow
@needs_chromium
async def test_newcomer_orders_without_copying_anything(demo_shop: Shop, page: Page) -> None:
    orders_page = page
    await orders_page.goto(str(demo_shop.orders.make_url("/docs")))
    read_total = await open_step(orders_page, "read_order_total")
    await read_total.get_by_placeholder("id", exact=True).fill("1")  # a guess, before there is any order
    async with orders_page.expect_popup() as popup:
        await orders_page.get_by_role("link", name="Open the user service's API").click()
    page = await popup.value
    registration = await execute(await open_step(page, "register"))
    published = await (await demo_shop.users.get("/openapi.json")).text()
    assert registration.request.post_data_json["password"] not in published
    assert (await execute(await open_step(page, "sign_in"))).status == 201

    page = orders_page
    await expect(page.locator(".auth-wrapper .authorize.locked")).to_be_visible()
    place_order = await open_step(page, "place_order")
    first, repeated = [await (await execute(place_order)).json() for _ in range(2)]
    editor = place_order.locator("textarea")
    await editor.fill((await editor.input_value()).replace('"quantity": 1', '"quantity": 2'))
    changed = await (await execute(place_order)).json()
    assert first["id"] == repeated["id"] != changed["id"]
    assert (await (await execute(read_total)).json())["id"] == changed["id"]

    await page.evaluate("void resolve(spec)")  # the page's resolver cannot handle a recursive schema

    users_page = await popup.value
    for source, target, service, step in (
        (orders_page, users_page, "user", "read_user"),
        (users_page, orders_page, "order", "read_order_total"),
    ):
        async with target.expect_navigation():
            await source.get_by_role("link", name=f"Open the {service} service's API").click()
        await expect(target.locator(".auth-wrapper .authorize.locked")).to_be_visible()
        assert (await execute(await open_step(target, step))).status == 200


@needs_chromium
async def test_links_and_search_work_behind_a_proxy(shop: Shop, page: Page) -> None:
    async def proxy(route: Route) -> None:
        path = re.sub(r"https://[^/]+(/api/users)?", "", route.request.url)
        response = await shop.users.get(path, headers={"X-Forwarded-For": "203.0.113.7"})
        await route.fulfill(body=await response.read(), content_type=response.content_type)

    await page.route("**/*", proxy)
    for url, other_url in (
        ("https://shop.example/api/users/docs", "https://shop.example/api/orders/docs"),
        ("https://users.shop.example/docs", "https://orders.shop.example/docs"),
    ):
        await page.goto(url)
        await expect(page.locator("nav a")).to_have_attribute("href", other_url)
    paths = page.locator(".opblock-summary-path")
    await expect(paths).to_have_text(["/v1/users", "/v1/sessions", "/user/{id}"])
    for query, path in (("JWKS.json", "/.well-known/jwks.json"), ("unblock an Account", "/v1/users/{id}/block")):
        await page.get_by_role("searchbox").fill(query)
        await expect(paths).to_have_text([path])
    await page.get_by_role("searchbox").fill("(")
    await expect(page.locator(".opblock-tag")).to_have_text(["No matches"])
    await page.goto("https://accounts.example/docs#/Sessions/sign_in")
    await expect(page.locator("#operations-Sessions-sign_in textarea")).to_be_visible()
    await expect(page.locator("nav a")).to_be_hidden()
