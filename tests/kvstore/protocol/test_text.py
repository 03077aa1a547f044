"""Ordinary text is shown as it is, and characters that could disguise it are escaped."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.client.coordination.lock import lock_prefix
from kvstore.client.queue.typed import queue_prefixes
from kvstore.client.refusals import explain_refusal
from kvstore.protocol.errors import Refused
from kvstore.protocol.keys import key_bytes, parse_key, show_key
from kvstore.protocol.model import ErrorFacts
from kvstore.protocol.text import escape_controls, unescape_text
from tests.kvstore.protocol.texts import DISGUISED_TEXTS, ORDINARY_TEXTS


def test_ordinary_text_is_unchanged() -> None:
    for text in ORDINARY_TEXTS:
        assert escape_controls(text) == show_key(text.encode()) == text
        assert show_key(key_bytes((text, 1))) == f'("{text}", 1)'
        assert unescape_text(repr(ValueError(text))) == f"ValueError('{text}')"


def test_invisible_characters_are_escaped() -> None:
    for text in DISGUISED_TEXTS:
        for shown in (escape_controls(text), show_key(text.encode()), show_key(key_bytes((text,)))):
            assert "\\" in shown, ascii(text)
    assert show_key("a\u00a0".encode()) == r'b"a\xc2\xa0"'


@given(st.text(st.sampled_from(sorted(set("".join([*ORDINARY_TEXTS, *DISGUISED_TEXTS, "\\'\"(xua0\n"]))))))
def test_printed_key_round_trips(text: str) -> None:
    for key in map(key_bytes, (text, (text,), (r"\xa0" + text, text.encode()))):
        assert parse_key(escape_controls(show_key(key))) == key


def test_stored_names_of_locks_and_queues_keep_their_escapes() -> None:
    assert lock_prefix(("é\u3000b", 1)) == '_lock/("é\\u3000b", 1)\0'.encode()
    assert queue_prefixes(("é\u00a0\u3164", 1))[0] == '_queue/("é\\xa0\u3164", 1)/'.encode()


def test_errors_quote_keys_as_text() -> None:
    error = Refused("", code="duplicate_key")._with_facts(ErrorFacts("written_twice", "山田".encode()))
    explain_refusal(None, error)
    assert error.message == "山田 is written twice in one transaction"
    with pytest.raises(ValueError, match="山田\u3000太郎"):
        parse_key("(山田\u3000太郎")
