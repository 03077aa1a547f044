r"""The rule for showing untrusted text, which the commands, the console and error messages share.

    escape_controls("12\u00a0€")    # unchanged
    escape_controls("admin\u200d")  # the joiner becomes the six characters \u200d

Control characters, line separators, direction marks and invisible characters are escaped, because they could take over
a terminal or make two keys look the same. An invisible character is kept where a script or an emoji needs it.

The characters are listed here, rather than looked up in `unicodedata`, so that the result does not depend on the
version of Python. Unicode has reserved the ranges for future invisible characters, so other new ones are text.
"""

from __future__ import annotations

import re
from collections.abc import Callable

_CONTROLS = r"\x00-\x1f\x7f-\x9f\u2028\u2029\ufff9-\ufffb"
_NOT_CHARACTERS = r"\ud800-\udfff\ufdd0-\ufdef\ufffe\uffff"  # surrogates represent undecodable bytes
# Unicode's property Default_Ignorable_Code_Point.
_INVISIBLE = (
    r"\xad\u034f\u061c\u115f\u1160\u17b4\u17b5\u180b-\u180f\u200b-\u200f\u202a-\u202e\u2060-\u206f\u3164\ufe00-\ufe0f"
    r"\ufeff\uffa0\ufff0-\ufff8\U0001bca0-\U0001bca3\U0001d173-\U0001d17a\U000e0000-\U000e0fff"
)
_MONGOLIAN = r"[\u1820-\u18aa]"
# Arabic, Syriac, N'Ko, the Indic scripts, Myanmar, Khmer and Mongolian.
_JOINING = r"[\u0620-\u0dff\u1000-\u109f\u1780-\u17b3\u17b6-\u17ff\u1820-\u18aa]"
_SYMBOL = r"[\xa9\xae\u203c\u2049\u2100-\u2bff\u3030\u303d\u3297\u3299\U0001f000-\U0001faff]"  # includes all emoji
_IDEOGRAPH = r"[\u3400-\u9fff\uf900-\ufaff\U00020000-\U0003ffff]"
_ORDINARY_USES = (
    rf"(?<={_JOINING})[\u200c\u200d]|[\u200c\u200d](?={_JOINING})",
    rf"(?<={_SYMBOL})\ufe0f?\u200d(?={_SYMBOL})",  # joined emoji
    rf"(?<={_SYMBOL}|{_JOINING}|{_IDEOGRAPH})[\ufe00-\ufe0f\U000e0100-\U000e01ef]",  # a variation selector
    rf"(?<={_MONGOLIAN})[\u180b-\u180f]",
    r"(?<=[0-9#*])\ufe0f(?=\u20e3)",  # a keycap
    r"(?<=\U0001f3f4)[\U000e0030-\U000e0039\U000e0061-\U000e007a]{3,6}\U000e007f",  # a region's flag, such as Wales
)
# The patterns are compiled on first use. The second takes 8 ms, so it is used only for text that needs it.
_SIMPLE_PATTERN = rf"[{_CONTROLS}{_NOT_CHARACTERS}]"
_FULL_PATTERN = rf"(?s)(?=[{_CONTROLS}{_NOT_CHARACTERS}{_INVISIBLE}])(?:(?P<ordinary>{'|'.join(_ORDINARY_USES)})|.)"
_REPR_ESCAPE = r"\\(?:\\|x([89a-f][0-9a-f])|u([0-9a-f]{4})|U(000[0-9a-f]{5}|0010[0-9a-f]{4}))"


def _python_escape(character: str) -> str:
    return character.encode("unicode_escape").decode()


def escape_controls(text: str, keep: str = "", escape: Callable[[str], str] = _python_escape) -> str:
    r"""Replace control and invisible characters with escapes such as \x1b or \u202e, except for those in `keep`."""
    if text.isascii() and text.isprintable():
        return text
    pattern = _FULL_PATTERN if re.search(f"[{_INVISIBLE}]", text) else _SIMPLE_PATTERN
    return re.sub(pattern, lambda match: match[0] if match.lastgroup or match[0] in keep else escape(match[0]), text)


def unescape_text(literal: str) -> str:
    """Return the result of `repr` without the escapes that it puts in ordinary text, such as a non-breaking space."""
    return escape_controls(unescape(literal, lambda _: True), keep="\n\t")


def unescape(literal: str, is_wanted: Callable[[str], bool]) -> str:
    """Return the result of `repr` or `ascii` without the escapes of the non-ASCII characters that are wanted."""

    def replace(match: re.Match[str]) -> str:
        if match.lastindex and is_wanted(character := chr(int(match[match.lastindex], 16))):
            return character
        return match[0]

    return re.sub(_REPR_ESCAPE, replace, literal)
