"""Chooses which requests and webhooks fail, and how.

There are two ways to choose a failure:
- **by a token.** For example, with `tok_timeout_after` the first request gets no response. When it is retried, it
  succeeds. `TOKENS` has the whole list.
- **at random.** Each kind of failure has a rate. The random number depends on the seed, the request's key, and how
  often that key has arrived. So the same requests always fail in the same way, whatever their order.

Each chosen failure is counted.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from enum import StrEnum
from typing import Annotated, Final

from cachetools import LRUCache
from msgspec import Meta, Struct

from demo.sandbox.records import ChargeStatus, Event, OperationKind

# The sandbox remembers for this many keys how often they have arrived. That takes some 10 MB.
ARRIVALS_MAX: Final = 100_000


class Failure(StrEnum):
    # A payment is declined.
    DECLINE = "decline"
    # Failures of a request: at most one for each.
    TIMEOUT_BEFORE = "timeout_before"  # not carried out, no response
    TIMEOUT_AFTER = "timeout_after"  # carried out, no response
    ACTS_LATE = "acts_late"  # no response, and carried out only after `late_ms`. A look-up before that finds nothing
    ERROR_BEFORE = "error_before"  # not carried out, status 500
    ERROR_AFTER = "error_after"  # carried out, status 500
    RESET_BEFORE = "reset_before"  # not carried out, connection reset
    RESET_AFTER = "reset_after"  # carried out, connection reset
    SLOW = "slow"  # carried out, with a response after `slow_ms`
    # Failures of a webhook: at most one for each event.
    WEBHOOK_DUPLICATE = "webhook_duplicate"  # sent twice
    WEBHOOK_LATE = "webhook_late"  # sent after `late_ms`
    WEBHOOK_REORDERED = "webhook_reordered"  # sent after the next webhook, or after `late_ms` if there is none
    WEBHOOK_LOST = "webhook_lost"  # never sent


OF_RESPONSES: Final[tuple[Failure, ...]] = tuple(
    one for one in Failure if one is not Failure.DECLINE and not one.startswith("webhook")
)
OF_WEBHOOKS: Final[tuple[Failure, ...]] = tuple(one for one in Failure if one.startswith("webhook"))

_Milliseconds = Annotated[int, Meta(ge=0, le=600_000)]


class Settings(Struct, frozen=True, forbid_unknown_fields=True):
    """Settings for failures. `rates` are probabilities from 0 to 1. A connection without a response is held for
    `hold_ms`, which is longer than a client should wait. Pending charges and refunds are decided after `settle_ms`."""

    seed: int = 0
    rates: dict[Failure, Annotated[float, Meta(ge=0, le=1)]] = {}
    slow_ms: _Milliseconds = 2_000
    hold_ms: _Milliseconds = 60_000
    late_ms: _Milliseconds = 5_000
    settle_ms: _Milliseconds = 1_000

    def __post_init__(self) -> None:
        for kinds in (OF_RESPONSES, OF_WEBHOOKS):
            if sum(self.rates.get(one, 0.0) for one in kinds) > 1.0 + 1e-9:
                raise ValueError("the rates for requests, and those for webhooks, may add up to 1 at most")


class Plan(Struct, frozen=True):
    """The behaviour of charges with a certain token. `decline` is the code of a declined charge; it may be pending
    before. `failure` is a failure of the first request of the kind `at`, or of each webhook."""

    first: ChargeStatus = ChargeStatus.AUTHORISED
    decline: str = ""
    refund_pends: bool = False
    refund_fails: bool = False
    failure: Failure | None = None
    at: OperationKind = OperationKind.AUTHORISE


def _tokens() -> dict[str, Plan]:
    declined, pending = ChargeStatus.DECLINED, ChargeStatus.PENDING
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
    for failure in OF_RESPONSES:
        tokens[f"tok_{failure}"] = Plan(failure=failure)
        for kind in (OperationKind.CAPTURE, OperationKind.VOID, OperationKind.REFUND):
            tokens[f"tok_{kind}_{failure}"] = Plan(failure=failure, at=kind)
    for failure in OF_WEBHOOKS:
        tokens[f"tok_{failure}"] = Plan(failure=failure)
    return tokens


TOKENS: Final = _tokens()
NO_TOKEN: Final = Plan(first=ChargeStatus.DECLINED, decline="invalid_token")

# Test cards, which belong to nobody. A checkout page can exchange them for a token, as with a real provider.
CARDS: Final = {
    "4242424242424242": "tok_ok",
    "4000000000000002": "tok_declined",
    "4000000000009995": "tok_insufficient_funds",
    "4000000000009979": "tok_stolen_card",
    "4000000000000069": "tok_expired_card",
    "4000000000003220": "tok_requires_action",
    "4000000000000077": "tok_pending",
}


def plan_of(token: str) -> Plan:
    """Return the plan of a token. Unknown tokens are declined."""
    return TOKENS.get(token, NO_TOKEN)


class Failures:
    """Chooses failures, and counts them."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.counts: Counter[Failure] = Counter()
        self._arrivals: LRUCache[str, int] = LRUCache(ARRIVALS_MAX)

    def of_response(self, key: str, kind: OperationKind | None, plan: Plan) -> Failure | None:
        """Choose the failure for a request with this key, or None. `kind` is None for a look-up."""
        arrival = self._arrived(key if kind is not None else f"find {key}")
        if arrival == 1 and kind is plan.at and plan.failure in OF_RESPONSES:
            return self._counted(plan.failure)
        return self._counted(self._drawn(OF_RESPONSES, f"{kind} {key} {arrival}"))

    def declines(self, key: str) -> bool:
        """Return whether the payment with this key is declined at random. Call it once for each payment."""
        return self._counted(self._drawn((Failure.DECLINE,), key)) is not None

    def of_event(self, event: Event, plan: Plan) -> Failure | None:
        """Choose the failure for a webhook, or None."""
        if plan.failure in OF_WEBHOOKS:
            return self._counted(plan.failure)
        return self._counted(self._drawn(OF_WEBHOOKS, f"{event.type} {event.key}"))

    def _arrived(self, key: str) -> int:
        arrival = self._arrivals[key] = self._arrivals.get(key, 0) + 1
        return arrival

    def _drawn(self, kinds: tuple[Failure, ...], of: str) -> Failure | None:
        if not self.settings.rates:
            return None
        digest = hashlib.blake2b(f"{self.settings.seed} {kinds[0]} {of}".encode(), digest_size=8).digest()
        drawn = int.from_bytes(digest, "big") / 2**64
        for kind in kinds:
            drawn -= self.settings.rates.get(kind, 0.0)
            if drawn < 0:
                return kind
        return None

    def _counted(self, failure: Failure | None) -> Failure | None:
        if failure is not None:
            self.counts[failure] += 1
        return failure
