"""Sends the mails about orders. Each process of the order service takes part, because it can decrypt an email.

The jobs have a queue of their own, so a mail server that is slow or down delays no payment. A mail that fails is tried
again for about two hours. Then, or if the server refuses it for good, its job is parked until staff retry it.

Anybody can order with another person's email. So a mailbox gets only `UNPAID_MAILS_MAX` mails a day about orders that
nobody has paid. Mails about paid orders and about parcels are always sent. The key `orders/mailbox/{day}/{pseudonym}`
has the ids of the mails that count, and a lease deletes it.
"""

from __future__ import annotations

from typing import Final

import structlog

import kvstore
from kvstore import Again, JobRun, Park
from services.contracts.emails import mailbox_of
from services.contracts.orders import is_guest
from services.orders.mails.contents import values_of
from services.orders.order.contacts import guest_token, read_ship_to
from services.orders.order.mail_jobs import OrderMail
from services.orders.order.order_store import OrderStore
from services.shared.mail.mailers import MAIL_REFUSED, MAILER_FAILED, Mail, Mailer, NotSent
from services.shared.mail.writing import Templates
from services.shared.store.leases import SharedLease
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from services.shared.work import jobs
from services.shared.work.worker import Worker

UNPAID_MAILS_MAX: Final = 10  # five orders by bank transfer, with two mails each
_BEFORE_PAYING: Final = (OrderMail.RECEIVED, OrderMail.PAYMENT_DUE)
_DAY_S: Final = 24 * 3600
_AT_ONCE: Final = 16  # in each process. A mail server accepts only some dozen connections from one sender

log = structlog.get_logger("services.orders")


class OrderMails:
    """Does the jobs of `order/mail_jobs.py`. One per process."""

    def __init__(self, store: kvstore.Client, mailer: Mailer, templates: Templates) -> None:
        self._store = store
        self._orders = OrderStore(store)
        self._mailer = mailer
        self._templates = templates
        self._lease = SharedLease(store, _DAY_S, 3600.0)
        queue = jobs.queue_of(Service.ORDERS, jobs.MAIL_JOB)
        self.worker = Worker(store, queue, {jobs.MAIL_JOB: self._handle}, at_once=_AT_ONCE)

    async def _handle(self, run: JobRun) -> None:
        try:
            mail = await self._mail(run.job)
            if mail is not None:
                await self._mailer.send(mail)
        except (NotSent, OSError) as error:
            code = error.code if isinstance(error, NotSent) else MAILER_FAILED
            log.error("mail failed", mail=run.job.subject, attempt=run.job.attempt, why=str(error))
            raise (Park(code, str(error)) if code == MAIL_REFUSED else Again(code)) from None
        await run.finish()

    async def _mail(self, job: kvstore.Job) -> Mail | None:
        """Return the mail of a job, or None if its receiver was erased or has got too many. Raises `NotSent`."""
        order_id, kind = job.arguments["order"], OrderMail(job.arguments["mail"])
        found, contact = await self._orders.read(order_id), await read_ship_to(self._store, order_id)
        if found is None or contact is None or not contact.email:
            return None
        order = found.order
        if kind in _BEFORE_PAYING and not order.captured and not await self._may_get(contact.email, job):
            log.warning("a mail about an unpaid order was dropped: its mailbox has got too many", mail=job.subject)
            return None
        link = f"{self._templates.shop_url}/orders/{order_id}"
        if is_guest(order.user_id):
            link += f"?token={await guest_token(self._store, order)}"
        language = contact.language.replace("_", "-")
        values = values_of(found, kind, job.arguments["number"], language, link)
        return self._templates.write(job.subject, kind, contact.email, language, values)

    async def _may_get(self, email: str, job: kvstore.Job) -> bool:
        """Count a mail about an unpaid order, and return whether it is within the limit. Each mail counts once."""
        local, _, domain = mailbox_of(email).rpartition("@")
        mailbox = f"mailbox {local.replace('.', '')}@{domain}"  # some large providers ignore the dots
        name = await personal_data(self._store, Service.ORDERS).pseudonym(mailbox)
        key, mail_id = f"orders/mailbox/{job.created_ms // 1000 // _DAY_S}/{name}".encode(), job.subject.encode()

        async def count(txn: kvstore.Transaction) -> bool:
            record = await txn.get(key)
            counted = record.value.split() if record is not None else []
            if mail_id in counted or len(counted) >= UNPAID_MAILS_MAX:
                return mail_id in counted
            txn.put(key, b" ".join([*counted, mail_id]), lease=await self._lease.take())
            return True

        return await self._store.run_transaction(count)
