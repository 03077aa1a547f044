"""Job handlers that call the payment provider and expire unpaid orders. Start with `handle_payment`.

They follow the rules for callers in `services/orders/providers/provider.py`:

- A request's idempotency key and content are stored in the payment before sending, and never change. The exception
  is the buyer's email address, which is read from the order's contact details.
- If a request may have been sent before, look up its result first, and retry with the same key if there is none. A
  crashed worker leaves no trace, so this applies to any request that is not brand new (`_find_or_send`).
- A rejected request has no effect, but an earlier attempt with the same key may have had one. For example, a charge
  succeeds, its response is lost, and the retry is rejected. A payment therefore fails only if the provider has no
  result for the key.
- A delayed or repeated refund fails unsent if the charge has a refund that the shop has not recorded, because that may
  be the same money. Reconciliation then offsets it against the grant.

A typical payment takes one provider request, one transaction and no reads, because the job carries a copy of the order
(`order/writes.py`). The transaction commits only if the order is unchanged.

Only one worker at a time runs a payment's job, but the order can still change, for example if the customer cancels
during the provider call. If the payment's state has changed, the handler writes nothing and the job is retried
immediately.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Final

import structlog
from msgspec import Struct

import kvstore
from kvstore import Again, Park
from kvstore.unstable import Job, JobRun
from services.contracts import credit
from services.contracts.orders import CaptureMode, HoldReason
from services.contracts.states import CAPTURED_STATES, OrderState, PaymentState, RefundState
from services.orders.order.contacts import read_contacts
from services.orders.order.order_store import OrderStore
from services.orders.order.writes import finalise, snapshot_from_job
from services.orders.payments.inbox import Inbox
from services.orders.payments.incidents import record_accepted_write, track_provider
from services.orders.payments.lost_webhooks import CHANGES_JOB, read_changes
from services.orders.payments.reconciliation_rounds import RECONCILE_JOB, reconcile_page
from services.orders.payments.refusals import RefusalCounter
from services.orders.payments.unknown_payments import UNKNOWN_PAYMENT_JOB, UnknownPayments
from services.orders.providers.credit import StoreCredit
from services.orders.providers.loading import by_name
from services.orders.providers.offline import RemovedManualMethod
from services.orders.providers.provider import (
    Ability,
    Authorise,
    Capture,
    Changes,
    Charge,
    DeclineCode,
    Declined,
    Lookup,
    Operation,
    Pending,
    Provider,
    ProviderRefused,
    ProviderUnknown,
    Refund,
    RequiresAction,
    Result,
    Succeeded,
    Void,
    request_key,
)
from services.orders.providers.rate_limit import RateLimiter
from services.orders.records.full_order import FullOrder
from services.orders.records.orders import Payment
from services.orders.records.restores import LIST_PAYMENTS_JOB, RESTORE_RETRY_DELAY_MS, read_restore
from services.orders.rules import cancellation_rules, payment_rules, reconciliation_rules, refund_rules
from services.orders.rules.draft import EXPIRY_JOB, PAYMENT_JOB, PROVIDER_REFUSED, REFUND_JOB, Draft, reconcile_soon
from services.shared.store.ids import now_ms, order_number
from services.shared.store.owners import Service
from services.shared.telemetry.tracing import client_span, join, traceparent
from services.shared.work import jobs
from services.shared.work.worker import Handler

# Reason codes for retried and dead-lettered jobs, documented in docs/reference/errors.md.
PROVIDER_UNKNOWN: Final = "provider_unknown"
PROVIDER_BUSY: Final = "provider_busy"
PROVIDER_PENDING: Final = "provider_pending"
PROVIDER_MISSING: Final = "provider_missing"
PAYMENT_MOVED: Final = "payment_moved"
VOID_REFUSED: Final = "void_refused"
KEY_REUSED: Final = "key_reused"  # a refund's `failure` if its key belongs to a refund lost in a restore

# A poll is repeated only if the order changed during the provider lookup.
_POLL_ATTEMPTS_MAX: Final = 8
# A payment's lookups that fail within this window share one retry job, due when the window ends. Otherwise, during a
# provider outage, every webhook and every returning customer would leave a job behind.
POLL_RETRY_WINDOW_MS: Final = 10_000
# A request younger than `_NEW_REQUEST_AGE_MAX_MS` is sent without a lookup if the provider retains idempotency keys for
# at least `_KEY_RETENTION_MIN_MS`. If another worker has already sent it, the key prevents a duplicate. The margin
# between the two allows for clock skew and process pauses.
_KEY_RETENTION_MIN_MS: Final = 3_600_000
_NEW_REQUEST_AGE_MAX_MS: Final = 60_000
# A method that this worker lacks may have just been added. Allow time for another worker, or for a restart.
_REMOVED_METHOD_WAIT_MS = 60_000
# A pending refund is retried with the queue's backoff up to this age, and then polled daily. The backoff lasts at least
# 90 minutes, so the job is not dead-lettered first.
_REFUND_BACKOFF_AGE_MAX_MS: Final = 3_600_000

log = structlog.get_logger("services.orders")


class PaymentJobs:
    """The payment job handlers of one worker. `share` returns the worker's fraction of the queue, from 0 to 1."""

    def __init__(self, store: kvstore.Client, providers: Sequence[Provider], share: Callable[[], float]) -> None:
        self._store = store
        self._orders = OrderStore(store)
        self._providers = by_name(providers)
        self._refusals = RefusalCounter(store)
        self._limiters = {
            name: RateLimiter(provider.method.calls_per_s, share) for name, provider in self._providers.items()
        }
        self._inbox = Inbox(store)
        unknown_payments = UnknownPayments(store, self._providers, self._limiters)
        self.handlers: Final[dict[str, Handler]] = {
            PAYMENT_JOB: self.handle_payment,
            REFUND_JOB: self.handle_refund,
            EXPIRY_JOB: self.handle_expiry,
            "trim-unreserved": _discard,  # 3.0.0 may have queued one
            RECONCILE_JOB: partial(reconcile_page, store),
            CHANGES_JOB: self.handle_changes,
            UNKNOWN_PAYMENT_JOB: unknown_payments.look_up,
            LIST_PAYMENTS_JOB: unknown_payments.list_page,
        }

    async def on_dead_letter(self, job: Job, code: str) -> tuple[list[kvstore.Compare], list[kvstore.Operation]]:
        """Flag an order for staff, in the transaction that dead-letters its job."""
        if job.kind not in (PAYMENT_JOB, REFUND_JOB, EXPIRY_JOB):
            return [], []
        full_order = await self._orders.read(int(job.subject.partition("-")[0]))
        if full_order is None:
            return [], []
        draft = Draft(full_order, now_ms())
        draft.add_attention_code(code)
        return [draft.before.unchanged], finalise(draft)

    async def handle_expiry(self, run: JobRun) -> None:
        if not await self._postpone_after_restore(run, int(run.job.subject)):
            await self._orders.finish(run, int(run.job.subject), cancellation_rules.expire)

    async def _postpone_after_restore(self, run: JobRun, order_id: int) -> bool:
        """Postpone the job and return True if a restore may have lost the order's payment."""
        restore = await read_restore(self._store)
        restored = await self._orders.read(order_id) if restore.has_restored(order_id) else None
        if not (restore.is_in_doubt(order_id) or (restored and restored.order.may_have_been_paid)):
            return False
        await run.finish(
            success=[jobs.put(Service.ORDERS, run.job.kind, run.job.subject, due_ms=now_ms() + RESTORE_RETRY_DELAY_MS)]
        )
        return True

    async def handle_changes(self, run: JobRun) -> None:
        await self._throttle(run.job.subject)
        await read_changes(self._store, run, self._providers.get(run.job.subject), self._inbox)

    # --- payments -----------------------------------------------------------------------------------------------------

    async def handle_payment(self, run: JobRun) -> None:
        """Authorise, capture, void or reconcile a payment, depending on its state."""
        order_id, attempt = _parse_subject(run)  # the payment's number, not the retry count `run.job.attempt`
        # `once` jobs are polls enqueued by webhooks and reconciliation, and are never retried.
        is_new = not (run.job.attempt or run.job.once) and abs(now_ms() - run.job.created_ms) < _NEW_REQUEST_AGE_MAX_MS
        full_order = snapshot_from_job(run.job.arguments, run.revision) if is_new else None
        full_order = full_order or await self._orders.read(order_id)
        payment = full_order.payments.get(attempt) if full_order is not None else None
        if full_order is None or payment is None:
            log.warning("no such payment", order_id=order_id, attempt=attempt)
            await run.finish()
            return
        join(full_order.order.trace)
        if run.job.arguments.get("is_regular") and not self._should_poll(full_order, payment):
            await run.finish()
            return
        match payment.state:
            case PaymentState.AUTHORISING | PaymentState.UNKNOWN:
                await self._record_authorisation(run, full_order, payment, await self._authorise(run, payment))
            case PaymentState.REQUIRES_ACTION:
                if (
                    payment.flow.is_manual
                    and not payment.is_unwanted
                    and await self._postpone_after_restore(run, order_id)
                ):
                    return
                await self._record_authorisation(run, full_order, payment, await self._current_result(payment))
            case PaymentState.CAPTURING:
                await self._capture(run, full_order, payment)
            case PaymentState.VOIDING:
                await self._void(run, payment)
            case _ if _may_change_at_provider(payment):
                await self._reconcile(run, order_id, attempt)
            case _:
                await run.finish()

    def _should_poll(self, full_order: FullOrder, payment: Payment) -> bool:
        """Return whether periodic reconciliation should look up this payment.

        Polls are skipped while the rate limiter is congested, so that waiting customers go first. If the provider has
        an event feed, only orders with goods left to ship are polled, because providers such as Stripe limit reads.
        """
        if payment.provider not in self._providers:
            return True
        has_event_feed = isinstance(self._providers[payment.provider], Changes)
        order = full_order.order
        awaits_shipment = order.state is OrderState.CONFIRMED and any(line.open for line in order.lines)
        is_needed = awaits_shipment or not has_event_feed
        return is_needed and not self._limiters[payment.provider].is_congested

    async def _reconcile(self, run: JobRun, order_id: int, attempt: int, refund_number: int = 0) -> None:
        """Reconcile a payment with the provider's charge, to detect external changes such as chargebacks.

        The order must not change between our read and the provider's response, or the shop's own change would be
        mistaken for an external one. `refund_number` identifies the refund that an event referred to, if any.
        """
        for _ in range(_POLL_ATTEMPTS_MAX):
            full_order = await self._orders.read(order_id)
            assert full_order is not None  # orders are never deleted
            join(full_order.order.trace)
            payment = full_order.payments[attempt]
            # An unmigrated order would count a chargeback twice. The migration enqueues this job again.
            if full_order.order.is_unmigrated:
                raise Again(PAYMENT_MOVED)
            if not _may_change_at_provider(payment):
                break  # the retry handles the payment's new state
            try:
                result = await self._current_result(payment)
                charge = _charge_in(result, payment)
                failures = await self._late_failures(full_order, payment, charge, refund_number) if charge else {}
            except Again:
                if not run.job.once or run.job.arguments.get("is_regular") or run.job.arguments.get("is_best_effort"):
                    raise
                # An acknowledged webhook is not resent, so retry until the provider responds. Periodic polls need no
                # retry, because they recur anyway.
                retry_at_ms = (now_ms() // POLL_RETRY_WINDOW_MS + 1) * POLL_RETRY_WINDOW_MS
                await run.finish(success=[jobs.put(Service.ORDERS, run.job.kind, run.job.subject, due_ms=retry_at_ms)])
                return
            draft = Draft(full_order, now_ms())
            if payment.captured and _is_test(result):  # it may have been paid in a local trial, or before an upgrade
                payment_rules.set_test_mark(draft, is_test=True)
            for number, code in failures.items():
                refund_rules.refund_failed(draft, number, code)
            if charge is not None and not failures:  # the charge may predate a failure; another job rereads it
                reconciliation_rules.reconcile(draft, attempt, charge)
            if await self._orders.commit(run.finish, full_order, draft):
                return
        raise Again(PAYMENT_MOVED, 0.0)

    async def _late_failures(
        self, full_order: FullOrder, payment: Payment, charge: Charge, refund_number: int
    ) -> dict[int, str]:
        """Return `{refund number: code}` for refunds that failed after first succeeding. Raises `Again`."""
        failures: dict[int, str] = {}
        for refund in reconciliation_rules.refunds_to_recheck(
            full_order.refunds.values(), payment.attempt, charge, refund_number
        ):
            result = await self._find(
                payment, Lookup(refund.request_key, refund.created_ms, payment.charge, refund.provider_id)
            )
            if isinstance(result, Declined) and not result.is_test:
                failures[refund.number] = result.code
        return failures

    async def _authorise(self, run: JobRun, payment: Payment) -> Result | ProviderRefused:
        """Return the authorisation's result, sending the request if necessary. Raises `Again`."""
        provider = self._provider(payment)
        is_recent = now_ms() - payment.created_ms < _REMOVED_METHOD_WAIT_MS
        if isinstance(provider, RemovedManualMethod) and is_recent and not payment.is_unwanted:
            raise Again(PROVIDER_MISSING)
        abilities = provider.method.abilities
        if payment.is_unwanted and Ability.VOID_UNSEEN in abilities:
            # No need to send it: the void that follows also cancels any request sent by another worker.
            return await self._find(payment, _lookup(payment)) or Pending("")
        contacts = await read_contacts(self._store, [payment.order_id]) if provider.method.wants_email else {}
        contact = contacts.get(payment.order_id)
        if provider.method.wants_email and contact is None and payment.is_unwanted:
            # After an erasure, a retry would differ from the original request, so do not send one. If the original is
            # still in flight, it only creates a payment page whose URL nobody receives.
            return await self._find(payment, _lookup(payment)) or Declined(DeclineCode.VOIDED, "not sent", "")
        request = Authorise(
            key=payment.request_key,
            amount=payment.amount,
            currency=payment.currency,
            token=payment.token,
            reference=f"Order {order_number(payment.order_id)}",
            return_url=payment.return_url,
            capture=payment.capture is CaptureMode.AUTOMATIC and Ability.CAPTURE_AT_ONCE in abilities,
            user_id=payment.user_id,
            expires_ms=payment.expires_ms,
            email=(contact and contact.email) or "",
        )
        force_lookup = payment.is_unwanted or payment.state is PaymentState.UNKNOWN
        return await self._find_or_send(
            run, payment, provider.authorise, request, _lookup(payment), force_lookup=force_lookup
        )

    async def _record_authorisation(
        self, run: JobRun, full_order: FullOrder, payment: Payment, result: Result | ProviderRefused
    ) -> None:
        order_id = payment.order_id
        attempt = payment.attempt

        def apply_result(draft: Draft) -> None:
            _check_state(draft, payment)
            match result:
                case Succeeded():
                    payment_rules.on_authorised(draft, attempt, result.charge)
                case Declined():
                    payment_rules.on_declined(draft, attempt, result.code, result.detail)
                case RequiresAction():
                    if payment.state is not PaymentState.REQUIRES_ACTION:
                        payment_rules.on_action_required(draft, attempt, result)
                    else:
                        payment_rules.wait_for_customer(draft, attempt, run.job.due_ms)
                case Pending() if draft.payments[attempt].is_unwanted:
                    payment_rules.void_pending(draft, attempt, result.charge_id)
                case Pending():
                    raise Again(PROVIDER_PENDING)
                case ProviderRefused():
                    payment_rules.on_declined(draft, attempt, PROVIDER_REFUSED, "The provider refused the request")

        await self._orders.finish(run, order_id, apply_result, full_order)

    async def _capture(self, run: JobRun, full_order: FullOrder, payment: Payment) -> None:
        request = Capture(
            key=payment.request_key, amount=payment.capture_amount, currency=payment.currency, charge=payment.charge
        )
        result = await self._find_or_send(run, payment, self._provider(payment).capture, request, _lookup(payment))
        charge = await self._current_charge(payment) if isinstance(result, ProviderRefused) else None

        def apply_result(draft: Draft) -> None:
            _check_state(draft, payment)
            match result:
                case Succeeded():
                    payment_rules.on_captured(draft, payment.attempt, result.charge)
                case ProviderRefused() | Declined():
                    payment_rules.on_capture_rejected(draft, payment.attempt, charge)
                case _:
                    raise Again(PROVIDER_PENDING)

        await self._orders.finish(run, payment.order_id, apply_result, full_order)

    async def _void(self, run: JobRun, payment: Payment) -> None:
        request = Void(key=payment.request_key, charge=payment.charge)
        result = await self._find_or_send(run, payment, self._provider(payment).void, request, _lookup(payment))
        match result:
            case Succeeded():
                await self._orders.finish(run, payment.order_id, partial(_record_voided, payment, result.charge.id))
            case ProviderRefused() | Declined():
                await self._resolve_rejected_void(run, payment, f"{result.detail} [{result.code}]")
            case _:
                raise Again(PROVIDER_PENDING)

    async def _resolve_rejected_void(self, run: JobRun, payment: Payment, reason: str) -> None:
        """Look up a payment whose void was rejected, and record its outcome if there was nothing left to void.

        Otherwise store a new key, because a rejection is final for its key, and raise `Again` or `Park`.
        """
        match await self._current_result(payment):
            case Succeeded(charge=charge) if charge.captured:
                await self._orders.finish(run, payment.order_id, partial(_record_captured, payment, charge))
            case Succeeded(charge=charge) if charge.is_voided:
                await self._orders.finish(run, payment.order_id, partial(_record_voided, payment, charge.id))
            case Declined():  # no funds were ever held
                await self._orders.finish(run, payment.order_id, partial(_record_voided, payment, ""))
            case Pending():  # it may become voidable
                await self._orders.apply(payment.order_id, partial(_store_new_key, payment))
                raise Again(PROVIDER_PENDING)
            case _:  # funds are still held, or the customer can still pay
                await self._orders.apply(payment.order_id, partial(_store_new_key, payment))
                raise Park(VOID_REFUSED, reason)

    async def _current_result(self, payment: Payment) -> Result:
        """Fetch the payment's current state from the provider. Raises `Again` if it is unavailable."""
        key = request_key(payment.order_id, payment.attempt, Operation.AUTHORISE)
        result = await self._find(payment, Lookup(key, payment.created_ms, payment.charge))
        if result is None:
            raise Again(PROVIDER_UNKNOWN)
        return result

    async def _current_charge(self, payment: Payment) -> Charge | None:
        """Fetch an authorised payment's charge, or return None if the provider's response is inconclusive."""
        return _charge_in(await self._current_result(payment), payment)

    # --- refunds ------------------------------------------------------------------------------------------------------

    async def handle_refund(self, run: JobRun) -> None:
        """Send a pending refund and record the result, or check that a successful one has not since failed."""
        order_id, number = _parse_subject(run)
        full_order = await self._orders.read(order_id)
        refund = full_order.refunds.get(number) if full_order is not None else None
        if refund is not None and refund.state is RefundState.SUCCEEDED:
            await self._reconcile(run, order_id, refund.attempt, number)
            return
        if full_order is None or refund is None or refund.state is not RefundState.PENDING:
            await run.finish()
            return
        if full_order.order.is_unmigrated:
            raise Again(PAYMENT_MOVED)
        join(full_order.order.trace)
        payment = full_order.payments[refund.attempt]
        request = Refund(key=refund.request_key, amount=refund.amount, currency=refund.currency, charge=payment.charge)
        lookup = Lookup(refund.request_key, refund.created_ms, payment.charge, refund.provider_id)
        result: Result | ProviderRefused | None
        if refund.to_credit:
            result = await self._refund_to_credit(payment, request)
        elif _may_be_paid_already(run.job, full_order, number):
            result = await self._find(payment, lookup) or await self._refund_unless_paid(run, payment, request, lookup)
        else:
            # After a restore, even a new refund may have been sent before, and the provider may have forgotten its key.
            result = await self._find_or_send(
                run, payment, self._provider(payment).refund, request, lookup, force_lookup=True
            )
        is_slow = abs(now_ms() - refund.created_ms) >= _REFUND_BACKOFF_AGE_MAX_MS

        def apply_result(draft: Draft) -> None:
            match result:
                case _ if draft.refunds[number].state is not RefundState.PENDING:
                    reconcile_soon(draft, refund.attempt)  # an admin recorded an outcome during the provider call
                case None:
                    refund_rules.refund_failed(draft, number, HoldReason.REFUNDED_AT_PROVIDER.value)
                case Succeeded() | Pending() if result.refund_amount not in (None, refund.amount):
                    refund_rules.refund_failed(draft, number, KEY_REUSED)  # reconciliation records the lost refund
                case Succeeded():
                    refund_rules.refund_succeeded(draft, number, result.refund)
                case Declined(is_test=True):  # a failure would ask staff to send real money
                    payment_rules.set_test_mark(draft, is_test=True)
                    refund_rules.refund_succeeded(draft, number, "")
                case Declined():
                    refund_rules.refund_failed(draft, number, result.code)
                case ProviderRefused():
                    refund_rules.refund_failed(draft, number, PROVIDER_REFUSED)
                case Pending() if is_slow:
                    refund_rules.refund_still_pending(draft, number)
                case _:
                    raise Again(PROVIDER_PENDING)

        await self._orders.finish(run, order_id, apply_result, full_order)

    async def _refund_unless_paid(
        self, run: JobRun, payment: Payment, request: Refund, lookup: Lookup
    ) -> Result | ProviderRefused | None:
        """Send a refund, or return None if the charge has an unrecorded one. Raises `Again`."""
        if await self._has_unrecorded_refund(payment):
            return await self._find(payment, lookup)  # an earlier attempt may have just arrived
        return await self._find_or_send(run, payment, self._provider(payment).refund, request, lookup)

    async def _has_unrecorded_refund(self, payment: Payment) -> bool:
        """Return whether the provider has refunded more than the order's refunds explain. Raises `Again`."""
        charge = await self._current_charge(payment)
        if charge is None:
            raise Again(PROVIDER_UNKNOWN)
        if not charge.refunded:
            return False
        full_order = await self._orders.read(payment.order_id)  # read after the charge, to include all that we sent
        assert full_order is not None  # orders are never deleted
        recorded = 0
        for refund in reconciliation_rules.charge_refunds(full_order.refunds.values(), payment.attempt):
            if refund.state is RefundState.SUCCEEDED:
                recorded += refund.amount
            elif refund.state is RefundState.PENDING:  # if it is unsent, counting it would mask an external refund
                result = await self._find(payment, Lookup(refund.request_key, refund.created_ms, payment.charge))
                if isinstance(result, Succeeded | Pending):
                    recorded += refund.amount
        if await self._current_charge(payment) != charge:
            raise Again(PAYMENT_MOVED, 0.0)
        return charge.refunded > recorded

    async def _refund_to_credit(self, payment: Payment, request: Refund) -> Result | ProviderRefused:
        """Pay a refund as store credit. Raises `Again`.

        No lookup is needed first, because the user service retains idempotency keys forever.
        """
        provider = self._providers.get(credit.PROVIDER)
        if not isinstance(provider, StoreCredit):
            raise Again(PROVIDER_MISSING)
        return await self._send(credit.PROVIDER, payment, partial(provider.grant, payment.user_id), request)

    # --- requests to the provider -------------------------------------------------------------------------------------

    def _provider(self, payment: Payment) -> Provider:
        """Return the payment's provider, or a stand-in for a manual method that has been removed.

        Raises `Again` if this worker lacks any other provider, since another worker may have it.
        """
        provider = self._providers.get(payment.provider)
        if provider is None and payment.flow.is_manual:
            return RemovedManualMethod()
        if provider is None:
            log.warning("payment provider is not configured on this worker", provider=payment.provider)
            raise Again(PROVIDER_MISSING)
        return provider

    async def _throttle(self, provider_name: str) -> None:
        if provider_name in self._limiters:
            await self._limiters[provider_name].acquire()

    async def _find_or_send(
        self,
        run: JobRun,
        payment: Payment,
        send: Callable[..., Awaitable[Result]],
        request: Struct,
        lookup: Lookup,
        *,
        force_lookup: bool = False,
    ) -> Result | ProviderRefused:
        """Look up a request's result, and send the request if there is none. A new request may skip the lookup."""
        is_new = abs(now_ms() - lookup.sent_ms) < _NEW_REQUEST_AGE_MAX_MS and not (
            force_lookup or run.job.attempt or run.job.once
        )
        if not is_new or self._provider(payment).method.keys_kept_ms < _KEY_RETENTION_MIN_MS:
            existing = await self._find(payment, lookup)
            if existing is not None:
                return existing
        await self._throttle(payment.provider)
        result = await self._send(payment.provider, payment, send, request)
        if isinstance(request, Authorise):
            self._refusals.record(payment.provider, payment.order_id, result)
        # For a rejected capture or void, the caller inspects the whole charge instead.
        if isinstance(result, ProviderRefused) and isinstance(request, Authorise | Refund):
            return await self._find(payment, lookup) or result
        return result

    async def _send(
        self, provider_name: str, payment: Payment, send: Callable[..., Awaitable[Result]], request: Struct
    ) -> Result | ProviderRefused:
        """Send a request, and return its result or its final rejection. Raises `Again` if there is neither."""
        call = type(request).__name__.lower()
        try:
            with client_span(f"provider {call}", {}), self._track(provider_name, call, payment):
                result = await send(request, traceparent=traceparent() or None)
        except ProviderUnknown as error:
            raise await self._mark_unknown(payment) from error
        except ProviderRefused as rejection:
            log.warning(
                "provider refused a request", order_id=payment.order_id, code=rejection.code, detail=rejection.detail
            )
            if rejection.is_retryable:
                raise Again(PROVIDER_BUSY) from rejection
            return rejection
        return result

    async def _find(self, payment: Payment, lookup: Lookup) -> Result | None:
        """Return the current result of a request, or None if the provider has none. Raises `Again`."""
        provider = self._provider(payment)
        await self._throttle(payment.provider)
        try:
            with client_span("provider find", {}), self._track(payment.provider, "find", payment):
                result = await provider.find(lookup, traceparent=traceparent() or None)
        except ProviderUnknown as error:
            raise await self._mark_unknown(payment) from error
        if result is not None and payment.state is PaymentState.UNKNOWN:  # only the response was lost
            record_accepted_write(self._store, payment.provider)
        return result

    def _track(self, provider_name: str, call: str, payment: Payment) -> AbstractContextManager[None]:
        is_new = payment.state in (PaymentState.AUTHORISING, PaymentState.UNKNOWN) and not payment.charge
        return track_provider(self._store, provider_name, call, is_new_payment=is_new)

    async def _mark_unknown(self, payment: Payment) -> Again:
        """Mark an authorisation in flight as unknown, and return the exception that retries the job."""
        if payment.state is PaymentState.AUTHORISING:
            await self._orders.apply(
                payment.order_id, lambda draft: payment_rules.on_no_response(draft, payment.attempt)
            )
        return Again(PROVIDER_UNKNOWN)


def _charge_in(result: Result, payment: Payment) -> Charge | None:
    if isinstance(result, Succeeded):
        return result.charge
    if isinstance(result, Declined) and not payment.captured:  # some providers return this after expiry
        return Charge(payment.charge, payment.currency, payment.authorised, 0, 0, is_voided=True)
    return None


def _is_test(result: Result) -> bool:
    return result.charge.is_test if isinstance(result, Succeeded) else isinstance(result, Declined) and result.is_test


def _may_change_at_provider(payment: Payment) -> bool:
    """Return whether a payment can change at the provider while the shop has no request in flight."""
    if payment.flow.is_manual:
        return False
    if payment.state in (PaymentState.VOIDED, PaymentState.FAILED):
        return payment.flow.may_arrive_late and bool(payment.charge)
    return payment.state in (PaymentState.AUTHORISED, *CAPTURED_STATES)


def _may_be_paid_already(job: Job, full_order: FullOrder, number: int) -> bool:
    """Return whether a refund is delayed or repeated, so that its money may have been sent under another key."""
    refund = full_order.refunds[number]
    if full_order.payments[refund.attempt].provider == credit.PROVIDER:  # only the shop can refund store credit
        return False
    is_retry = bool(job.code)  # unlike `attempt`, it is kept when staff retry a dead letter
    is_delayed = abs(now_ms() - refund.created_ms) >= _NEW_REQUEST_AGE_MAX_MS
    return is_retry or is_delayed or any(other.state is RefundState.FAILED for other in full_order.refunds.values())


def _lookup(payment: Payment) -> Lookup:
    return Lookup(payment.request_key, payment.requested_ms or payment.created_ms, payment.charge)


def _check_state(draft: Draft, payment: Payment) -> None:
    """Raise `Again` if the payment's state has changed since the provider was called."""
    if draft.payments[payment.attempt].state is not payment.state:
        raise Again(PAYMENT_MOVED, 0.0)


def _record_voided(payment: Payment, charge_id: str, draft: Draft) -> None:
    _check_state(draft, payment)
    payment_rules.on_voided(draft, payment.attempt, charge_id)


def _record_captured(payment: Payment, charge: Charge, draft: Draft) -> None:
    _check_state(draft, payment)
    payment_rules.on_captured(draft, payment.attempt, charge)


def _store_new_key(payment: Payment, draft: Draft) -> None:
    _check_state(draft, payment)
    payment_rules.on_void_rejected(draft, payment.attempt)


def _parse_subject(run: JobRun) -> tuple[int, int]:
    order_id, _, number = run.job.subject.partition("-")
    return int(order_id), int(number)


async def _discard(run: JobRun) -> None:
    await run.finish()
