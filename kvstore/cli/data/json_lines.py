"""The file format of `export` and `import`, which docs/store/bulk.md describes.

    {"kvstore_export":1,"prefix":"user/","revision":42}
    {"key":"user/1","value":{"name":"Ada"},"expires":"2030-01-31T13:00:00.000Z"}
    {"end_of_export":true,"records":1}

JSON values are copied as text in both directions and never re-encoded, so they keep their spacing and their digits.
"""

from __future__ import annotations

import base64
import codecs
from collections.abc import Iterator
from typing import BinaryIO, Literal, NamedTuple

import msgspec
from msgspec import Raw, Struct

from kvstore.backup.times import format_time, parse_time
from kvstore.cli.shared.output import escape_json
from kvstore.cli.shared.text import to_text
from kvstore.protocol.codec import encode_request
from kvstore.protocol.errors import Refused
from kvstore.protocol.indexes import StoredIndex, is_nested_deeper
from kvstore.protocol.keys import parse_key, show_key
from kvstore.protocol.limits import check_mutation
from kvstore.protocol.model import VALUE_BYTES_MAX, FieldKind, IndexField, IndexSpec, IndexStatus, Put, Record, SetIndex
from kvstore.protocol.text import escape_controls

# Escaping turns a byte into at most six.
_LINE_BYTES_MAX = 7 * VALUE_BYTES_MAX
# Deeper JSON is exported as a string, because parsers limit nesting. jq 1.6 stops at 128 objects.
_DEPTH_MAX = 100
_KINDS = {kind.name.lower(): kind for kind in FieldKind}
_WRONG_FILES = {
    (b"kvstore backup ", b"age-encryption.org/"): "this is a backup: use `kvstore restore`",
    (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE): "the file is UTF-16: save it as UTF-8",
    (b"\x1f\x8b",): "the file is compressed: use `gunzip -c FILE | kvstore import -`",
    (b"[",): "this is a JSON array: put one record on each line, as `jq -c '.[]'` does",
}


class _Field(Struct, forbid_unknown_fields=True, omit_defaults=True):
    name: str
    kind: str
    default: str = ""  # JSON


class IndexDefinition(Struct, forbid_unknown_fields=True):
    collection: str
    name: str
    fields: tuple[_Field, ...]
    unique: bool

    @classmethod
    def from_status(cls, index: IndexStatus) -> IndexDefinition:
        fields = [_Field(field.name, field.kind.name.lower(), field.default.decode()) for field in index.spec.fields]
        return cls(show_key(index.prefix), index.name, tuple(fields), index.spec.is_unique)

    def to_index(self) -> StoredIndex:
        """Return the index. Raises `ValueError` or `Refused` if the store would reject its definition."""
        if unknown := {field.kind for field in self.fields} - _KINDS.keys():
            raise ValueError(f"the kind of an indexed field must be one of {', '.join(_KINDS)}, not {min(unknown)!r}")
        fields = [IndexField(field.name, _KINDS[field.kind], field.default.encode()) for field in self.fields]
        spec = IndexSpec(tuple(fields), self.unique)
        request = SetIndex(parse_key(self.collection), self.name, spec)
        check_mutation(request, len(encode_request(request)))
        return StoredIndex(request.prefix, self.name, spec)


class Header(Struct, forbid_unknown_fields=True, omit_defaults=True):
    kvstore_export: Literal[1]  # the format's version
    prefix: str
    revision: int
    indexes: tuple[IndexDefinition, ...] = ()


class Trailer(Struct, forbid_unknown_fields=True):
    end_of_export: Literal[True]
    records: int


class _RecordLine(Struct, forbid_unknown_fields=True, omit_defaults=True):
    key: str
    value: Raw
    value_encoding: Literal["utf8", "base64"] = "utf8"
    expires: str | None = None


class Entry(NamedTuple):
    """A record in a file. `expires_ms` is a Unix time."""

    line: int
    key: bytes
    value: bytes
    expires_ms: int | None


_decode_raw = msgspec.json.Decoder(Raw).decode
_decode_fields = msgspec.json.Decoder(dict[str, Raw]).decode


def encode_line(line: Struct) -> bytes:
    return escape_json(msgspec.json.encode(line).decode()).encode() + b"\n"


