"""Writes emails from Jinja templates, as text and as HTML.

`LANGUAGE/KIND.txt` is an email: its subject, an empty line, and its paragraphs. `layout.html` makes the HTML from these
paragraphs, unless there is a `LANGUAGE/KIND.html`. A file in the shop's own directory replaces ours of the same name.
An email that has no template in the customer's language is in English.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

import jinja2
from markupsafe import Markup, escape

from services.shared.emails.mailers import TEMPLATE_FAILED, EmailMessage, NotSent
from services.shared.serving.serve import CannotServe

SHOP_NAME: Final = "kvstore shop"
SHOP_URL: Final = "http://127.0.0.1:8000"

_OURS: Final = Path(__file__).parent / "templates"
_ENGLISH: Final = "en"
_LINK: Final = re.compile(r"(.+?)[:：]?\n(https?://\S+)")


class Paragraph(NamedTuple):
    """A paragraph of an email. If it was one line with an address below it, `url` is that address."""

    lines: list[str]
    url: str = ""

    @property
    def html(self) -> Markup:
        """The escaped lines, with breaks between them. One call escapes all, because an order may have a hundred."""
        return escape("\n".join(self.lines)).replace("\n", Markup("<br>"))


def paragraphs_of(text: str) -> list[Paragraph]:
    """Split the text of an email at its empty lines."""
    return [
        Paragraph([link[1]], link[2]) if (link := _LINK.fullmatch(part)) else Paragraph(part.splitlines())
        for part in re.split(r"\n{2,}", text.strip())
    ]


class Templates:
    """The templates of all emails. `shop_url` is the address of the pages, and `directory` has the shop's own files."""

    def __init__(self, shop_name: str = SHOP_NAME, shop_url: str = SHOP_URL, directory: Path | None = None) -> None:
        self.shop_url = shop_url.rstrip("/")
        self._jinja = jinja2.Environment(
            loader=jinja2.FileSystemLoader([directory.absolute(), _OURS] if directory else _OURS),
            autoescape=jinja2.select_autoescape(["html"]),
            undefined=jinja2.StrictUndefined,
            trim_blocks=True,
            lstrip_blocks=True,
            auto_reload=False,
        )
        self._jinja.globals.update(shop_name=shop_name, shop_logo="", shop_url=self.shop_url)
        self._names = frozenset(self._jinja.list_templates(("txt", "html")))

    def check(self, examples: Mapping[str, Mapping[str, Any]]) -> None:
        """Write each kind of email in each language, with the values in `examples`. Raises `CannotServe`
        `mail_template`, also for a file that no email uses: its name may be mistyped."""
        ours = {path.stem for path in (_OURS / _ENGLISH).iterdir()}
        for name in sorted(self._names):
            language, _, file = name.rpartition("/")
            kind = Path(file).stem
            if not file.startswith("_") and name != "layout.html" and not (language and kind in ours):
                raise CannotServe(
                    TEMPLATE_FAILED, f"no email uses the template {name}: docs/shop/emails.md lists the names"
                )
            if kind in examples:
                try:
                    self.write("example", kind, "ada@example.com", language, examples[kind])
                except NotSent as error:
                    raise CannotServe(error.code, str(error)) from None

    def language_of(self, kind: str, wanted: str) -> str:
        """Return the language in which a customer gets this kind of email, who wants one such as `zh` or `zh-CN`."""
        return next((one for one in (wanted, wanted.split("-")[0]) if f"{one}/{kind}.txt" in self._names), _ENGLISH)

    def write(
        self, id_: str, kind: str, to: str, language: str, values: Mapping[str, Any], token: str = ""
    ) -> EmailMessage:
        """Return an email. Raises `NotSent` `mail_template`."""
        language = self.language_of(kind, language)
        name = f"{language}/{kind}.txt"
        subject, _, text = self._render(name, values).partition("\n\n")
        if not (subject and text) or "\n" in subject:
            raise NotSent(TEMPLATE_FAILED, f"the template {name} needs a line with the subject, an empty line, a text")
        own = f"{language}/{kind}.html"
        more = {"language": language, "subject": subject, "paragraphs": paragraphs_of(text)}
        html = self._render(own if own in self._names else "layout.html", {**values, **more})
        return EmailMessage(id_, kind, to, token, subject, re.sub(r"\n{3,}", "\n\n", text) + "\n", html)

    def _render(self, name: str, values: Mapping[str, Any]) -> str:
        try:
            return self._jinja.get_template(name).render(values).strip()
        except jinja2.TemplateSyntaxError as error:
            why = f"line {error.lineno} of {error.name}: {error.message}"
        except Exception as error:  # an expression in the shop's own template may raise anything
            why = f"{type(error).__name__}: {error}"
        raise NotSent(TEMPLATE_FAILED, f"the template {name} has an error ({why}). Correct it, and start again")
