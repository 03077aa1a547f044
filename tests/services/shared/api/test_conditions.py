"""Every write endpoint either enforces or rejects preconditions. New endpoints are discovered automatically."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import kvstore
from services.shared.auth.tokens import Role
from tests.services.orders.ordering import place_paid_order
from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.shop import problem

# Values that handlers need in order to reach the precondition check. They are sent even if optional.
VALUES: dict[str, Any] = {**ADDRESS, "sku": "cup", "percent": 10, "tax_number": "12/345/67890"}


def example_value(schema: dict[str, Any], document: dict[str, Any], name: str = "") -> Any:
    """Return a minimal value that matches `schema`."""
    if "$ref" in schema:
        return example_value(document["components"]["schemas"][schema["$ref"].rpartition("/")[2]], document, name)
    if name in VALUES and VALUES[name] in schema.get("enum", VALUES.values()):
        return VALUES[name]
    if examples := schema.get("examples") or schema.get("enum"):
        return examples[0]
    if "type" not in schema:
        return example_value(schema["anyOf"][0], document, name)
    if schema["type"] == "object":
        fields = schema.get("properties", {})
        included = {*schema.get("required", ()), *VALUES}
        return {field: example_value(fields[field], document, field) for field in fields.keys() & included}
    if schema["type"] == "array":
        return [example_value(schema["items"], document)] * schema.get("minItems", 0)
    return {"string": "a", "integer": 1, "boolean": True}[schema["type"]]


async def test_no_write_endpoint_ignores_a_precondition(store: kvstore.Client, tmp_path: Path) -> None:
    async with PaidShop(store, tmp_path, with_users=True) as paid_shop:
        shop = paid_shop.shop
        admin = await paid_shop.shop.register(Role.ADMIN)
        await shop.stock(admin, "cup", 10)
        address = await shop.users.post(
            "/v1/users/me/addresses", json=ADDRESS, headers=admin.command_headers() | admin.account_headers
        )
        ids = {
            "/v1/orders": (await place_paid_order(paid_shop, paid_shop.buyer))["id"],
            "/v1/carts": (await paid_shop.post_ok(admin, "/v1/carts"))["id"],
            "/v1/catalogue/products": await shop.product_id("cup"),
            "/v1/categories": (await paid_shop.post_ok(admin, "/v1/categories", {"name": "Cups"}))["id"],
            "/v1/users": (await shop.register(Role.STAFF)).id,
            "/v1/users/me/addresses": (await address.json())["id"],
        }
        failures = []
        enforced = set()
        for client, token in ((shop.orders, admin.headers), (shop.users, admin.account_headers)):
            document = await (await client.get("/openapi.json")).json()
            for path, operations in document["paths"].items():
                for method in operations.keys() - {"get"}:
                    operation = operations[method]
                    parameters = {
                        parameter["name"]: parameter["schema"] for parameter in operation.get("parameters", ())
                    }
                    values = {
                        name: example_value(parameters[name], document, name) for name in re.findall("{(.+?)}", path)
                    }
                    values |= {"name": "terms"} if "/texts/" in path else {}
                    url = path.format(**values | {"id": ids.get(path.partition("/{id}")[0], values.get("id"))})
                    body = None
                    expected = "precondition_unsupported"
                    if "If-Match" in parameters:
                        content = operation.get("requestBody", {}).get("content")
                        body = content and example_value(content["application/json"]["schema"], document)
                        expected = "precondition_failed"
                        enforced.add(operation["operationId"])
                    headers = admin.command_headers() | token | {"If-Match": '"stale"'}
                    text = await (await client.request(method, url, json=body, headers=headers)).text()
                    if f'"code":"{expected}"' not in text:
                        failures.append(f"{method} {url}: {text}")
        assert not failures, "\n".join(failures)
        assert {"adjust_stock", "ship_order", "change_address"} <= enforced

        for url, header in (("/v1/carts", "If-None-Match"), ("/v1/products/cup/stock", "If-Unmodified-Since")):
            response = await shop.orders.post(url, headers=admin.command_headers() | {header: "*"})
            await problem(response, 400, "precondition_unsupported")