def encode_record(record: Record, expires_ms: int | None) -> bytes:
    text, encoding = to_text(record.value, "utf8")
    value = record.value if encoding == "utf8" and _can_embed(text) else msgspec.json.encode(text)
    expires = None if expires_ms is None else format_time(expires_ms)
    return encode_line(
        _RecordLine(show_key(record.key), Raw(value), "utf8" if encoding == "utf8" else "base64", expires)
    )


def _can_embed(text: str) -> bool:
    """Return whether `text` is JSON that an import would read back unchanged if it stood in a line unquoted."""
    if text.startswith('"') or text == "null" or text != text.strip():
        return False
    try:
        _decode_raw(text)
    except (msgspec.DecodeError, RecursionError):
        return False
    return not is_nested_deeper(text.encode(), _DEPTH_MAX) and escape_controls(text) == text


def read_entries(file: BinaryIO) -> Iterator[Entry | StoredIndex]:
    """Yield a file's indexes and records. Raises `Refused` at a bad line, or at the end if the file is incomplete."""
    is_empty = True
    in_export = False  # between a header and its trailer
    count = 0
    for number, line in enumerate(iter(lambda: file.readline(_LINE_BYTES_MAX), b""), 1):
        try:
            item = _decode_line(number, line)
            if isinstance(item, Header):
                yield from map(IndexDefinition.to_index, item.indexes)
        except (ValueError, RecursionError, Refused) as error:
            reason = error.message if isinstance(error, Refused) else error
            if in_export and not line.endswith(b"\n"):
                reason = f"{reason}. The export may be truncated"
            raise bad_line(number, reason) from None
        is_empty = is_empty and item is None
        if isinstance(item, Entry):
            count += 1
            yield item
        elif isinstance(item, Header):
            if in_export:
                raise bad_line(number, "a new export starts here, so the previous one is truncated")
            in_export = True
            count = 0
        elif isinstance(item, Trailer):
            if item.records != count:
                raise bad_line(
                    number,
                    f"the export had {item.records:,} records, but the file has {count:,}. If you edited it on "
                    "purpose, delete its first and last lines",
                )
            in_export = False
    if is_empty:
        raise Refused("the input is empty, so nothing was imported: check the command that produced it")
    if in_export:
        raise Refused('the export is truncated (it has no "end_of_export" line), so nothing was imported: export again')


def bad_line(number: int, reason: object, code: str = "invalid_request") -> Refused:
    return Refused(f"line {number}: {reason}. Nothing was imported", code=code)


def _decode_line(number: int, line: bytes) -> Entry | Header | Trailer | None:
    """Return None for a blank line. Raises `ValueError`, `RecursionError` or `Refused`."""
    if len(line) == _LINE_BYTES_MAX:
        raise ValueError(f"the line is too long for one record, whose value may have {VALUE_BYTES_MAX:,} bytes")
    line = line.removeprefix(codecs.BOM_UTF8).strip()
    if not line:
        return None
    try:
        fields = _decode_fields(line.decode())
    except ValueError as error:
        reasons = (reason for starts, reason in _WRONG_FILES.items() if line.startswith(starts))
        raise ValueError(
            next(reasons, f"each line must be one JSON object in UTF-8, as from `jq -c` ({error})")
        ) from None
    if "kvstore_export" in fields:
        return msgspec.json.decode(line, type=Header)
    if "end_of_export" in fields:
        return msgspec.json.decode(line, type=Trailer)
    try:
        record = msgspec.json.decode(line, type=_RecordLine)
    except msgspec.ValidationError as error:
        raise ValueError(f'{error}. A record looks like {{"key": "user/1", "value": "Ada"}}') from None
    put = Put(parse_key(record.key), _decode_value(record))
    check_mutation(put, 0)
    expires_ms = None if record.expires is None else round(parse_time(record.expires).timestamp() * 1000)
    return Entry(number, put.key, put.value, expires_ms)


def _decode_value(record: _RecordLine) -> bytes:
    value = bytes(record.value)
    if value == b"null":  # which jq prints for a mistyped field
        raise ValueError('the value is null. To store a JSON null, write "null"')
    if record.value_encoding == "base64":
        return base64.b64decode(msgspec.json.decode(value, type=str), validate=True)
    return msgspec.json.decode(value, type=str).encode() if value.startswith(b'"') else value
