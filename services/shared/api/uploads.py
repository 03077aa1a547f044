"""Non-JSON request bodies (`Upload`) and response bodies (`Media`), such as images.

    @put("/v1/things/{id}/photo", {204: None}, access=Access.STAFF, upload=Upload(("image/png",), 2**20))
    async def put_photo(self, call: Call, id: Id, body: bytes) -> web.Response:

Uploads can be much larger than JSON bodies, so they are restricted to staff and read only after authentication. An
upload counts as an in-flight request from its first byte.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from aiohttp import web
from msgspec import Struct

from services.shared.http.bodies import media_type, reject_compressed
from services.shared.problems import Problem

# Limits on concurrent uploads per endpoint and process. Each body stays in memory until its handler returns.
UPLOADS_MAX: Final = 8
_TOTAL_BYTES_MAX: Final = 64 * 2**20
UPLOAD_TIMEOUT_S: Final = 60.0  # enough for 16 MiB at a little more than 2 Mbit/s
OCTET_STREAM: Final = "application/octet-stream"

RequestHandler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class Media(Struct, frozen=True):
    """Use as a body type to declare a file response with this media type."""

    media_type: str


class Upload(Struct, frozen=True):
    """A request body that is passed to the handler as bytes. `media_types` appear in the OpenAPI document.

    Clients often guess the type from the file name, so any type in the same family (`image/…`) is accepted, as is
    `application/octet-stream`. The handler must detect the real format from the content.
    """

    media_types: tuple[str, ...]
    bytes_max: int


class UploadReader:
    def __init__(self, upload: Upload) -> None:
        self._upload = upload
        self._families = tuple(f"{name.partition('/')[0]}/" for name in upload.media_types)
        self._active_uploads: dict[int, int] = {}  # bytes reserved for each body, by the `id()` of its request

    def wrap(self, handler: RequestHandler) -> RequestHandler:
        """Wrap a handler so that the upload's slot is released when the request ends."""

        async def wrapper(request: web.Request) -> web.StreamResponse:
            try:
                return await handler(request)
            finally:
                self._active_uploads.pop(id(request), None)

        return wrapper

    async def read(self, request: web.Request) -> bytes:
        """Read the whole body. The calling handler must be wrapped with `wrap`.

        Raises `Problem`: `unsupported_media_type`, `body_too_large`, `overloaded`, `body_timeout`, `malformed_request`.
        """
        content_type = media_type(request)
        if content_type != OCTET_STREAM and not content_type.startswith(self._families):
            allowed = ", ".join((*self._upload.media_types, OCTET_STREAM))
            raise Problem("unsupported_media_type", f"Send the raw file with one of these content types: {allowed}")
        reject_compressed(request)
        self._check_size(request.content_length or 0)
        # Requiring room for the largest body also keeps imports, which can expand in memory, to one at a time.
        has_room = sum(self._active_uploads.values()) + self._upload.bytes_max <= _TOTAL_BYTES_MAX
        if len(self._active_uploads) >= UPLOADS_MAX or (self._active_uploads and not has_room):
            raise Problem("overloaded", f"{len(self._active_uploads)} uploads are in progress; try again in a moment")
        self._active_uploads[id(request)] = request.content_length or self._upload.bytes_max
        body = bytearray()
        try:
            async with asyncio.timeout(UPLOAD_TIMEOUT_S):
                async for chunk in request.content.iter_any():
                    self._check_size(len(body) + len(chunk))  # chunked bodies have no Content-Length
                    body += chunk
        except TimeoutError:
            raise Problem("body_timeout", f"Send the whole file within {UPLOAD_TIMEOUT_S:g} s") from None
        except (ConnectionError, web.RequestPayloadError):
            raise Problem("malformed_request", "The request body is truncated or malformed") from None
        return bytes(body)

    def _check_size(self, size_bytes: int) -> None:
        if size_bytes > self._upload.bytes_max:
            raise Problem("body_too_large", f"Send a file of at most {self._upload.bytes_max / 2**20:g} MiB")
