"""Carries out requests: decides them by the rules, commits them to the books, and sends webhooks.

Why nobody is charged twice
1. The Idempotency-Key identifies a request. The sandbox looks up the key and commits the operation without an
   `await` in between. So of two copies of a request, the second one always finds the first.
2. The operation, the charge and the event are one line in the journal. After a kill, either all of them are there or
   none.
3. No response is sent before this line is on the disk. A second copy of the request also waits for it.
4. The operation keeps its response, also a refusal. So a late copy of a refused request gets the same refusal, although
   the charge may allow it by then. Only a tester can make the sandbox forget its keys.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
import time
from collections.abc import Callable

from msgspec import Raw, Struct, msgpack

from demo.sandbox import rules
from demo.sandbox.bodies import AuthoriseBody
from demo.sandbox.books import Books
from demo.sandbox.failures import Failures, plan_of
from demo.sandbox.records import (
    Change,
    Charge,
    ChargeStatus,
    Event,
    Mode,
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

_NOT_FINAL = (ChargeStatus.REQUIRES_ACTION, ChargeStatus.PENDING)  # a webhook is sent only for the final status


class Outcome(Struct, frozen=True):
    """The result of an operation: the changed charge, and the new refund if there is one. A void of a payment that has
    not arrived has no charge, and `barred` is the key of that payment."""

    charge: Charge | None
    refund: Refund | None = None
    barred: str = ""


Decide = Callable[[], Outcome]


class Acquirer:
    """Carries out operations on charges. If `webhooks` is None, it sends none."""

    def __init__(self, books: Books, failures: Failures, webhooks: Webhooks | None) -> None:
        self._books = books
        self._failures = failures
        self._webhooks = webhooks
        self._timers: set[asyncio.TimerHandle] = set()

    def act(
        self, key: str, kind: OperationKind, charge_id: str, body: Struct, actions_url: str, decide: Decide
    ) -> Operation:
        """Return the operation with this key. If there is none yet, call `decide` and commit its outcome. A refusal by
        `decide` is also committed. Raises `Refusal` if nothing is committed: the key was used for another request,
        there is no such charge, or the books are full."""
        fingerprint = hashlib.blake2b(msgpack.encode([kind, charge_id, body]), digest_size=16).hexdigest()
        done = self._books.stored_operation(key, fingerprint)
        if done is not None:
            return done
        try:
            outcome = decide()
        except Refusal as refusal:
            if refusal.http_status == 404:
                raise
            operation = Operation(key, fingerprint, kind, refusal.http_status, Raw(refusal.body))
            self._books.commit(Change(operation=operation))
            return operation
        charge, refund = outcome.charge, outcome.refund
        if charge is None:
            operation = Operation(key, fingerprint, kind, 201, Raw(encode(OperationBody(key, kind, 201, None, None))))
            self._books.commit(Change(operation=operation, barred=outcome.barred))
            return operation
        response = OperationBody(key, kind, 201, charge_body(charge, actions_url), refund)
        operation = Operation(
            key, fingerprint, kind, 201, Raw(encode(response)), charge.id, refund.id if refund else ""
        )
        event = self._event(_event_type(charge, refund), key, charge, refund, in_answer=True)
        self._commit(Change(charge, refund, operation, event))
        self._settle_later(charge, refund)
        return operation

    # --- the four decisions -------------------------------------------------------------------------------------------

    def authorise(self, key: str, body: AuthoriseBody) -> Outcome:
        if key in self._books.barred:
            raise Refusal(409, "voided", "This payment was voided before it arrived")
        token = body.token or "tok_requires_action"  # the customer pays on the sandbox's page
        plan = plan_of(token)
        first, code = plan.first, plan.decline
        if first is ChargeStatus.AUTHORISED and self._failures.declines(key):
            first, code = ChargeStatus.DECLINED, "declined"
        charge = Charge(
            id=self._books.next_charge_id(),
            key=key,
            status=ChargeStatus.PENDING,
            amount=body.amount,
            currency=body.currency,
            token=token,
            reference=body.reference,
            created_ms=_now_ms(),
            # Anybody who knows this address can approve the payment. So it must be impossible to guess.
            action=secrets.token_urlsafe(24) if first is ChargeStatus.REQUIRES_ACTION else "",
            return_url="" if body.mode is Mode.QR else body.return_url,  # the code is scanned on another device
            mode=body.mode,
            captures_at_once=body.capture,
        )
        return Outcome(rules.begin(charge, first, code))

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
        status = RefundStatus.PENDING if plan_of(charge.token).refund_pends else RefundStatus.SUCCEEDED
        refund = Refund(self._books.next_refund_id(), key, charge_id, amount, currency, status, _now_ms())
        return Outcome(rules.refund(charge, refund), refund)

    # --- changes that the merchant did not ask for --------------------------------------------------------------------

    def decide_action(self, action: str, approves: bool) -> Charge:
        """Let the customer approve or refuse the payment. Only the first decision counts. Raises `Refusal` 404."""
        charge = self._books.charge_of_action(action)
        if charge.status is not ChargeStatus.REQUIRES_ACTION:
            return charge
        charge = rules.decide(charge, "" if approves else "action_refused")
        self._commit(Change(charge, event=self._event(f"charge.{charge.status}", charge.key, charge)))
        return charge

    def lapse(self, charge_id: str) -> Charge:
        """Let the authorisation expire, because nobody captured it. Raises `Refusal`."""
        return self._tell("charge.expired", rules.lapse(self._books.charge(charge_id)))

    def pay_late(self, charge_id: str) -> Charge:
        """Let the customer's money arrive for a charge that was voided while it waited. Raises `Refusal`."""
        return self._tell("charge.captured", rules.pay_late(self._books.charge(charge_id)))

    def charge_back(self, charge_id: str, amount: int | None) -> Charge:
        """Let the customer's bank take back `amount`. None means all that is left. Raises `Refusal`."""
        return self._tell("charge.charged_back", rules.charge_back(self._books.charge(charge_id), amount))

    def end_chargebacks(self, charge_id: str, *, is_won: bool) -> Charge:
        """End the chargebacks of a charge. If the merchant wins, the bank returns the money. Raises `Refusal`."""
        charge = rules.end_chargebacks(self._books.charge(charge_id), is_won=is_won)
        return self._tell(f"charge.chargeback_{'won' if is_won else 'lost'}", charge)

    def warn_of_fraud(self, charge_id: str) -> Charge:
        """Let the customer's bank report that the card may be stolen. No money moves. Raises `Refusal`."""
        charge = self._books.charge(charge_id)
        self._commit(Change(event=self._event("charge.fraud_warning", charge.key, charge)))
        return charge

    def fail_refund(self, refund: Refund) -> Refund:
        """Let a refund fail after it has succeeded. Raises `Refusal`."""
        charge, refund = rules.fail_refund(self._books.charge(refund.charge), refund)
        self._commit(Change(charge, refund, event=self._event("refund.failed", refund.key, charge, refund)))
        return refund

    def _tell(self, event_type: str, charge: Charge) -> Charge:
        self._commit(Change(charge, event=self._event(event_type, charge.key, charge)))
        return charge

    def settle(self, record_id: str) -> bool:
        """Decide a pending charge or refund now. Returns whether it was still pending."""
        refund = self._books.refunds.get(record_id)
        if refund is not None and refund.status is RefundStatus.PENDING:
            before = self._books.charge(refund.charge)
            charge, refund = rules.settle_refund(before, refund, plan_of(before.token).refund_fails)
            event = self._event(f"refund.{refund.status}", refund.key, charge, refund)
            self._commit(Change(charge, refund, event=event))
            return True
        pending = self._books.charges.get(record_id)
        if pending is not None and pending.status is ChargeStatus.PENDING:
            charge = rules.decide(pending, plan_of(pending.token).decline)
            self._commit(Change(charge, event=self._event(f"charge.{charge.status}", charge.key, charge)))
            return True
        return False

    def settle_all(self) -> int:
        """Decide all pending charges and refunds now. Returns how many there were."""
        return sum(self.settle(one) for one in [*self._books.charges, *self._books.refunds])

    def start(self) -> None:
        """Continue the pending charges, refunds and webhooks of an earlier process."""
        for charge in self._books.charges.values():
            self._settle_later(charge, None)
        for refund in self._books.refunds.values():
            self._settle_later(self._books.charges[refund.charge], refund)
        if self._webhooks is not None:
            self._webhooks.start()

    def close(self) -> None:
        """Stop the timers of pending charges and refunds. The next process starts them again."""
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

    def _event(
        self, event_type: str, key: str, charge: Charge, refund: Refund | None = None, *, in_answer: bool = False
    ) -> Event | None:
        if self._webhooks is None or not event_type:
            return None
        refund_id = refund.id if refund is not None else ""
        return Event(
            self._books.next_event_id(), event_type, key, charge.id, _now_ms(), refund_id, charge.key, in_answer
        )


def _event_type(charge: Charge, refund: Refund | None) -> str:
    """Return the type of the event for an operation, or an empty text if its outcome is not final yet."""
    if refund is not None:
        return "" if refund.status is RefundStatus.PENDING else f"refund.{refund.status}"
    return "" if charge.status in _NOT_FINAL else f"charge.{charge.status}"


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
