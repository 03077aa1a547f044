"""Sanitises the HTML of product descriptions and custom pages with `nh3`.

Text, lists, tables and links are kept. Scripts, styles, forms, frames and images are removed, so the result can neither
run code nor make a browser load anything from another server.
"""

from __future__ import annotations

import html
import re
from typing import Final

import nh3

from services.shared.problems import field_problem

_INLINE_TAGS: Final = {"a", "b", "strong", "i", "em", "u", "s", "del", "ins", "sub", "sup", "small", "code"}
_BLOCK_TAGS: Final = {
    "p", "div", "br", "hr", "h2", "h3", "h4", "h5", "h6", "ul", "ol", "li", "dl", "dt", "dd", "blockquote", "pre",
    "table", "caption", "thead", "tbody", "tfoot", "tr", "th", "td",
}  # fmt: skip
# Parsing time is quadratic in the number of open tags. A size chart needs a few hundred tags.
_TAGS_MAX: Final = 5_000
_LINK_CHARS_MAX: Final = 2048  # bounded, because an unclosed link is repeated in every paragraph
_UNPRINTABLE: Final = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")
_CLEANER: Final = nh3.Cleaner(
    tags=_INLINE_TAGS | _BLOCK_TAGS,
    clean_content_tags={"script", "style", "title"},
    attributes={
        "*": set(),
        "a": {"href"},
        "ol": {"start", "type"},
        "td": {"colspan", "rowspan"},
        "th": {"colspan", "rowspan"},
    },
    # Drop values with unprintable characters, whose later removal would turn `java\x01script:` into `javascript:`.
    attribute_filter=lambda tag, name, value: (
        None if len(value) > _LINK_CHARS_MAX or _UNPRINTABLE.search(value) else value
    ),
    url_schemes={"http", "https", "mailto", "tel"},
)
# In order of preference: a lazily loaded image has only a placeholder in `src`.
_IMAGE_SOURCE_ATTRIBUTES: Final = ("data-src", "data-lazy-src", "data-lazyload", "data-ks-lazyload", "src")
_IMAGE_CLEANER: Final = nh3.Cleaner(
    tags={"img"}, attributes={"*": set(), "img": set(_IMAGE_SOURCE_ATTRIBUTES)}, url_schemes={"http", "https"}
)
_IMAGE_TAG: Final = re.compile(r'<img((?: [a-z-]+="[^"]*")*)>')
_ATTRIBUTE: Final = re.compile(r' ([a-z-]+)="([^"]*)"')
_START_TAG: Final = re.compile("<[A-Za-z]")
# An HTML parser reopens unclosed formatting tags in every paragraph. It reopens at most three identical tags, but there
# is no limit if their attributes differ, so 2,500 tags could expand to millions. To prevent that, the attributes are
# moved to a `span`, which the cleaner then removes.
_FORMATTING_TAG: Final = re.compile(r"<(b|big|code|em|font|i|nobr|s|small|strike|strong|tt|u)(?=[\s/])", re.IGNORECASE)
# In sanitised HTML, "<" and ">" occur only as tag delimiters or in quoted attribute values.
_TAG: Final = re.compile(r'</?([a-z0-9]+)(?: [a-z]+="[^"]*")*>')
_MARKUP: Final = re.compile(
    rf"</(?:h1|span|{'|'.join(_INLINE_TAGS | _BLOCK_TAGS)})\s*>|<(?:p|br|hr)\s*/?>", re.IGNORECASE
)
_LINE_TAG: Final = re.compile(r"<(?:p|div|br|li|tr)>")


def is_html(text: str) -> bool:
    """Return whether `text` contains markup. Angle brackets alone, as in `Ada <ada@example.com>`, do not count."""
    return _MARKUP.search(text) is not None


def clean_html(text: str, pointer: str = "/description") -> str:
    """Remove disallowed HTML, preserving line breaks. Raises `Problem` (`invalid_body`) if there are too many tags."""
    return _clean(_CLEANER, text, pointer)


def embedded_images(text: str) -> list[str]:
    """Return the URL or file name of each image that `clean_html` removes, and raise the same `Problem`.

    An image without a usable source, such as inline data, yields an empty string.
    """
    if "<img" not in text.lower():
        return []
    sources = []
    for tag in _IMAGE_TAG.finditer(_clean(_IMAGE_CLEANER, text, "/description")):
        attributes = dict(_ATTRIBUTE.findall(tag[1]))
        source = next(filter(None, map(attributes.get, _IMAGE_SOURCE_ATTRIBUTES)), "")
        sources.append(html.unescape(source).strip())
    return sources


def _clean(cleaner: nh3.Cleaner, text: str, pointer: str) -> str:
    if len(_START_TAG.findall(text)) > _TAGS_MAX:
        raise field_problem(pointer, "invalid_value", f"The text may contain at most {_TAGS_MAX} HTML tags")
    return _UNPRINTABLE.sub("", cleaner.clean(_FORMATTING_TAG.sub(r"<\1><span", text))).strip()


def with_line_breaks(safe_html: str) -> str:
    """Convert newlines to `<br>`, unless the HTML already contains line-breaking tags."""
    return safe_html if _LINE_TAG.search(safe_html) else safe_html.replace("\n", "<br>")


def plain_text(safe_html: str) -> str:
    """Strip the tags from sanitised HTML, and collapse whitespace."""
    return " ".join(html.unescape(_TAG.sub(lambda tag: "" if tag[1] in _INLINE_TAGS else " ", safe_html)).split())
