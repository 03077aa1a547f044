"""Webhook signatures, following Standard Webhooks (standardwebhooks.com).

A webhook carries `webhook-id`, `webhook-timestamp` and `webhook-signature` headers. A signature is `v1,` followed by
the base64 HMAC-SHA256 of `id.timestamp.body`. To limit replay attacks, it expires after `TOLERANCE_S`.

During secret rotation, the sender signs with both secrets or the receiver accepts both. One valid signature is enough.
"""

from __future__ import annotations

import base64
import hmac
import re
from collections.abc import Callable, Mapping, Sequence
from secrets import token_bytes
from typing import Final

import kvstore
from services.shared.private_files import reloading_secret

# Allows for clock skew and network delay. Retries are signed afresh.
TOLERANCE_S: Final = 300
# Rotation needs only two. The limit bounds the cost of verification.
SIGNATURES_MAX: Final = 8
USERS_EVENTS_VARIABLE: Final = "USERS_EVENTS_SECRET"
_PREFIX: Final = "whsec_"
_SECRET_BYTES: Final = 32
_SECRET_BYTES_MIN: Final = 24  # required by the standard
_ID_PATTERN: Final = re.compile(r"[!-\-/-~]{1,200}")  # no dots, so that the signed content is unambiguous
_TIMESTAMP_PATTERN: Final = re.compile(r"[0-9]{1,12}")


class BadSignature(Exception):
    """Verification failed with `signature_missing`, `signature_malformed`, `signature_expired` or `signature_wrong`."""

    def __init__(self, code: str, detail: str) -> None:
        super().__init__(detail)
        self.code = code


def new_secret() -> str:
    return encode_secret(token_bytes(_SECRET_BYTES))


def decode_secret(secret: str) -> bytes:
    """Return a secret's key bytes. Raises ValueError if it is malformed or too short."""
    try:
        key = base64.b64decode(secret.removeprefix(_PREFIX), validate=True)
    except ValueError:
        key = b""
    if len(key) < _SECRET_BYTES_MIN:
        raise ValueError(
            f"a webhook secret must be {_PREFIX} followed by at least {_SECRET_BYTES_MIN} random bytes in base64"
        )
    return key


def users_secrets() -> Callable[[], list[str]]:
    """Return a getter for the secrets that sign user events for the order service. Raises `kvstore.StartupError`."""
    return configured_secrets(USERS_EVENTS_VARIABLE)


def configured_secrets(variable: str) -> Callable[[], list[str]]:
    """Return a getter for a setting's current whitespace-separated secrets. Raises `kvstore.StartupError`."""

    def parse_secrets(text: str) -> list[str]:
        words = text.split()
        if len(words) > SIGNATURES_MAX or any(len(word) < _SECRET_BYTES_MIN for word in words):
            raise kvstore.StartupError(
                f"{variable} must contain at most {SIGNATURES_MAX} secrets, one per line, each with at least "
                f"{_SECRET_BYTES_MIN} characters"
            )
        return [encode_secret(word.encode()) for word in words]

    return reloading_secret(variable, parse_secrets)


def encode_secret(key: bytes) -> str:
    return _PREFIX + base64.b64encode(key).decode()


def sign(secrets: Sequence[str], message_id: str, body: bytes, now_s: float) -> dict[str, str]:
    """Return the signature headers for a delivery at Unix time `now_s`."""
    time = str(int(now_s))
    signatures = " ".join(_signature(secret, message_id, time, body) for secret in secrets)
    return {"webhook-id": message_id, "webhook-timestamp": time, "webhook-signature": signatures}


def verify(headers: Mapping[str, str], secrets: Sequence[str], body: bytes, now_s: float) -> str:
    """Return a webhook's id. Raises `BadSignature` unless it was signed recently with one of `secrets`."""
    message_id, time, header = (headers.get(f"webhook-{name}", "") for name in ("id", "timestamp", "signature"))
    if not (message_id and time and header):
        raise BadSignature("signature_missing", "Send webhook-id, webhook-timestamp and webhook-signature")
    signatures = header.split(" ", SIGNATURES_MAX)
    if not (_ID_PATTERN.fullmatch(message_id) and _TIMESTAMP_PATTERN.fullmatch(time) and header.isascii()):
        raise BadSignature("signature_malformed", "The webhook's id, timestamp or signature is malformed")
    if len(signatures) > SIGNATURES_MAX:
        raise BadSignature("signature_malformed", f"At most {SIGNATURES_MAX} signatures are allowed")
    if abs(now_s - int(time)) > TOLERANCE_S:
        raise BadSignature("signature_expired", f"The timestamp {time} is outside the tolerance of {TOLERANCE_S} s")
    # Compare every pair in constant time to prevent timing attacks.
    is_valid = False
    for secret in secrets:
        expected = _signature(secret, message_id, time, body)
        for signature in signatures:
            is_valid |= hmac.compare_digest(expected, signature)
    if not is_valid:
        raise BadSignature(
            "signature_wrong", "The signature does not match the body with any of the configured secrets"
        )
    return message_id


def _signature(secret: str, message_id: str, time: str, body: bytes) -> str:
    payload = f"{message_id}.{time}.".encode() + body
    return "v1," + base64.b64encode(hmac.digest(decode_secret(secret), payload, "sha256")).decode()
