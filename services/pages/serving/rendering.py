"""Turns a template and its values into HTML.

A page loads one more file: the stylesheet, whose address changes with its content. Scripts stand in the page, and
the Content-Security-Policy names their hashes. A live page needs three requests: itself, the stylesheet and its stream.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import mimetypes
import os
import re
import secrets
from collections.abc import Callable, Iterable, Mapping
from functools import cache, lru_cache, partial
from pathlib import Path
from types import ModuleType
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from aiohttp import web
from jinja2 import Environment
from jinja2.runtime import Macro
from markupsafe import Markup, escape
from msgspec import Struct

from services.contracts.addresses import EU_COUNTRIES
from services.contracts.catalogue import obstacles
from services.contracts.catalogue.product_lists import ProductSummary
from services.contracts.catalogue.products import ProductBody
from services.contracts.catalogue.unit_prices import unit_price_data
from services.contracts.currencies import decimal_text
from services.contracts.invoices import number_text
from services.contracts.orders import OrderBody
from services.contracts.shop import KnownShop
from services.pages.presentation import next_steps, plots, wording
from services.pages.serving.compression import accepts_gzip, gzipped, may_compress_secrets, segment
from services.pages.visitor.localization import Reader, language_name
from services.pages.visitor.visit import Site, Visit
from services.shared.colours import readable_colour, text_colour_for
from services.shared.emails.writing import SHOP_COLOUR
from services.shared.overlay import OverlaidTemplates, Overlay
from services.shared.untrusted_files import open_inside

TEMPLATES: Final = Path(__file__).parent.parent / "templates"
_STATIC: Final = Path(__file__).parent.parent / "static"
# Removes comments and the spaces around punctuation, except in strings.
_STYLE: Final = re.sub(
    rb'(?s)("[^"]*")|/\*.*?\*/|\s+(?=[{}])|(?<=[{};:,])\s+', rb"\1", (_STATIC / "style.css").read_bytes()
)
_SOFT_BACKGROUNDS: Final = ("#eeeeea", "#262b29")  # `--soft`, light and dark: links have the least contrast on it


def _script(name: str) -> str:
    """Return a script without its lines of comment and its indentation, because it is repeated in each page."""
    lines = (line.strip() for line in (_STATIC / name).read_text(encoding="utf-8").splitlines())
    return "\n".join(line for line in lines if line and not line.startswith("//"))


_PAGE_SCRIPT: Final = _script("page.js")
_SCRIPT: Final = _script("live.js")
# The form may have a field named "submit", which would hide the method.
_RETRY_SCRIPT: Final = (
    "const f=document.forms[0];f.firstChild.hidden=false;f.lastElementChild.hidden=true;"
    "setTimeout(()=>HTMLFormElement.prototype.submit.call(f),f.dataset.retry*1e3)"
)
_SCRIPT_HASHES: Final = " ".join(
    f"'sha256-{base64.b64encode(hashlib.sha256(one.encode()).digest()).decode()}'"
    for one in (_PAGE_SCRIPT, _SCRIPT, _RETRY_SCRIPT)
)
_HEADERS: Final = {
    "Content-Type": "text/html; charset=utf-8",
    "Content-Security-Policy": (
        f"default-src 'none'; script-src {_SCRIPT_HASHES}; style-src 'self'; img-src 'self' data:; "
        "font-src 'self'; connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
    ),
    "Referrer-Policy": "same-origin",  # the bank does not learn the address of the order
}
_GZIP_HEADERS: Final = _HEADERS | {"Content-Encoding": "gzip"}
# The address of an image changes with its content. A CDN still asks again each hour, so that a deleted one disappears.
IMAGE_CACHING: Final = "public, max-age=31536000, s-maxage=3600, immutable"
# It stands around the name of a personal part while a shared page is made. No text can forge it: it never leaves this
# process, and the text of a visitor cannot have a `<`.
_MARK: Final = f"<{secrets.token_hex(16)}>"


class SharedHtml:
    """A page for all visitors. `texts` are its shared parts. Between them are the personal parts, each of which `calls`
    gives as the name and the arguments of its macro. `visit` is that of a visitor without a cookie."""

    def __init__(self, texts: list[bytes], calls: list[list[str]], visit: Visit) -> None:
        self._texts, self._calls = texts, calls
        self._segments = [segment(text) for text in texts]
        self._anonymous_parts = self._parts(visit)
        self._anonymous_gzipped = self._body(self._anonymous_parts, is_gzip=True)
        self.size_bytes = sum(map(len, (*texts, *self._segments, *self._anonymous_parts, self._anonymous_gzipped)))

    def response(self, request: web.Request, visit: Visit | None = None) -> web.Response:
        """Return the page with the personal parts of `visit`, or with those of a visitor without a cookie."""
        is_gzip = accepts_gzip(request)
        if visit is None and is_gzip:
            return _html_response(self._anonymous_gzipped, is_gzip)
        parts = self._anonymous_parts if visit is None else self._parts(visit)
        return _html_response(self._body(parts, is_gzip=is_gzip), is_gzip)

    def _parts(self, visit: Visit) -> list[bytes]:
        return [_render_part(visit, *call).encode() for call in self._calls]

    def _body(self, parts: list[bytes], *, is_gzip: bool) -> bytes:
        plain = b"".join(_interleaved(self._texts, parts))
        if not is_gzip:
            return plain
        return gzipped(plain, _interleaved(self._segments, [segment(part, is_secret=True) for part in parts]))


def _interleaved(outer: list[bytes], inner: list[bytes]) -> list[bytes]:
    return [*(one for pair in zip(outer[:-1], inner, strict=True) for one in pair), outer[-1]]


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
        values["style_path"] = _style(visit.site.overlay, visit.shop.colour).path
        templates = _templates(visit.reader.language, visit.site.overlay)
        page = templates.render(name, lambda jinja: jinja.get_template(name).render(values))
        return page.encode(errors="replace")  # an address may have bytes that are not UTF-8

    def fragment(self, visit: Visit, reader: Reader) -> Markup:
        """Return a part of a page for another reader than the visitor, such as a packing slip for a customer."""
        name, values = self._template, {**self._values, "visit": visit, "reader": reader}
        templates = _templates(reader.language, visit.site.overlay)
        return Markup(templates.render(name, lambda jinja: jinja.get_template(name).render(values)))  # noqa: S704

    def shared_html(self, visit: Visit) -> SharedHtml:
        """Return the page for a visit that `Visit.for_everybody` has made."""
        chunks = self.html(visit).split(_MARK.encode())
        return SharedHtml(chunks[::2], [call.decode().split(" ", 1) for call in chunks[1::2]], visit)

    def response(self, visit: Visit, status: int = 200) -> web.Response:
        body = self.html(visit)
        is_gzip = accepts_gzip(visit.request) and may_compress_secrets(visit.request)
        return _html_response(gzipped(body) if is_gzip else body, is_gzip, status)


def _html_response(body: bytes, is_gzip: bool, status: int = 200) -> web.Response:
    return web.Response(body=body, status=status, headers=_GZIP_HEADERS if is_gzip else _HEADERS)


def waiting_response(
    visit: Visit, status: int, retry_s: int, form: Mapping[str, str], facts: Mapping[str, Any]
) -> web.Response:
    """Return the waiting page. After `retry_s` seconds it sends `form`, or if that is empty, loads its address."""
    view = View("waiting.html", status=status, retry_s=retry_s, form=form, **facts)
    response = view.response(visit, status)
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


class _Style(NamedTuple):
    path: str
    plain: bytes
    gzipped: bytes


@lru_cache(16)  # the owner may try any number of colours
def _style(overlay: Overlay, colour: str) -> _Style:
    """Return the stylesheet with the shop's colour, which may be empty. The overlay's rules come last, so they win."""
    style = _STYLE + (_colour_rules(colour) if colour else "").encode() + overlay.style.encode()
    return _Style(f"/style-{hashlib.sha256(style).hexdigest()[:12]}.css", style, gzipped(style))


def _colour_rules(colour: str) -> str:
    """Return the CSS for the shop's colour. Buttons get it unchanged, and links get a readable shade of it."""
    light, dark = (readable_colour(colour, background) for background in _SOFT_BACKGROUNDS)
    return (
        f":root {{ --brand: {colour}; --on-brand: {text_colour_for(colour)}; --accent: {light}; }}\n"
        f"@media (prefers-color-scheme: dark) {{ :root {{ --accent: {dark}; }} }}\n"
    )


