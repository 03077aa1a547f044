"""Renders text and HTML emails from Jinja templates.

`KIND.txt` is used for all languages, and consists of a subject, a blank line and the body. `layout.html` turns the body
into HTML, unless the overlay provides `KIND.html`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

import jinja2
from markupsafe import Markup, escape

from services.shared.colours import WHITE
from services.shared.emails.mailers import TEMPLATE_FAILED, EmailMessage, NotSent
from services.shared.language import shop_language
from services.shared.overlay import NO_OVERLAY, OverlaidTemplates, Overlay

SHOP_NAME: Final = "kvstore shop"
SHOP_COLOUR: Final = "#0b6654"  # matches `--accent` in the storefront's stylesheet
SHOP_URL: Final = "http://127.0.0.1:8000"

_TEMPLATE_DIRECTORY: Final = Path(__file__).parent / "templates"
_STAFF_KINDS: Final = ("owner-summary", "test", "second-factor-changed", "wrong-codes")  # use the staff catalogue
_LINK: Final = re.compile(r"(.+?)[:：]?\n(https?://\S+)")


class Paragraph(NamedTuple):
    """A paragraph of an email. A single line followed by a URL becomes a link, with `url` set."""

    lines: list[str]
    url: str = ""

    @property
    def html(self) -> Markup:
        """The lines joined with `<br>`. They are escaped in one call, because an order may have a hundred."""
        return escape("\n".join(self.lines)).replace("\n", Markup("<br>"))


def split_paragraphs(text: str) -> list[Paragraph]:
    return [
        Paragraph([link[1]], link[2]) if (link := _LINK.fullmatch(part)) else Paragraph(part.splitlines())
        for part in re.split(r"\n{2,}", text.strip())
    ]


class Templates:
    def __init__(self, shop_name: str = SHOP_NAME, shop_url: str = SHOP_URL, overlay: Overlay = NO_OVERLAY) -> None:
        self.shop_url = shop_url.rstrip("/")
        self.overlay = overlay
        branding = {"shop_logo": "", "shop_shows_name": "", "shop_colour": SHOP_COLOUR, "shop_on_colour": WHITE}
        self._templates = OverlaidTemplates(
            overlay, "emails", _TEMPLATE_DIRECTORY, shop_name=shop_name, shop_url=self.shop_url, **branding
        )

    def check(self, examples: Mapping[str, Mapping[str, Any]]) -> None:
        """Record template errors on the overlay. `examples` maps email kinds to sample contexts."""
        if not self._templates.sources:  # the built-in templates are covered by tests
            return
        builtin = self._templates.builtin.list_templates()
        self._templates.check(lambda name: builtin if name in builtin else [*builtin, name.replace(".html", ".txt")])
        kinds_by_error = {}  # keyed by error, so that an error in the layout is reported once
        for kind, values in examples.items():
            try:
                self._render(self._templates.overlaid, kind, "en", values)
            except Exception as error:  # an expression in a template may raise anything
                kinds_by_error[str(error)] = kind
        self.overlay.errors += [
            f"emails/{kind}.txt (or a template it uses): {reason}" for reason, kind in kinds_by_error.items()
        ]

    def language_of(self, preferred: str, kind: str = "") -> str:
        """Return the language to use for a recipient's preference, such as `zh` or `zh-CN`."""
        language = preferred.partition("-")[0]
        available = self.overlay.staff_languages if kind in _STAFF_KINDS else self.overlay.languages
        return language if language in available else shop_language(available)

    def write(
        self, id_: str, kind: str, to: str, language: str, values: Mapping[str, Any], token: str = ""
    ) -> EmailMessage:
        """Render an email. Raises `NotSent` `mail_template` if the built-in template fails."""
        language = self.language_of(language, kind)
        try:
            content = self._templates.render(f"{kind}.txt", lambda jinja: self._render(jinja, kind, language, values))
        except Exception as error:
            raise NotSent(TEMPLATE_FAILED, f"cannot render the template {kind}.txt: {error!r}") from error
        return EmailMessage(id_, kind, to, token, *content)

    def _render(
        self, jinja: jinja2.Environment, kind: str, language: str, values: Mapping[str, Any]
    ) -> tuple[str, str, str]:
        """Return the subject, the text and the HTML."""

        def translate(message: str, /, **params: object) -> str:
            return self.overlay.translated(language, message) % params

        values = {**values, "language": language, "_": translate}
        subject, _, text = jinja.get_template(f"{kind}.txt").render(values).strip().partition("\n\n")
        if not (subject and text) or "\n" in subject:
            raise ValueError("an email needs a subject line, a blank line and a body")
        has_html = jinja is self._templates.overlaid and f"{kind}.html" in self._templates.sources
        layout = jinja.get_template(f"{kind}.html" if has_html else "layout.html")
        html = layout.render(values, subject=subject, paragraphs=split_paragraphs(text)).strip()
        return subject, re.sub(r"\n{3,}", "\n\n", text) + "\n", html
