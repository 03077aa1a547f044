"""The shop's default language for pages, owner-written content and emails."""

from __future__ import annotations

import os
import re
from typing import Final

from babel import Locale

import kvstore

EMAIL_LANGUAGE_HEADER: Final = "Email-Language"  # overrides the account's language for the emails that a request causes
# A language tag, or the name of a POSIX locale with its encoding or modifier.
_SETTING: Final = re.compile(r"([a-z]{2}(?:-[a-z0-9]{2,8}){0,2})(?:[.@][\w@-]+)?")
_TAG_CHARS_MAX: Final = 20


def shop_language_tag() -> str:
    """Return SHOP_LANGUAGE as a lowercase tag, such as `de-ch` for `de_CH.UTF-8`, falling back to `en`."""
    return _parse_tag(os.environ.get("SHOP_LANGUAGE", "")) or "en"


def requested_language(header: str) -> str:
    """Return the language tag in an `EMAIL_LANGUAGE_HEADER`, or an empty string if it is missing or invalid."""
    return _parse_tag(header[:_TAG_CHARS_MAX])


def shop_language(available: frozenset[str] | None = None) -> str:
    """Return the shop's two-letter language code, or `en` if it is not `available`."""
    language = shop_language_tag()[:2]
    return language if available is None or language in available else "en"


def check_shop_language() -> None:
    """Raise `kvstore.StartupError` if SHOP_LANGUAGE is set to anything but a language code."""
    check_language("SHOP_LANGUAGE", os.environ.get("SHOP_LANGUAGE") or "en")


def check_language(setting: str, value: str) -> None:
    """Raise `kvstore.StartupError` unless `value` is a language code. `setting` names its variable or option."""
    if _parse_tag(value)[:2] not in Locale("en").languages:
        raise kvstore.StartupError(
            f"unknown language {value!r}: set {setting} to a two-letter language code, such as de, de-CH or zh"
        )


def _parse_tag(text: str) -> str:
    match = _SETTING.fullmatch(text.strip().lower().replace("_", "-"))
    return match[1] if match else ""
