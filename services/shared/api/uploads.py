"""Bodies that are not JSON, such as images: in requests (`Upload`) and in responses (`Media`).

    @put("/v1/things/{id}/photo", {204: None}, access=Access.STAFF, upload=Upload(("image/png",), 2**20))
    async def put_photo(self, call: Call, id: Id, body: bytes) -> web.Response:

An upload may be much larger than a JSON body. So only staff may send one, and it is read only after their token was
checked. It counts as a request in flight from its first byte on.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from aiohttp import web
from msgspec import Struct

from services.shared.http.bodies import media_type, refuse_compressed
from services.shared.problems import Problem

# For each endpoint of a process. Each body is in memory until its handler ends. If they may be large, there are fewer.
UPLOADS_MAX: Final = 8
_ALL_BYTES_MAX: Final = 64 * 2**20
UPLOAD_TIMEOUT_S: Final = 60.0  # enough for 8 MiB at a little more than 1 Mbit/s
ANY_BYTES: Final = "application/octet-stream"

Serve = Callable[[web.Request], Awaitable[web.StreamResponse]]


class Media(Struct, frozen=True):
    """Marks a response as a file of this media type. It takes the place of the body's type in a declaration."""

    media_type: str


class Upload(Struct, frozen=True):
    """A request body that the handler gets as bytes. `media_types` are for the API document.

    Clients often guess the type from the name of a file. So each type of the same family (`image/…`) is accepted, and
    so is `application/octet-stream`. The handler has to find the real format from the bytes."""

    media_types: tuple[str, ...]
    bytes_max: int


class UploadReader:
    """Reads the uploads of one endpoint, and limits how many there are at a time."""

    def __init__(self, upload: Upload) -> None:
        self._upload = upload
        self._families = tuple(f"{one.partition('/')[0]}/" for one in upload.media_types)
        self._reading: set[int] = set()  # the identities of the requests whose body is in memory

    def around(self, serve: Serve) -> Serve:
        """Return `serve`, changed so that an upload stops counting when its request ends."""

        async def served(request: web.Request) -> web.StreamResponse:
            try:
                return await serve(request)
            finally:
                self._reading.discard(id(request))

        return served

    async def read(self, request: web.Request) -> bytes:
        """Return the whole body. Call it within `around`. Raises `Problem`: `unsupported_media_type`, `body_too_large`,
        `overloaded`, `body_timeout`, `malformed_request`."""
        given = media_type(request)
        if given != ANY_BYTES and not given.startswith(self._families):
            allowed = ", ".join((*self._upload.media_types, ANY_BYTES))
            raise Problem("unsupported_media_type", f"Send the file itself, with one of these types: {allowed}")
        refuse_compressed(request)
        self._check_size(request.content_length or 0)
        if len(self._reading) >= min(UPLOADS_MAX, max(1, _ALL_BYTES_MAX // self._upload.bytes_max)):
            raise Problem("overloaded", f"{len(self._reading)} uploads are in progress; try again in a moment")
        self._reading.add(id(request))
        body = bytearray()
        try:
            async with asyncio.timeout(UPLOAD_TIMEOUT_S):
                async for part in request.content.iter_any():
                    self._check_size(len(body) + len(part))  # a body in chunks does not tell its size before
                    body += part
        except TimeoutError:
            raise Problem("body_timeout", f"Send the whole file within {UPLOAD_TIMEOUT_S:g} s") from None
        except (ConnectionError, web.RequestPayloadError):
            raise Problem("malformed_request", "The body ended too early, or is not valid HTTP") from None
        return bytes(body)

    def _check_size(self, size_bytes: int) -> None:
        if size_bytes > self._upload.bytes_max:
            raise Problem("body_too_large", f"Send a file of at most {self._upload.bytes_max / 2**20:g} MiB")
