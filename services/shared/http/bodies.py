"""Decodes JSON request bodies into typed structs. Errors identify the invalid field with a JSON pointer.

Unknown fields are rejected, because ignoring a misspelt field is dangerous where money is involved. Handlers check any
rules that types cannot express, and raise `field_problem`.
"""

from __future__ import annotations

import re
from typing import Annotated, Any, ClassVar, Generic, Literal, TypeVar

import msgspec
from aiohttp import web
from msgspec import Meta, Struct

from services.shared.http.in_flight import has_whole_body, read_body
from services.shared.problems import FieldError, Problem
from services.shared.strict_json import decode_strictly

BODY_BYTES_MAX = 64 * 1024  # default for `RequestBody.bytes_max`
_MESSAGE_CHARS_MAX = 300  # messages may quote arbitrarily long field names

# Text needs at least one visible character, and must not contain control characters, line breaks or bidirectional
# overrides. The pattern ends with \Z, because $ also matches before a trailing newline.
_UNPRINTABLE = r"\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069"
_INVISIBLE = r"\s\u00ad\u034f\u061c\u115f\u1160\u180e\u200b-\u200f\u2060-\u2065\u2800\u3164\ufe00-\ufe0f\ufeff\uffa0"
PRINTABLE = rf"\A[^{_UNPRINTABLE}]*[^{_INVISIBLE}{_UNPRINTABLE}][^{_UNPRINTABLE}]*\Z"

Name = Annotated[str, Meta(min_length=1, max_length=200, pattern=PRINTABLE)]
Text = Annotated[str, Meta(min_length=1, max_length=500, pattern=PRINTABLE)]

# Multi-line text, which may also contain newlines.
_MULTILINE_CHARS = r"[^\x00-\x09\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]*"
_PRINTABLE_LINES = rf"\A{_MULTILINE_CHARS}[^{_INVISIBLE}{_UNPRINTABLE}]{_MULTILINE_CHARS}\Z"
# May be blank; for long text, on which `_PRINTABLE_LINES` can take quadratic time.
MULTILINE = rf"\A{_MULTILINE_CHARS}\Z"
LongText = Annotated[str, Meta(min_length=1, max_length=2000, pattern=_PRINTABLE_LINES)]


class RequestBody(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Base class for request bodies.

    Default values are omitted when encoding, so adding a field does not change the fingerprints of older requests.

    `schema_extra` adds JSON Schema rules to the OpenAPI document; the handler must enforce them. Increase `bytes_max`
    only for authenticated endpoints. Guest orders are the one exception (see `in_flight.PARTIAL_BODIES_MAX`).
    """

    bytes_max: ClassVar[int] = BODY_BYTES_MAX
    schema_extra: ClassVar[dict[str, Any]] = {}


B = TypeVar("B", bound=RequestBody)


class BodyReader(Generic[B]):
    """Reads bodies of one type. Create one per endpoint, because decoders are expensive to build."""

    __slots__ = ("_bytes_max", "_decoder")

    def __init__(self, kind: type[B]) -> None:
        self._decoder = msgspec.json.Decoder(kind)
        self._bytes_max = kind.bytes_max

    async def read(self, request: web.Request) -> bytes:
        """Return the raw body. Raises `Problem`, or aiohttp's 413, which the middleware converts."""
        if media_type(request) != "application/json":
            raise Problem("unsupported_media_type", "Send the header Content-Type: application/json")
        reject_compressed(request)
        content = request.content
        if has_whole_body(request) and content.total_bytes <= self._bytes_max:  # already buffered
            return content.read_nowait()
        return await read_body(request.clone(client_max_size=self._bytes_max))

    def decode(self, raw: bytes) -> B:
        """Decode a body. Raises `Problem`: `malformed_json` (including duplicate keys) or `invalid_body`."""
        try:
            return decode_strictly(self._decoder, raw)
        except msgspec.ValidationError as error:
            field = field_error(str(error), "body")
            raise Problem("invalid_body", _format_error(field), errors=(field,)) from None
        except msgspec.DecodeError as error:
            raise Problem("malformed_json", str(error)[:_MESSAGE_CHARS_MAX]) from None


def reject_compressed(request: web.Request) -> None:
    """Raise `Problem` `unsupported_media_type` for a compressed body, which could be a decompression bomb."""
    if "Content-Encoding" in request.headers:
        raise Problem("unsupported_media_type", "Send the body without Content-Encoding")


def media_type(request: web.Request) -> str:
    """Return the media type. aiohttp's `content_type` fails or takes a second on some 8 KiB headers."""
    return request.headers.get("Content-Type", "").partition(";")[0].strip().lower()


_PATH_SEGMENT = re.compile(r"\.([A-Za-z_][A-Za-z0-9_]*)|\[(\d+)\]")
# Prefixes of msgspec messages that end with a field name.
_FIELD_MESSAGES = (("Object missing required field `", "missing"), ("Object contains unknown field `", "unknown_field"))
_LIST_TOO_LONG = "Expected `array` of length <= "


def field_error(message: str, place: Literal["body", "query"]) -> FieldError:
    """Convert a msgspec message to a field error, turning a path such as `$.lines[0].sku` into "/lines/0/sku".

    The message may quote a 64 KiB field name, so it is split on fixed strings. A regex search could take seconds.
    """
    reason, separator, path = message.replace(" - at `key` in ", " - at ").rpartition(" - at `$")
    if not separator:
        reason = message
        path = ""
    pointer = "".join(f"/{name or index}" for name, index in _PATH_SEGMENT.findall(path[:_MESSAGE_CHARS_MAX]))
    match = next(((prefix, code) for prefix, code in _FIELD_MESSAGES if reason.startswith(prefix)), None)
    if match is not None:
        prefix, code = match
        name = reason[len(prefix) : len(prefix) + _MESSAGE_CHARS_MAX].removesuffix("`")
        pointer += "/" + name.replace("~", "~0").replace("/", "~1")
    else:
        code = "invalid_type" if ", got " in reason else "invalid_value"
    if reason.startswith(_LIST_TOO_LONG):
        reason = f"has too many entries: send at most {reason.removeprefix(_LIST_TOO_LONG)} in one request"
    elif "matching regex" in reason:
        reason = "has an invalid format or contains invalid characters"
    return FieldError(pointer[:_MESSAGE_CHARS_MAX], code, reason[:_MESSAGE_CHARS_MAX].replace("`", ""), place)


def _format_error(field: FieldError) -> str:
    return f"{field.pointer}: {field.message}" if field.pointer else field.message