@lru_cache(16)
def _favicon(name: str, colour: str) -> str:
    """Return the data URL of an icon that shows the shop's initial on its colour."""
    return "data:image/svg+xml," + quote(
        f"<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 32 32'><circle cx='16' cy='16' r='16' fill='{colour}'/>"
        f"<text x='16' y='23' text-anchor='middle' style='font:bold 20px sans-serif' fill='{text_colour_for(colour)}'>"
        f"{next(filter(str.isalnum, name), '').upper()}</text></svg>"
    )


async def read_style(overlay: Overlay, known: KnownShop, request: web.Request) -> web.Response:
    """Respond with the stylesheet. After an upgrade or a change of the colour, a page may ask for another version,
    and must not keep this one."""
    style = _style(overlay, known.shop.colour)
    kept = "public, max-age=31536000, immutable" if request.path == style.path else "no-store"
    headers = {"Cache-Control": kept, "Vary": "Accept-Encoding", "Content-Type": "text/css; charset=utf-8"}
    if accepts_gzip(request):
        return web.Response(body=style.gzipped, headers=headers | {"Content-Encoding": "gzip"})
    return web.Response(body=style.plain, headers=headers)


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
    option = Markup('<option value="{}">{}</option>')
    return Markup().join(option.format(value, text or "–") for value, text in options)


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
        default_colour=SHOP_COLOUR,
        favicon=_favicon,
        eu_countries=" ".join(sorted(EU_COUNTRIES)),
        page_script=Markup(_PAGE_SCRIPT),  # noqa: S704  # our own file
        script=Markup(_SCRIPT),  # noqa: S704  # our own file
        retry_script=Markup(_RETRY_SCRIPT),  # noqa: S704  # a constant
        languages={code: language_name(code) for code in sorted(overlay.languages)},
        decimal_text=decimal_text,
        number_text=number_text,
        unit_price_data=unit_price_data,
        option_list=_option_list,
        personal=_personal,
        plots=plots,
        waits=next_steps,
        wording=wording,
        obstacles=obstacles,
    )
