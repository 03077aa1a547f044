from __future__ import annotations

from datetime import UTC, datetime

import pytest
from standardwebhooks import Webhook

from services.shared.events.signatures import SIGNATURES_MAX, TOLERANCE_S, BadSignature, encode_secret, sign, verify

NOW_S = 1_800_000_000
BODY = b'{"id":"evt_1"}'
NEW_SECRET, OLD_SECRET = encode_secret(b"n" * 24), encode_secret(b"o" * 24)
VALID_HEADERS = sign([NEW_SECRET], "evt_1", BODY, NOW_S)


def test_signature_matches_the_reference_library() -> None:
    assert VALID_HEADERS["webhook-signature"] == Webhook(NEW_SECRET).sign(
        "evt_1", datetime.fromtimestamp(NOW_S, UTC), BODY.decode()
    )


def test_secrets_are_rotated_without_a_gap() -> None:
    # The receiver gets the new secret first.
    assert verify(VALID_HEADERS, [OLD_SECRET, NEW_SECRET], BODY, NOW_S - TOLERANCE_S) == "evt_1"
    # The sender gets it first.
    verify(sign([NEW_SECRET, OLD_SECRET], "evt_1", BODY, NOW_S), [OLD_SECRET], BODY, NOW_S + TOLERANCE_S)
    verify(
        VALID_HEADERS | {"webhook-signature": f"v1a,abc {VALID_HEADERS['webhook-signature']}"},
        [NEW_SECRET],
        BODY,
        NOW_S,
    )


@pytest.mark.parametrize(
    ("overrides", "code"),
    [
        *(({name: ""}, "signature_missing") for name in VALID_HEADERS),
        ({"webhook-id": "evt.1"}, "signature_malformed"),
        ({"webhook-timestamp": "-1"}, "signature_malformed"),
        ({"webhook-signature": "v1,é"}, "signature_malformed"),
        (
            {"webhook-signature": " ".join([VALID_HEADERS["webhook-signature"]] * (SIGNATURES_MAX + 1))},
            "signature_malformed",
        ),
        ({"webhook-signature": "nonsense"}, "signature_wrong"),
        ({"webhook-id": "evt_2"}, "signature_wrong"),
        ({"webhook-timestamp": str(NOW_S + 1)}, "signature_wrong"),
        (sign([OLD_SECRET], "evt_1", BODY, NOW_S), "signature_wrong"),
        (sign([NEW_SECRET], "evt_1", BODY + b" ", NOW_S), "signature_wrong"),
        (sign([NEW_SECRET], "evt_1", BODY, NOW_S - TOLERANCE_S - 1), "signature_expired"),
        (sign([NEW_SECRET], "evt_1", BODY, NOW_S + TOLERANCE_S + 1), "signature_expired"),
    ],
)
def test_invalid_signature_is_rejected(overrides: dict[str, str], code: str) -> None:
    with pytest.raises(BadSignature) as caught:
        verify(VALID_HEADERS | overrides, [NEW_SECRET], BODY, NOW_S)
    assert caught.value.code == code
