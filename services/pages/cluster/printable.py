r"""Keys and values as text for people.

Printable UTF-8 stays as it is. Every other byte is written as `\xff`. In a key, a backslash is also written so. Then
each text stands for exactly one key, and `key_of` returns that key.
"""

from __future__ import annotations

import re
from typing import Final

_ESCAPE: Final = re.compile(rb"\\x([0-9a-f]{2})")


def printable_key(key: bytes) -> str:
    """Return a key as one line of text."""
    return _escaped(key.replace(b"\\", rb"\x5c"))


def key_of(text: str) -> bytes:
    """Return the key for a text of `printable_key`. Any other text is accepted as well, because people type them."""
    return _ESCAPE.sub(lambda found: bytes([int(found[1], 16)]), text.encode(errors="surrogatepass"))


def printable_value(value: bytes) -> str:
    """Return a value as text. Its line ends and backslashes stay, so that JSON looks as usual."""
    return "\n".join(map(_escaped, value.split(b"\n")))


def _escaped(data: bytes) -> str:
    text = data.decode(errors="backslashreplace")
    if text.isprintable():
        return text
    return "".join(one if one.isprintable() else "".join(rf"\x{byte:02x}" for byte in one.encode()) for one in text)
