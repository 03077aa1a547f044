"""Request bodies: reads JSON into a typed struct. An error names the wrong field with a JSON pointer.

`RequestBody` is the base class of all bodies. It refuses unknown fields: if money is involved, a misspelt field must
not be ignored. Handlers check the rules that a type cannot express, and raise `field_problem`.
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

BODY_BYTES_MAX = 64 * 1024  # unless a body has its own `bytes_max`
_MESSAGE_CHARS_MAX = 300  # a message may quote a field name from the body, and that may be very long

# Text must not contain control characters, line breaks, or marks that reverse the direction of writing. At least one
# character must be visible. (The pattern ends with \Z, because $ would also match before a final line feed.)
_UNPRINTABLE = r"\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069"
_UNSEEN = r"\s\u00ad\u034f\u061c\u115f\u1160\u180e\u200b-\u200f\u2060-\u2065\u2800\u3164\ufe00-\ufe0f\ufeff\uffa0"
PRINTABLE = rf"\A[^{_UNPRINTABLE}]*[^{_UNSEEN}{_UNPRINTABLE}][^{_UNPRINTABLE}]*\Z"

Name = Annotated[str, Meta(min_length=1, max_length=200, pattern=PRINTABLE)]
Text = Annotated[str, Meta(min_length=1, max_length=500, pattern=PRINTABLE)]

# The same for a page of text, which may have line feeds.
_IN_LINES = r"[^\x00-\x09\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]*"
_PRINTABLE_LINES = rf"\A{_IN_LINES}[^{_UNSEEN}{_UNPRINTABLE}]{_IN_LINES}\Z"
ANY_LINES = rf"\A{_IN_LINES}\Z"  # for longer texts: to refuse one, the pattern above needs the square of its length
LongText = Annotated[str, Meta(min_length=1, max_length=2000, pattern=_PRINTABLE_LINES)]


class RequestBody(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Base class of request bodies. When a body is encoded for its fingerprint, fields with their default value are
    left out. So a new field does not change the fingerprints of older requests.

    `schema_adds` is JSON Schema for rules that types cannot express. It goes into the API document; the handler has to
    check these rules. Raise `bytes_max` only for a body that needs a sign-in."""

    bytes_max: ClassVar[int] = BODY_BYTES_MAX
    schema_adds: ClassVar[dict[str, Any]] = {}


B = TypeVar("B", bound=RequestBody)


class BodyReader(Generic[B]):
    """Reads bodies of one type. Make one per endpoint, because a decoder is expensive to build."""

    __slots__ = ("_bytes_max", "_decoder")

    def __init__(self, kind: type[B]) -> None:
        self._decoder = msgspec.json.Decoder(kind)
        self._bytes_max = kind.bytes_max

    async def read(self, request: web.Request) -> bytes:
        """Return the undecoded body. Raises `Problem`. If the body is too large, aiohttp raises its own 413, and the
        middleware turns it into a problem."""
        if media_type(request) != "application/json":
            raise Problem("unsupported_media_type", "Send the header Content-Type: application/json")
        refuse_compressed(request)
        content = request.content
        if has_whole_body(request) and content.total_bytes <= self._bytes_max:  # it came together with the headers
            return content.read_nowait()
        return await read_body(request.clone(client_max_size=self._bytes_max))

    def decode(self, raw: bytes) -> B:
        """Decode a body. Raises `Problem`: `malformed_json` if it is not JSON or has a name twice, `invalid_body` if it
        breaks a rule of its type."""
        try:
            return decode_strictly(self._decoder, raw)
        except msgspec.ValidationError as error:
            field = field_error(str(error), "body")
            raise Problem("invalid_body", _sentence(field), errors=(field,)) from None
        except msgspec.DecodeError as error:
            raise Problem("malformed_json", str(error)[:_MESSAGE_CHARS_MAX]) from None


def refuse_compressed(request: web.Request) -> None:
    """Raise `Problem` `unsupported_media_type` if the body is compressed. A few compressed bytes could unpack to more
    than all memory."""
    if "Content-Encoding" in request.headers:
        raise Problem("unsupported_media_type", "Send the body without Content-Encoding")


def media_type(request: web.Request) -> str:
    """Return the type in the header Content-Type, without its parameters. For some headers of 8 KiB, `content_type` of
    aiohttp needs a second, or fails."""
    return request.headers.get("Content-Type", "").partition(";")[0].strip().lower()


_STEP = re.compile(r"\.([A-Za-z_][A-Za-z0-9_]*)|\[(\d+)\]")
# Messages of msgspec that end with the name of a field.
_NAMED = (("Object missing required field `", "missing"), ("Object contains unknown field `", "unknown_field"))
_TOO_LONG_LIST = "Expected `array` of length <= "


def field_error(message: str, place: Literal["body", "query"]) -> FieldError:
    """Turn msgspec's message into a field error. Its path becomes a JSON pointer: "… - at `$.lines[0].sku`" gives
    "/lines/0/sku".

    The message may quote a name of 64 KiB from the body. So the text is only cut at fixed marks: a regular expression
    that looks for the marks may need seconds for it."""
    what, mark, path = message.replace(" - at `key` in ", " - at ").rpartition(" - at `$")
    if not mark:
        what, path = message, ""
    pointer = "".join(f"/{name or index}" for name, index in _STEP.findall(path[:_MESSAGE_CHARS_MAX]))
    named = next(((start, code) for start, code in _NAMED if what.startswith(start)), None)
    if named is not None:
        start, code = named
        name = what[len(start) : len(start) + _MESSAGE_CHARS_MAX].removesuffix("`")
        pointer += "/" + name.replace("~", "~0").replace("/", "~1")
    else:
        code = "invalid_type" if ", got " in what else "invalid_value"
    if what.startswith(_TOO_LONG_LIST):
        what = f"has too many entries: send at most {what.removeprefix(_TOO_LONG_LIST)} in one request"
    elif "matching regex" in what:
        what = "has characters or a form that are not allowed here"
    return FieldError(pointer[:_MESSAGE_CHARS_MAX], code, what[:_MESSAGE_CHARS_MAX].replace("`", ""), place)


def _sentence(field: FieldError) -> str:
    return f"{field.pointer}: {field.message}" if field.pointer else field.message
