"""Sends the mails about orders. Each process of the order service takes part, because it can decrypt an email.

The jobs have a queue of their own, so a mail server that is slow or down delays no payment. A mail that fails is tried
again for about three days. Then, or if the server refuses it for good, its job is parked until staff retry it.

Anybody can order with another person's email. So a mailbox gets only `UNPAID_MAILS_MAX` mails a day about orders that
nobody has paid. Further orders are collected: every half hour, one mail has the links to all of them. So a stranger can
neither flood a mailbox, nor keep a link from its owner. Mails about paid orders and about parcels are always sent.

| key, after `orders/mailbox/` | holds |
|---|---|
| `{pseudonym}/{day}` | nothing: its version is the number of mails. A lease deletes it |
| `{pseudonym}/collected/{order}` | nothing: the order's link is still to be sent |
"""

from __future__ import annotations

import asyncio
from typing import Any, Final

import structlog
from msgspec.structs import replace

import kvstore
from kvstore import JobRun
from services.contracts.emails import inbox_of
from services.contracts.orders import is_guest
from services.contracts.shop import KnownShop
from services.contracts.states import OrderState
from services.orders.mails.contents import CONFIRMATIONS, LINKS, OWNER_SUMMARY, values_of
from services.orders.mails.owner import summary_values
from services.orders.mails.seller import KnownPapers
from services.orders.order.contacts import link_number, signed_token
from services.orders.order.draft import full_order
from services.orders.order.mail_jobs import Notice, OrderMail, is_outdated
from services.orders.order.order_store import OrderStore
from services.orders.order.records import Order, ShipTo, address_key, decode_order, first_events, order_key
from services.orders.order.restores import PAUSE_MS, Restore, read_restore
from services.orders.order.texts import open_text
from services.orders.payments.payment_rules import REASON_CANCELLED
from services.orders.payments.reconciliation_rules import MONEY_CAME_BACK
from services.orders.shop.records import read_owner
from services.shared.mail.mailers import Attachment, Mailer, NotSent, job_failure
from services.shared.mail.writing import Templates
from services.shared.store.ids import now_ms
from services.shared.store.leases import SharedLease
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from services.shared.store.records import read_keys, read_values
from services.shared.work import jobs
from services.shared.work.worker import Worker

UNPAID_MAILS_MAX: Final = 10  # five orders by bank transfer, with two mails each
COLLECT_MS: Final = 1800_000  # 48 mails a day, as for the links of an account
LINKS_MAX: Final = 200  # in one mail. Its HTML stays below the 100 KB at which Gmail cuts it off
_BEFORE_PAYING: Final = (OrderMail.RECEIVED, OrderMail.PAYMENT_DUE)
_WITHOUT_PARTS: Final = (OrderMail.RECEIVED, OrderMail.PAID)
_OUR_REASONS: Final = (REASON_CANCELLED, MONEY_CAME_BACK)  # of refunds. No person has written them
_DAY_S: Final = 24 * 3600
# Requests that reach the store together share a round of Raft, and cost a fraction of single ones. So many jobs run at
# once, and they call the store only at multiples of `_TICK_S`. The mailer limits its connections by itself.
_AT_ONCE: Final = 512
_TICK_S: Final = 0.1

log = structlog.get_logger("services.orders")


