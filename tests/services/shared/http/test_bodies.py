from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Iterator
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
from aiohttp import StreamReader, web
from aiohttp.test_utils import make_mocked_request
from msgspec import Struct

from services.contracts.orders import LINES_MAX
from services.orders.api.products import SkuInput
from services.orders.checkout.placement import OrderInput
from services.shared.http.bodies import BODY_BYTES_MAX, BodyReader, RequestBody
from services.shared.http.in_flight import STATE, State
from services.shared.http.responses import CONTEXT, RequestContext
from services.shared.problems import Problem
from services.shared.store.ids import Timestamp
from services.shared.store.records import body_of, encode
from tests.support.shop.openapi import documents

READER = BodyReader(OrderInput)


class ThingRecord(Struct):
    name: str
    created_ms: int
    owner: int = 0
    note: str = ""
    secret: str = "s"


class ThingBody(Struct, rename={"owner": "user_id"}):
    name: str
    created_at: Timestamp
    owner: int | None
    note: str | None
    count: int


def test_response_body_copies_fields_from_its_record() -> None:
    body = body_of(ThingBody, ThingRecord("cup", 1_735_689_600_123, note="blue"), count=2)
    assert body == ThingBody("cup", "2025-01-01T00:00:00.123Z", None, "blue", 2)
    assert b'"user_id":null' in encode(body)


def decode_error(reader: BodyReader[Any], raw: bytes) -> Problem:
    with pytest.raises(Problem) as caught:
        reader.decode(raw)
    return caught.value


def with_line(text: str) -> bytes:
    return b'{"lines":[{"sku":"first","quantity":1},' + text.encode() + b"]}"


@pytest.mark.parametrize(
    ("raw", "pointer", "code"),
    [
        (b"[]", "", "invalid_type"),
        (b"null", "", "invalid_type"),
        (b'{"lines":[]}', "/lines", "invalid_value"),
        (b'{"lines":[' + b",".join([b'{"sku":"a","quantity":1}'] * (LINES_MAX + 1)) + b"]}", "/lines", "invalid_value"),
        (with_line("7"), "/lines/1", "invalid_type"),
        (with_line('{"sku":"a"}'), "/lines/1/quantity", "missing"),
        (with_line('{"quantity":1}'), "/lines/1/sku", "missing"),
        (with_line('{"sku":"a","quantity":0}'), "/lines/1/quantity", "invalid_value"),
        (with_line('{"sku":"a","quantity":-3}'), "/lines/1/quantity", "invalid_value"),
        (with_line('{"sku":"a","quantity":1000001}'), "/lines/1/quantity", "invalid_value"),
        (with_line('{"sku":"a","quantity":%s}' % ("9" * 400)), "/lines/1/quantity", "invalid_value"),
        (with_line('{"sku":"a","quantity":1.5}'), "/lines/1/quantity", "invalid_type"),
        (with_line('{"sku":"a","quantity":1e400}'), "/lines/1/quantity", "invalid_value"),
        (with_line('{"sku":"a","quantity":"1"}'), "/lines/1/quantity", "invalid_type"),
        (with_line('{"sku":"a","quantity":true}'), "/lines/1/quantity", "invalid_type"),
        (with_line('{"sku":"","quantity":1}'), "/lines/1/sku", "invalid_value"),
        (with_line('{"sku":"a ","quantity":1}'), "/lines/1/sku", "invalid_value"),
        (with_line('{"sku":"a\\n","quantity":1}'), "/lines/1/sku", "invalid_value"),
        (with_line('{"sku":"..","quantity":1}'), "/lines/1/sku", "invalid_value"),
        (with_line('{"sku":"%s","quantity":1}' % ("a" * 101)), "/lines/1/sku", "invalid_value"),
        (with_line('{"sku":"a","quantity":1,"price":1}'), "/lines/1/price", "unknown_field"),
        (b'{"lines":[{"sku":"a","quantity":1}],"a/b~c":1}', "/a~1b~0c", "unknown_field"),
    ],
)
def test_invalid_body_reports_pointer_and_code(raw: bytes, pointer: str, code: str) -> None:
    error = decode_error(READER, raw)
    assert error.code == "invalid_body"
    assert [(field.pointer, field.code) for field in error.errors] == [(pointer, code)]
    assert error.errors[0].message


@pytest.mark.parametrize(
    "raw",
    [b"", b"{", b"lines", b'{"lines":[}', b"\xff\xfe", b'{"lines":NaN}', with_line('{"sku":"a\\ud800","quantity":1}'),
     b'{"lines":[{"sku":"\xff","quantity":1}]}', b'{"lines":[{"sku":"a","quantity":1}]} {}'],
)  # fmt: skip
def test_malformed_json_is_rejected(raw: bytes) -> None:
    assert decode_error(READER, raw).code == "malformed_json"


