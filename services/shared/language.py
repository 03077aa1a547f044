"""The shop's default language for pages, owner-written content and emails."""

from __future__ import annotations

import os
import re


def shop_language_tag() -> str:
    """Return SHOP_LANGUAGE as a lowercase tag, such as `de-ch` for `de_CH.UTF-8`, falling back to `en`."""
    tag = re.match(r"[a-z]{2}(-[a-z0-9]{2,8}){0,2}\b", os.environ.get("SHOP_LANGUAGE", "").lower().replace("_", "-"))
    return tag[0] if tag else "en"


def shop_language(available: frozenset[str] | None = None) -> str:
    """Return the shop's two-letter language code, or `en` if it is not `available`."""
    language = shop_language_tag()[:2]
    return language if available is None or language in available else "en"