class OrderMails:
    """Does the jobs of `order/mail_jobs.py`. One per process."""

    def __init__(self, store: kvstore.Client, mailer: Mailer, templates: Templates, known: KnownShop) -> None:
        self._store = store
        self._orders = OrderStore(store)
        self._personal = personal_data(store, Service.ORDERS)
        self._mailer = mailer
        self._templates = templates
        self._known = known
        self._papers = KnownPapers(store)
        self._lease = SharedLease(store, _DAY_S, 3600.0)
        queue = jobs.queue_of(Service.ORDERS, jobs.MAIL_JOB)
        self.worker = Worker(store, queue, {jobs.MAIL_JOB: self._handle}, at_once=_AT_ONCE)

    async def _handle(self, run: JobRun) -> None:
        job = run.job
        await _next_tick()
        send = {LINKS: self._send_links, OWNER_SUMMARY: self._send_summary}.get(job.arguments["mail"], self._send)
        try:
            writes = await send(job)
        except (NotSent, OSError) as error:
            log.error("mail failed", mail=job.subject, attempt=job.attempt, why=str(error))
            raise job_failure(error) from None
        await _next_tick()
        await run.finish(success=writes)

    async def _send(self, job: kvstore.Job) -> list[kvstore.Operation]:
        """Send a mail about an order, unless it is outdated, or its receiver was erased or has got too many. Return
        the writes that end the job. Raises `NotSent`."""
        order_id, kind = job.arguments["order"], OrderMail(job.arguments["mail"])
        record, address = await read_keys(self._store, (order_key(order_id), address_key(order_id)))
        contact = await self._contact(address)
        if record is None or address is None or contact is None:
            return []
        order = decode_order(record.value)
        is_usual_sale = order.is_first_paying or (order.paid_ms and order.events == len(first_events(order)))
        restore = Restore() if is_usual_sale else await read_restore(self._store)
        if order.state is OrderState.PENDING_PAYMENT and restore.doubts(order_id):  # it may ask for money that has come
            return [jobs.put(Service.ORDERS, job.kind, job.subject, due_ms=now_ms() + PAUSE_MS, **job.arguments)]
        order = replace(order, withdrawn_links=link_number(order, restore))
        # Only the first attempt counts. Otherwise a mail server that is down would use up what a mailbox may get.
        if kind in _BEFORE_PAYING and not order.captured and not job.attempt:
            mailbox = await self._personal.pseudonym(f"mailbox {inbox_of(contact.email)}")
            if not await self._count(mailbox, job):
                collected = kvstore.Put(b"%b%d" % (_collected(mailbox), order_id), b"")
                return [collected, _links_job(mailbox, (now_ms() // COLLECT_MS + 1) * COLLECT_MS)]
        found = None if kind in _WITHOUT_PARTS else await self._orders.read(order_id)
        found = found or full_order(order, record.mod_revision, {}, address.value)
        notice = Notice(kind, job.arguments["number"], job.arguments.get("detail", ""))
        if is_outdated(found, notice):
            return []
        language, link = contact.language.replace("_", "-"), await self._link(order)
        if kind is OrderMail.SHIPPED:
            parcel = found.shipments[notice.number]
            carrier, tracking = [await open_text(self._store, text) for text in (parcel.carrier, parcel.tracking)]
            found = replace(found, shipments={parcel.number: replace(parcel, carrier=carrier, tracking=tracking)})
        papers = await self._papers.recent(self._templates.language_of(kind, language).partition("-")[0])
        values = values_of(found, notice, language, link, contact, papers, job.arguments.get("message", ""))
        if values.get("message"):
            message = await open_text(self._store, values["message"])
            values["message"] = "" if message in _OUR_REASONS else message
        files = papers.attachments if kind in CONFIRMATIONS else ()
        await self._deliver(job.subject, kind, contact.email, language, values, files)
        return []

    async def _send_summary(self, job: kvstore.Job) -> list[kvstore.Operation]:
        """Send a summary, if the owner still has an address. Raises `NotSent`."""
        owner = await read_owner(self._store)
        if owner.email:
            values = await summary_values(self._store, job, owner.language, self._templates.shop_url)
            await self._deliver(job.subject, OWNER_SUMMARY, owner.email, owner.language, values)
        return []

    async def _send_links(self, job: kvstore.Job) -> list[kvstore.Operation]:
        """Send one mail with the links to the collected orders of a mailbox. Return the writes that end the job. Raises
        `NotSent`."""
        mailbox = job.arguments["mailbox"]
        page = await self._store.range(prefix=_collected(mailbox), limit=LINKS_MAX)
        ids = [int(record.key.rpartition(b"/")[2]) for record in page.records]
        found = await read_values(self._store, map(order_key, ids), decode_order)
        contacts = [await self._contact(one) for one in await read_keys(self._store, map(address_key, ids))]
        orders = [
            {"number": order.number, "link": await self._link(order)}
            for order, contact in zip(found, contacts, strict=True)
            if contact is not None
        ]
        if first := next(filter(None, contacts), None):
            id_ = f"{job.subject}-{max(record.mod_revision for record in page.records)}-{min(ids)}"
            to, language = inbox_of(first.email), first.language.replace("_", "-")
            await self._deliver(id_, LINKS, to, language, {"orders": orders})
        sent = [kvstore.Delete(record.key) for record in page.records]
        return [*sent, _links_job(mailbox, now_ms())] if page.more else [*sent]

    async def _deliver(
        self, id_: str, kind: str, to: str, language: str, values: dict[str, Any], files: tuple[Attachment, ...] = ()
    ) -> None:
        of_shop = (await self._known.recent()).in_mails(self._templates.shop_url)
        mail = self._templates.write(id_, kind, to, language, values | of_shop)
        await self._mailer.send(replace(mail, attachments=files))

    async def _contact(self, address: kvstore.Record | None) -> ShipTo | None:
        """Return the contact in the address record of an order, or None if it was erased."""
        contact = None if address is None else await self._personal.decode(ShipTo, address.value)
        return contact if contact is not None and contact.email else None

    async def _link(self, order: Order) -> str:
        link = f"{self._templates.shop_url}/orders/{order.id}"
        if not is_guest(order.user_id):
            return link
        return f"{link}?token={await signed_token(self._personal, order.id, order.user_id, order.withdrawn_links)}"

    async def _count(self, mailbox: str, job: kvstore.Job) -> bool:
        """Count a mail about an unpaid order, and return whether it is within the limit."""
        key = f"orders/mailbox/{mailbox}/{job.created_ms // 1000 // _DAY_S}".encode()
        few = kvstore.Compare(key, kvstore.Target.VERSION, kvstore.Relation.LESS, UNPAID_MAILS_MAX)
        return (await self._store.txn([few], [kvstore.Put(key, b"", lease=await self._lease.take())])).succeeded


def _collected(mailbox: str) -> bytes:
    return f"orders/mailbox/{mailbox}/collected/".encode()


def _links_job(mailbox: str, due_ms: int) -> kvstore.Put:
    """Return the write of the job that sends collected links. All writes with the same time make one job."""
    return jobs.put(Service.ORDERS, jobs.MAIL_JOB, f"{LINKS}-{mailbox}", due_ms=due_ms, mail=LINKS, mailbox=mailbox)


async def _next_tick() -> None:
    await asyncio.sleep(_TICK_S - asyncio.get_running_loop().time() % _TICK_S)
