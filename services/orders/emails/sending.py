"""Sends order emails. Every order service process runs a sender.

`follower.py` enqueues emails in batches on a dedicated queue, so that a slow or unavailable mail server cannot delay
payments. A batch is sent concurrently and finished in one transaction, which creates an individual job for each failed
or deferred email. Those jobs are retried for about three days. After that, or for a rejected recipient, they become
dead letters that staff can retry or discard. If the mailbox does not exist, the order is flagged instead.

If a process is killed or steps aside, its unfinished work is repeated. This resends at most `DUPLICATES_MAX` emails,
each with its original Message-ID.

An email that exceeds the rate limit is deferred. `budget.py` decides for how long, and when it is dropped instead.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from typing import Any, Final
from urllib.parse import urlencode

import structlog
from msgspec import convert
from msgspec.structs import replace

import kvstore
from kvstore import Again, Park, unstable
from kvstore.unstable import JobRun
from services.contracts.shop import ShopCache
from services.orders.emails.budget import HOUR_MS, EmailBudget, hours_until_retry, is_rate_limited, is_useful_later
from services.orders.emails.follower import BATCH_SIZE
from services.orders.emails.owner import summary_values
from services.orders.emails.seller import LegalInfoCache
from services.orders.emails.template_values import OWNER_SUMMARY, REFUND_EMAILS, email_values
from services.orders.order.contacts import confirmation_code, signed_token, token_version
from services.orders.order.order_store import OrderStore
from services.orders.records.full_order import FullOrder, build_full_order
from services.orders.records.orders import Order, ShipTo, address_key, decode_order, first_events, order_key
from services.orders.records.public_events import DueEmail
from services.orders.records.restores import RESTORE_RETRY_DELAY_MS, Restore, read_restore, read_seen_restore
from services.orders.records.settings import read_owner
from services.orders.records.texts import decrypt_text
from services.orders.rules.contact_rules import flag_rejected_email, has_link
from services.orders.rules.notifications import CONFIRMATIONS, Notice, OrderEmail, is_outdated
from services.orders.rules.refund_rules import SYSTEM_REASONS
from services.shared.emails.incidents import send_tracked
from services.shared.emails.mailers import Attachment, Mailer, NotSent, UnknownRecipient, job_failure
from services.shared.emails.rendering import Templates
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from services.shared.store.records import encode
from services.shared.telemetry import tracing
from services.shared.work import jobs
from services.shared.work.worker import RESTART_DELAY_S, Worker

_PAYMENT_REQUESTS: Final = (OrderEmail.PAYMENT_DUE, OrderEmail.PAY_AGAIN, OrderEmail.AVAILABILITY)
_ORDER_ONLY_EMAILS: Final = (OrderEmail.RECEIVED, OrderEmail.PAID)
_QUEUE: Final = jobs.queue_of(Service.ORDERS, jobs.EMAIL_JOB)
# Per-process limits, high enough to keep the mailer's connections busy while some sends are blocked. The first counts
# emails rather than batches, because most batches in a quiet shop contain only one.
_EMAIL_CONCURRENCY: Final = 6 * BATCH_SIZE
_JOB_CONCURRENCY: Final = 32
DUPLICATES_MAX: Final = _EMAIL_CONCURRENCY + _JOB_CONCURRENCY

log = structlog.get_logger("services.orders")


class OrderEmails:
    """Handles the jobs on the email queue. One instance per process."""

    def __init__(self, store: kvstore.Client, mailer: Mailer, templates: Templates, shop: ShopCache) -> None:
        self._store = store
        self._orders = OrderStore(store)
        self._personal = personal_data(store, Service.ORDERS)
        self._mailer = mailer
        self._templates = templates
        self._shop = shop
        self._legal = LegalInfoCache(store)
        self._budget = EmailBudget(store)
        self._slots = asyncio.Semaphore(_EMAIL_CONCURRENCY)
        self._acquire_lock = asyncio.Lock()  # batches that each hold only some of their slots could deadlock
        handlers = {jobs.EMAIL_BATCH_JOB: self._handle_batch, jobs.EMAIL_JOB: self._handle_single}
        self.worker = Worker(store, _QUEUE, handlers, at_once=_JOB_CONCURRENCY)

    async def _handle_batch(self, run: JobRun) -> None:
        emails = [email_job(email) for email in convert(run.job.arguments["emails"], list[DueEmail])]
        # On a retry, split the batch into individual jobs. Otherwise, if one email crashes the process, every retry
        # would resend the others.
        if run.job.attempt:
            await run.finish(success=[_QUEUE.write(job) for job in emails])
            return
        async with AsyncExitStack() as stack:
            async with self._acquire_lock:
                for _ in emails[:BATCH_SIZE]:
                    await stack.enter_async_context(self._slots)
            records = await self._store.get_many([key for job in emails for key in _record_keys(job)])
            results = await asyncio.gather(*map(self._first_attempt, emails, records[::2], records[1::2]))
            await _finish_batch(run, [write for writes in results for write in writes])

    async def _first_attempt(
        self, job: unstable.Job, record: kvstore.Record | None, address: kvstore.Record | None
    ) -> list[kvstore.Operation]:
        """Try to send a batched email. Return the write for its retry job or dead letter, if it needs one."""
        tracing.resume(job.traceparent)
        try:
            with tracing.work_span(f"job {job.kind}", "CONSUMER", job.traceparent, {"job.attempt": 0}):
                return await self._send(job, record, address)
        except (NotSent, OSError) as error:
            failure = _report_failure(job, error)
        except Exception as error:  # a store error or damaged record; let the worker classify it
            log.warning("email postponed", email_id=job.subject, why=type(error).__name__)
            return [_QUEUE.write(job)]
        if isinstance(failure, Park):
            dead_letter = unstable.ParkedJob(job, failure.code, failure.detail, now_ms())
            return [kvstore.Put(_QUEUE.parked_key(job.kind, job.subject), encode(dead_letter))]
        due_ms = now_ms() + int(1000 * _QUEUE.pause_s(0))
        return [_QUEUE.write(replace(job, due_ms=due_ms, attempt=1, code=failure.code))]

    async def _handle_single(self, run: JobRun) -> None:
        job = run.job
        try:
            if job.arguments["mail"] == OWNER_SUMMARY:
                writes = await self._send_summary(job)
            else:
                writes = await self._send(job, *await self._store.get_many(_record_keys(job)))
        except (NotSent, OSError) as error:
            raise _report_failure(job, error) from None
        await run.finish(success=writes)

    async def _send(
        self, job: unstable.Job, record: kvstore.Record | None, address: kvstore.Record | None
    ) -> list[kvstore.Operation]:
        """Send an email about the order in `record`, unless it is outdated, rate-limited or its recipient was erased.

        Return the write for a new job if the email is deferred. Raises `NotSent`.
        """
        order_id = job.arguments["order"]
        kind = OrderEmail(job.arguments["mail"])
        contact = await self._contact(address)
        if record is None or address is None or contact is None:
            return []
        order = decode_order(record.value)
        if order.is_email_wrong:
            return []
        is_plain_sale = order.awaits_initial_payment or (order.paid_ms and order.events == len(first_events(order)))
        restore = Restore() if is_plain_sale and not order.withdrawn_links else await read_restore(self._store)
        # After a restore, the order may already be paid, or an erasure or address correction may still await replay.
        if restore.is_in_doubt(order_id) or (order.may_have_been_paid and kind in _PAYMENT_REQUESTS):
            return [
                jobs.put(
                    Service.ORDERS, job.kind, job.subject, due_ms=now_ms() + RESTORE_RETRY_DELAY_MS, **job.arguments
                )
            ]
        snapshot = None if kind in _ORDER_ONLY_EMAILS else await self._orders.read(order_id)
        snapshot = snapshot or build_full_order(order, record.mod_revision, {}, address.value)
        notice = Notice(kind, job.arguments["number"], job.arguments.get("detail", ""))
        was_deferred = "waited" in job.arguments
        is_obsolete = was_deferred and is_rate_limited(snapshot, kind) and not is_useful_later(order, kind)
        if is_obsolete or is_outdated(snapshot, notice):
            return []
        # Retries are exempt, or a mail server outage would exhaust the budget. Staff messages to a verified address are
        # exempt because an attacker cannot trigger them.
        is_exempt = (
            job.attempt or ("message" in job.arguments and order.is_proved) or not is_rate_limited(snapshot, kind)
        )
        if not (is_exempt or await self._budget.take(order, contact.email, was_deferred=was_deferred)):
            return _defer(job, order) if is_useful_later(order, kind) else []
        try:
            await self._render_and_send(job, snapshot, notice, contact, await self._link(order))
        except UnknownRecipient:
            await self._orders.apply(order_id, partial(flag_rejected_email, email_changed_ms=order.email_changed_ms))
            log.warning("email dropped because the mailbox does not exist", email_id=job.subject)
        return []

    async def _render_and_send(
        self, job: unstable.Job, snapshot: FullOrder, notice: Notice, contact: ShipTo, link: str
    ) -> None:
        kind = notice.kind
        language = contact.language.replace("_", "-")
        if kind is OrderEmail.SHIPPED:
            parcel = snapshot.shipments[notice.number]
            carrier, tracking = [await decrypt_text(self._store, text) for text in (parcel.carrier, parcel.tracking)]
            snapshot = replace(snapshot, shipments={parcel.number: replace(parcel, carrier=carrier, tracking=tracking)})
        legal = await self._legal.recent(email_language := self._templates.language_of(language))
        # Month and country names must be in the same language as the template.
        language = language if language.partition("-")[0] == email_language else email_language
        is_restored = kind in REFUND_EMAILS and (await read_seen_restore(self._store)).has_restored(snapshot.order.id)
        message = job.arguments.get("message", "")
        values = email_values(snapshot, notice, language, link, contact, legal, message, is_restored=is_restored)
        if values.get("message"):
            message = await decrypt_text(self._store, values["message"])
            values["message"] = "" if message in SYSTEM_REASONS else message
        if kind is OrderEmail.WITHDRAWAL:
            values |= {name: await decrypt_text(self._store, values[name]) for name in ("name", "email", "items")}
            values["email"] = values["email"] or contact.email
        files = legal.attachments if kind in CONFIRMATIONS else ()
        await self._deliver(job.subject, kind, contact.email, language, values, files)

    async def _send_summary(self, job: unstable.Job) -> list[kvstore.Operation]:
        """Send a digest, unless the owner's address was removed or nothing is left to report. Raises `NotSent`."""
        owner = (await read_owner(self._store)).body()
        if owner.email:
            values = await summary_values(self._store, job, owner.language, self._templates.shop_url)
            if values["alarms"] or values["topics"]:
                await self._deliver(job.subject, OWNER_SUMMARY, owner.email, owner.language, values)
        return []

    async def _deliver(
        self, id_: str, kind: str, to: str, language: str, values: dict[str, Any], files: tuple[Attachment, ...] = ()
    ) -> None:
        shop_values = (await self._shop.get()).email_context(self._templates.shop_url)
        message = self._templates.write(id_, kind, to, language, values | shop_values)
        translate = partial(self._templates.overlay.translated, self._templates.language_of(language))
        files = tuple(Attachment(_file_name(file.name, translate), file.text) for file in files)
        message = replace(message, attachments=files)
        await send_tracked(self._store, self._mailer, message, is_for_owner=kind == OWNER_SUMMARY)

    async def _contact(self, address: kvstore.Record | None) -> ShipTo | None:
        contact = None if address is None else await self._personal.decode(ShipTo, address.value)
        return contact if contact is not None and contact.email else None

    async def _link(self, order: Order) -> str:
        query = {}
        needs_code = order.is_unpaid and not order.is_proved
        restore = await read_seen_restore(self._store) if has_link(order) or needs_code else Restore()
        if has_link(order):
            version = token_version(order, restore)
            query["token"] = await signed_token(self._personal, order.id, order.user_id, version, restore.link_key)
        if needs_code:
            query["confirm"] = await confirmation_code(self._personal, order, restore.link_key)
        return f"{self._templates.shop_url}/orders/{order.id}?{urlencode(query)}".removesuffix("?")


