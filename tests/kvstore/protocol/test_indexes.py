"""Pins which records can be indexed, and their entries.

Both are replicated state. If a new release of msgspec or Python changes a result here, nodes with different releases
would diverge: hold that release back, or change the rule with a new cluster version.
"""

from __future__ import annotations

import pytest

from kvstore import RecordMismatch
from kvstore.protocol.indexes import ENTRY_BYTES_MAX, StoredIndex, parse
from kvstore.protocol.model import FieldKind, IndexField, IndexSpec

PREFIX = b"\xfarows\0"


def encoded(document: bytes, kind: FieldKind = FieldKind.NUMBER) -> str | None:
    """Return the encoding of the field `x` in hex, or None if the record is rejected."""
    index = StoredIndex(PREFIX, "x", IndexSpec((IndexField("x", kind),), True))
    try:
        return index.entry(PREFIX, parse(PREFIX, document)).removeprefix(index.entries).hex()
    except RecordMismatch:
        return None


def test_entries_start_with_the_collection_and_a_hash_of_the_definition():
    index = StoredIndex(PREFIX, "x", IndexSpec((IndexField("x", FieldKind.TEXT, b"null"),), False))
    assert (
        index.entry(PREFIX + b"key", {}) == b"\xfd_index/e\0\6" + PREFIX + bytes.fromhex("0fb0314faa25c8d5") + b"\1key"
    )


@pytest.mark.parametrize(
    "document",
    [
        b' \t\r\n{ "x" : 0 } \n',
        b'{"x":1,"x":0}',
        b'{"\\u0078":0}',
        b'{"x":0,"y":1e999999,"z":%b}' % (b"9" * 5000),
        b'{"x":0,"y":"\xff"}',
        b'{"x":0,"y":"\\ud83d\\ude00\\/\\u0000"}',
        b'{"x":0,"y":"%b"}' % (b'[{\\"' * 100),
        b'{"x":0,"y":%b%b}' % (b"[" * 63, b"]" * 63),
        b'{"x":0,"y":[%b[]]}' % (b"[]," * 100),
    ],
)
def test_accepted_documents(document):
    assert encoded(document) == "03"


@pytest.mark.parametrize(
    "document",
    [
        *(b"", b"null", b"[0]", b'"x"', b"{}", b'{"x":0', b'{"x":0}{}', b'{"x":0}\0', b'\xef\xbb\xbf{"x":0}'),
        *(b'{"x":0,}', b"{'x':0}", b"{x:0}", b'{"x":0}//', b'{"x":0,"\xff":0}', b'{"x":0,"\\ud800":0}'),
        *[
            b'{"x":0,"y":%b}' % text
            for text in (b"NaN", b"Infinity", b"01", b"1.", b".1", b"+1", b"1e", b"-", b"True", b"[1,]", b'"\n"')
        ],
        *[b'{"x":0,"y":"%b"}' % text for text in (b"\\x41", b"\\u12", b"\\ud800", b"\\udc00", b"\\ud800\\u0041")],
        b'{"x":0,"y":%b%b}' % (b"[" * 64, b"]" * 64),
        b'{"x":0,"y":%b' % (b"[" * 100_000),
        b'{"x":0,"z":"\\\\","y":%b%b}' % (b"[" * 64, b"]" * 64),
    ],
    ids=lambda document: repr(document[:30]),
)
def test_rejected_documents(document):
    assert encoded(document) is None


@pytest.mark.parametrize(
    ("kind", "spellings", "expected"),
    [
        (FieldKind.TEXT, ['"é/"', r'"\u00e9\/"'], "fac3a92f00"),
        (FieldKind.TEXT, [r'"\u0000\u0001"'], "fa0101010200"),
        (FieldKind.TEXT, ["1", "[]", f'"{"x" * ENTRY_BYTES_MAX}"', f'"{"x" * 5000}"'], None),
        (FieldKind.NUMBER, ["null"], "01"),
        (FieldKind.NUMBER, ["0", "-0", '"-0.00"', "0e5"], "03"),
        (FieldKind.NUMBER, ["120", "1.2e2", '"120.00"', '"1.2E+2"', "1200e-1"], "0480000003313200"),
        (FieldKind.NUMBER, ["-0.5"], "028000000034ff"),
        (FieldKind.NUMBER, ['"NaN"', '"1_0"', '" 1"', '"١"', "true", "1e1234567", '""'], None),
        (FieldKind.BOOLEAN, ["true"], "0201"),
        (FieldKind.BOOLEAN, ["1", '"true"'], None),
        (FieldKind.UUID, [f'"{"ab" * 16}"', '"ABABABAB-abab-ABAB-abab-ABABABABABAB"'], "02" + "ab" * 16),
        (FieldKind.UUID, [f'"{"g" * 32}"', '"ab"'], None),
        (FieldKind.DATE, ['"0001-01-02"'], "02000002"),
        (FieldKind.DATE, ['"2027-02-29"', '"20270101"', '"0000-01-01"', '"2027-01-01T00:00:00"'], None),
        (
            FieldKind.AWARE_TIME,
            [
                '"0001-01-01T00:00:00.000001Z"',
                '"0001-01-01 01:30:00.000001+01:30"',
                '"0001-01-01t00:00:00.000001-0000"',
            ],
            "024000000000000001",
        ),
        (FieldKind.AWARE_TIME, ['"0001-01-01T00:00:00-00:01"', '"0001-01-01T00:01:00.0z"'], "024000000003938700"),
        (
            FieldKind.AWARE_TIME,
            ['"2027-01-01T00:00:00"', '"2027-01-01T24:00:00Z"', '"2027-01-01T00:00:00.1234567Z"', "1800000000"],
            None,
        ),
        (FieldKind.NAIVE_TIME, ['"0001-01-01T00:00:00.5"'], "02400000000007a120"),
        (FieldKind.NAIVE_TIME, ['"2027-01-01T00:00:00Z"'], None),
    ],
)
def test_field_encodings(kind, spellings, expected):
    assert [encoded(b'{"x":%b}' % text.encode(), kind) for text in spellings] == [expected] * len(spellings)
