"""The console's web application: listener, request validation and authentication.

Rules

- The `Host` header must name this console, to prevent DNS rebinding.
- A POST must come from the console's own `Origin`. It signs in, signs out or drops an index; no GET changes anything.
- Browsers send cookies to every port of a host. The session token is therefore split between a URL path prefix and a
  cookie scoped to that prefix, so that a server on another port receives neither part.
- Pages load only the files in `static/`, cannot be framed, and are never cached.
- A session ends as soon as a node rejects its access key.
"""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final
from urllib.parse import parse_qs

import jinja2
from aiohttp import web
from aiohttp.http import HttpProcessingError

from kvstore.console import display
from kvstore.console.pages import DROP_INDEX, PAGES, Page, Visit
from kvstore.console.sessions import CHECK_INTERVAL_S, GUEST_REJECTIONS, Session, Sessions
from kvstore.protocol.addresses import is_loopback, listen_error, split_address
from kvstore.protocol.alarms import ADVICE
from kvstore.protocol.errors import KvError, Refused, StartupError
from kvstore.system.tls.https import accept_tls

CONNECTIONS_MAX: Final = 384  # six per browser, for up to 64 sessions
REQUESTS_PER_SESSION_MAX: Final = 8  # concurrent requests; bounds the memory that one visitor can use
_FORM_BYTES_MAX: Final = 4096  # a name and a secret total at most 320 characters
_LINE_BYTES_MAX: Final = 64 * 1024  # a URL may contain two 4 KiB keys, at up to 8 characters per byte
_SHUTDOWN_TIMEOUT_S: Final = 1.0  # requests are safe to abort, because dropping an index can be resumed
_COOKIE_NAME: Final = "kvstore-console"
_PATH_TOKEN_LENGTH: Final = 16  # 96 bits of the token; the cookie holds the other 160
_PACKAGE_DIR: Final = Path(__file__).parent
_STATIC_CONTENT_TYPES: Final = {"style.css": "text/css", "live.js": "text/javascript", "icon.svg": "image/svg+xml"}
_HOST_PATTERN: Final = re.compile(r"(?:\[([0-9a-f:.]+)\]|([a-z0-9._-]+))(?::[0-9]{1,5})?")
_HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    "connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    "Cache-Control": "no-store",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "same-origin",  # with no-referrer, browsers would hide the origin of our own forms
    "Server": "kvstore",
    "X-Content-Type-Options": "nosniff",
}
_TLS_REQUIRED_RESPONSE: Final = (
    b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\nUse https:// to open this address.\n"
)

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]

_log = logging.getLogger("kvstore.console")
# Do not log malformed requests, because they may contain a token.
_log.addFilter(lambda record: not (record.exc_info and isinstance(record.exc_info[1], HttpProcessingError)))


