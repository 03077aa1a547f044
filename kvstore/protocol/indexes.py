"""Where indexes are stored, and which entry a record has in one. Nodes and clients share these rules.

| key | value |
|---|---|
| `CATALOG` | the `IndexStatus` of each index |
| `ENTRIES`, the prefix, a hash of the name and definition, the fields, the record's key | the record's key |

Both are ordinary records, which only the store writes. An entry of a unique index omits the record's key unless a field
is null. Because of the hash, a client with another definition finds no index, instead of misreading one.

The encoding and the facts of errors are replicated state (`versions.py`). Numbers and times are matched here, because
the standard parsers accept more in each Python version. `test_indexes.py` pins what msgspec accepts.
"""

from __future__ import annotations

import hashlib
import re
from array import array
from collections.abc import Callable
from datetime import date, datetime
from functools import partial
from itertools import accumulate

import msgspec

from kvstore.protocol.errors import Refused
from kvstore.protocol.keys import encode_part
from kvstore.protocol.model import ErrorFacts, FieldKind, IndexField, IndexSpec, prefix_end, present

ROOT = b"\xfd_index/"  # neither UTF-8 nor a tuple
ROOT_END = prefix_end(ROOT)
CATALOG = ROOT + b"catalog"
ENTRIES = ROOT + b"e"
NULL = b"\x01"  # sorts before all values
# Every write is compared with the prefix of each index, at up to 10 us in all.
INDEXES_MAX = 256
# Each index adds about 30 us to a write of its collection.
PER_RECORD_MAX = 8
FIELDS_MAX = 8
DEFINITION_BYTES_MAX = 1024  # the catalog must fit in one record
# Enough for a URL of 2,000 characters. The entries of a full lease are then about as large as its records may be.
ENTRY_BYTES_MAX = 2560
# The parser's own limit depends on the Python version and the call stack, so it would differ between replicas.
DEPTH_MAX = 64
_LENGTH_BYTES = 2
_HASH_BYTES = 8

_NUMBER = re.compile(rb'("?)(-?)(\d+)(?:\.(\d+))?(?:[eE]([+-]?\d{1,6}))?\1')
_UUID = re.compile(rb'"(\w{8})-?(\w{4})-?(\w{4})-?(\w{4})-?(\w{12})"')
_DATE = re.compile(rb'"(\d{4})-(\d\d)-(\d\d)"')
_CLOCK = rb'"(\d{4}-\d\d-\d\d)[Tt ]((?:[01]\d|2[0-3]):[0-5]\d:[0-5]\d)(?:\.(\d{1,6}))?'
_NAIVE_TIME = re.compile(_CLOCK + rb'()()()"')
_AWARE_TIME = re.compile(_CLOCK + rb'(?:[Zz]|([+-])([01]\d|2[0-3]):?([0-5]\d))"')
_ALL_BUT_BRACKETS = bytes(set(range(256)) - set(b"[]{}"))
_DEPTH_STEPS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")  # as signed bytes
_INVERTED_DIGITS = bytes.maketrans(b"0123456789", b"9876543210")
_decode_object = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_decode_text = msgspec.json.Decoder(str).decode

Fields = dict[str, msgspec.Raw]


class StoredIndex:
    """One index over the records under `prefix`. Its entries start with `entries`."""

    __slots__ = ("entries", "is_ready", "name", "prefix", "spec")

    def __init__(self, prefix: bytes, name: str, spec: IndexSpec) -> None:
        self.prefix = prefix
        self.name = name
        self.spec = spec
        identity = hashlib.blake2b(msgspec.msgpack.encode((name, spec)), digest_size=_HASH_BYTES).digest()
        self.entries = ENTRIES + len(prefix).to_bytes(_LENGTH_BYTES) + prefix + identity
        self.is_ready = present(self.entries)
        """A condition that holds while the index is complete. On older nodes, it never does."""

    def entry(self, key: bytes, fields: Fields) -> bytes:
        """Return the key of a record's entry. Raises `Refused(record_mismatch)`."""
        parts = []
        for field in self.spec.fields:
            if not (text := bytes(fields.get(field.name, field.default))):
                problem = f"it lacks the field {field.name!a}, which has no fixed default"
                raise self._mismatch(key, problem, "field_missing", field)
            try:
                parts.append(encode_field(field, text))
            except ValueError:
                problem = f"its field {field.name!a} must be {describe_kind(field)}"
                raise self._mismatch(key, problem, "field_invalid", field) from None
        short_key = key[len(self.prefix) :]
        if not self.spec.is_unique or NULL in parts:
            parts.append(short_key)
        entry = self.entries + b"".join(parts)
        if len(entry) + len(short_key) > ENTRY_BYTES_MAX:
            problem = f"its entry would exceed {ENTRY_BYTES_MAX} bytes, so index a hash of the field"
            raise self._mismatch(key, problem, "entry_too_large")
        return entry

    def _mismatch(self, key: bytes, problem: str, reason: str, field: IndexField | None = None) -> Refused:
        error = Refused(f"the record {key!r} does not fit the index '{self.name}': {problem}", code="record_mismatch")
        return error._with_facts(ErrorFacts(reason, key, name=self.name, field=field))


