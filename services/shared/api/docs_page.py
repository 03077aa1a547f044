"""Swagger UI for the service's `/openapi.json`, served at `/docs`.

Links are relative, because a proxy may mount the service under a prefix such as `/api/orders`.
"""

from __future__ import annotations

import html
from collections.abc import Iterable
from importlib import resources
from typing import Final

from aiohttp import web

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
_INIT_SCRIPT: Final = """
window.onload = () => SwaggerUIBundle({
  url: new URL("openapi.json", location).href,
  dom_id: "#page",
  deepLinking: true,
  defaultModelsExpandDepth: 0,
  displayRequestDuration: true,
  persistAuthorization: true,
  tryItOutEnabled: true,
  validatorUrl: null,
});
"""
_PAGE: Final = """<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>{title}</title>
<link rel="stylesheet" href="docs/swagger-ui.css">
<link rel="icon" type="image/png" href="docs/favicon-32x32.png">
</head>
<body>
<div id="page"></div>
<script src="docs/swagger-ui-bundle.js"></script>
<script src="docs/start.js"></script>
</body>
</html>
"""


def routes(title: str) -> Iterable[web.RouteDef]:
    page = _PAGE.format(title=html.escape(title)).encode()
    files: dict[str, bytes] = {"start.js": _INIT_SCRIPT.encode()}  # the other files are loaded on first request

    async def serve_page(request: web.Request) -> web.Response:
        headers = {"Content-Security-Policy": _CONTENT_SECURITY_POLICY}
        return web.Response(body=page, content_type="text/html", charset="utf-8", headers=headers)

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
