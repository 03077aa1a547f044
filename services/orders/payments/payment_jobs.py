"""The handlers of payment jobs: they call the payment provider, and let unpaid orders expire. Begin at `do_payment`.

`services/orders/providers/provider.py` has the rules for callers of a provider. This module follows them:
- A request's idempotency key and content are stored in the payment's record before the request is sent, and never
  change after that. Only the buyer's email is read from the order's contact, which never changes until it is erased.
- If a request may have been sent before, ask the provider for its result first. If there is none, retry with the same
  key. A worker that crashes leaves no record, so any request that is not brand-new may have been sent (`_result_of`).
- A refused request has had no effect, but an earlier attempt with the same key may have had one. Example: a charge
  succeeds, its response is lost, and the retry is refused. The payment therefore fails only if the provider has no
  result for the key.

A typical payment needs one request to the provider, one transaction, and no read: its job has a copy of the order
(`draft.py`). The transaction commits only if the order is unchanged.

Only one worker at a time runs the job of a payment, but others can change the order meanwhile. Example: the customer
cancels while the provider is being called. The handler then finds the payment in another state, writes nothing, and the
job is retried immediately.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

import structlog
from msgspec import Struct

import kvstore
from kvstore import Again, Park
from kvstore.unstable import Job, JobRun
from services.contracts import credit
from services.contracts.orders import CaptureMode
from services.contracts.states import TAKEN, OrderState, PaymentState, RefundState
from services.orders.order.contacts import read_contacts
from services.orders.order.order_store import OrderStore, commit
from services.orders.payments.inbox import Inbox
from services.orders.payments.lost_webhooks import CHANGES_JOB, read_changes
from services.orders.payments.reconciliation_rounds import RECONCILE_JOB, reconcile_page
from services.orders.payments.unknown_payments import UNKNOWN_PAYMENT_JOB, UnknownPayments
from services.orders.providers.credit import StoreCredit
from services.orders.providers.loading import by_name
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
from services.orders.providers.rate_limit import Pace
from services.orders.records.orders import Payment
from services.orders.records.restores import LIST_PAYMENTS_JOB, RESTORE_RETRY_MS, read_restore
from services.orders.rules import cancellation_rules, payment_rules, reconciliation_rules, refund_rules
from services.orders.rules.draft import (
    EXPIRY_JOB,
    PAYMENT_JOB,
    REFUND_JOB,
    Draft,
    FullOrder,
    snapshot_from_job,
)
from services.shared.store.ids import now_ms, order_number
from services.shared.store.owners import Service
from services.shared.telemetry.tracing import client_span, join, traceparent
from services.shared.work import jobs
from services.shared.work.worker import Handler

# Reason codes of jobs that are retried or dead-lettered. docs/shop/orders.md lists them.
PROVIDER_UNKNOWN: Final = "provider_unknown"
PROVIDER_BUSY: Final = "provider_busy"
PROVIDER_PENDING: Final = "provider_pending"
PROVIDER_MISSING: Final = "provider_missing"
PAYMENT_MOVED: Final = "payment_moved"
VOID_REFUSED: Final = "void_refused"
PROVIDER_REFUSED: Final = "provider_refused"  # the `failure` of a payment or refund, and not a reason of a job
KEY_REUSED: Final = "key_reused"  # the `failure` of a refund whose key was used by one that a restore lost

# Each poll fails only if somebody changed the order while the provider was asked about the charge.
_POLLS_MAX: Final = 8
# Provider lookups that fail within this window share one retry job, which is due at its end. Otherwise each webhook,
# and each customer who returns from the bank, would leave a job while the provider is unavailable.
POLL_AGAIN_MS: Final = 10_000
# A request of at most this age is sent without asking the provider about it first. Another worker may have sent it, but
# the provider still knows its key if it keeps idempotency keys for `_KEYS_KEPT_MS`. The difference allows for clock
# skew and process pauses.
_KEYS_KEPT_MS: Final = 3_600_000
_NEW_MS: Final = 60_000

log = structlog.get_logger("services.orders")


class PaymentJobs:
    """The handlers of all jobs about payments. One per worker process. `share` returns the worker's fair share of the
    queue, from 0 to 1."""

    def __init__(self, store: kvstore.Client, providers: Sequence[Provider], share: Callable[[], float]) -> None:
        self._store = store
        self._orders = OrderStore(store)
        self._providers = by_name(providers)
        self._paces = {name: Pace(one.method.calls_per_s, share) for name, one in self._providers.items()}
        self._inbox = Inbox(store)
        unknown = UnknownPayments(store, self._providers, self._paces)
        self.handlers: Final[dict[str, Handler]] = {
            PAYMENT_JOB: self.do_payment,
            REFUND_JOB: self.do_refund,
            EXPIRY_JOB: self.do_expiry,
            "trim-unreserved": _discard,  # 3.0.0 may have queued one
            RECONCILE_JOB: partial(reconcile_page, store),
            CHANGES_JOB: self.do_changes,
            UNKNOWN_PAYMENT_JOB: unknown.look_up,
            LIST_PAYMENTS_JOB: unknown.list_page,
        }

    async def on_dead_letter(self, job: Job, code: str) -> tuple[list[kvstore.Compare], list[kvstore.Operation]]:
        """Flag an order for staff, in the transaction that dead-letters its job."""
        if job.kind not in (PAYMENT_JOB, REFUND_JOB, EXPIRY_JOB):
            return [], []
        found = await self._orders.read(int(job.subject.partition("-")[0]))
        if found is None:
            return [], []
        draft = Draft(found, now_ms())
        draft.flag_for_review(code)
        return [draft.unchanged], draft.operations()

    async def do_expiry(self, run: JobRun) -> None:
        """Let an order expire."""
        if not await self._waits_for_admin(run, int(run.job.subject)):
            await self._orders.finish(run, int(run.job.subject), cancellation_rules.expire)

    async def _waits_for_admin(self, run: JobRun, order_id: int) -> bool:
        """Postpone a job that could expire or cancel an unpaid order, if a restore may have lost its payment. Return
        whether it was postponed."""
        if not (await read_restore(self._store)).is_in_doubt(order_id):
            return False
        await run.finish(
            success=[jobs.put(Service.ORDERS, run.job.kind, run.job.subject, due_ms=now_ms() + RESTORE_RETRY_MS)]
        )
        return True

    async def do_changes(self, run: JobRun) -> None:
        """Read a page of a provider's events."""
        if run.job.subject in self._paces:
            await self._paces[run.job.subject].acquire()
        await read_changes(run, self._providers.get(run.job.subject), self._inbox)

    # --- payments -----------------------------------------------------------------------------------------------------

    async def do_payment(self, run: JobRun) -> None:
        """Take the next step of a payment, according to its state: authorise, capture, void or reconcile it."""
        order_id, attempt = _subject(run)  # the payment's number in its order; `run.job.attempt` counts retries
        # A job with `once` is never retried. Webhooks and reconciliation write such jobs, to poll the provider.
        is_new = not (run.job.attempt or run.job.once) and now_ms() - run.job.created_ms < _NEW_MS
        found = snapshot_from_job(run.job.arguments, run.revision) if is_new else None
        found = found or await self._orders.read(order_id)
        payment = found.payments.get(attempt) if found is not None else None
        if found is None or payment is None:
            log.warning("no such payment", order_id=order_id, attempt=attempt)
            await run.finish()
            return
        join(found.order.trace)
        if run.job.arguments.get("is_regular") and not self._wants_regular_poll(found, payment):
            await run.finish()
            return
        match payment.state:
            case PaymentState.AUTHORISING | PaymentState.UNKNOWN:
                await self._record_authorisation(run, found, payment, await self._authorise(run, payment))
            case PaymentState.REQUIRES_ACTION:
                if payment.flow.is_by_hand and not payment.is_unwanted and await self._waits_for_admin(run, order_id):
                    return
                await self._record_authorisation(run, found, payment, await self._current_result(payment))
            case PaymentState.CAPTURING:
                await self._capture(run, found, payment)
            case PaymentState.VOIDING:
                await self._void(run, payment)
            case _ if _may_change_at_provider(payment):
                await self._reconcile(run, order_id, attempt)
            case _:
                await run.finish()

    def _wants_regular_poll(self, found: FullOrder, payment: Payment) -> bool:
        """Return whether the periodic reconciliation should look up a payment. Calls for waiting customers have
        priority. If the provider has an event feed, only orders that are still to be shipped are looked up
        individually."""
        if payment.provider not in self._providers:
            return True
        is_listed = isinstance(self._providers[payment.provider], Changes)
        is_needed = found.order.state is OrderState.CONFIRMED or not is_listed
        return is_needed and not self._paces[payment.provider].is_crowded

    async def _reconcile(self, run: JobRun, order_id: int, attempt: int, refund_number: int = 0) -> None:
        """Reconcile a payment with the provider's charge, to find external changes such as a chargeback. The order must
        not change between the read of the order and the provider's response. Otherwise a change by the shop would look
        like one by somebody else. `refund_number` is a refund for which the provider has sent an event."""
        for _ in range(_POLLS_MAX):
            found = await self._orders.read(order_id)
            assert found is not None  # orders are never deleted
            join(found.order.trace)
            payment = found.payments[attempt]
            # Before its migration, an order would count a chargeback twice. The migration writes this job again.
            if not _may_change_at_provider(payment) or found.order.is_unmigrated:
                break
            try:
                charge = await self._present_charge(payment)
                failures = await self._late_failures(found, payment, charge, refund_number) if charge else {}
            except Again:
                if not run.job.once or run.job.arguments.get("is_regular"):
                    raise
                # The provider sends a webhook only once, so retry until it responds. (The periodic reconciliation needs
                # no retry: it runs again anyway.)
                again_ms = (now_ms() // POLL_AGAIN_MS + 1) * POLL_AGAIN_MS
                await run.finish(success=[jobs.put(Service.ORDERS, run.job.kind, run.job.subject, due_ms=again_ms)])
                return
            draft = Draft(found, now_ms())
            for number, code in failures.items():
                refund_rules.refund_failed(draft, number, code)
            if charge is not None and not failures:  # the charge may be older than a failure. Another job reads it anew
                reconciliation_rules.reconcile(draft, attempt, charge)
            if await commit(run.finish, found, draft):
                return
        raise Again(PAYMENT_MOVED, 0.0)

    async def _late_failures(self, found: FullOrder, payment: Payment, charge: Charge, named: int) -> dict[int, str]:
        """Return the codes of the refunds that have failed after they had succeeded, by number. Raises `Again`."""
        failures: dict[int, str] = {}
        for one in reconciliation_rules.refunds_to_recheck(found.refunds.values(), payment.attempt, charge, named):
            result = await self._find(payment, Lookup(one.request_key, one.created_ms, payment.charge, one.provider_id))
            if isinstance(result, Declined):
                failures[one.number] = result.code
        return failures

    async def _authorise(self, run: JobRun, payment: Payment) -> Result | ProviderRefused:
        """Return the result of an authorisation. Send the request if the provider has no result yet. Raises `Again`."""
        provider = self._provider(payment)
        abilities = provider.method.abilities
        if payment.is_unwanted and Ability.VOID_UNSEEN in abilities:
            # It need not be sent: the void that follows also cancels a request that another worker may have sent.
            return await self._find(payment, _lookup(payment)) or Pending("")
        contacts = await read_contacts(self._store, [payment.order_id]) if provider.method.wants_email else {}
        contact = contacts.get(payment.order_id)
        if provider.method.wants_email and contact is None and payment.is_unwanted:
            # After an erasure a retry would differ from the first request, so none is sent. If that request is still on
            # its way, it opens a page whose address nobody learns.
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
        is_doubtful = payment.is_unwanted or payment.state is PaymentState.UNKNOWN
        return await self._result_of(run, payment, provider.authorise, request, _lookup(payment), ask=is_doubtful)

    async def _record_authorisation(
        self, run: JobRun, found: FullOrder, payment: Payment, result: Result | ProviderRefused
    ) -> None:
        """Record the result of an authorisation."""
        order_id, attempt = payment.order_id, payment.attempt

        def decide(draft: Draft) -> None:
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

        await self._orders.finish(run, order_id, decide, found)

    async def _capture(self, run: JobRun, found: FullOrder, payment: Payment) -> None:
        request = Capture(
            key=payment.request_key, amount=payment.capture_amount, currency=payment.currency, charge=payment.charge
        )
        result = await self._result_of(run, payment, self._provider(payment).capture, request, _lookup(payment))
        now = await self._present_charge(payment) if isinstance(result, ProviderRefused) else None

        def decide(draft: Draft) -> None:
            _check_state(draft, payment)
            match result:
                case Succeeded():
                    payment_rules.on_captured(draft, payment.attempt, result.charge)
                case ProviderRefused() | Declined():
                    payment_rules.on_capture_rejected(draft, payment.attempt, now)
                case _:
                    raise Again(PROVIDER_PENDING)

        await self._orders.finish(run, payment.order_id, decide, found)

    async def _void(self, run: JobRun, payment: Payment) -> None:
        taken: Charge | None = None
        request = Void(key=payment.request_key, charge=payment.charge)
        result = last = await self._result_of(run, payment, self._provider(payment).void, request, _lookup(payment))
        if isinstance(result, ProviderRefused):
            # Perhaps there is nothing to void: the customer refused the payment, or somebody captured it.
            found = last = await self._current_result(payment)
            if isinstance(found, Succeeded) and found.charge.captured:
                taken = found.charge
            elif not (isinstance(found, Declined) or (isinstance(found, Succeeded) and found.charge.is_voided)):
                await self._orders.apply(payment.order_id, partial(_store_new_key, payment))
                if isinstance(found, Pending):
                    raise Again(PROVIDER_PENDING)
                raise Park(VOID_REFUSED, f"{result.detail} [{result.code}]")
        elif isinstance(result, Pending | RequiresAction):
            raise Again(PROVIDER_PENDING)

        def decide(draft: Draft) -> None:
            _check_state(draft, payment)
            if taken is not None:
                payment_rules.on_captured(draft, payment.attempt, taken)
            else:
                payment_rules.on_voided(draft, payment.attempt, last.charge.id if isinstance(last, Succeeded) else "")

        await self._orders.finish(run, payment.order_id, decide)

    async def _current_result(self, payment: Payment) -> Result:
        """Return the current state of the payment at the provider, including changes by others. Raises `Again` if there
        is none now."""
        key = request_key(payment.order_id, payment.attempt, Operation.AUTHORISE)
        found = await self._find(payment, Lookup(key, payment.created_ms, payment.charge))
        if found is None:
            raise Again(PROVIDER_UNKNOWN)
        return found

    async def _present_charge(self, payment: Payment) -> Charge | None:
        """Return the charge of a payment that was authorised, or None if the provider's response does not tell."""
        found = await self._current_result(payment)
        if isinstance(found, Succeeded):
            return found.charge
        if isinstance(found, Declined) and not payment.captured:  # some providers return this after expiry
            return Charge(payment.charge, payment.currency, payment.authorised, 0, 0, is_voided=True)
        return None

    # --- refunds ------------------------------------------------------------------------------------------------------

    async def do_refund(self, run: JobRun) -> None:
        """Send a pending refund, and record the result. If the refund has succeeded, check that it has not failed
        since."""
        order_id, number = _subject(run)
        found = await self._orders.read(order_id)
        asked = found.refunds.get(number) if found is not None else None
        if asked is not None and asked.state is RefundState.SUCCEEDED:
            await self._reconcile(run, order_id, asked.attempt, number)
            return
        if found is None or asked is None or asked.state is not RefundState.PENDING:
            await run.finish()
            return
        if found.order.is_unmigrated:
            raise Again(PAYMENT_MOVED)
        join(found.order.trace)
        payment = found.payments[asked.attempt]
        request = Refund(key=asked.request_key, amount=asked.amount, currency=asked.currency, charge=payment.charge)
        lookup = Lookup(asked.request_key, asked.created_ms, payment.charge, asked.provider_id)
        if asked.to_credit:
            result = await self._grant(payment, request)
        else:
            # After a restore, even a new refund may have been sent before, and the provider may have forgotten its key.
            result = await self._result_of(run, payment, self._provider(payment).refund, request, lookup, ask=True)

        def decide(draft: Draft) -> None:
            match result:
                case Succeeded() | Pending() if result.refund_amount not in (None, asked.amount):
                    refund_rules.refund_failed(draft, number, KEY_REUSED)  # the reconciliation records the other one
                case Succeeded():
                    refund_rules.refund_succeeded(draft, number, result.refund)
                case Declined():
                    refund_rules.refund_failed(draft, number, result.code)
                case ProviderRefused():
                    refund_rules.refund_failed(draft, number, PROVIDER_REFUSED)
                case _:
                    raise Again(PROVIDER_PENDING)

        await self._orders.finish(run, order_id, decide, found)

    async def _grant(self, payment: Payment, request: Refund) -> Result | ProviderRefused:
        """Give a refund as store credit. The user service keeps idempotency keys for ever, so the request is sent
        without asking first. Raises `Again`."""
        provider = self._providers.get(credit.PROVIDER)
        if not isinstance(provider, StoreCredit):
            raise Again(PROVIDER_MISSING)
        return await self._ask(payment, partial(provider.grant, payment.user_id), request)

    # --- requests to the provider -------------------------------------------------------------------------------------

    def _provider(self, payment: Payment) -> Provider:
        """Return the provider of a payment. Raises `Again` if this worker does not have it: another one may."""
        provider = self._providers.get(payment.provider)
        if provider is None:
            log.warning("this worker does not have the provider of a payment", provider=payment.provider)
            raise Again(PROVIDER_MISSING)
        return provider

    async def _result_of(
        self,
        run: JobRun,
        payment: Payment,
        send: Callable[..., Awaitable[Result]],
        request: Struct,
        lookup: Lookup,
        *,
        ask: bool = False,
    ) -> Result | ProviderRefused:
        """Return the current result of a provider request, and send the request if it has none. All requests use this.

        The result is looked up first. The exception is the first attempt of a recent request: there the idempotency key
        prevents a duplicate. With `ask` the lookup is never skipped. Raises `Again`."""
        is_new = abs(now_ms() - lookup.sent_ms) < _NEW_MS and not (ask or run.job.attempt or run.job.once)
        if not is_new or self._provider(payment).method.keys_kept_ms < _KEYS_KEPT_MS:
            found = await self._find(payment, lookup)
            if found is not None:
                return found
        await self._paces[payment.provider].acquire()
        result = await self._ask(payment, send, request)
        # After a refused capture or void, the caller looks at the whole charge.
        if isinstance(result, ProviderRefused) and isinstance(request, Authorise | Refund):
            return await self._find(payment, lookup) or result
        return result

    async def _ask(
        self, payment: Payment, send: Callable[..., Awaitable[Result]], request: Struct
    ) -> Result | ProviderRefused:
        """Send a request for a payment. Return the result, or the refusal of the request. Raises `Again` if the
        provider gives no usable response, or if the same request may succeed later."""
        try:
            with client_span(f"provider {type(request).__name__.lower()}", {}):
                return await send(request, traceparent=traceparent() or None)
        except ProviderUnknown as error:
            raise await self._unknown(payment) from error
        except ProviderRefused as refused:
            log.warning(
                "provider refused a request", order_id=payment.order_id, code=refused.code, detail=refused.detail
            )
            if refused.is_retryable:
                raise Again(PROVIDER_BUSY) from refused
            return refused

    async def _find(self, payment: Payment, lookup: Lookup) -> Result | None:
        """Return the current result of a request, or None if the provider has none. Raises `Again`."""
        provider = self._provider(payment)
        await self._paces[payment.provider].acquire()
        try:
            with client_span("provider find", {}):
                return await provider.find(lookup, traceparent=traceparent() or None)
        except ProviderUnknown as error:
            raise await self._unknown(payment) from error

    async def _unknown(self, payment: Payment) -> Again:
        """Record that the outcome of an authorisation is unknown. Return the exception for the job."""
        if payment.state is PaymentState.AUTHORISING:
            await self._orders.apply(
                payment.order_id, lambda draft: payment_rules.on_no_response(draft, payment.attempt)
            )
        return Again(PROVIDER_UNKNOWN)


def _may_change_at_provider(payment: Payment) -> bool:
    """Return whether a payment can change at the provider while the shop has no request in flight."""
    if payment.flow.is_by_hand:
        return False
    if payment.state in (PaymentState.VOIDED, PaymentState.FAILED):
        return payment.flow.may_arrive_late and bool(payment.charge)
    return payment.state in (PaymentState.AUTHORISED, *TAKEN)


def _lookup(payment: Payment) -> Lookup:
    """Return what the shop knows of the current request of a payment."""
    return Lookup(payment.request_key, payment.requested_ms or payment.created_ms, payment.charge)


def _check_state(draft: Draft, payment: Payment) -> None:
    """Raises `Again` if the payment's state has changed since the provider was called."""
    if draft.payments[payment.attempt].state is not payment.state:
        raise Again(PAYMENT_MOVED, 0.0)


def _store_new_key(payment: Payment, draft: Draft) -> None:
    """Record that the provider refused to void the payment: the next request needs a new idempotency key."""
    _check_state(draft, payment)
    payment_rules.on_void_rejected(draft, payment.attempt)


def _subject(run: JobRun) -> tuple[int, int]:
    order_id, _, number = run.job.subject.partition("-")
    return int(order_id), int(number)


async def _discard(run: JobRun) -> None:
    await run.finish()
