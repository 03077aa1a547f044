"""Declared endpoints: the checks before a handler runs, and the generated OpenAPI document."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Annotated, Any

import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer
from msgspec import Meta, Struct
from openapi_spec_validator import OpenAPIV31SpecValidator

import kvstore
from services.orders import app as orders_app
from services.shared.api.endpoints import Access, Api, Call, Condition, Query, get, post, put
from services.shared.api.openapi import document as document_of
from services.shared.api.paging import Page, PageQuery, encode_cursor, read_page
from services.shared.auth.tokens import Role, Tokens
from services.shared.http.bodies import RequestBody
from services.shared.http.client_addresses import PROXIES, Proxies
from services.shared.http.limits import Limit
from services.shared.http.responses import json_response
from services.shared.problems import Problem
from services.shared.serving.app import create_api_app
from services.shared.store.idempotency import RETENTION_S, Attempt, Idempotency, Response
from services.shared.store.ids import ID_MAX, Id
from services.shared.store.owners import Service
from services.users import app as users_app
from services.users.authentication.signing_keys import SigningKeys
from tests.support.shop.shop import problem


class Filter(Query, frozen=True):
    state: Annotated[str, Meta(pattern=r"\A[a-z]+\Z")] = "any"
    minimum: Annotated[int, Meta(ge=0)] = 0


class Thing(RequestBody, frozen=True):
    name: Annotated[str, Meta(max_length=5)]


class ThingBody(Struct, frozen=True):
    message: str


class Things:
    """One endpoint of each kind."""

    def __init__(self, store: kvstore.Client) -> None:
        self._store = store

    @get("/things/{id}", {200: ThingBody})
    async def read(self, call: Call, id: Id, query: Filter) -> web.Response:
        """Read a thing

        With a filter.
        """
        caller = call.caller_if_any
        return _respond(f"{id} {query.state} {query.minimum} {caller.user_id if caller else 'nobody'}")

    @get("/things", {200: Page[ThingBody]})
    async def list_things(self, call: Call, query: PageQuery) -> web.Response:
        """List things"""
        page = await read_page(self._store, b"thing/", query)
        things = page.with_items(ThingBody(record.key.decode()) for record in page.data)
        return json_response(msgspec.json.encode(things))

    @post("/things/{id}", {201: ThingBody}, access=Access.SIGNED_IN, idempotent=True)
    async def create(self, call: Call, id: Id, body: Thing) -> web.Response:
        """Create a thing"""
        return _respond(call.command.key.decode())

    @put("/things/{id}", {200: ThingBody}, access=Access.STAFF, condition=Condition.REQUIRED)
    async def change(self, call: Call, id: Id, body: Thing) -> web.Response:
        """Change a thing"""
        return _respond(call.caller.role)

    @post("/admin", {200: ThingBody}, access=Access.ADMIN)
    async def administer(self, call: Call) -> web.Response:
        """Administer"""
        return _respond("done")

    @post("/hooks", {200: ThingBody}, reads_token=False, signed=True, problems=("invalid_webhook",))
    async def receive_hook(self, call: Call) -> web.Response:
        """Receive a signed webhook"""
        body = await call.request.text()
        if body != "signed":
            raise Problem("invalid_webhook", "no signature")
        return _respond(body)

    @get("/undeclared", {200: ThingBody})
    async def undeclared(self, call: Call) -> web.Response:
        """Raise an undeclared problem"""
        raise Problem("email_taken", "Email already taken")


def _respond(text: str) -> web.Response:
    return json_response(msgspec.json.encode(ThingBody(text)))


class ApiHarness:
    def __init__(self, store: kvstore.Client, limit: Limit | None = None) -> None:
        self.store = store
        self.tokens = Tokens(SigningKeys(store))
        self.api = Api("Things", "For tests.", self.tokens, Idempotency(store, Service.ORDERS), limit)
        self.api.add(Things(store), tag="Things")
        app = create_api_app(store, self.api)
        app[PROXIES] = Proxies(["127.0.0.1"])
        self.client: TestClient[Any, Any] = TestClient(TestServer(app), headers={"X-Forwarded-For": "192.0.2.1"})

    async def __aenter__(self) -> ApiHarness:
        await self.client.start_server()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.client.close()

    async def headers(self, role: Role, user_id: int = 7, **extra: str) -> dict[str, str]:
        token = (await SigningKeys(self.store).current()).sign(user_id, role)
        return {"Authorization": f"Bearer {token}", **{name.replace("_", "-"): value for name, value in extra.items()}}


@pytest.fixture
async def harness(store: kvstore.Client) -> AsyncIterator[ApiHarness]:
    async with ApiHarness(store) as harness:
        yield harness


async def read_message(response: Any) -> str:
    assert response.status == 200, await response.text()
    return (await response.json())["message"]


# --- request validation -----------------------------------------------------------------------------------------------


async def test_path_and_query_parameters_are_validated(harness: ApiHarness) -> None:
    fetch = harness.client.get
    assert await read_message(await fetch("/things/7")) == "7 any 0 nobody"
    assert await read_message(await fetch("/things/7?state=new&minimum=3")) == "7 new 3 nobody"
    assert await read_message(await fetch("/things/7", headers=await harness.headers(Role.CUSTOMER))) == "7 any 0 7"
    for invalid_id in ("0", "07", "-1", "x", str(ID_MAX + 1), "7.0"):
        await problem(await fetch(f"/things/{invalid_id}"), 404, "not_found")
    for query, pointer in (
        ("minimum=-1", "/minimum"),
        ("minimum=x", "/minimum"),
        ("state=New", "/state"),
        ("unknown=1", "/unknown"),
    ):
        body = await problem(await fetch(f"/things/7?{query}"), 400, "invalid_parameter")
        assert [(error["pointer"], error["in"]) for error in body["errors"]] == [(pointer, "query")]
    await problem(await fetch("/things/7?minimum=1&minimum=2"), 400, "invalid_parameter")
    await problem(await fetch("/undeclared?x=1"), 400, "malformed_request")


async def test_handler_requires_the_declared_role(harness: ApiHarness) -> None:
    client = harness.client
    await problem(await client.post("/admin"), 401, "authentication_required")
    await problem(await client.get("/things/7", headers={"Authorization": "Bearer x"}), 401, "invalid_token")
    for role in (Role.CUSTOMER, Role.STAFF):
        await problem(await client.post("/admin", headers=await harness.headers(role)), 403, "forbidden")
    assert await read_message(await client.post("/admin", headers=await harness.headers(Role.ADMIN))) == "done"


async def test_unexpected_request_body_is_rejected(harness: ApiHarness) -> None:
    client = harness.client
    admin = await harness.headers(Role.ADMIN)

    async def chunks() -> AsyncIterator[bytes]:
        yield b"{}"

    for data in (b"{{{garbage", b"{}", b" ", chunks()):
        await problem(await client.post("/admin", data=data, headers=admin), 400, "malformed_request")
        await problem(await client.post("/admin", data=data), 401, "authentication_required")
    await problem(await client.get("/things/7", data=b"{}"), 400, "malformed_request")
    for empty in (None, b""):
        assert await read_message(await client.post("/admin", data=empty, headers=admin)) == "done"


async def test_required_keys_and_preconditions_are_checked(harness: ApiHarness) -> None:
    client = harness.client
    thing = {"name": "a"}
    headers = await harness.headers(Role.CUSTOMER)
    await problem(await client.post("/things/7", json=thing, headers=headers), 400, "idempotency_key_required")
    with_key = await harness.headers(Role.CUSTOMER, Idempotency_Key="k")
    assert (
        await read_message(await client.post("/things/7", json=thing, headers=with_key))
        == "orders/idem/7 POST /things/7 k"
    )
    staff = await harness.headers(Role.STAFF)
    await problem(await client.put("/things/7", json=thing, headers=staff), 428, "precondition_required")
    with_etag = await harness.headers(Role.STAFF, If_Match='"7"')
    assert await read_message(await client.put("/things/7", json=thing, headers=with_etag)) == "staff"


async def test_idempotency_records_expire_after_a_day(store: kvstore.Client) -> None:
    async def prepare(_: object) -> Attempt:
        return Attempt(Response(201, b"{}"), [], [])

    command = Idempotency(store, Service.ORDERS).new("7 POST /things k1", None, "/things", "")
    await command.run(store, prepare)
    record = await store.get(b"orders/idem/7 POST /things k1")
    assert record is not None
    assert RETENTION_S <= (await store.lease_status(record.lease)).ttl_ms / 1000 <= RETENTION_S * 1.002


async def test_undeclared_problem_is_logged(harness: ApiHarness, capsys: pytest.CaptureFixture[str]) -> None:
    await problem(await harness.client.get("/undeclared"), 409, "email_taken")
    assert "undeclared problem" in capsys.readouterr().out


# --- pagination -------------------------------------------------------------------------------------------------------


async def test_pagination_returns_each_record_once(store: kvstore.Client) -> None:
    names = [f"thing/{number:02d}" for number in range(45)]
    for name in (*names, "thing0", "thin"):
        await store.put(name.encode(), b"")
    async with ApiHarness(store) as harness:
        seen: list[str] = []
        sizes: list[int] = []
        after = ""
        while True:
            response = await harness.client.get(f"/things?limit=20{after}")
            page = await response.json()
            seen += [thing["message"] for thing in page["data"]]
            sizes.append(len(page["data"]))
            assert page["has_more"] == (page["next_cursor"] is not None)
            if not page["has_more"]:
                break
            after = f"&starting_after={page['next_cursor']}"
        assert seen == names
        assert sizes == [20, 20, 5]
        for query in ("limit=0", "limit=101", "starting_after=", "starting_after=%21", "starting_after=abcde"):
            await problem(await harness.client.get(f"/things?{query}"), 400, "invalid_parameter")
        # A forged cursor can only point elsewhere in the same list.
        page = await (await harness.client.get(f"/things?starting_after={encode_cursor(b'zz')}")).json()
        assert page == {"data": [], "has_more": False, "next_cursor": None}


# --- rate limits ------------------------------------------------------------------------------------------------------


def test_rate_limit_allows_a_burst_and_refills_gradually() -> None:
    now = 0.0
    limit = Limit("test", 6, 60.0, lambda: now)
    assert [limit.take("a").remaining for _ in range(6)] == [5, 4, 3, 2, 1, 0]
    with pytest.raises(Problem) as caught:
        limit.take("a")
    assert caught.value.code == "rate_limited"
    assert caught.value.headers is not None
    assert caught.value.headers["Retry-After"] == "10"
    assert limit.take("b").remaining == 5
    now = 9.9
    with pytest.raises(Problem):
        limit.take("a")
    now = 10.0
    assert limit.take("a").remaining == 0
    now = 1000.0
    assert limit.take("a").remaining == 5


async def test_rate_limit_applies_per_user_or_address_and_sets_headers(store: kvstore.Client) -> None:
    async with ApiHarness(store, Limit("things", 3)) as harness:
        client = harness.client
        headers = await harness.headers(Role.CUSTOMER)
        response = await client.get("/things/7", headers=headers)
        assert response.headers["RateLimit-Policy"] == '"things";q=3;w=60'
        assert response.headers["RateLimit"].startswith('"things";r=2;t=')
        await problem(await client.get("/things/x", headers=headers), 404, "not_found")
        await client.get("/things/7", headers=headers)
        limited = await client.get("/things/7", headers=headers)
        await problem(limited, 429, "rate_limited")
        assert int(limited.headers["Retry-After"]) >= 1
        assert (await client.get("/things/7", headers=await harness.headers(Role.CUSTOMER, 8))).status == 200
        # Requests with invalid tokens count against the client's address.
        for _ in range(3):
            await problem(await client.get("/things/7", headers={"Authorization": "Bearer x"}), 401, "invalid_token")
        await problem(await client.get("/things/7", headers={"Authorization": "Bearer x"}), 429, "rate_limited")
        await problem(await client.get("/things/7"), 429, "rate_limited")


async def test_only_signed_webhooks_are_exempt_from_the_rate_limit(store: kvstore.Client) -> None:
    async with ApiHarness(store, Limit("things", 3)) as harness:
        for _ in range(5):
            assert await read_message(await harness.client.post("/hooks", data="signed")) == "signed"
        for _ in range(3):
            await problem(await harness.client.post("/hooks", data="forged"), 400, "invalid_webhook")
        await problem(await harness.client.post("/hooks", data="forged"), 429, "rate_limited")
        assert await read_message(await harness.client.post("/hooks", data="signed")) == "signed"


# --- the OpenAPI document ---------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("create_app", [orders_app.create_app, users_app.create_app])
async def test_openapi_document_is_valid_and_lists_every_endpoint(store: kvstore.Client, create_app: Any) -> None:
    app = create_app(store)
    async with TestClient(TestServer(app)) as client:
        document = await (await client.get("/openapi.json")).json()
        page = await client.get("/docs")
        assert '="/' not in await page.text()  # links must be relative to work behind a proxy prefix
        assert page.content_type == "text/html"
        assert document["info"]["title"] in await page.text()
        for name in ("swagger-ui-bundle.js", "swagger-ui.css", "favicon-32x32.png", "start.js"):
            assert (await client.get(f"/docs/{name}")).status == 200
        await problem(await client.get("/docs/index.html"), 404, "not_found")
    OpenAPIV31SpecValidator(document).validate()
    served = {
        (route.resource.canonical, route.method)
        for route in app.router.routes()
        if route.resource is not None and route.method != "HEAD"
    }
    documented = {(path, method.upper()) for path, methods in document["paths"].items() for method in methods}
    undocumented = {"/", "/livez", "/readyz", "/uptime", "/problems/{code}", "/openapi.json", "/docs", "/docs/{name}"}
    assert {endpoint for endpoint in served if endpoint[0] not in undocumented} == documented


async def test_openapi_document_describes_parameters_and_responses(harness: ApiHarness) -> None:
    document = await (await harness.client.get("/openapi.json")).json()
    OpenAPIV31SpecValidator(document).validate()
    read = document["paths"]["/things/{id}"]["get"]
    assert (read["summary"], read["description"]) == ("Read a thing", "With a filter.")
    assert {parameter["name"]: (parameter["in"], parameter["required"]) for parameter in read["parameters"]} == {
        "id": ("path", True),
        "state": ("query", False),
        "minimum": ("query", False),
    }
    assert next(p for p in read["parameters"] if p["name"] == "state")["schema"]["pattern"] == "^[a-z]+$"
    create = document["paths"]["/things/{id}"]["post"]
    assert create["security"] == [{"token": []}]
    assert "Idempotency-Key" in [parameter["name"] for parameter in create["parameters"]]
    assert set(create["responses"]) >= {"201", "400", "401", "404", "422", "429", "503"}
    update = document["paths"]["/things/{id}"]["put"]
    assert set(update["responses"]) >= {"200", "403", "412", "428"}
    assert document["components"]["schemas"]["Thing"]["additionalProperties"] is False


async def test_openapi_document_includes_problems_headers_and_security(harness: ApiHarness) -> None:
    document = await (await harness.client.get("/openapi.json")).json()
    paths = document["paths"]
    components = document["components"]
    # Problems are grouped by status, with an example for each code and the accompanying headers.
    responses = paths["/things/{id}"]["post"]["responses"]
    content = responses["400"]["content"]["application/problem+json"]
    properties = content["schema"]["allOf"][1]["properties"]
    assert properties["status"] == {"const": 400}
    assert "idempotency_key_required" in properties["code"]["enum"]
    assert set(content["examples"]) == set(properties["code"]["enum"]) <= set(components["examples"])
    for code, example in components["examples"].items():
        assert example["value"]["code"] == code
    assert "WWW-Authenticate" in responses["401"]["headers"]
    assert {"Retry-After", "X-Request-Id"} <= set(responses["503"]["headers"])
    assert {"Location", "Idempotent-Replayed"} <= set(responses["201"]["headers"])
    for response in responses.values():
        for header in response["headers"].values():
            assert header["$ref"].rpartition("/")[2] in components["headers"]
    # The document distinguishes optional from required tokens.
    assert paths["/things/{id}"]["get"]["security"] == [{}, {"token": []}]
    assert paths["/admin"]["post"]["security"] == [{"token": []}]


class Part(Struct, frozen=True):
    id: int
    number: int


class Parts:
    """Endpoints for testing links and routing. The handlers are never called."""

    @post("/v1/parts", {201: Part})
    async def create_part(self, call: Call, body: Thing) -> web.Response:
        """Create a part"""
        raise NotImplementedError

    @get("/v1/parts", {200: Page[Part]})
    async def list_parts(self, call: Call, query: PageQuery) -> web.Response:
        """List parts"""
        raise NotImplementedError

    @get("/v1/parts/recent", {200: Part})
    async def read_recent(self, call: Call) -> web.Response:
        """Read the newest part"""
        raise NotImplementedError

    @get("/v1/parts/{id}", {200: Part, 304: None})
    async def read_part(self, call: Call, id: Id) -> web.Response:
        """Read a part"""
        raise NotImplementedError

    @put("/v1/parts/{id}", {200: Part}, condition=Condition.OPTIONAL)
    async def put_part(self, call: Call, id: Id, body: Thing) -> web.Response:
        """Replace a part"""
        raise NotImplementedError

    @post("/v1/parts/{id}/screws", {201: Part})
    async def add_screw(self, call: Call, id: Id, body: Thing) -> web.Response:
        """Add a screw"""
        raise NotImplementedError

    @get("/v1/parts/{id}/screws/{number}", {200: Part})
    async def read_screw(self, call: Call, id: Id, number: Id) -> web.Response:
        """Read a screw"""
        raise NotImplementedError

    @get("/part/{id}", {200: Part})
    async def read_old(self, call: Call, id: Id) -> web.Response:
        """Read a part at its legacy path"""
        raise NotImplementedError


async def test_responses_link_to_related_operations(store: kvstore.Client) -> None:
    api = Api("Linked", "For tests.", Tokens(SigningKeys(store)), Idempotency(store, Service.ORDERS))
    api.add(Parts(), tag="Parts")
    document = msgspec.json.decode(msgspec.json.encode(document_of(api)))
    paths = document["paths"]
    OpenAPIV31SpecValidator(document).validate()

    def links(method: str, path: str, status: str) -> dict[str, Any]:
        declared = paths[path][method]["responses"][status].get("links", {})
        return {name: link["parameters"] for name, link in declared.items()}

    from_body = {"id": "$response.body#/id"}
    assert links("post", "/v1/parts", "201") == {
        "read_part": from_body, "put_part": from_body, "add_screw": from_body, "read_old": from_body,
    }  # fmt: skip
    from_first_item = {"id": "$response.body#/data/0/id"}
    assert links("get", "/v1/parts", "200") == {
        "next_page": {"starting_after": "$response.body#/next_cursor"},
        "read_part": from_first_item, "read_old": from_first_item,
    }  # fmt: skip
    from_path = {"id": "$request.path.id"}
    assert links("put", "/v1/parts/{id}", "200") == {
        "read_part": from_path,
        "add_screw": from_path,
        "read_old": from_path,
    }
    screw = {"id": "$request.path.id", "number": "$response.body#/number"}
    assert links("post", "/v1/parts/{id}/screws", "201") == {"read_screw": screw}
    assert links("get", "/v1/parts/recent", "200") == {}


async def test_literal_path_takes_precedence_over_path_parameter(store: kvstore.Client) -> None:
    api = Api("Linked", "For tests.", Tokens(SigningKeys(store)), Idempotency(store, Service.ORDERS))
    api.add(Parts(), tag="Parts")
    async with TestClient(TestServer(create_api_app(store, api))) as client:
        response = await client.put("/v1/parts/recent", json={"name": "a"})
        await problem(response, 405, "method_not_allowed")
        assert set(response.headers["Allow"].split(",")) == {"GET", "HEAD"}
        await problem(await client.put("/v1/parts/recently", json={"name": "a"}), 404, "not_found")
