"""The stored spelling of a tuple name does not depend on the interpreter."""

from __future__ import annotations

import hashlib
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.client.coordination.lock import lock_prefix
from kvstore.protocol.keys import key_bytes, parse_key, tuple_name, tuple_spellings
from kvstore.protocol.printable import is_printable

# The digests of `bytes(chr(code).isprintable() for code in range(0x110000))` in the real interpreters.
DIGESTS = {
    "3.11": "8a3c3a3d69c6e082",
    "3.12": "a24a109bc8e347f9",
    "3.13": "bf0b550942f03d97",
    "3.14": "88d55a36f9cfaa0f",
}


@pytest.mark.slow
@pytest.mark.parametrize("python", DIGESTS)
def test_tables_match_the_interpreters(python: str) -> None:
    flags = bytes(is_printable(chr(code), python) for code in range(sys.maxunicode + 1))
    assert hashlib.sha256(flags).hexdigest()[:16] == DIGESTS[python]


@pytest.mark.parametrize(
    ("text", "spelling"),
    [
        ("Ada \U0001fa77", "Ada \U0001fa77"),  # Unicode 15.0
        ("\U0001fa77\u2ffc\U0001fae9", "\U0001fa77\u2ffc\U0001fae9"),  # 15.0, 15.1 and 16.0
        ("\U00013439", r"\U00013439"),  # a format character since 15.0
        ("\U0001faea", r"\U0001faea"),  # 17.0
        ("\u0378\ue000\u200d\xad\n", r"\u0378\ue000\u200d\xad\n"),
        (r"é\U0001fa77", r"é\\U0001fa77"),
    ],
)
def test_lock_has_one_key(text: str, spelling: str) -> None:
    assert lock_prefix((text, b"\xe9")) == f'_lock/("{spelling}", b"\\xe9")\0'.encode()


def test_name_has_one_old_spelling_for_each_python() -> None:
    assert tuple_spellings(key_bytes(("\U0001fa77\u2ffc", "\U0001fae9"))) == [
        '("\U0001fa77\u2ffc", "\U0001fae9")',
        '("\U0001fa77\u2ffc", "\\U0001fae9")',
        '("\U0001fa77\\u2ffc", "\\U0001fae9")',
        '("\\U0001fa77\\u2ffc", "\\U0001fae9")',
    ]
    assert tuple_spellings(key_bytes(("é\u200d", 1))) == ['("é\\u200d", 1)']


@given(st.text())
def test_spellings_include_that_of_this_interpreter(text: str) -> None:
    name = (f"'\"{text}", 1)  # with both kinds of quote, a name is spelled exactly like its `repr`
    key = key_bytes(name)
    assert repr(name) in tuple_spellings(key)
    assert parse_key(tuple_name(key)) == key