class _Console:
    """The request handlers. See `serve_console` for the arguments. Guests are visitors without an access key."""

    def __init__(
        self,
        sessions: Sessions,
        hosts: Collection[str],
        find_key_file: Callable[[], str],
        *,
        is_local: bool,
        has_tls: bool,
    ) -> None:
        self._sessions = sessions
        self._find_key_file = find_key_file
        self._hosts = {"localhost", *(host.lower() for host in hosts)}
        self._is_local = is_local
        self._has_tls = has_tls
        self._templates = jinja2.Environment(
            loader=jinja2.FileSystemLoader(_PACKAGE_DIR / "templates"),
            autoescape=True,
            undefined=jinja2.StrictUndefined,
            trim_blocks=True,
            lstrip_blocks=True,
            auto_reload=False,
        )
        self._templates.filters.update(display.FILTERS)
        self._templates.globals.update(link=display.link, plot_of=display.build_plot, replica_advice=ADVICE)

    def application(self) -> web.Application:
        app = web.Application(middlewares=[self._validate_request], client_max_size=_FORM_BYTES_MAX)
        app.on_response_prepare.append(_add_headers)
        app.router.add_get("/sign-in", self._show_sign_in)
        app.router.add_post("/sign-in", self._sign_in)
        prefix = f"/{{token:[A-Za-z0-9_-]{{{_PATH_TOKEN_LENGTH}}}}}"
        app.router.add_post(f"{prefix}/sign-out", self._sign_out)
        app.router.add_post(f"{prefix}/drop-index", partial(self._show_page, DROP_INDEX))
        for path, page in PAGES.items():
            app.router.add_get(path, _redirect_to_sign_in)
            app.router.add_get(prefix + path, partial(self._show_page, page), allow_head=False)
        for name, content_type in _STATIC_CONTENT_TYPES.items():
            app.router.add_get(
                f"/{name}", partial(_serve_static, (_PACKAGE_DIR / "static" / name).read_bytes(), content_type)
            )
        return app

    @web.middleware
    async def _validate_request(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        host = request.headers.get("Host", "").lower()
        match = _HOST_PATTERN.fullmatch(host)
        if match is None or not self._is_allowed_host(match[1] or match[2]):
            return web.Response(
                status=421, text="Unknown host name. To allow it, start the console with --allow-host.\n"
            )
        if request.headers.get("Origin") == f"http://{host}" and not is_loopback(match[1] or match[2]):
            return web.Response(status=403, text="Plain HTTP is not secure. Use HTTPS, or connect to 127.0.0.1.\n")
        origins = (f"https://{host}",) if self._has_tls else (f"https://{host}", f"http://{host}")
        is_cross_origin = request.headers.get("Sec-Fetch-Site") in ("same-site", "cross-site")
        is_navigation = request.headers.get("Sec-Fetch-Dest") == "document"
        if (request.method == "POST" and request.headers.get("Origin") not in origins) or (
            is_cross_origin and not is_navigation
        ):
            return web.Response(status=403, text="Cross-origin requests are not allowed.\n")
        return await handler(request)

    def _is_allowed_host(self, host: str) -> bool:
        try:
            ipaddress.ip_address(host)  # IP addresses are immune to DNS rebinding
        except ValueError:
            return host in self._hosts
        return True

    async def _show_page(self, page: Page, request: web.Request) -> web.Response:
        session = self._sessions.use(_session_token(request))
        if session is None:
            return _redirect("/sign-in?ended" if _COOKIE_NAME in request.cookies else "/sign-in")
        if session.requests >= REQUESTS_PER_SESSION_MAX:
            return web.Response(status=429, text="Too many concurrent requests. Try again in a moment.\n")
        session.requests += 1
        try:
            visit = Visit(session, await session.monitor.view(), request.query)
            if visit.cluster.error == "unauthenticated":
                return self._end_session(session)
            values, error = await page.respond(visit)
        except Refused:
            return self._end_session(session)
        finally:
            session.requests -= 1
        if isinstance(values, web.Response):
            return values
        path = request.path.rpartition("/")[2] or "./"
        values |= {"session": session, "cluster": visit.cluster, "query": request.query, "path": path}
        return self._render(page.template, error, **values)

    def _end_session(self, session: Session) -> web.Response:
        self._sessions.end(session)
        return _redirect("/sign-in?ended")

    async def _show_sign_in(self, request: web.Request, error: KvError | None = None) -> web.Response:
        guest_error = await self._sessions.check_guest() if self._is_local else None
        return self._render(
            "sign_in.html",
            error,
            session=None,
            has_ended="ended" in request.query,
            has_guests=self._is_local and guest_error is None,
            cluster_error=guest_error if guest_error and guest_error.code not in GUEST_REJECTIONS else None,
            key_file=self._find_key_file() if self._is_local else "",
        )

    async def _sign_in(self, request: web.Request) -> web.Response:
        form = parse_qs((await request.read()).decode(errors="replace"))
        key = None if self._is_local and "guest" in form else form.get("key", [""])[0]
        try:
            token = await self._sessions.sign_in(key, request.remote or "::")
        except KvError as error:
            return await self._show_sign_in(request, error)
        prefix = f"/{token[:_PATH_TOKEN_LENGTH]}/"
        cookie = token[_PATH_TOKEN_LENGTH:]
        response = _redirect(prefix)
        is_secure = request.headers["Origin"].startswith("https:")  # true behind a TLS-terminating proxy too
        response.set_cookie(_COOKIE_NAME, cookie, path=prefix, httponly=True, samesite="Strict", secure=is_secure)
        return response

    async def _sign_out(self, request: web.Request) -> web.Response:
        self._sessions.end(self._sessions.use(_session_token(request)))
        response = _redirect("/sign-in")
        response.del_cookie(_COOKIE_NAME, path=f"/{request.match_info['token']}/")
        return response

    def _render(self, template: str, error: KvError | None, **values: Any) -> web.Response:
        page = self._templates.get_template(template).render(values, error=error)
        body = page.encode(errors="replace")  # the URL may contain invalid UTF-8
        return web.Response(body=body, status=_http_status(error), content_type="text/html", charset="utf-8")


def _http_status(error: KvError | None) -> int:
    if error is None:
        return 200
    default = 400 if isinstance(error, Refused) else 503
    return {"unauthenticated": 403, "access_denied": 403, "overloaded": 429}.get(error.code, default)


def _session_token(request: web.Request) -> str:
    return request.match_info["token"] + request.cookies.get(_COOKIE_NAME, "")


async def _redirect_to_sign_in(request: web.Request) -> web.Response:
    return _redirect("/sign-in")


def _redirect(path: str) -> web.Response:
    return web.Response(status=303, headers={"Location": path})


async def _serve_static(body: bytes, content_type: str, request: web.Request) -> web.Response:
    return web.Response(body=body, content_type=content_type, charset="utf-8")


async def _add_headers(request: web.Request, response: web.StreamResponse) -> None:
    response.headers.update(_HEADERS)


@asynccontextmanager
async def serve_console(
    sessions: Sessions,
    listen: str,
    *,
    hosts: Collection[str] = (),
    certificate: str = "",
    key: str = "",
    find_key_file: Callable[[], str] = str,
) -> AsyncIterator[str]:
    """Serve the console and yield its URL, closing all sessions on exit.

    `hosts` are allowed in addition to `localhost` and the host in `listen`. Visitors without an access key are admitted
    only if the console is local, meaning that `listen` is a loopback address and `hosts` is empty. Only then
    does the sign-in page name the file with an access key, whose path `find_key_file` returns if it is known.

    Raises `ValueError` if `listen` is not `host:port`, and `StartupError` if it or the certificate cannot be used.
    """
    host, port = split_address(listen, port_min=0)
    if not certificate and not is_loopback(host):
        raise StartupError(
            f"{listen} can be reached from other machines: pass --certificate to protect visitors' access keys",
            code="address_not_loopback",
        )
    console = _Console(
        sessions, (host, *hosts), find_key_file, is_local=is_loopback(host) and not hosts, has_tls=bool(certificate)
    )
    runner = web.AppRunner(
        console.application(),
        access_log=None,
        logger=_log,
        handler_cancellation=True,
        auto_decompress=False,
        max_line_size=_LINE_BYTES_MAX,
        max_field_size=_LINE_BYTES_MAX,  # `Referer` holds a URL, and `Cookie` includes other ports' cookies
        max_headers=32,  # a browser behind a proxy sends about 25
        shutdown_timeout=_SHUTDOWN_TIMEOUT_S,
    )
    await runner.setup()
    sweep_task = asyncio.create_task(_sweep(sessions))
    try:
        assert runner.server is not None, "the runner must be set up"
        accept: Callable[[], asyncio.Protocol] = partial(_accept, runner.server)
        if certificate:
            accept = accept_tls(
                accept,
                certificate=certificate,
                key=key,
                plain_response=_TLS_REQUIRED_RESPONSE,
                handshakes_max=CONNECTIONS_MAX,
            )
        try:
            server = await asyncio.get_running_loop().create_server(accept, host, port)
        except OSError as error:
            raise listen_error(listen, error) from None
        try:
            yield f"http{'s' if certificate else ''}://{listen.rpartition(':')[0]}:{server.sockets[0].getsockname()[1]}"
        finally:
            server.close()
    finally:
        sweep_task.cancel()
        await asyncio.wait([sweep_task])
        await runner.cleanup()
        await sessions.close()


def _accept(server: web.Server) -> asyncio.Protocol:
    """Return the protocol for a new connection, evicting the oldest one at the limit.

    This stops idle connections from locking anyone out. An evicted browser simply reconnects.
    """
    for oldest in server.connections[: 1 - CONNECTIONS_MAX]:
        if oldest.transport is not None:
            oldest.transport.abort()
    return server()


async def _sweep(sessions: Sessions) -> None:
    while True:
        sessions.end_expired()
        await sessions.follow_members()
        await asyncio.sleep(CHECK_INTERVAL_S)
