"""Render templates to HTML.

The stylesheet is served separately, under a URL that contains its hash. Scripts are inlined, and allowed by hash in the
Content-Security-Policy. A live page needs three requests: the HTML, the stylesheet and the event stream.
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
from services.contracts.currencies import format_decimal
from services.contracts.invoices import format_document_number
from services.contracts.orders import OrderBody
from services.contracts.shop import ShopBody, ShopCache
from services.pages.presentation import next_steps, plots, wording
from services.pages.serving.compression import accepts_gzip, deflate_segment, gzip_encode, may_compress_secrets
from services.pages.visitor.edits import Edits
from services.pages.visitor.localization import Reader, language_name
from services.pages.visitor.visit import Site, Visit
from services.shared.colours import readable_colour, text_colour_for
from services.shared.emails.rendering import SHOP_COLOUR
from services.shared.http.time_shares import RETRY_AFTER_S
from services.shared.overlay import OverlaidTemplates, Overlay
from services.shared.untrusted_files import open_inside

TEMPLATES: Final = Path(__file__).parent.parent / "templates"
_STATIC: Final = Path(__file__).parent.parent / "static"
# Minify: strip comments and the whitespace around punctuation, except inside strings.
_STYLE: Final = re.sub(
    rb'(?s)("[^"]*")|/\*.*?\*/|;?\s*(?=})|\s+(?=[{>])|(?<=[{};:,>])\s+', rb"\1", (_STATIC / "style.css").read_bytes()
)
_SOFT_BACKGROUNDS: Final = ("#eeeeea", "#262b29")  # light and dark `--soft`, where links have the least contrast


def load_script(name: str) -> str:
    """Read a script and strip its comment lines and indentation, because it is inlined in pages."""
    lines = (line.strip() for line in (_STATIC / name).read_text(encoding="utf-8").splitlines())
    return "\n".join(line for line in lines if line and not line.startswith("//"))


_PAGE_SCRIPT: Final = load_script("page.js")
_DEFLATED_PAGE_SCRIPT: Final = deflate_segment(_PAGE_SCRIPT.encode())  # every page contains it
_LIVE_SCRIPT: Final = load_script("live.js")
_QUEUE_SCRIPT: Final = load_script("queue.js")
# Call submit() through the prototype, because a field named "submit" would shadow it.
_RETRY_SCRIPT: Final = (
    "const f=document.forms[0];f.firstChild.hidden=false;f.lastElementChild.hidden=true;"
    "setTimeout(()=>HTMLFormElement.prototype.submit.call(f),f.dataset.retry*1e3)"
)
_RELOAD_SCRIPT: Final = f"setTimeout(()=>location.reload(),{RETRY_AFTER_S}e3)"
_SCRIPT_HASHES: Final = " ".join(
    f"'sha256-{base64.b64encode(hashlib.sha256(script.encode()).digest()).decode()}'"
    for script in (_PAGE_SCRIPT, _LIVE_SCRIPT, _QUEUE_SCRIPT, _RETRY_SCRIPT, _RELOAD_SCRIPT)
)
HTML_HEADERS: Final = {
    "Content-Type": "text/html; charset=utf-8",
    "Content-Security-Policy": (
        f"default-src 'none'; script-src {_SCRIPT_HASHES}; style-src 'self'; img-src 'self' data:; "
        "font-src 'self'; connect-src 'self'; worker-src 'self'; form-action 'self'; base-uri 'none'; "
        "frame-ancestors 'none'"
    ),
    "Referrer-Policy": "same-origin",  # hides the order URL from the bank
}
_GZIP_HEADERS: Final = HTML_HEADERS | {"Content-Encoding": "gzip"}
# Image URLs contain a content hash. A CDN still revalidates hourly, so that deleted images disappear.
IMAGE_CACHE_CONTROL: Final = "public, max-age=31536000, s-maxage=3600, immutable"
# Delimits the placeholders for personal fragments in a shared page. It cannot be forged, because it never leaves this
# process and `<` is escaped in user input.
_FRAGMENT_DELIMITER: Final = f"<{secrets.token_hex(16)}>"


class SharedHtml:
    """A rendered shared page with gaps for personal fragments.

    `chunks` is the shared HTML. `calls` contains the macro name and arguments for each gap between two chunks. `visit`
    is used to prerender the fragments for visitors without a cookie.
    """

    def __init__(self, chunks: list[bytes], calls: list[list[str]], visit: Visit) -> None:
        self._chunks = chunks
        self._calls = calls
        self._segments = [_deflate_chunk(chunk) for chunk in chunks]
        self._anonymous_fragments = self._render_fragments(visit)
        self._anonymous_gzipped = self._build_body(self._anonymous_fragments, is_gzip=True)
        self.size_bytes = sum(map(len, (*chunks, *self._segments, *self._anonymous_fragments, self._anonymous_gzipped)))

    def response(self, request: web.Request, visit: Visit | None = None) -> web.Response:
        """Return the page personalised for `visit`, or the anonymous version if it is None."""
        is_gzip = accepts_gzip(request)
        if visit is None and is_gzip:
            return _html_response(self._anonymous_gzipped, is_gzip)
        fragments = self._anonymous_fragments if visit is None else self._render_fragments(visit)
        return _html_response(self._build_body(fragments, is_gzip=is_gzip), is_gzip)

    def _render_fragments(self, visit: Visit) -> list[bytes]:
        return [_render_fragment(visit, *call).encode() for call in self._calls]

    def _build_body(self, fragments: list[bytes], *, is_gzip: bool) -> bytes:
        plain = b"".join(_interleave(self._chunks, fragments))
        if not is_gzip:
            return plain
        return gzip_encode(
            plain, _interleave(self._segments, [deflate_segment(fragment, is_secret=True) for fragment in fragments])
        )


def _deflate_chunk(chunk: bytes) -> bytes:
    return _DEFLATED_PAGE_SCRIPT.join(map(deflate_segment, chunk.split(_PAGE_SCRIPT.encode())))


def _interleave(outer: list[bytes], inner: list[bytes]) -> list[bytes]:
    return [*(chunk for pair in zip(outer[:-1], inner, strict=True) for chunk in pair), outer[-1]]


class View:
    """A template and its context. Shared pages also pass their `canonical` URL."""

    def __init__(self, template: str, *, canonical: str = "", **values: Any) -> None:
        self.canonical = canonical
        self._template = template
        self._values = {**values, "canonical": canonical}

    def html(self, visit: Visit) -> bytes:
        """Render the page. This consumes the visitor's flash message, except in a stream."""
        notice = ""
        if not visit.is_stream:
            notice, visit.memory.notice = visit.memory.notice, ""
        visit.edits = Edits(visit.form, visit.refusal)
        name = self._template
        values = {**self._values, "visit": visit, "reader": visit.reader, "notice": notice}
        values["style_path"] = _build_stylesheet(visit.site.overlay, visit.shop.colour).path
        templates = _templates(visit.reader.language, visit.site.overlay)
        page = templates.render(name, lambda jinja: jinja.get_template(name).render(values))
        return page.encode(errors="replace")  # the URL may contain invalid UTF-8

    def fragment(self, visit: Visit, reader: Reader) -> Markup:
        """Render a fragment in someone else's locale, such as a packing slip in the customer's language."""
        name = self._template
        values = {**self._values, "visit": visit, "reader": reader}
        templates = _templates(reader.language, visit.site.overlay)
        return Markup(templates.render(name, lambda jinja: jinja.get_template(name).render(values)))  # noqa: S704

    def shared_html(self, visit: Visit) -> SharedHtml:
        """Render the page for caching. `visit` must come from `Visit.for_shared_page`."""
        chunks = self.html(visit).split(_FRAGMENT_DELIMITER.encode())
        return SharedHtml(chunks[::2], [call.decode().split(" ", 1) for call in chunks[1::2]], visit)

    def response(self, visit: Visit, status: int = 200) -> web.Response:
        body = self.html(visit)
        is_gzip = accepts_gzip(visit.request) and may_compress_secrets(visit.request)
        return _html_response(gzip_encode(body) if is_gzip else body, is_gzip, status)


