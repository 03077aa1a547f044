r"""Keys and values as programs write them, and the bytes that the store keeps.

    key_bytes(("accounts", "ada", 7))  # the key in the store
    key_parts(record.key)              # ("accounts", "ada", 7)
    show_key(record.key)               # '("accounts", "ada", 7)', which `parse_key` reads

Bytes stay as they are, and text becomes UTF-8. A tuple becomes its parts, one after the other:

| part | bytes |
|---|---|
| `Position` | what an `Append` adds to its prefix: 19 digits, `-`, 4 digits. It is always the last part |
| bytes | `F9`, the bytes, `00`. Inside, `00` is written as `01 01`, and `01` as `01 02` |
| str | `FA`, its UTF-8 with the same two replacements, `00` |
| `UUID` | `FA FF`, its 16 bytes with the same two replacements, `00` |
| int | `FB`, `80` plus the number of bytes, the number with its high byte first |
| int below 0 | `FB`, `80` minus the number of bytes, the number without its sign, with all bits inverted |

Rules

- Keys sort as their tuples do. Parts of different types sort as the rows of the table.
- No part is the beginning of another part. So the prefix `("ada",)` covers exactly the tuples whose first part is
  `"ada"`. The nodes know only bytes, and need nothing else for scans, watches and rights.
- UTF-8 never contains the bytes `F9` to `FF`, so a text key never equals a tuple, and a str never equals a UUID.
- A UUID is framed like a str, so that nodes of versions without UUIDs also find its end (`part_end`).
- Records on disks have these keys, so the encoding never changes.
"""

from __future__ import annotations

import ast
import re
from typing import NamedTuple
from uuid import UUID

KEY_BYTES_MAX = 4 * 1024
INTEGER_BYTES_MAX = 32  # enough for a UUID or a SHA-256 as a number


class Position(NamedTuple):
    """The last part of a key that an `Append` has created: the `revision` of its transaction, and the `number` of
    appends that the transaction has done before. Positions sort in the order of the commits."""

    revision: int
    number: int = 0


KeyPart = str | bytes | int | UUID | Position
Key = bytes | str | tuple[KeyPart, ...]
"""A key or a prefix: bytes, text, or a tuple of text, bytes, integers and UUIDs."""
Value = bytes | str
"""A value: bytes, or text, which is stored as UTF-8."""

_BYTES, _TEXT, _INTEGER = b"\xf9", b"\xfa", b"\xfb"
_UUID = _TEXT + b"\xff"
_ZERO = 0x80
_END_OF_PART, _SEPARATOR = re.compile(b"\0"), re.compile(b"[/:]")
POSITION_FORMAT = b"%019d-%04d"
POSITION_PATTERN = re.compile(rb"([0-9]{19})-([0-9]{4})")
_LITERAL_STARTS = ("(", 'b"', "b'")
# One part as a person writes it, and the comma after it. A backslash begins one of the escapes that `repr` writes.
_ESCAPE = r"""\\[\\'"nrt]|\\x[0-9a-fA-F]{2}"""
_WIDE_ESCAPE = rf"{_ESCAPE}|\\u[0-9a-fA-F]{{4}}|\\U[0-9a-fA-F]{{8}}"
_QUOTED = r"""(?:"(?:[^"\\]|{0})*"|'(?:[^'\\]|{0})*')"""
_WRITTEN_PART = re.compile(
    rf"\s*(?:(b{_QUOTED.format(_ESCAPE)}|{_QUOTED.format(_WIDE_ESCAPE)}|-?[0-9]+)"
    r"|Position\(([0-9]+), *([0-9]+)\)"
    r"""|UUID\(("[-0-9a-fA-F]+"|'[-0-9a-fA-F]+')\))\s*(?:,\s*|\Z)"""
)


def key_bytes(key: Key, name: str = "key") -> bytes:
    """Encode a key or prefix as the bytes that the store keeps. `name` labels it in error messages.

    Raises `TypeError` for a type that cannot be sorted. Raises `ValueError` for text that is not valid Unicode, and for
    a text or tuple that takes more than 4,096 bytes.
    """
    if isinstance(key, bytes):
        return key
    if isinstance(key, str):
        data = _utf8(key, name)
    elif isinstance(key, tuple) and type(key) is not Position:
        data = b"".join([_part_bytes(part, name) for part in key])
        if Position in map(type, key[:-1]):
            raise ValueError(f"a Position must be the last part of {name}")
    else:
        raise TypeError(f"{name} must be str, bytes or a tuple, not {type(key).__name__}")
    if len(data) > KEY_BYTES_MAX:
        raise ValueError(f"{name} takes {len(data)} bytes, and the limit is {KEY_BYTES_MAX}: use a hash of it")
    return data


def value_bytes(value: Value, name: str = "value") -> bytes:
    """Return a value as the store keeps it. Raises `TypeError`, or `ValueError` for text that is not valid Unicode."""
    if isinstance(value, bytes):
        return value
    if isinstance(value, str):
        return _utf8(value, name)
    raise TypeError(f"{name} must be str or bytes, not {type(value).__name__}; a collection stores other types")


def key_parts(key: bytes) -> tuple[KeyPart, ...]:
    """Return the tuple from which a key was made. Raises `ValueError` if it was not made from a tuple."""
    parts = _parts(key)
    if parts is None:
        raise ValueError(f"the key {show_key(key)} is not a tuple")
    return parts


