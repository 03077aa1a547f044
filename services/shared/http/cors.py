"""Cross-origin resource sharing (CORS) for the origins that the owner has configured.

The services use bearer tokens instead of cookies, so credentials are never allowed. In that mode, `*` covers all
methods and all headers except `Authorization`.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Final

from aiohttp import hdrs, web

from services.shared.problems import Problem

_ALLOWED_ORIGINS: Final = web.AppKey("cors_origins", frozenset[str])
_ORIGIN_PATTERN: Final = re.compile(r"(https?)://([a-z0-9_.-]+|\[[0-9a-f:]+\])(?::([1-9][0-9]{0,4}))?/?")
_PREFLIGHT_HEADERS: Final = {
    "Access-Control-Allow-Methods": "*",
    "Access-Control-Allow-Headers": "Authorization, *",
    "Access-Control-Max-Age": "7200",  # seconds; Chromium's maximum
}


def parse_origin(text: str) -> str:
    """Normalise an origin as browsers do: `https://App.example:443/` becomes `https://app.example`.

    Raises ValueError if it is invalid. This includes `null`, which any page can send from an opaque-origin iframe.
    """
    match = _ORIGIN_PATTERN.fullmatch(text.lower())
    if match is None or int(match[3] or 0) > 65535:
        raise ValueError(
            f"{text!r} is not an origin. Use the form https://app.example or http://localhost:3000, in ASCII and "
            "without a path or wildcard. Separate the origins in CORS_ORIGINS with spaces"
        )
    return match[0].removesuffix("/").removesuffix(":443" if match[1] == "https" else ":80")


def allow_origins(app: web.Application, origins: Collection[str]) -> None:
    """Allow these origins to read every response, including errors and streams. Raises ValueError."""
    allowed = app[_ALLOWED_ORIGINS] = frozenset(map(parse_origin, origins))

    async def add_headers(request: web.Request, response: web.StreamResponse) -> None:
        response.headers.add(hdrs.VARY, "Origin")  # even without an Origin header, because images are cached
        if (origin := request.headers.get(hdrs.ORIGIN, "")) in allowed:
            response.headers[hdrs.ACCESS_CONTROL_ALLOW_ORIGIN] = origin
            response.headers[hdrs.ACCESS_CONTROL_EXPOSE_HEADERS] = "*"

    if allowed:
        app.on_response_prepare.append(add_headers)


def is_preflight(request: web.Request) -> bool:
    return hdrs.ACCESS_CONTROL_REQUEST_METHOD in request.headers and _ALLOWED_ORIGINS in request.app


async def respond_to_preflight(request: web.Request) -> web.Response:
    if request.headers.get(hdrs.ORIGIN) not in request.app[_ALLOWED_ORIGINS]:
        detail = "The shop's owner can allow http and https origins in CORS_ORIGINS. The null origin is never allowed"
        raise Problem("origin_not_allowed", detail)
    return web.Response(status=204, headers=_PREFLIGHT_HEADERS)