def _html_response(body: bytes, is_gzip: bool, status: int = 200) -> web.Response:
    return web.Response(body=body, status=status, headers=_GZIP_HEADERS if is_gzip else HTML_HEADERS)


def waiting_response(
    visit: Visit, status: int, retry_s: int, form: Mapping[str, str], context: Mapping[str, Any]
) -> web.Response:
    """Return the waiting page, which resubmits `form` after `retry_s` seconds, or reloads if `form` is empty."""
    view = View("waiting.html", status=status, retry_s=retry_s, form=form, **context)
    response = view.response(visit, status)
    response.headers.update({"Retry-After": str(retry_s), "Shop-Queue": "waiting"})
    if not form:
        response.headers["Refresh"] = f"{retry_s}; url={visit.link()}"
    return response


def render_queue_page(overlay: Overlay, shop: ShopBody, language: str, **values: Any) -> str:
    """Render the queue's page. It repeats the scripts' hashes, because a proxy that serves it does not know them."""
    values |= {
        "shop": shop,
        "language": language,
        "style_path": _build_stylesheet(overlay, shop.colour).path,
        "script_policy": f"script-src {_SCRIPT_HASHES}; worker-src 'self'",
        "queue_script": Markup(_QUEUE_SCRIPT),  # noqa: S704  # our own file
    }
    templates = _templates(language, overlay)
    return templates.render("queue.html", lambda jinja: jinja.get_template("queue.html").render(values))


@lru_cache(256)  # two pages for each language, and room for changes of colour
def render_throttled_page(overlay: Overlay, colour: str, language: str, *, reloads: bool) -> bytes:
    values = {
        "language": language,
        "reloads": reloads,
        "style_path": _build_stylesheet(overlay, colour).path,
        "reload_script": Markup(_RELOAD_SCRIPT),  # noqa: S704  # a constant
    }
    name = "throttled.html"
    return _templates(language, overlay).render(name, lambda jinja: jinja.get_template(name).render(values)).encode()


