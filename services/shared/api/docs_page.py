"""Swagger UI for the service's `/openapi.json`, served at `/docs` and configured by `docs_page.js`.

Links are relative, because a proxy may mount the service under a prefix such as `/api/orders`.
"""

from __future__ import annotations

import html
import re
import zlib
from collections.abc import Iterable
from importlib import resources
from typing import Final

from aiohttp import hdrs, web

from services.shared.api.endpoints import Api
from services.shared.auth.tokens import Audience
from services.shared.problems import Problem

_CONTENT_TYPES: Final = {
    "swagger-ui-bundle.js": "text/javascript",
    "swagger-ui.css": "text/css",
    "favicon-32x32.png": "image/png",
}
# Allow same-origin resources only, plus the inline styles and `data:` icons that Swagger UI needs.
_CONTENT_SECURITY_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self' 'unsafe-inline'; img-src 'self' data:; connect-src 'self'"
    # These directives do not fall back to `default-src`.
    "; frame-ancestors 'none'; base-uri 'none'; form-action 'none'"
)
_LOCAL_ADDRESS: Final = re.compile(r"(?:http://)?(?:127\.0\.0\.1|localhost):([0-9]+)/?")
_PAGE: Final = """<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>{title}</title>
<link rel="stylesheet" href="docs/swagger-ui.css">
<link rel="icon" type="image/png" href="docs/favicon-32x32.png">
<style>
nav, .swagger-ui input[type=search] {{ display: block; width: calc(100% - 40px); max-width: 1420px; margin: 20px auto }}
nav {{ font-family: sans-serif }}
</style>
</head>
<body data-own="{own}" data-other="{other}" data-local-port="{local_port}">
<nav><a href="docs" hidden>Open the {other_name} service's API</a></nav>
<div id="page"></div>
<script src="docs/swagger-ui-bundle.js"></script>
<script src="docs/start.js?{checksum}"></script>
</body>
</html>
"""


def routes(api: Api, other_url: str) -> Iterable[web.RouteDef]:
    """Return the page's routes. `other_url` is the other service's internal URL, which only local visitors learn."""
    own, other = ("users", "orders") if api.audience is Audience.USERS else ("orders", "users")
    other_address = _LOCAL_ADDRESS.fullmatch(other_url)
    # The other files are loaded on first request.
    files = {"start.js": resources.files("services.shared.api").joinpath("docs_page.js").read_bytes()}

    async def serve_page(request: web.Request) -> web.Response:
        is_local = _LOCAL_ADDRESS.fullmatch(request.host) and hdrs.X_FORWARDED_FOR not in request.headers
        page = _PAGE.format(
            title=html.escape(api.title),
            checksum=zlib.crc32(files["start.js"]),  # browsers cache the script for a day
            own=own,
            other=other,
            other_name=other.removesuffix("s"),
            local_port=other_address[1] if other_address and is_local else "",
        )
        headers = {"Content-Security-Policy": _CONTENT_SECURITY_POLICY}
        return web.Response(text=page, content_type="text/html", headers=headers)

    async def serve_file(request: web.Request) -> web.Response:
        name = request.match_info["name"]
        if name not in files:
            if name not in _CONTENT_TYPES:
                raise Problem("not_found", "File not found")
            files[name] = resources.files("swagger_ui").joinpath("static", name).read_bytes()
        headers = {"Cache-Control": "public, max-age=86400"}
        return web.Response(body=files[name], content_type=_CONTENT_TYPES.get(name, "text/javascript"), headers=headers)

    async def redirect_to_docs(request: web.Request) -> web.Response:
        return web.Response(status=302, headers={"Location": "/docs"})

    return web.get("/", redirect_to_docs), web.get("/docs", serve_page), web.get("/docs/{name}", serve_file)
