"""Signatures of webhooks: a header `t=…,v1=…` with the time, and the HMAC-SHA256 of `t.body` in hexadecimal.

While a secret is being replaced, two are in use. The sender signs with both, so `v1` comes twice, and the receiver
knows both. One valid signature is enough.

Nobody can send an old webhook again: its time is part of the signature, and is refused after `TOLERANCE_S`.
"""

from __future__ import annotations

import hashlib
import hmac
import re
from collections.abc import Sequence
from typing import Final

from services.orders.payments.provider import InvalidWebhook

# For clocks that differ and slow networks. A retry needs no extra time: it has a new signature.
TOLERANCE_S: Final = 300
# Two are in use while a secret is being replaced. Refuse many more: checking each one costs time.
SIGNATURES_MAX: Final = 8
_HEADER_CHARS_MAX: Final = 1000
_TIME: Final = re.compile(r"\A[0-9]{1,12}\Z")
_SIGNATURE: Final = re.compile(r"\A[0-9a-f]{64}\Z")


def sign(secrets: Sequence[bytes], body: bytes, now_s: float) -> str:
    """Return the header for a delivery at `now_s`, in seconds since 1970."""
    time = str(int(now_s))
    return ",".join([f"t={time}", *(f"v1={_hmac(secret, time, body)}" for secret in secrets)])


def check(header: str | None, secrets: Sequence[bytes], body: bytes, now_s: float) -> None:
    """Check the header of a webhook. Raises `InvalidWebhook` if no signature was made with one of `secrets`, or if its
    time differs from `now_s` by more than `TOLERANCE_S`."""
    assert secrets, "there must be a secret"
    assert all(secrets), "anyone could sign with an empty secret"
    if header is None:
        raise InvalidWebhook("signature_missing", "The webhook has no signature")
    time, signatures = _parse(header)
    if abs(now_s - int(time)) > TOLERANCE_S:
        raise InvalidWebhook("signature_expired", f"It was signed at {time}, which is more than {TOLERANCE_S} s off")
    # Compare all pairs, each in constant time, so that the duration tells an attacker nothing.
    fits = False
    for secret in secrets:
        expected = _hmac(secret, time, body)
        for signature in signatures:
            fits |= hmac.compare_digest(expected, signature)
    if not fits:
        raise InvalidWebhook("signature_wrong", "The signature does not fit the body and the shop's secrets")


def _hmac(secret: bytes, time: str, body: bytes) -> str:
    return hmac.new(secret, time.encode() + b"." + body, hashlib.sha256).hexdigest()


def _parse(header: str) -> tuple[str, list[str]]:
    """Return the time as it was written, and the signatures. Ignore other parts: later versions may add some."""
    if len(header) > _HEADER_CHARS_MAX:
        raise InvalidWebhook("signature_malformed", "The signature is too long")
    parts = [part.strip().partition("=") for part in header.split(",")]
    times = [value for name, _, value in parts if name == "t"]
    signatures = [value for name, _, value in parts if name == "v1"]
    if len(times) != 1 or not _TIME.match(times[0]):
        raise InvalidWebhook("signature_malformed", "The signature has no time")
    if not 0 < len(signatures) <= SIGNATURES_MAX or not all(map(_SIGNATURE.match, signatures)):
        raise InvalidWebhook("signature_malformed", f"There must be 1 to {SIGNATURES_MAX} signatures of 64 hex digits")
    return times[0], signatures