def part_end(key: bytes, at: int) -> int | None:
    """Return where the part of a key ends that begins at the offset `at`, or None if it has no end. This is a part of a
    tuple, or text up to and with the next `/` or `:`."""
    tag = key[at : at + 1]
    if tag == _INTEGER:
        end = at + 2 + abs(key[at + 1] - _ZERO) if at + 1 < len(key) else None
        return end if end is not None and end <= len(key) else None
    found = (_END_OF_PART if tag in (_TEXT, _BYTES) else _SEPARATOR).search(key, at)
    return None if found is None else found.end()


def show_key(key: bytes) -> str:
    r"""Return a key as one line of printable text: `user/1`, `("user", 1)` or `b"\xff"`. `parse_key` reads it back."""
    if parts := _parts(key):
        return f"({', '.join(map(_show_part, parts))}{',' if len(parts) == 1 else ''})"
    text = key.decode("utf-8", "surrogateescape")
    is_plain = text and text.isprintable() and text == text.strip() and not text.startswith(_LITERAL_STARTS)
    return text if is_plain else _show_part(key)


def parse_key(text: str) -> bytes:
    """Parse a key written in one of the forms that `show_key` produces.

    Text that begins with `(` is a tuple, and text that begins with `b"` or `b'` is bytes, both as in Python. All other
    text is the key itself. Raises `ValueError`.
    """
    if not text.startswith(_LITERAL_STARTS):
        return text.encode("utf-8", "surrogateescape")  # exactly the bytes of a command line, in every locale
    is_tuple = text.startswith("(")
    parts = _written_parts(text[1:-1] if is_tuple else text)
    if parts is not None and is_tuple and text.endswith(")"):
        return key_bytes(parts)
    if parts is not None and not is_tuple and len(parts) == 1 and isinstance(parts[0], bytes):
        return parts[0]
    raise ValueError(
        f'{text[:100]!r} is not a key: write a tuple as ("user", 1), and text that begins with a bracket as b"(text"'
    )


def _utf8(text: str, name: str) -> bytes:
    try:
        return text.encode()
    except UnicodeEncodeError as error:
        raise ValueError(f"{name} is not valid Unicode at character {error.start}: pass bytes") from None


def _part_bytes(part: KeyPart, name: str) -> bytes:
    if isinstance(part, str):
        return _framed(_TEXT, _utf8(part, name))
    if isinstance(part, bytes):
        return _framed(_BYTES, part)
    if isinstance(part, int) and not isinstance(part, bool):
        size = (part.bit_length() + 7) // 8
        if size > INTEGER_BYTES_MAX:
            raise ValueError(f"{name} has an integer of more than {8 * INTEGER_BYTES_MAX} bits: use bytes")
        if part < 0:
            return b"%b%c%b" % (_INTEGER, _ZERO - size, (part + 256**size - 1).to_bytes(size))
        return b"%b%c%b" % (_INTEGER, _ZERO + size, part.to_bytes(size))
    if isinstance(part, UUID):
        return _framed(_UUID, part.bytes)
    if type(part) is Position:
        data = POSITION_FORMAT % part
        if not POSITION_PATTERN.fullmatch(data):
            raise ValueError(f"no append has the {part}")
        return data
    raise TypeError(f"each part of {name} must be str, bytes, int or UUID, not {type(part).__name__}")


def _framed(tag: bytes, data: bytes) -> bytes:
    return tag + data.replace(b"\1", b"\1\2").replace(b"\0", b"\1\1") + b"\0"


def _parts(key: bytes) -> tuple[KeyPart, ...] | None:
    """Return the tuple whose bytes are exactly `key`, or None."""
    parts: list[KeyPart] = []
    at = 0
    try:
        while at < len(key):
            tag = key[at : at + 1]
            if tag in (_TEXT, _BYTES):
                end = key.index(0, at)
                data = key[at + 1 : end].replace(b"\1\1", b"\0").replace(b"\1\2", b"\1")
                if key.startswith(_UUID, at):
                    parts.append(UUID(bytes=data[1:]))
                else:
                    parts.append(data.decode() if tag == _TEXT else data)
                at = end + 1
            elif tag == _INTEGER:
                size = key[at + 1] - _ZERO
                start, at = at + 2, at + 2 + abs(size)
                parts.append(int.from_bytes(key[start:at]) - (256**-size - 1 if size < 0 else 0))
            elif parts and (found := POSITION_PATTERN.fullmatch(key, at)):
                parts.append(Position(int(found[1]), int(found[2])))
                break
            else:
                return None
        # Anybody may write any bytes. Two different keys must never look like the same tuple.
        return tuple(parts) if key_bytes(tuple(parts)) == key else None
    except (ValueError, IndexError):
        return None


def _show_part(part: KeyPart) -> str:
    if isinstance(part, Position):
        return f"Position({part.revision}, {part.number})"
    if isinstance(part, UUID):
        return f'UUID("{part}")'
    text = repr(part)
    if text.endswith("'") and '"' not in text:
        return text.replace("'", '"')
    return text


def _written_parts(text: str) -> tuple[KeyPart, ...] | None:
    """Return the parts in a text that has commas between them, or None if it is malformed."""
    parts: list[KeyPart] = []
    at = 0
    while at < len(text):
        found = _WRITTEN_PART.match(text, at)
        if found is None:
            return None
        try:
            if found[1]:
                parts.append(ast.literal_eval(found[1]))
            elif found[2]:
                parts.append(Position(int(found[2]), int(found[3])))
            else:
                parts.append(UUID(found[4][1:-1]))
        except (SyntaxError, ValueError):
            return None
        at = found.end()
    return tuple(parts)
