"""Signatures of webhooks, as Standard Webhooks (standardwebhooks.com) defines them.

A webhook has the headers `webhook-id`, `webhook-timestamp` and `webhook-signature`. A signature is `v1,` and the
HMAC-SHA256 of `id.timestamp.body` in base64.

While a secret is being rotated, two are in use. The sender signs with both, or the receiver knows both. One valid
signature is enough.

To prevent replay attacks, the timestamp is signed, and a webhook is refused after `TOLERANCE_S`.
"""

from __future__ import annotations

import base64
import hmac
import re
from collections.abc import Callable, Mapping, Sequence
from secrets import token_bytes
from typing import Final

import kvstore
from services.shared.private_files import renewed_secret

# For clocks that differ and slow networks. A retry needs no extra time: it has a new signature.
TOLERANCE_S: Final = 300
# Two are in use while a secret is being replaced. Refuse many more: checking each one costs time.
SIGNATURES_MAX: Final = 8
USERS_VARIABLE: Final = "USERS_EVENTS_SECRET"
_PREFIX: Final = "whsec_"
_SECRET_BYTES: Final = 32
_SECRET_BYTES_MIN: Final = 24  # as the standard demands
_ID: Final = re.compile(r"[!-\-/-~]{1,200}")  # without a full stop, so that the signed text has only one meaning
_TIME: Final = re.compile(r"[0-9]{1,12}")


class BadSignature(Exception):
    """A webhook must not be believed. `code` is `signature_missing`, `signature_malformed`, `signature_expired` or
    `signature_wrong`."""

    def __init__(self, code: str, detail: str) -> None:
        super().__init__(detail)
        self.code = code


def new_secret() -> str:
    """Return a random secret: `whsec_` and 32 bytes in base64."""
    return secret_of(token_bytes(_SECRET_BYTES))


def key_of(secret: str) -> bytes:
    """Return the bytes of a secret. Raises ValueError if it is malformed or short."""
    try:
        key = base64.b64decode(secret.removeprefix(_PREFIX), validate=True)
    except ValueError:
        key = b""
    if len(key) < _SECRET_BYTES_MIN:
        raise ValueError(f"a secret for webhooks is {_PREFIX} and at least {_SECRET_BYTES_MIN} random bytes in base64")
    return key


def users_secrets() -> Callable[[], list[str]]:
    """Return a function that returns the current secrets for the user service's events to the order service. Raises
    `kvstore.StartupError`."""
    return configured_secrets(USERS_VARIABLE)


def configured_secrets(variable: str) -> Callable[[], list[str]]:
    """Return a function that returns the current secrets of a setting (`private_files.py`). Each of its words is one.
    Raises `kvstore.StartupError`."""

    def secrets_in(text: str) -> list[str]:
        words = text.split()
        if len(words) > SIGNATURES_MAX or any(len(word) < _SECRET_BYTES_MIN for word in words):
            raise kvstore.StartupError(
                f"{variable} needs at most {SIGNATURES_MAX} secrets, one in each line, and each with at least "
                f"{_SECRET_BYTES_MIN} characters"
            )
        return [secret_of(word.encode()) for word in words]

    return renewed_secret(variable, secrets_in)


def secret_of(key: bytes) -> str:
    """Return the secret with these bytes, as the standard writes it."""
    return _PREFIX + base64.b64encode(key).decode()


def sign(secrets: Sequence[str], message_id: str, body: bytes, now_s: float) -> dict[str, str]:
    """Return the headers for a delivery at `now_s`, in seconds since 1970."""
    time = str(int(now_s))
    signatures = " ".join(_signature(secret, message_id, time, body) for secret in secrets)
    return {"webhook-id": message_id, "webhook-timestamp": time, "webhook-signature": signatures}


def verify(headers: Mapping[str, str], secrets: Sequence[str], body: bytes, now_s: float) -> str:
    """Check a webhook, and return its id. Raises `BadSignature` if no signature was made with one of `secrets`, or if
    its time differs from `now_s` by more than `TOLERANCE_S`."""
    message_id, time, given = (headers.get(f"webhook-{name}", "") for name in ("id", "timestamp", "signature"))
    if not (message_id and time and given):
        raise BadSignature("signature_missing", "Send webhook-id, webhook-timestamp and webhook-signature")
    signatures = given.split(" ", SIGNATURES_MAX)
    if not (_ID.fullmatch(message_id) and _TIME.fullmatch(time) and given.isascii()):
        raise BadSignature("signature_malformed", "The id, the time or the signature of the webhook is malformed")
    if len(signatures) > SIGNATURES_MAX:
        raise BadSignature("signature_malformed", f"There must be at most {SIGNATURES_MAX} signatures")
    if abs(now_s - int(time)) > TOLERANCE_S:
        raise BadSignature("signature_expired", f"It was signed at {time}, which is more than {TOLERANCE_S} s off")
    # Compare all pairs, each in constant time, so that the duration tells an attacker nothing.
    fits = False
    for secret in secrets:
        expected = _signature(secret, message_id, time, body)
        for signature in signatures:
            fits |= hmac.compare_digest(expected, signature)
    if not fits:
        raise BadSignature("signature_wrong", "The signature does not fit the body and the receiver's secrets")
    return message_id


def _signature(secret: str, message_id: str, time: str, body: bytes) -> str:
    signed = f"{message_id}.{time}.".encode() + body
    return "v1," + base64.b64encode(hmac.digest(key_of(secret), signed, "sha256")).decode()