def test_error_message_length_is_bounded() -> None:
    error = decode_error(READER, b'{"%s":1}' % (b"x" * 60_000))
    assert len(str(error)) < 1000


@pytest.mark.parametrize("text", [" - at `$", "contains unknown field `", "missing required field `", "`", "[1", ".a"])
@pytest.mark.parametrize("suffix", ["", "x - at `$x"])
def test_field_name_resembling_an_error_message_is_rejected_quickly(text: str, suffix: str) -> None:
    name = text * ((BODY_BYTES_MAX - 100) // len(text)) + suffix
    started_at = time.process_time()
    error = decode_error(READER, msgspec.json.encode({name: 1}))
    assert time.process_time() - started_at < 0.25  # typically 1 ms; a regular expression took over 1 s
    assert error.code == "invalid_body"


def test_request_schemas_declare_the_format_of_email_addresses() -> None:
    undeclared = {
        name
        for document in documents()
        for name, schema in document["components"]["schemas"].items()
        if schema.get("additionalProperties") is False  # only requests reject unknown fields
        and (email := schema["properties"].get("email"))
        and email.get("anyOf", [email])[0].get("format") != "email"
    }
    assert undeclared == {"Credentials", "ResetRequest"}  # these treat a malformed address like an unknown one


def test_api_patterns_do_not_backtrack_catastrophically() -> None:
    """These patterns run on untrusted input, where backtracking could block the process for minutes."""
    patterns = {
        (schema["pattern"], schema.get("maxLength", BODY_BYTES_MAX)) for schema in _schemas_with_pattern(documents())
    }
    assert len(patterns) > 10
    for pattern, length in patterns:
        search = re.compile(pattern.removesuffix("$") + r"\Z").search
        for part in ("a", "a-", "a.", 'W/"a",', "0000-"):
            text = (part * length)[: length - 1] + "\x00"
            started_at = time.process_time()
            search(text)
            assert time.process_time() - started_at < 0.25, (pattern, part)


def _schemas_with_pattern(node: Any) -> Iterator[dict[str, Any]]:
    if isinstance(node, dict) and isinstance(node.get("pattern"), str):
        yield node
    for child in node.values() if isinstance(node, dict) else node if isinstance(node, list) else ():
        yield from _schemas_with_pattern(child)


@pytest.mark.parametrize("name", ["", " ", "\t", "a\nb", "a\u202eb", "a\u2028", "\x7f", "x" * 256])
def test_unprintable_or_overlong_name_is_rejected(name: str) -> None:
    assert (
        decode_error(BodyReader(SkuInput), msgspec.json.encode({"name": name, "price": 1, "currency": "EUR"}))
        .errors[0]
        .pointer
        == "/name"
    )


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("price", -1),
        ("price", 1.5),
        ("price", 10**12 + 1),
        ("currency", "eur"),
        ("currency", "EURO"),
        ("currency", "EUR\n"),
        ("name", None),
    ],
)
def test_invalid_product_field_is_reported(field: str, value: object) -> None:
    body = {"name": "A cup", "price": 1250, "currency": "EUR", field: value}
    assert decode_error(BodyReader(SkuInput), msgspec.json.encode(body)).errors[0].pointer == f"/{field}"


class _Line(RequestBody, frozen=True):
    price: int = 0
    parts: tuple[_Line, ...] = ()


@pytest.mark.parametrize(
    "raw",
    [
        b'{"price":100,"price":1}',
        b' {"price":1, "\\u0070rice" :1}',
        b'{"parts":[{},{"parts":[{"price":100,"parts":[],"price":1}]}]}',
        b'{"parts":[' * 5000,
    ],
    ids=["plain", "escaped", "below", "deep"],
)
def test_duplicate_keys_and_deep_nesting_are_rejected(raw: bytes) -> None:
    reader = BodyReader(_Line)
    assert decode_error(reader, raw).code == "malformed_json"
    assert reader.decode(b'{"price":1,"parts":[{"price":2},{"price":2}]}').price == 1


async def test_disconnect_while_reading_body_is_not_an_internal_error() -> None:
    content = StreamReader(Mock(), BODY_BYTES_MAX, loop=asyncio.get_running_loop())
    content.feed_data(b"{}")
    content.feed_eof()
    content.set_exception(ConnectionResetError("Connection lost"))  # as aiohttp does on disconnect
    app = web.Application()
    app[STATE] = State()
    request = make_mocked_request("POST", "/", {"Content-Type": "application/json"}, app=app, payload=content)
    request[CONTEXT] = RequestContext("id")
    with pytest.raises(Problem) as raised:
        await BodyReader(RequestBody).read(request)
    assert raised.value.code == "malformed_request"
