"""Sends the shop's owner digests of notifications (`rules/notifications.py`) and alerts.

They add no write to a sale. `following.py` reads the notifications from the event log, and collects them in one record,
`Unsent`. When the rate limit allows an email, one compare-and-set empties that record and enqueues the email.

Example: in a quiet shop, the owner gets an email within seconds of an order. In a flash sale, the owner gets a burst of
a few emails, and then one every `PAUSE_MS`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any, Final

import msgspec
from msgspec import Struct

import kvstore
from kvstore import unstable
from services.contracts.orders import HoldReason, Step
from services.contracts.shop import Alarm, OwnerMailKind
from services.orders.emails.template_values import OWNER_SUMMARY, money_text
from services.orders.order.order_store import OrderStore
from services.orders.records.alerts import recent_alerts
from services.orders.records.damage import report_damage
from services.orders.records.orders import order_key
from services.orders.rules.notifications import CANCELLED, WITHDRAWAL, new_shop_notices
from services.orders.rules.refund_rules import REFUND_BY_HAND, REFUND_FAILED
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.store.sealing import DECODE_ERRORS
from services.shared.work import jobs

PAUSE_MS: Final = 600_000  # at most 144 emails a day, whatever attackers order
AT_ONCE: Final = 5  # the burst size
_NAMED_MAX: Final = 10  # orders under one heading. The back office has the others
_DAY_MS: Final = 24 * 3600_000
_PARKED: Final = "parked_jobs"  # sent like an alert, while there is a dead letter

_ATTENTION: Final = "attention"
# The notices that have a heading of their own in the template. Any other is `_HELD` or `_ATTENTION`.
_HELD: Final = "held"
_KINDS: Final[dict[str, OwnerMailKind]] = {
    **dict.fromkeys((HoldReason.CHARGED_BACK, _HELD, _ATTENTION, Step.SEND_REFUND), OwnerMailKind.ATTENTION),
    WITHDRAWAL: OwnerMailKind.RETURNS,
    Step.DECIDE_RETURN: OwnerMailKind.RETURNS,
    CANCELLED: OwnerMailKind.CANCELLATIONS,
    **dict.fromkeys((Step.SHIP, Step.CAPTURE, Step.TRANSFER, Step.GIVE_ADDRESS), OwnerMailKind.ORDERS),
}


class Orders(Struct):
    """The orders under one heading: how many, and the ids of the first ones."""

    count: int = 0
    ids: list[int] = []


class Unsent(Struct, tag_field="v", tag=1):
    """The notifications that are not yet sent to the owner.

    - `after`: the key of the newest record of the log that was read, also for the emails to customers.
    - `rested_ms`: when the shop may send `AT_ONCE` emails again. Each email adds `PAUSE_MS`.
    - `told_ms`: when each alert was last sent.
    """

    after: str = ""
    news: dict[str, Orders] = {}
    rested_ms: int = 0
    told_ms: dict[str, int] = {}


decode_unsent: Final = msgspec.json.Decoder(Unsent).decode


def collect(unsent: Unsent, kinds: Collection[OwnerMailKind], news: Iterable[tuple[int, str]]) -> None:
    """Add the notices of these kinds to `unsent`. Each is the id of an order and a name."""
    for order_id, heading in dict.fromkeys((order_id, _heading(name)) for order_id, name in news):
        if _KINDS[heading] in kinds and order_id not in (orders := unsent.news.setdefault(heading, Orders())).ids:
            orders.count, orders.ids = orders.count + 1, [*orders.ids, order_id][:_NAMED_MAX]


async def sum_up(store: kvstore.Client, unsent: Unsent, kinds: Collection[OwnerMailKind]) -> list[kvstore.Put]:
    """If there is news and the rate limit allows an email, empty `unsent`, and return the job of its digest. The caller
    writes both in one transaction. Raises `KvError`."""
    now = now_ms()
    if unsent.rested_ms - now > (AT_ONCE - 1) * PAUSE_MS:
        return []
    raised = await _raised_alerts(store) if OwnerMailKind.ALARMS in kinds else {}
    alerts = [name for name, at_ms in raised.items() if at_ms >= unsent.told_ms.get(name, 0) + _DAY_MS]
    if not (alerts or unsent.news):
        return []
    subject = f"{OWNER_SUMMARY}-{now}"
    job = jobs.put(Service.ORDERS, jobs.EMAIL_JOB, subject, mail=OWNER_SUMMARY, news=unsent.news, alarms=alerts)
    unsent.news, unsent.rested_ms = {}, max(unsent.rested_ms, now) + PAUSE_MS
    unsent.told_ms |= dict.fromkeys(alerts, now)
    return [job]


def _heading(notice: str) -> str:
    if notice in (REFUND_BY_HAND, REFUND_FAILED):  # otherwise the same refund would stand under two headings
        return Step.SEND_REFUND
    return notice if notice in _KINDS else _HELD if notice in tuple(HoldReason) else _ATTENTION


async def _raised_alerts(store: kvstore.Client) -> dict[str, int]:
    try:
        raised = {alarm.value: at_ms for alarm, at_ms in (await recent_alerts(store)).items()}
    except DECODE_ERRORS:  # this must not stop the emails to customers. The auditor names the record
        raised = {Alarm.DAMAGED_RECORD.value: now_ms()}
    parked = await store.range(prefix=jobs.queue_of(Service.ORDERS).parked_prefix, limit=1, keys_only=True)
    return raised | {_PARKED: now_ms()} if parked.records else raised


async def summary_values(store: kvstore.Client, job: unstable.Job, language: str, shop_url: str) -> dict[str, Any]:
    """Return the values of a summary, as `EXAMPLES` has them. They have no personal data. An order that staff have
    dealt with meanwhile is left out, so that nobody sends a parcel or a refund twice. Raises `KvError`."""
    news, topics = msgspec.convert(job.arguments["news"], dict[str, Orders]), []
    for name in filter(news.__contains__, _KINDS):
        count, orders = news[name].count, []
        for order_id in news[name].ids:
            try:
                found = await OrderStore(store).read(order_id)
            except DECODE_ERRORS:
                await report_damage(store, order_key(order_id))
                continue
            if found is None or name not in map(_heading, new_shop_notices(None, found)):
                count -= 1
                continue
            total = money_text(found.order.total, found.order.currency, language)
            orders.append({"number": found.order.number, "total": total, "link": f"{shop_url}/staff/orders/{order_id}"})
        if count:
            topics.append({"name": str(name), "count": count, "orders": orders})
    return {"alarms": job.arguments["alarms"], "topics": topics}
