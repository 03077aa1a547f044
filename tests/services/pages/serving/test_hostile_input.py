"""Fuzz every HTTP port. No request may cause a 5xx response or go unanswered.

Each case injects a hostile value into the path, query, headers or body of a valid request. Requests are derived from
the routes, OpenAPI documents and forms, so new ones are covered automatically. For a longer run:

    python -m tests.campaigns.security hostile-input --minutes 1
"""

from __future__ import annotations

import asyncio
import json
import re
import time
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field
from random import Random
from typing import Any, cast
from urllib.parse import quote_from_bytes

import pytest
from aiohttp.test_utils import TestServer

from bench.rig.environment import ROOT
from bench.rig.patience import PATIENCE_S
from kvstore.server.telemetry import http as node_http
from kvstore.system.env import system_environment
from services.shared.auth.tokens import Role
from services.shared.events.signatures import sign
from services.shared.http.connections import BoundedRunner
from tests.campaigns.security.run_options import get_run_options
from tests.kvstore.server.fakes import RecordingLog
from tests.services.pages.browsing import Visitor
from tests.services.pages.conftest import Pages
from tests.support.shop.psp import API_KEY, WEBHOOK_SECRET

pytestmark = pytest.mark.integration

HOSTILE_STRINGS = [
    *(b"", b" ", b"\0", b"\xff", b"\xed\xa0\x80", b"..", b"/", b"%", b"{}", b"[", b'"', b"a\r\nb", b"-1", b"0", b"nan"),
    *(
        b"inf",
        b"1e308",
        b"1e999999999",
        b"9" * 16,
        b"9" * 19,
        b"9" * 900,
        b"9" * 5000,
        b"x" * 7000,
        b"x:99999",
        b"a..b",
    ),
    *(text.encode() for text in ("²", "٣", "ﷺ" * 60, "\u202e", "İ", "\U0010ffff", "0001-01-01T00:00:00+23:59")),
    *(b"9999-12-31T23:59:59-23:59", b"Bearer \xff", b"shop=\xff", b'W/"\xff"', b"zh;q=nan,\xff;q=1e999", b"gzip", b"*"),
    *(b"text/event-stream;", b"multipart/form-data", b"multipart/form-data; boundary=x", b"bytes=9-1"),
    b"application/x-www-form-urlencoded; charset=nothing",
    b"Bearer " + b"W1tb" * 1000 + b".e30.",  # a token with a deeply nested header
]
HOSTILE_JSON = [
    *(b"[" * 30_000, b"[" * 7000 + b"]" * 7000, b'{"a":' * 2500 + b"1" + b"}" * 2500, b"9" * 5000, b"1e999", b"NaN"),
    *(b'"\\ud800"', b'"\\u0000"', b'"\xff"', b'"' + b"x" * 60_000 + b'"', b"null", b"[]", b"{}", b'""', b"-1", b"0"),
    *(b"%d" % 2**power for power in (31, 53, 63, 64)),
    *(json.dumps(text.decode(errors="replace")).encode() for text in HOSTILE_STRINGS),
]
_SOURCE = "".join(file.read_text() for file in sorted((ROOT / "services").rglob("*.py")))
HEADERS = sorted(
    {"Host", "Cookie", "Content-Encoding", "If-Match", "X-Forwarded-For", "X-Request-Id", "traceparent", "Range"}
    | {*sign([], "", b"", 0), *re.findall(r'headers\.get\("([A-Za-z-]+)"', _SOURCE)} - {"Transfer-Encoding"}
)
PAGE_PARAMETERS = sorted(set(re.findall(r'parameter\("(\w+)"', _SOURCE)))
EVENT = {"id": "evt_1", "type": "charge.updated", "key": "1:1:authorise", "charge": "ch_1", "created_ms": 1}


