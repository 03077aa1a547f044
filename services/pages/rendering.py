"""Turns a template and its values into HTML.

A page loads one more file: the stylesheet, whose address changes with its content. The script stands in the page, and
the Content-Security-Policy names its hash. So a live page needs three requests: itself, the stylesheet, and its stream.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import mimetypes
import os
import secrets
from collections.abc import Callable, Iterable, Mapping
from functools import cache, lru_cache, partial
from pathlib import Path
from types import ModuleType
from typing import Any, Final, NamedTuple

from aiohttp import web
from jinja2 import Environment
from jinja2.runtime import Macro
from markupsafe import Markup, escape
from msgspec import Struct

from services.contracts.catalogue import obstacles
from services.contracts.catalogue.product_lists import ProductSummary
from services.contracts.catalogue.products import ProductBody
from services.contracts.currencies import decimal_text
from services.contracts.invoices import number_text
from services.contracts.orders import OrderBody
from services.pages import plots, waits, wording
from services.pages.visitor.localization import language_name
from services.pages.visitor.visit import Site, Visit
from services.shared.overlay import OverlaidTemplates, Overlay
from services.shared.untrusted_files import open_inside

TEMPLATES: Final = Path(__file__).parent / "templates"
_STATIC: Final = Path(__file__).parent / "static"
_SCRIPT: Final = (_STATIC / "live.js").read_text(encoding="utf-8")
# The form may have a field named "submit", which would hide the method.
_RETRY_SCRIPT: Final = (
    "const f=document.forms[0];setTimeout(()=>HTMLFormElement.prototype.submit.call(f),f.dataset.retry*1e3)"
)
_SCRIPT_HASHES: Final = " ".join(
    f"'sha256-{base64.b64encode(hashlib.sha256(one.encode()).digest()).decode()}'" for one in (_SCRIPT, _RETRY_SCRIPT)
)
# Only a larger page is compressed, such as an order of 250 lines. The size of a compressed page can betray its secrets
# to somebody who listens to the network and can put text into the page (BREACH). A page repeats the parameters of
# its address, and a stranger's link can choose them. So a page with parameters is never compressed.
_PLAIN_BYTES_MAX: Final = 64_000
_HEADERS: Final = {
    "Content-Type": "text/html; charset=utf-8",
    "Content-Security-Policy": (
        f"default-src 'none'; script-src {_SCRIPT_HASHES}; style-src 'self'; img-src 'self' data:; "
        "font-src 'self'; connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
    ),
    "Referrer-Policy": "same-origin",  # the bank does not learn the address of the order
}
# The address of an image changes with its content. A CDN still asks again each hour, so that a deleted one disappears.
IMAGE_CACHING: Final = "public, max-age=31536000, s-maxage=3600, immutable"
# It stands around the name of a personal part while a shared page is made. No text can forge it: it never leaves this
# process, and the text of a visitor cannot have a `<`.
_MARK: Final = f"<{secrets.token_hex(16)}>"


class SharedHtml(NamedTuple):
    """A page as a visitor without a cookie gets it. `parts` has the start and the end of each personal part in it, with
    the name and the arguments of its macro."""

    anonymous: bytes
    parts: tuple[tuple[int, int, list[str]], ...]

    def for_visitor(self, visit: Visit) -> bytes:
        """Return the page with the personal parts of this visitor."""
        chunks, done = [], 0
        for start, end, call in self.parts:
            chunks += [self.anonymous[done:start], _render_part(visit, *call).encode()]
            done = end
        return b"".join([*chunks, self.anonymous[done:]])


class View:
    """A template with its values. A shared page names its `canonical` address: the one to which the shop links."""

    def __init__(self, template: str, *, canonical: str = "", **values: Any) -> None:
        self.canonical = canonical
        self._template = template
        self._values = {**values, "canonical": canonical}

    def html(self, visit: Visit) -> bytes:
        """Return the page. Unless it is for a stream, it shows the visitor's notice, which is then forgotten."""
        notice = ""
        if not visit.is_stream:
            notice, visit.memory.notice = visit.memory.notice, ""
        name, values = self._template, {**self._values, "visit": visit, "reader": visit.reader, "notice": notice}
        templates = _templates(visit.reader.language, visit.site.overlay)
        page = templates.render(name, lambda jinja: jinja.get_template(name).render(values))
        return page.encode(errors="replace")  # an address may have bytes that are not UTF-8

    def shared_html(self, visit: Visit) -> SharedHtml:
        """Return the page for a visit that `Visit.for_everybody` has made."""
        page, *others = self.html(visit).split(_MARK.encode())
        parts = []
        for marked, following in zip(others[::2], others[1::2], strict=True):
            call = marked.decode().split(" ", 1)
            part = _render_part(visit, *call).encode()
            parts.append((len(page), len(page) + len(part), call))
            page += part + following
        return SharedHtml(page, tuple(parts))

    def response(self, visit: Visit, status: int = 200) -> web.Response:
        return html_response(visit.request, self.html(visit), status)


def html_response(request: web.Request, body: bytes, status: int = 200) -> web.Response:
    response = web.Response(body=body, status=status, headers=_HEADERS)
    if len(body) > _PLAIN_BYTES_MAX and not request.query_string:
        response.enable_compression()
    return response


