"""Decides which requests and webhooks fail, and counts the failures.

A failure can be triggered in two ways:

- **By token.** With `tok_timeout_after`, for example, the first request times out and its retry succeeds. See `TOKENS`
  for the full list.
- **At random**, with a rate per failure type. The draw depends only on the seed, the request's key and its attempt
  number, so failures are reproducible regardless of request order.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from enum import StrEnum
from typing import Annotated, Final

from cachetools import LRUCache
from msgspec import Meta, Struct

from demo.sandbox.records import ChargeStatus, Event, OperationKind

# The number of keys whose attempts are counted. Uses about 10 MB.
TRACKED_KEYS_MAX: Final = 100_000


class Failure(StrEnum):
    DECLINE = "decline"
    # Request failures, at most one per request.
    TIMEOUT_BEFORE = "timeout_before"  # not executed, no response
    TIMEOUT_AFTER = "timeout_after"  # executed, no response
    ACTS_LATE = "acts_late"  # no response; executed after `late_ms`, and invisible to lookups until then
    ERROR_BEFORE = "error_before"  # not executed, status 500
    ERROR_AFTER = "error_after"  # executed, status 500
    RESET_BEFORE = "reset_before"  # not executed, connection reset
    RESET_AFTER = "reset_after"  # executed, connection reset
    SLOW = "slow"  # executed, response delayed by `slow_ms`
    # Webhook failures, at most one per event.
    WEBHOOK_DUPLICATE = "webhook_duplicate"  # sent twice
    WEBHOOK_LATE = "webhook_late"  # sent after `late_ms`
    WEBHOOK_REORDERED = "webhook_reordered"  # sent after the next webhook, or after `late_ms` if there is none
    WEBHOOK_LOST = "webhook_lost"  # never sent


REQUEST_FAILURES: Final[tuple[Failure, ...]] = tuple(
    failure for failure in Failure if failure is not Failure.DECLINE and not failure.startswith("webhook")
)
WEBHOOK_FAILURES: Final[tuple[Failure, ...]] = tuple(failure for failure in Failure if failure.startswith("webhook"))

_Milliseconds = Annotated[int, Meta(ge=0, le=600_000)]


class Settings(Struct, frozen=True, forbid_unknown_fields=True):
    """Failure injection settings.

    `rates` are probabilities from 0 to 1. A simulated timeout holds the connection for `hold_ms`, which should exceed
    the client's timeout. Pending charges and refunds settle after `settle_ms`.
    """

    seed: int = 0
    rates: dict[Failure, Annotated[float, Meta(ge=0, le=1)]] = {}
    slow_ms: _Milliseconds = 2_000
    hold_ms: _Milliseconds = 60_000
    late_ms: _Milliseconds = 5_000
    settle_ms: _Milliseconds = 1_000

    def __post_init__(self) -> None:
        for kinds in (REQUEST_FAILURES, WEBHOOK_FAILURES):
            if sum(self.rates.get(kind, 0.0) for kind in kinds) > 1.0 + 1e-9:
                raise ValueError("request and webhook failure rates must each sum to at most 1")


class Plan(Struct, frozen=True):
    """The behaviour that a test token triggers.

    `first` is the charge's initial status, and `decline` its eventual decline code, if any. `failure` applies to the
    first request of kind `at`, or to every webhook.
    """

    first: ChargeStatus = ChargeStatus.AUTHORISED
    decline: str = ""
    refund_pends: bool = False
    refund_fails: bool = False
    failure: Failure | None = None
    at: OperationKind = OperationKind.AUTHORISE


def _build_tokens() -> dict[str, Plan]:
    declined = ChargeStatus.DECLINED
    pending = ChargeStatus.PENDING
    tokens = {
        "tok_ok": Plan(),
        "tok_requires_action": Plan(first=ChargeStatus.REQUIRES_ACTION),
        "tok_pending": Plan(first=pending),
        "tok_pending_declined": Plan(first=pending, decline="declined"),
        "tok_refund_pending": Plan(refund_pends=True),
        "tok_refund_fails": Plan(refund_pends=True, refund_fails=True),
    }
    for code in ("declined", "insufficient_funds", "stolen_card", "expired_card"):
        tokens[f"tok_{code}"] = Plan(first=declined, decline=code)
    for failure in REQUEST_FAILURES:
        tokens[f"tok_{failure}"] = Plan(failure=failure)
        for kind in (OperationKind.CAPTURE, OperationKind.VOID, OperationKind.REFUND):
            tokens[f"tok_{kind}_{failure}"] = Plan(failure=failure, at=kind)
    for failure in WEBHOOK_FAILURES:
        tokens[f"tok_{failure}"] = Plan(failure=failure)
    return tokens


TOKENS: Final = _build_tokens()
INVALID_TOKEN_PLAN: Final = Plan(first=ChargeStatus.DECLINED, decline="invalid_token")

# Test card numbers, which a checkout page can exchange for tokens as with a real provider.
CARDS: Final = {
    "4242424242424242": "tok_ok",
    "4000000000000002": "tok_declined",
    "4000000000009995": "tok_insufficient_funds",
    "4000000000009979": "tok_stolen_card",
    "4000000000000069": "tok_expired_card",
    "4000000000003220": "tok_requires_action",
    "4000000000000077": "tok_pending",
}


def plan_for(token: str) -> Plan:
    return TOKENS.get(token, INVALID_TOKEN_PLAN)


class Failures:
    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.counts: Counter[Failure] = Counter()
        self._attempts: LRUCache[str, int] = LRUCache(TRACKED_KEYS_MAX)

    def for_request(self, key: str, kind: OperationKind | None, plan: Plan) -> Failure | None:
        """Return the failure to inject into a request, if any. `kind` is None for a lookup."""
        attempt = self._count_attempt(key if kind is not None else f"find {key}")
        if attempt == 1 and kind is plan.at and plan.failure in REQUEST_FAILURES:
            return self._record(plan.failure)
        return self._record(self._draw(REQUEST_FAILURES, f"{kind} {key} {attempt}"))

    def should_decline(self, key: str) -> bool:
        """Return whether to decline this payment at random. Call once per payment."""
        return self._record(self._draw((Failure.DECLINE,), key)) is not None

    def for_webhook(self, event: Event, plan: Plan) -> Failure | None:
        if plan.failure in WEBHOOK_FAILURES:
            return self._record(plan.failure)
        return self._record(self._draw(WEBHOOK_FAILURES, f"{event.type} {event.key}"))

    def _count_attempt(self, key: str) -> int:
        attempt = self._attempts[key] = self._attempts.get(key, 0) + 1
        return attempt

    def _draw(self, kinds: tuple[Failure, ...], subject: str) -> Failure | None:
        if not self.settings.rates:
            return None
        digest = hashlib.blake2b(f"{self.settings.seed} {kinds[0]} {subject}".encode(), digest_size=8).digest()
        sample = int.from_bytes(digest, "big") / 2**64
        for kind in kinds:
            sample -= self.settings.rates.get(kind, 0.0)
            if sample < 0:
                return kind
        return None

    def _record(self, failure: Failure | None) -> Failure | None:
        if failure is not None:
            self.counts[failure] += 1
        return failure