@dataclass
class ValidRequest:
    """A request that is likely to be accepted. `fields` is sent as a form or as JSON."""

    port: int
    method: str
    path: str
    headers: dict[str, str] = field(default_factory=dict)
    parameters: list[str] = field(default_factory=list)
    fields: dict[str, Any] | None = None
    is_form: bool = False

    def fuzz(self, rng: Random) -> bytes:
        """Serialise the request with one hostile value injected."""
        part = rng.choice(["path", "query", "header", "header", *(["field"] * 4 + ["body"]) * bool(self.fields)])
        text = rng.choice(HOSTILE_STRINGS)
        path = self.path.encode()
        url_value = quote_from_bytes(text, "").encode() if rng.random() < 0.8 else text
        headers = {"Host": "localhost", "Idempotency-Key": rng.randbytes(8).hex(), **self.headers}
        body = b"" if self.fields is None else self._body(rng if part == "field" else None)
        if part == "path":
            parts = path.split(b"/")
            parts[rng.randrange(1, len(parts))] = url_value
            path = b"/".join(parts)
        elif part == "query":
            path += b"?%b=%b" % (rng.choice([*(name.encode() for name in self.parameters), url_value]), url_value)
        elif part == "body":
            body = rng.choice(HOSTILE_JSON + HOSTILE_STRINGS)
        if self.fields is not None:
            headers["Content-Type"] = "application/x-www-form-urlencoded" if self.is_form else "application/json"
        if "/webhooks/" in self.path:
            headers |= sign([WEBHOOK_SECRET], "evt_1", body, time.time())
        lines = {name: value.encode() for name, value in headers.items()} | {"Content-Length": b"%d" % len(body)}
        if part == "header":
            lines[rng.choice(HEADERS)] = text
        head = b"".join(b"%b: %b\r\n" % (name.encode(), value) for name, value in lines.items())
        return b"%b %b HTTP/1.1\r\n%b\r\n%b" % (self.method.encode(), path, head, body)

    def _body(self, rng: Random | None) -> bytes:
        assert self.fields is not None
        serialise = (lambda value: quote_from_bytes(value.encode())) if self.is_form else json.dumps
        values = {name: serialise(value).encode() for name, value in self.fields.items()}
        if rng is not None:
            hostile = (
                quote_from_bytes(rng.choice(HOSTILE_STRINGS)).encode() if self.is_form else rng.choice(HOSTILE_JSON)
            )
            values[rng.choice([*values, "unknown"])] = hostile
        if self.is_form:
            return b"&".join(b"%b=%b" % (name.encode(), value) for name, value in values.items())
        return b"{%b}" % b",".join(b'"%b":%b' % (name.encode(), value) for name, value in values.items())


async def send_raw(port: int, request: bytes) -> int:
    """Send a request and return the response status, or 0 if the server closes without responding."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        writer.write(request)
        async with asyncio.timeout(PATIENCE_S):
            return int((await reader.readline())[9:12] or 0)
    finally:
        writer.transport.abort()


def example_value(schema: dict[str, Any], document: dict[str, Any]) -> Any:
    if "$ref" in schema:
        schema = document["components"]["schemas"][schema["$ref"].rpartition("/")[2]]
    if examples := schema.get("examples") or schema.get("enum"):
        return examples[0]
    if "anyOf" in schema:
        return example_value(schema["anyOf"][0], document)
    if "properties" in schema:
        return {name: example_value(subschema, document) for name, subschema in schema["properties"].items()}
    if "items" in schema:
        return [example_value(schema["items"], document)]
    return {"integer": 1, "boolean": True}.get(schema.get("type", ""), "text")


def api_requests(
    port: int, document: dict[str, Any], callers: list[dict[str, str]], order_id: str
) -> Iterator[ValidRequest]:
    for template, methods in document["paths"].items():
        path = template.replace("orders/{id}", f"orders/{order_id}").replace("{sku}", "cup")
        path = re.sub(r"\{\w+\}", "1", path.replace("{provider}", "sandbox"))
        for method, operation in methods.items():
            names = [
                parameter["name"] for parameter in operation.get("parameters", ()) if parameter.get("in") == "query"
            ]
            body = operation.get("requestBody", {}).get("content", {}).get("application/json")
            fields = EVENT if "/webhooks/" in path else body and example_value(body["schema"], document)
            if not (method == "delete" and "/sessions" in path) and "erasure" not in path:  # keep the callers signed in
                yield from (ValidRequest(port, method.upper(), path, headers, names, fields) for headers in callers)


def sandbox_requests(server: TestServer, action: str, charge: str) -> Iterator[ValidRequest]:
    bodies = {"/v1/charges": {"amount": 1, "currency": "EUR", "token": "tok_ok", "reference": "r", "return_url": ""}}
    bodies |= {"/v1/tokens": {"card": "4242"}, action: {"decision": "refuse"}}
    for route in server.app.router.routes():
        assert route.resource is not None
        path = re.sub(r"\{\w+\}", charge, route.resource.canonical.replace("/actions/{action}", action))
        fields = bodies.get(path, {"amount": 1, "currency": "EUR"}) if route.method in ("POST", "PUT") else None
        names = ["key", "limit", "starting_after"]
        key = {"Authorization": f"Bearer {API_KEY}"}
        yield ValidRequest(cast(int, server.port), route.method, path, key, names, fields, is_form=path == action)


async def page_requests(visitor: Visitor, *addresses: str) -> AsyncIterator[ValidRequest]:
    for address in addresses:
        await visitor.open(address)
        port, cookie = cast(int, visitor.url.port), {"Cookie": f"shop={next(iter(visitor.session.cookie_jar)).value}"}
        yield ValidRequest(port, "GET", address, cookie, [*PAGE_PARAMETERS, "prefix", "key", "after"])
        for form in sorted(visitor.forms() - {"erase", "sign-out"}):
            yield ValidRequest(
                port, "POST", visitor.url.path, cookie, PAGE_PARAMETERS, visitor.fields(form), is_form=True
            )


async def valid_requests(pages: Pages, node_port: int) -> list[ValidRequest]:
    paid_shop = pages.paid_shop
    shop = pages.paid_shop.shop
    order = await paid_shop.place_order()
    await paid_shop.pay(order, "tok_requires_action")
    action = "/actions/" + (await paid_shop.wait_for_payment(order, "requires_action"))["action_url"].rpartition("/")[2]
    requests = [
        *sandbox_requests(paid_shop.psp, action, (await paid_shop.charges())[0].id),
        ValidRequest(node_port, "GET", "/livez"),
    ]
    callers = [(await shop.register()).headers, paid_shop.buyer.headers, (await shop.register(Role.ADMIN)).headers]
    for client in (shop.users, shop.orders):
        document = await (await client.get("/openapi.json")).json()
        requests += api_requests(cast(int, client.port), document, callers, order["id"])
        requests += [
            ValidRequest(cast(int, client.port), "GET", path) for path in ("/docs", "/readyz", "/problems/internal")
        ]
    customer = await (await pages.customer()).buy({"cup": 1})
    own_order = customer.url.path
    await customer.add_to_cart("pot")
    for visitor, addresses in (
        (await pages.guest(), "/sign-in / /products/cup /cart /register /recovery /pictures/cup/small"),
        (customer, f"/cart /checkout {own_order} /account /account/addresses /account/settings"),
        (await pages.staff(), f"/staff/orders /staff{own_order} /staff/products /staff/variant?sku=cup "
         "/staff/new-product /staff/categories /staff/prices /staff/coupons /staff/invoices "
         "/staff/customers /staff/jobs /staff/packing /staff/packing/export /staff/packing/slips "
         "/staff/packing/pick-list"),
    ):  # fmt: skip
        requests += [request async for request in page_requests(visitor, *addresses.split())]
    return requests


@pytest.fixture(autouse=True)
def production_runner(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use the production runner, which rejects some requests before they reach the application."""

    async def make_runner(server: TestServer, **options: Any) -> BoundedRunner:
        return BoundedRunner(server.app, auto_decompress=False, **options)

    monkeypatch.setattr(TestServer, "_make_runner", make_runner)


