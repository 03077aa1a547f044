"""The nesting of untrusted JSON is limited on every version of Python."""

from __future__ import annotations

import msgspec
import pytest

from services.shared.strict_json import decode_strictly

DECODER = msgspec.json.Decoder()


@pytest.mark.parametrize(("opening", "closing"), [(b"[", b"]"), (b'{"}":', b"}"), (rb'["\"]\\",', b"]")])
def test_deep_nesting_is_rejected(opening: bytes, closing: bytes) -> None:
    with pytest.raises(msgspec.DecodeError, match="nested too deeply"):
        decode_strictly(DECODER, opening * 1001 + b"0" + closing * 1001)


@pytest.mark.parametrize("value", [[{"a": []}] * 2000, '"[{' * 2000], ids=["siblings", "string"])
def test_many_brackets_without_nesting_are_accepted(value: object) -> None:
    assert decode_strictly(DECODER, msgspec.json.encode(value)) == value
