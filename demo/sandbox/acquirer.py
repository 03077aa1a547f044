"""Executes payment operations: applies the rules, stores the result in `Books` and sends webhooks.

Double charges are prevented as follows:

1. There is no `await` between looking up an Idempotency-Key and committing its operation, so a duplicate request always
   finds the original.
2. The operation, charge and event share one journal line, so they are stored atomically.
3. No response is sent, even to a duplicate, until that line is on disk.
4. Responses are stored, including rejections. A delayed duplicate of a rejected request is rejected again, even if it
   would now be valid. Keys expire only through the control API.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
from collections.abc import Callable

from msgspec import Raw, Struct, msgpack

from demo.sandbox import rules
from demo.sandbox.bodies import AuthoriseBody
from demo.sandbox.books import Books
from demo.sandbox.failures import Failures, plan_for
from demo.sandbox.records import (
    Change,
    Charge,
    ChargeStatus,
    Event,
    Operation,
    OperationBody,
    OperationKind,
    Refund,
    RefundStatus,
    charge_body,
    encode,
)
from demo.sandbox.rules import Refusal
from demo.sandbox.webhooks import Webhooks
from services.shared.store.ids import now_ms

_NON_FINAL_STATUSES = (ChargeStatus.REQUIRES_ACTION, ChargeStatus.PENDING)  # webhooks are sent only for final statuses


class Outcome(Struct, frozen=True):
    """The updated charge, and any new refund.

    When a void arrives before its payment, `charge` is None and `barred` is the payment's key.
    """

    charge: Charge | None
    refund: Refund | None = None
    barred: str = ""


Decide = Callable[[], Outcome]


class Acquirer:
    """Executes operations on charges. Pass `webhooks=None` to disable webhooks."""

    def __init__(self, books: Books, failures: Failures, webhooks: Webhooks | None) -> None:
        self._books = books
        self._failures = failures
        self._webhooks = webhooks
        self._timers: set[asyncio.TimerHandle] = set()

    def execute(
        self, key: str, kind: OperationKind, charge_id: str, body: Struct, actions_url: str, decide: Decide
    ) -> Operation:
        """Return the operation stored under `key`, or call `decide` and commit its outcome or rejection.

        Raises `Refusal`, without committing, if the key was used for a different request, the charge does not exist or
        the books are full.
        """
        fingerprint = hashlib.blake2b(msgpack.encode([kind, charge_id, body]), digest_size=16).hexdigest()
        existing = self._books.stored_operation(key, fingerprint)
        if existing is not None:
            return existing
        try:
            outcome = decide()
        except Refusal as refusal:
            if refusal.http_status == 404:
                raise
            operation = Operation(key, fingerprint, kind, refusal.http_status, Raw(refusal.body))
            self._books.commit(Change(operation=operation))
            return operation
        charge = outcome.charge
        refund = outcome.refund
        if charge is None:
            operation = Operation(key, fingerprint, kind, 201, Raw(encode(OperationBody(key, kind, 201, None, None))))
            self._books.commit(Change(operation=operation, barred=outcome.barred))
            return operation
        response = OperationBody(key, kind, 201, charge_body(charge, actions_url), refund)
        operation = Operation(
            key, fingerprint, kind, 201, Raw(encode(response)), charge.id, refund.id if refund else ""
        )
        event = self._build_event(_event_type(charge, refund), key, charge, refund, in_answer=True)
        self._commit(Change(charge, refund, operation, event))
        self._settle_later(charge, refund)
        return operation

    # --- operations requested by the merchant -------------------------------------------------------------------------

    def authorise(self, key: str, body: AuthoriseBody) -> Outcome:
        if key in self._books.barred:
            raise Refusal(409, "voided", "This payment was voided before it arrived")
        token = body.token or "tok_requires_action"  # the customer pays on the sandbox's page
        plan = plan_for(token)
        status = plan.first
        decline_code = plan.decline
        if status is ChargeStatus.AUTHORISED and self._failures.should_decline(key):
            status = ChargeStatus.DECLINED
            decline_code = "declined"
        charge = Charge(
            id=self._books.next_charge_id(),
            key=key,
            status=ChargeStatus.PENDING,
            amount=body.amount,
            currency=body.currency,
            token=token,
            reference=body.reference,
            created_ms=now_ms(),
            # Must be unguessable, because anyone with the URL can approve the payment.
            action=secrets.token_urlsafe(24) if status is ChargeStatus.REQUIRES_ACTION else "",
            return_url=body.return_url,
            mode=body.mode,
            captures_at_once=body.capture,
        )
        return Outcome(rules.set_initial_status(charge, status, decline_code))

    def capture(self, charge_id: str, amount: int, currency: str) -> Outcome:
        return Outcome(rules.capture(self._books.charge(charge_id), amount, currency))

    def void(self, charge_id: str) -> Outcome:
        return Outcome(rules.void(self._books.charge(charge_id)))

    def void_by_key(self, payment_key: str) -> Outcome:
        """Void the payment with this key, whether it has arrived or not."""
        operation = self._books.find(payment_key)
        return self.void(operation.charge) if operation and operation.charge else Outcome(None, barred=payment_key)

    def refund(self, key: str, charge_id: str, amount: int, currency: str) -> Outcome:
        charge = self._books.charge(charge_id)
        status = RefundStatus.PENDING if plan_for(charge.token).refund_pends else RefundStatus.SUCCEEDED
        refund = Refund(self._books.next_refund_id(), key, charge_id, amount, currency, status, now_ms())
        return Outcome(rules.refund(charge, refund), refund)

    # --- changes not initiated by the merchant ------------------------------------------------------------------------

    def decide_action(self, action: str, is_approved: bool) -> Charge:
        """Record the customer's approval or refusal. Only the first decision counts. Raises `Refusal` (404)."""
        charge = self._books.charge_for_action(action)
        if charge.status is not ChargeStatus.REQUIRES_ACTION:
            return charge
        charge = rules.decide(charge, "" if is_approved else "action_refused")
        self._commit(Change(charge, event=self._build_event(f"charge.{charge.status}", charge.key, charge)))
        return charge

    def expire_authorisation(self, charge_id: str) -> Charge:
        return self._commit_and_notify("charge.expired", rules.expire_authorisation(self._books.charge(charge_id)))

    def pay_late(self, charge_id: str) -> Charge:
        """Simulate money arriving for a charge that was already voided. Raises `Refusal`."""
        return self._commit_and_notify("charge.captured", rules.pay_late(self._books.charge(charge_id)))

    def charge_back(self, charge_id: str, amount: int | None) -> Charge:
        return self._commit_and_notify("charge.charged_back", rules.charge_back(self._books.charge(charge_id), amount))

    def end_chargebacks(self, charge_id: str, *, is_won: bool) -> Charge:
        charge = rules.end_chargebacks(self._books.charge(charge_id), is_won=is_won)
        return self._commit_and_notify(f"charge.chargeback_{'won' if is_won else 'lost'}", charge)

    def warn_of_fraud(self, charge_id: str) -> Charge:
        """Send a fraud warning from the customer's bank. No money moves. Raises `Refusal`."""
        charge = self._books.charge(charge_id)
        self._commit(Change(event=self._build_event("charge.fraud_warning", charge.key, charge)))
        return charge

    def fail_refund(self, refund: Refund) -> Refund:
        charge, refund = rules.fail_refund(self._books.charge(refund.charge), refund)
        self._commit(Change(charge, refund, event=self._build_event("refund.failed", refund.key, charge, refund)))
        return refund

    def _commit_and_notify(self, event_type: str, charge: Charge) -> Charge:
        self._commit(Change(charge, event=self._build_event(event_type, charge.key, charge)))
        return charge

    def settle(self, record_id: str) -> bool:
        """Settle a charge or refund immediately, and return whether it was still pending."""
        refund = self._books.refunds.get(record_id)
        if refund is not None and refund.status is RefundStatus.PENDING:
            before = self._books.charge(refund.charge)
            charge, refund = rules.settle_refund(before, refund, plan_for(before.token).refund_fails)
            event = self._build_event(f"refund.{refund.status}", refund.key, charge, refund)
            self._commit(Change(charge, refund, event=event))
            return True
        pending_charge = self._books.charges.get(record_id)
        if pending_charge is not None and pending_charge.status is ChargeStatus.PENDING:
            charge = rules.decide(pending_charge, plan_for(pending_charge.token).decline)
            self._commit(Change(charge, event=self._build_event(f"charge.{charge.status}", charge.key, charge)))
            return True
        return False

    def settle_all(self) -> int:
        """Settle all pending charges and refunds immediately, and return the count."""
        return sum(self.settle(record_id) for record_id in [*self._books.charges, *self._books.refunds])

    def start(self) -> None:
        """Resume the charges, refunds and webhooks left pending by the previous process."""
        for charge in self._books.charges.values():
            self._settle_later(charge, None)
        for refund in self._books.refunds.values():
            self._settle_later(self._books.charges[refund.charge], refund)
        if self._webhooks is not None:
            self._webhooks.start()

    def close(self) -> None:
        """Cancel the settlement timers. The next process reschedules them."""
        for timer in self._timers:
            timer.cancel()
        self._timers.clear()

    def _settle_later(self, charge: Charge, refund: Refund | None) -> None:
        if refund is not None and refund.status is RefundStatus.PENDING:
            record_id = refund.id
        elif refund is None and charge.status is ChargeStatus.PENDING:
            record_id = charge.id
        else:
            return

        def settle() -> None:
            self._timers.discard(timer)
            self.settle(record_id)

        timer = asyncio.get_running_loop().call_later(self._failures.settings.settle_ms / 1000, settle)
        self._timers.add(timer)

    def _commit(self, change: Change) -> None:
        self._books.commit(change)
        if change.event is not None and self._webhooks is not None:
            self._webhooks.deliver(change.event)

    def _build_event(
        self, event_type: str, key: str, charge: Charge, refund: Refund | None = None, *, in_answer: bool = False
    ) -> Event | None:
        if self._webhooks is None or not event_type:
            return None
        refund_id = refund.id if refund is not None else ""
        return Event(
            self._books.next_event_id(), event_type, key, charge.id, now_ms(), refund_id, charge.key, in_answer
        )


def _event_type(charge: Charge, refund: Refund | None) -> str:
    """Return the event type for an operation, or "" if its outcome is not final yet."""
    if refund is not None:
        return "" if refund.status is RefundStatus.PENDING else f"refund.{refund.status}"
    return "" if charge.status in _NON_FINAL_STATUSES else f"charge.{charge.status}"