def _personal_fragment(visit: Visit, *call: str) -> Markup:
    """Render a personal fragment, or a placeholder for it if the page is being rendered for the cache.

    `call` is the name of a macro in `personal.html`, followed by at most one argument.
    """
    if visit.is_shared:
        return Markup(_FRAGMENT_DELIMITER + " ".join(call) + _FRAGMENT_DELIMITER)  # noqa: S704
    return _render_fragment(visit, *call)


def _render_fragment(visit: Visit, name: str, *arguments: str) -> Markup:
    templates = _templates(visit.reader.language, visit.site.overlay)

    def render_macro(jinja: Environment) -> Markup:
        macro = vars(jinja.get_template("personal.html").module).get(name)  # the name may come from an overlay
        if not isinstance(macro, Macro):
            raise TypeError(f"personal.html has no macro {name}")
        return Markup(macro(visit, *arguments))  # noqa: S704  # macro output is already escaped

    try:
        return templates.render("personal.html", render_macro)
    except TypeError:
        if not templates.sources:
            raise
        return Markup()  # the overlay's macro failed (already logged), and there is no built-in fallback


class _Stylesheet(NamedTuple):
    path: str
    plain: bytes
    gzipped: bytes


@lru_cache(16)  # the owner may try any number of colours
def _build_stylesheet(overlay: Overlay, colour: str) -> _Stylesheet:
    """Build the stylesheet, with the shop's colour if set. The overlay's rules come last to take precedence."""
    style = _STYLE + (_colour_rules(colour) if colour else "").encode() + overlay.style.encode()
    return _Stylesheet(f"/style-{hashlib.sha256(style).hexdigest()[:12]}.css", style, gzip_encode(style))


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


async def serve_stylesheet(overlay: Overlay, known_shop: ShopCache, request: web.Request) -> web.Response:
    """Serve the stylesheet.

    After an upgrade or a colour change, a page may request a different version. That response must not be cached.
    """
    style = _build_stylesheet(overlay, known_shop.shop.colour)
    cache_control = "public, max-age=31536000, immutable" if request.path == style.path else "no-store"
    headers = {"Cache-Control": cache_control, "Vary": "Accept-Encoding", "Content-Type": "text/css; charset=utf-8"}
    if accepts_gzip(request):
        return web.Response(body=style.gzipped, headers=headers | {"Content-Encoding": "gzip"})
    return web.Response(body=style.plain, headers=headers)


async def serve_static(overlay: Overlay, request: web.Request) -> web.StreamResponse:
    """Serve a static file from the overlay. Its URL is not versioned, so it is cached only briefly."""
    name = request.match_info["name"]
    task = asyncio.current_task()
    assert task is not None
    try:
        fd = open_inside(overlay.static[name], f"static/{name}")
    except (KeyError, OSError):  # the file may have been replaced by a link since startup
        raise web.HTTPNotFound from None
    task.add_done_callback(lambda _: os.close(fd))  # the request's task also sends the response
    content_type = mimetypes.guess_type(name)[0] or "application/octet-stream"
    headers = {"Cache-Control": "public, max-age=300", "Content-Type": content_type}
    return web.FileResponse(f"/dev/fd/{fd}", headers=headers)  # reopening by name would be racy


def _option_list(options: Iterable[tuple[str, str]], selected: str) -> Markup:
    option = Markup('<option value="{}"').format(selected)
    return _render_options(tuple(options)).replace(option, option + " selected")


@lru_cache(64)  # the order page lists 250 countries
def _render_options(options: tuple[tuple[str, str], ...]) -> Markup:
    option = Markup('<option value="{}">{}</option>')
    return Markup().join(option.format(value, text or "–") for value, text in options)


def _translator(gettext: Callable[[str], str]) -> Callable[..., Markup]:
    """Return the templates' `_` function, which escapes messages and values. Jinja's i18n extension is much slower."""

    @lru_cache(4096)  # enough for all messages in the templates
    def translate_static(message: str) -> Markup:
        return escape(gettext(message)) % {}

    def translate(message: str, /, **values: object) -> Markup:
        return escape(gettext(message)) % values if values else translate_static(message)

    return translate


def check_templates(overlay: Overlay) -> None:
    """Check the overlay's page templates, and record any errors on the overlay."""
    _templates("en", overlay).check(
        lambda name: (name, "base.html"), product=dir(ProductBody) + dir(ProductSummary), order=dir(OrderBody)
    )


def _is_exposed(value: object, name: str) -> bool:
    """Return whether overlay templates may access an attribute. No secret or file may be reachable through it."""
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
        script=Markup(_LIVE_SCRIPT),  # noqa: S704  # our own file
        retry_script=Markup(_RETRY_SCRIPT),  # noqa: S704  # a constant
        languages={code: language_name(code) for code in sorted(overlay.languages)},
        decimal_text=format_decimal,
        number_text=format_document_number,
        unit_price_data=unit_price_data,
        option_list=_option_list,
        personal=_personal_fragment,
        plots=plots,
        waits=next_steps,
        wording=wording,
        obstacles=obstacles,
    )
