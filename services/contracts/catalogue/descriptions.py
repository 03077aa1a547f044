"""The descriptions of products, and the owner's pages: simple HTML, sanitised by `nh3`.

A clean description has text, lists, tables and links. It has no scripts, styles, forms, frames or images. It cannot run
code, or make the customer's browser load anything from another server.
"""

from __future__ import annotations

import html
import re
from typing import Final

import nh3

from services.shared.problems import field_problem

_INLINE: Final = {"a", "b", "strong", "i", "em", "u", "s", "del", "ins", "sub", "sup", "small", "code"}
_BLOCKS: Final = {
    "p", "div", "br", "hr", "h2", "h3", "h4", "h5", "h6", "ul", "ol", "li", "dl", "dt", "dd", "blockquote", "pre",
    "table", "caption", "thead", "tbody", "tfoot", "tr", "th", "td",
}  # fmt: skip
# The parser's time grows with the square of the number of tags that are open. A table of sizes has some hundred tags.
_TAGS_MAX: Final = 5_000
_LINK_CHARS_MAX: Final = 2048  # a link that is not closed is repeated in each paragraph
_UNPRINTABLE: Final = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")
_CLEANER: Final = nh3.Cleaner(
    tags=_INLINE | _BLOCKS,
    clean_content_tags={"script", "style", "title"},
    attributes={
        "*": set(),
        "a": {"href"},
        "ol": {"start", "type"},
        "td": {"colspan", "rowspan"},
        "th": {"colspan", "rowspan"},
    },
    # Unprintable characters are removed at the end. That would make a script of the harmless link `java\x01script:`.
    attribute_filter=lambda tag, name, value: (
        None if len(value) > _LINK_CHARS_MAX or _UNPRINTABLE.search(value) else value
    ),
    url_schemes={"http", "https", "mailto", "tel"},
)
_START_TAG: Final = re.compile("<[A-Za-z]")
# HTML opens these tags again in each paragraph until they are closed, but only three that are alike. With different
# attributes, 2,500 of them would become millions. So their attributes move to a `span`, which the cleaner removes.
_REOPENED: Final = re.compile(r"<(b|big|code|em|font|i|nobr|s|small|strike|strong|tt|u)(?=[\s/])", re.IGNORECASE)
# In clean HTML, "<" and ">" stand only around tags, or inside the quotes of an attribute.
_TAG: Final = re.compile(r'</?([a-z0-9]+)(?: [a-z]+="[^"]*")*>')
_MARKUP: Final = re.compile(rf"</(?:h1|span|{'|'.join(_INLINE | _BLOCKS)})\s*>|<(?:p|br|hr)\s*/?>", re.IGNORECASE)
_LINE_TAG: Final = re.compile(r"<(?:p|div|br|li|tr)>")


def is_html(text: str) -> bool:
    """Return whether a text has formatting. Plain text may have angle brackets, as in `Ada <ada@example.com>`."""
    return _MARKUP.search(text) is not None


def clean_html(text: str, pointer: str = "/description") -> str:
    """Return the text without the HTML that is not allowed. Plain text keeps its lines. Raises `Problem`
    `invalid_body` if it has too many tags."""
    if len(_START_TAG.findall(text)) > _TAGS_MAX:
        raise field_problem(pointer, "invalid_value", f"A text may have at most {_TAGS_MAX} HTML tags")
    return _UNPRINTABLE.sub("", _CLEANER.clean(_REOPENED.sub(r"<\1><span", text))).strip()


def with_line_breaks(clean: str) -> str:
    """Return clean HTML that keeps its lines if no tag divides it, such as an address with only a link added."""
    return clean if _LINE_TAG.search(clean) else clean.replace("\n", "<br>")


def plain_text(clean: str) -> str:
    """Return the words of a clean description, with one blank between them."""
    return " ".join(html.unescape(_TAG.sub(lambda tag: "" if tag[1] in _INLINE else " ", clean)).split())