def _collection_of(entry: bytes) -> bytes:
    start = len(ENTRIES) + _LENGTH_BYTES
    return entry[start : start + int.from_bytes(entry[len(ENTRIES) : start])]


def entries_of(entry: bytes) -> bytes:
    """Return the `StoredIndex.entries` that an entry, or a bound of a range of entries, starts with."""
    return entry[: len(ENTRIES) + _LENGTH_BYTES + len(_collection_of(entry)) + _HASH_BYTES]


def source_range(start: bytes, end: bytes | None) -> tuple[bytes, bytes | None]:
    """Return the keys whose writes can change a key or range. For index entries, that is their whole collection."""
    if not start.startswith(ENTRIES):
        return start, end
    prefix = _collection_of(start)
    return prefix, prefix_end(prefix)


def parse(key: bytes, value: bytes) -> Fields:
    """Return the fields of a JSON object. Raises `Refused(record_mismatch)`."""
    try:
        if is_nested_deeper(value, DEPTH_MAX):
            raise ValueError
        return _decode_object(value)
    except (ValueError, msgspec.DecodeError):
        message = f"the record {key!r} is indexed, so it must be a JSON object, nested at most {DEPTH_MAX} deep"
        raise Refused(message, code="record_mismatch")._with_facts(ErrorFacts("not_json", key)) from None


def is_nested_deeper(document: bytes, depth_max: int) -> bool:
    """Return whether the JSON's arrays and objects are nested more than `depth_max` deep, without recursion."""
    if document.count(b"[") + document.count(b"{") <= depth_max:
        return False
    outside_strings = document.replace(b"\\\\", b"").replace(b'\\"', b"").split(b'"')[::2]
    steps = b"".join(outside_strings).translate(_DEPTH_STEPS, _ALL_BUT_BRACKETS)
    return max(accumulate(array("b", steps)), default=0) > depth_max


def encode_field(field: IndexField, text: bytes) -> bytes:
    """Encode a field's JSON, so that encodings compare like the values. Raises `ValueError`."""
    return NULL if text == b"null" else _KINDS[field.kind][0](text)


def describe_kind(field: IndexField) -> str:
    return _KINDS[field.kind][1]


def _groups(pattern: re.Pattern[bytes], text: bytes) -> tuple[bytes, ...]:
    if (match := pattern.fullmatch(text)) is None:
        raise ValueError
    return match.groups(b"")


def _encode_text(text: bytes) -> bytes:
    try:
        return encode_part(_decode_text(text))
    except msgspec.DecodeError:
        raise ValueError from None


def _encode_number(text: bytes) -> bytes:
    _, minus, whole, fraction, exponent = _groups(_NUMBER, text)
    digits = (whole + fraction).lstrip(b"0")
    if not digits:
        return b"\x03"
    magnitude = len(digits) - len(fraction) + int(exponent or 0)
    if minus:
        return b"\x02%b%b\xff" % ((2**31 - magnitude).to_bytes(4), digits.rstrip(b"0").translate(_INVERTED_DIGITS))
    return b"\x04%b%b\x00" % ((2**31 + magnitude).to_bytes(4), digits.rstrip(b"0"))


def _encode_boolean(text: bytes) -> bytes:
    return b"\x02%c" % (b"false", b"true").index(text)


def _encode_uuid(text: bytes) -> bytes:
    return b"\x02" + bytes.fromhex(b"".join(_groups(_UUID, text)).decode())


def _encode_date(text: bytes) -> bytes:
    return b"\x02" + date(*map(int, _groups(_DATE, text))).toordinal().to_bytes(3)


def _encode_time(pattern: re.Pattern[bytes], text: bytes) -> bytes:
    day, clock, fraction, sign, hours, minutes = _groups(pattern, text)
    elapsed = datetime.fromisoformat(f"{day.decode()}T{clock.decode()}") - datetime.min
    seconds = elapsed.days * 86_400 + elapsed.seconds
    if sign:
        seconds -= (int(sign + hours) * 60 + int(sign + minutes)) * 60
    return b"\x02" + (2**62 + seconds * 1_000_000 + int(fraction.ljust(6, b"0"))).to_bytes(8)


_KINDS: dict[FieldKind, tuple[Callable[[bytes], bytes], str]] = {
    FieldKind.TEXT: (_encode_text, "text"),
    FieldKind.NUMBER: (_encode_number, "a number"),
    FieldKind.BOOLEAN: (_encode_boolean, "a boolean"),
    FieldKind.UUID: (_encode_uuid, "a UUID"),
    FieldKind.DATE: (_encode_date, "a date"),
    FieldKind.AWARE_TIME: (partial(_encode_time, _AWARE_TIME), "a datetime with a time zone"),
    FieldKind.NAIVE_TIME: (partial(_encode_time, _NAIVE_TIME), "a datetime without a time zone"),
}
