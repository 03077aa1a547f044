"""Request bodies for the sandbox, with parsing and response helpers."""

from __future__ import annotations

import re
from functools import cache
from typing import Annotated, Final, TypeVar

import msgspec
from aiohttp import web
from msgspec import Meta, Struct

from demo.sandbox.records import Mode
from demo.sandbox.rules import Refusal
from services.shared.strict_json import decode_strictly

_MESSAGE_CHARS_MAX: Final = 300  # error messages may quote arbitrarily long field names
_IDEMPOTENCY_KEY: Final = re.compile(r"\A[!-~]{1,255}\Z")  # visible ASCII, with the length limit common in payment APIs

_Amount = Annotated[int, Meta(ge=1, le=2**53 - 1)]
_Currency = Annotated[str, Meta(pattern=r"\A[A-Z]{3}\Z")]


class _Body(Struct, frozen=True, forbid_unknown_fields=True):
    pass


class AuthoriseBody(_Body, frozen=True):
    amount: _Amount
    currency: _Currency
    token: Annotated[str, Meta(max_length=200)]
    reference: Annotated[str, Meta(min_length=1, max_length=200)]
    return_url: Annotated[str, Meta(max_length=2000, pattern=r"\A(https?://[!-~]+)?\Z")] = ""
    capture: bool = False
    mode: Mode = Mode.TOKEN

    def __post_init__(self) -> None:
        if bool(self.token) is not (self.mode is Mode.TOKEN):
            raise ValueError("token is required if mode is token, and must be empty otherwise")


class AmountBody(_Body, frozen=True):
    amount: _Amount
    currency: _Currency


class VoidBody(_Body, frozen=True):
    pass


class VoidByKeyBody(_Body, frozen=True):
    payment: Annotated[str, Meta(min_length=1, max_length=255)]


class ChargebackBody(_Body, frozen=True):
    amount: _Amount | None = None


class ChargebackResultBody(_Body, frozen=True):
    won: bool


class CardBody(_Body, frozen=True):
    card: Annotated[str, Meta(max_length=40)]


B = TypeVar("B", bound=Struct)


_decoder: Final = cache(msgspec.json.Decoder)


async def read_body(request: web.Request, body_type: type[B]) -> B:
    decoder: msgspec.json.Decoder[B] = _decoder(body_type)
    try:
        return decode_strictly(decoder, await request.read())
    except msgspec.ValidationError as error:
        raise Refusal(422, "invalid_body", str(error)[:_MESSAGE_CHARS_MAX]) from None
    except msgspec.DecodeError as error:
        raise Refusal(400, "malformed_json", str(error)[:_MESSAGE_CHARS_MAX]) from None


def validate_key(key: str | None) -> str:
    if key is None or not _IDEMPOTENCY_KEY.match(key):
        raise Refusal(400, "idempotency_key", "Send an idempotency key of 1 to 255 visible ASCII characters")
    return key


def json_response(body: bytes, status: int = 200, headers: dict[str, str] | None = None) -> web.Response:
    return web.Response(body=body, status=status, content_type="application/json", headers=headers)