@pytest.fixture
async def node_port(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[int]:
    """Start a node's HTTP listener without a node behind it, and yield its port."""
    monkeypatch.setattr(node_http, "create_registry", lambda _node, _pauses: None)
    listener = node_http.HttpListener(system_environment(asyncio.get_running_loop()), cast(Any, None), RecordingLog())
    await listener.start("127.0.0.1:0")
    yield int(listener.address.rpartition(":")[2])
    await listener.stop()


async def test_no_request_causes_an_internal_error(
    pages: Pages, node_port: int, request: pytest.FixtureRequest
) -> None:
    candidates = await valid_requests(pages, node_port)
    ports = sorted({candidate.port for candidate in candidates})
    failures = []
    for seed, rng in get_run_options(request.config).cases(1000):
        port = rng.choice(ports)
        payload = rng.choice([candidate for candidate in candidates if candidate.port == port]).fuzz(rng)
        status = await send_raw(port, payload)
        if not 200 <= status < 500:
            failures.append(f"case --seed {seed}: {status} for {re.sub(rb'[!-~]{200,}', b'(long)', payload)[:500]!r}")
    assert not failures, "\n".join(failures[:20])


@pytest.mark.parametrize(
    "members",
    [
        b'"id":"%b"' % (b"x" * 60_000), b'"id":""', b'"id":"a","id":"b"',
        b'"id":"a","x":' + b"[" * 30_000 + b"]" * 30_000,
    ],
    ids=["long", "empty", "twice", "deep"],
)  # fmt: skip
async def test_signed_webhook_with_hostile_body_is_rejected(pages: Pages, members: bytes) -> None:
    body = b'{%b,"type":"charge.updated","key":"1:1:authorise","charge":"ch_1","created_ms":1}' % members
    headers = sign([WEBHOOK_SECRET], "evt_1", body, time.time())
    response = await pages.paid_shop.shop.orders.post("/v1/webhooks/sandbox", data=body, headers=headers)
    assert (response.status, (await response.json(content_type=None))["code"]) == (400, "invalid_webhook")