def waiting_response(visit: Visit, status: int, retry_s: int, form: Mapping[str, str]) -> web.Response:
    """Return the waiting page. After `retry_s` seconds it sends `form`, or if that is empty, loads its address."""
    response = View("waiting.html", status=status, retry_s=retry_s, form=form).response(visit, status)
    response.headers.update({"Retry-After": str(retry_s), "Shop-Queue": "waiting"})
    if not form:
        response.headers["Refresh"] = f"{retry_s}; url={visit.link()}"
    return response


def _personal(visit: Visit, *call: str) -> Markup:
    """Return a personal part, or its placeholder if the page is made for everybody. `call` is the name of a macro in
    `personal.html`, and at most one argument."""
    return Markup(_MARK + " ".join(call) + _MARK) if visit.is_for_everybody else _render_part(visit, *call)  # noqa: S704


def _render_part(visit: Visit, name: str, *arguments: str) -> Markup:
    templates = _templates(visit.reader.language, visit.site.overlay)

    def render_macro(jinja: Environment) -> Markup:
        macro = vars(jinja.get_template("personal.html").module).get(name)  # a template has chosen the name
        if not isinstance(macro, Macro):
            raise TypeError(f"personal.html has no macro {name}")
        return Markup(macro(visit, *arguments))  # noqa: S704  # a macro has escaped its values

    try:
        return templates.render("personal.html", render_macro)
    except TypeError:
        if not templates.sources:
            raise
        return Markup()  # the overlay's part has failed, which `render` has logged, and we have no such part


@cache
def _style(overlay: Overlay) -> tuple[str, bytes]:
    """Return the address and the content of the stylesheet. The overlay's rules come last, so they win."""
    style = (_STATIC / "style.css").read_bytes() + overlay.style.encode()
    return f"/style-{hashlib.sha256(style).hexdigest()[:12]}.css", style


async def read_style(overlay: Overlay, request: web.Request) -> web.Response:
    """Respond with the stylesheet. During an upgrade, a page of another version may ask. It must not keep this one."""
    path, style = _style(overlay)
    kept = "public, max-age=31536000, immutable" if request.path == path else "no-store"
    return web.Response(body=style, content_type="text/css", charset="utf-8", headers={"Cache-Control": kept})


async def read_static(overlay: Overlay, request: web.Request) -> web.StreamResponse:
    """Respond with a static file of the overlay. Its address stays when it changes, so it is cached only briefly."""
    name, task = request.match_info["name"], asyncio.current_task()
    assert task is not None
    try:
        handle = open_inside(overlay.static[name], f"static/{name}")
    except (KeyError, OSError):  # a link may have replaced it since the start
        raise web.HTTPNotFound from None
    task.add_done_callback(lambda _: os.close(handle))  # the request's task also sends the response
    kind = mimetypes.guess_type(name)[0] or "application/octet-stream"
    headers = {"Cache-Control": "public, max-age=300", "Content-Type": kind}
    return web.FileResponse(f"/dev/fd/{handle}", headers=headers)  # by its name, it could open another file


def _option_list(options: Iterable[tuple[str, str]], chosen: str) -> Markup:
    """Return the HTML of a list to choose from. `options` are pairs of a value and its text."""
    option = Markup('<option value="{}"').format(chosen)
    return _options(tuple(options)).replace(option, option + " selected")


@lru_cache(64)  # the page of an order has a list of 250 countries
def _options(options: tuple[tuple[str, str], ...]) -> Markup:
    return Markup().join(Markup('<option value="{}">{}</option>').format(*option) for option in options)


def _translator(translated: Callable[[str], str]) -> Callable[..., Markup]:
    """Return the `_` of the templates. It escapes a message and its values. Jinja's extension is much slower."""

    @lru_cache(4096)  # more than the templates have
    def plain(message: str) -> Markup:
        return escape(translated(message)) % {}

    def translate(message: str, /, **values: object) -> Markup:
        return escape(translated(message)) % values if values else plain(message)

    return translate


def check_templates(overlay: Overlay) -> None:
    """Add the mistakes in the templates of pages to those of the overlay."""
    _templates("en", overlay).check(
        lambda name: (name, "base.html"), product=dir(ProductBody) + dir(ProductSummary), order=dir(OrderBody)
    )


def _is_exposed(value: object, name: str) -> bool:
    """Return whether an overlay's template may use an attribute. Nothing here may lead to a secret or a file."""
    if isinstance(value, web.BaseRequest):
        return name in ("method", "path", "query", "headers", "match_info")
    if isinstance(value, Site):
        return name in ("public_url", "console_url", "zone", "test_cards")
    module = value.__name__ if isinstance(value, ModuleType) else type(value).__module__
    return isinstance(value, Struct) or module.startswith(("services.contracts.", "services.pages."))


@cache
def _templates(language: str, overlay: Overlay) -> OverlaidTemplates:
    return OverlaidTemplates(
        overlay,
        "templates",
        TEMPLATES,
        _is_exposed,
        _=_translator(partial(overlay.translated, language)),
        style_path=_style(overlay)[0],
        script=Markup(_SCRIPT),  # noqa: S704  # our own file
        retry_script=Markup(_RETRY_SCRIPT),  # noqa: S704  # a constant
        languages={code: language_name(code) for code in sorted(overlay.languages)},
        decimal_text=decimal_text,
        number_text=number_text,
        option_list=_option_list,
        personal=_personal,
        plots=plots,
        waits=waits,
        wording=wording,
        obstacles=obstacles,
    )
