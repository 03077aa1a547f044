"""Sends the shop's owner digests of notifications (`rules/notifications.py`) and alerts.

They add no write to a sale. Each process follows the event log, and collects the notifications in one record, `Unsent`.
When the rate limit allows an email, one compare-and-set empties that record and enqueues the email. Any number of
processes may attempt this.

Example: in a quiet shop, the owner gets an email within seconds of an order. In a flash sale, the owner gets a burst of
a few emails, and then one every `PAUSE_MS`.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final

import msgspec
import structlog
from msgspec import Struct

import kvstore
from services.contracts.orders import HoldReason, Step
from services.contracts.shop import OwnerMailKind
from services.orders.emails.template_values import OWNER_SUMMARY, money_text
from services.orders.order.order_store import OrderStore
from services.orders.records.alerts import recent_alerts
from services.orders.records.damage import DAMAGED, report_damage
from services.orders.records.orders import order_key
from services.orders.records.public_events import EVENT_LOG, shop_news_in
from services.orders.records.settings import OWNER_KEY, UNSENT_KEY, StoredOwner
from services.orders.rules.notifications import CANCELLED, news_for_shop
from services.orders.rules.payment_rules import REFUND_BY_HAND
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from services.shared.store.records import encode, revision_of
from services.shared.work import jobs

EVERY_S: Final = 2.0
PAUSE_MS: Final = 600_000  # at most 144 emails a day, whatever attackers order
AT_ONCE: Final = 5  # the burst size
_NAMED_MAX: Final = 10  # orders under one heading. The back office has the others
_RECORDS_AT_ONCE: Final = 1000  # of the log: a few milliseconds of CPU time
_DAY_MS: Final = 24 * 3600_000
_PARKED: Final = "parked_jobs"  # sent like an alert, while there is a dead letter

_ATTENTION: Final = "attention"
# The notices that have a heading of their own in the template. Any other is `_HELD` or `_ATTENTION`.
_HELD: Final = "held"
_KINDS: Final[dict[str, OwnerMailKind]] = {
    **dict.fromkeys((HoldReason.CHARGED_BACK, _HELD, _ATTENTION, Step.SEND_REFUND), OwnerMailKind.ATTENTION),
    Step.DECIDE_RETURN: OwnerMailKind.RETURNS,
    CANCELLED: OwnerMailKind.CANCELLATIONS,
    **dict.fromkeys((Step.SHIP, Step.CAPTURE, Step.TRANSFER, Step.GIVE_ADDRESS), OwnerMailKind.ORDERS),
}

log = structlog.get_logger("services.orders")


class Orders(Struct):
    """The orders under one heading: how many, and the ids of the first ones."""

    count: int = 0
    ids: list[int] = []


class Unsent(Struct, tag_field="v", tag=1):
    """The notifications that are not yet sent to the owner.

    - `after`: the key of the newest record of the log that was read.
    - `rested_ms`: when the shop may send `AT_ONCE` emails again. Each email adds `PAUSE_MS`.
    - `told_ms`: when each alert was last sent.
    """

    after: str = ""
    news: dict[str, Orders] = {}
    rested_ms: int = 0
    told_ms: dict[str, int] = {}


decode_unsent: Final = msgspec.json.Decoder(Unsent).decode


async def keep_summing_up(store: kvstore.Client) -> None:
    """Call `sum_up` regularly, until the task is cancelled."""
    while True:
        await asyncio.sleep(EVERY_S)
        try:
            while not await sum_up(store):
                pass
        except kvstore.KvError as error:
            log.warning("the emails to the owner wait for the store", code=error.code)
        except Exception as error:  # no request would notice that this task has ended
            log.error("the emails to the owner have failed", exc_info=error)


async def sum_up(store: kvstore.Client) -> bool:
    """Collect new notifications, and enqueue a digest if the rate limit allows it. Return False if the log has more:
    then call this again. Raises `KvError`."""
    settings, stored = await store.get_many((OWNER_KEY, UNSENT_KEY))
    if settings is None:
        return True
    kinds = (await personal_data(store, Service.ORDERS).decode(StoredOwner, settings.value)).kinds
    unsent = decode_unsent(stored.value) if stored else Unsent()
    unchanged = encode(unsent)
    first = kvstore.append_key(EVENT_LOG.prefix, settings.create_revision)  # when the owner gave an address
    start = max(first, kvstore.key_after(unsent.after.encode()))
    page = await store.range(start, EVENT_LOG.end, limit=_RECORDS_AT_ONCE)
    if await EVENT_LOG.move_stray(store, page.records):
        return False
    for record in page.records:
        unsent.after = record.key.decode()
        for order_id, name in shop_news_in(record):
            heading = _heading(name)
            if _KINDS[heading] in kinds and order_id not in (orders := unsent.news.setdefault(heading, Orders())).ids:
                orders.count, orders.ids = orders.count + 1, [*orders.ids, order_id][:_NAMED_MAX]
    writes: list[kvstore.Operation] = []
    now = now_ms()
    if not page.more and unsent.rested_ms - now <= (AT_ONCE - 1) * PAUSE_MS:
        raised = await _raised_alerts(store) if OwnerMailKind.ALARMS in kinds else {}
        alerts = [name for name, at_ms in raised.items() if at_ms >= unsent.told_ms.get(name, 0) + _DAY_MS]
        if alerts or unsent.news:
            subject = f"{OWNER_SUMMARY}-{now}"
            job = jobs.put(Service.ORDERS, jobs.EMAIL_JOB, subject, mail=OWNER_SUMMARY, news=unsent.news, alarms=alerts)
            writes.append(job)
            told_ms = unsent.told_ms | dict.fromkeys(alerts, now)
            unsent = Unsent(unsent.after, {}, max(unsent.rested_ms, now) + PAUSE_MS, told_ms)
    if encode(unsent) == unchanged:
        return True
    writes.append(kvstore.Put(UNSENT_KEY, encode(unsent)))
    result = await store.txn([kvstore.unchanged(UNSENT_KEY, revision_of(stored))], writes)
    return not (result.succeeded and page.more)  # if another process won the race, it does the rest


def _heading(notice: str) -> str:
    if notice == REFUND_BY_HAND:  # otherwise the same refund would stand under two headings
        return Step.SEND_REFUND
    return notice if notice in _KINDS else _HELD if notice in tuple(HoldReason) else _ATTENTION


async def _raised_alerts(store: kvstore.Client) -> dict[str, int]:
    raised = {alarm.value: at_ms for alarm, at_ms in (await recent_alerts(store)).items()}
    parked = await store.range(prefix=jobs.queue_of(Service.ORDERS).parked_prefix, limit=1, keys_only=True)
    return raised | {_PARKED: now_ms()} if parked.records else raised


async def summary_values(store: kvstore.Client, job: kvstore.Job, language: str, shop_url: str) -> dict[str, Any]:
    """Return the values of a summary, as `EXAMPLES` has them. They have no personal data. An order that staff have
    dealt with meanwhile is left out, so that nobody sends a parcel or a refund twice. Raises `KvError`."""
    news, topics = msgspec.convert(job.arguments["news"], dict[str, Orders]), []
    for name in filter(news.__contains__, _KINDS):
        count, orders = news[name].count, []
        for order_id in news[name].ids:
            try:
                found = await OrderStore(store).read(order_id)
            except DAMAGED:
                await report_damage(store, order_key(order_id))
                continue
            if found is None or name not in map(_heading, news_for_shop(None, found)):
                count -= 1
                continue
            total = money_text(found.order.total, found.order.currency, language)
            orders.append({"number": found.order.number, "total": total, "link": f"{shop_url}/staff/orders/{order_id}"})
        if count:
            topics.append({"name": str(name), "count": count, "orders": orders})
    return {"alarms": job.arguments["alarms"], "topics": topics}