def email_job(email: DueEmail) -> unstable.Job:
    # The job subject determines the Message-ID, which mailboxes use to drop duplicates.
    subject = f"{email.order_id}-{email.version}-{email.kind}-{email.number}"
    now = now_ms()
    arguments = {"order": email.order_id, "mail": email.kind, "number": email.number, "detail": email.detail}
    if email.message is not None:
        arguments["message"] = email.message
    return unstable.Job(jobs.EMAIL_JOB, subject, now, now, arguments, traceparent=email.traceparent)


def _defer(job: unstable.Job, order: Order) -> list[kvstore.Operation]:
    """Return the write that retries a rate-limited email, or nothing if it has waited too long."""
    hours = hours_until_retry(order, job.created_ms)
    if hours is None:
        log.warning("rate-limited email dropped", email_id=job.subject)
        return []
    due_ms = (now_ms() // HOUR_MS + hours) * HOUR_MS
    return [_QUEUE.write(replace(job, due_ms=due_ms, arguments={**job.arguments, "waited": True}))]


async def _finish_batch(run: JobRun, writes: list[kvstore.Operation]) -> None:
    """Finish a batch, waiting for space if the store is full.

    Failing instead would make the worker resend the whole batch every minute. Other errors from `JobRun.finish`
    propagate.
    """
    while not run.is_ended:
        try:
            await run.finish(success=writes)
        except kvstore.QuotaExceeded:
            await asyncio.sleep(RESTART_DELAY_S)


def _record_keys(job: unstable.Job) -> tuple[bytes, bytes]:
    return order_key(job.arguments["order"]), address_key(job.arguments["order"])


def _report_failure(job: unstable.Job, error: NotSent | OSError) -> Again | Park:
    log.error("email failed", email_id=job.subject, attempt=job.attempt, why=str(error))
    return job_failure(error)


def _file_name(name: str, translate: Callable[[str], str]) -> str:
    """Translate an attachment's file name. The message catalogues contain only the `.txt` names."""
    stem, _, suffix = name.rpartition(".")
    return f"{translate(f'{stem}.txt').removesuffix('.txt')}.{suffix}"
