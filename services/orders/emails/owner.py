"""Builds the shop owner's digests of notifications (`rules/notifications.py`) and alerts.

Digests add no writes to a sale. `following.py` collects notifications from the event log into a single `Unsent` record.
When the rate limit allows, one compare-and-set empties that record and enqueues the email.

In a quiet shop, the owner is emailed within seconds of an order. In a flash sale, a short burst is followed by one
email every `INTERVAL_MS`.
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

INTERVAL_MS: Final = 600_000  # 144 emails a day, however many orders an attacker places
BURST_SIZE: Final = 5
_LISTED_MAX: Final = 10  # the rest are visible in the back office
_DAY_MS: Final = 24 * 3600_000
_DEAD_LETTERS: Final = "parked_jobs"  # a pseudo-alert, raised while any dead letter exists

_ATTENTION: Final = "attention"
# Notices listed in `_KIND_BY_HEADING` get their own heading. The rest go under the "held" or "attention" heading.
_HELD: Final = "held"
_KINDS: Final[dict[str, OwnerMailKind]] = {
    **dict.fromkeys((HoldReason.CHARGED_BACK, _HELD, _ATTENTION, Step.SEND_REFUND), OwnerMailKind.ATTENTION),
    WITHDRAWAL: OwnerMailKind.RETURNS,
    Step.DECIDE_RETURN: OwnerMailKind.RETURNS,
    CANCELLED: OwnerMailKind.CANCELLATIONS,
    **dict.fromkeys((Step.SHIP, Step.CAPTURE, Step.TRANSFER, Step.GIVE_ADDRESS), OwnerMailKind.ORDERS),
}


class Orders(Struct):
    """The number of orders under a heading, and the first few ids."""

    count: int = 0
    ids: list[int] = []


class Unsent(Struct, tag_field="v", tag=1):
    """Notifications that have not been sent to the owner yet.

    - `after`: the key of the last log record read. This is also the cursor for customer emails.
    - `rested_ms`: when the full burst is available again. Each email adds `INTERVAL_MS`.
    - `told_ms`: when each alert was last sent.
    """

    after: str = ""
    news: dict[str, Orders] = {}
    rested_ms: int = 0
    told_ms: dict[str, int] = {}


decode_unsent: Final = msgspec.json.Decoder(Unsent).decode


def collect(unsent: Unsent, kinds: Collection[OwnerMailKind], notices: Iterable[tuple[int, str]]) -> None:
    """Add the `(order id, name)` notices that belong to one of `kinds` to `unsent`."""
    for order_id, heading in dict.fromkeys((order_id, _heading(name)) for order_id, name in notices):
        if _KINDS[heading] in kinds and order_id not in (orders := unsent.news.setdefault(heading, Orders())).ids:
            orders.count, orders.ids = orders.count + 1, [*orders.ids, order_id][:_LISTED_MAX]


async def flush_digest(store: kvstore.Client, unsent: Unsent, kinds: Collection[OwnerMailKind]) -> list[kvstore.Put]:
    """Empty `unsent` and return the digest job, if there is anything to report and the rate limit allows.

    The caller must write both in one transaction. Raises `KvError`.
    """
    now = now_ms()
    if unsent.rested_ms - now > (BURST_SIZE - 1) * INTERVAL_MS:
        return []
    raised = await _raised_alerts(store) if OwnerMailKind.ALARMS in kinds else {}
    alerts = [name for name, at_ms in raised.items() if at_ms >= unsent.told_ms.get(name, 0) + _DAY_MS]
    if not (alerts or unsent.news):
        return []
    subject = f"{OWNER_SUMMARY}-{now}"
    job = jobs.put(Service.ORDERS, jobs.EMAIL_JOB, subject, mail=OWNER_SUMMARY, news=unsent.news, alarms=alerts)
    unsent.news, unsent.rested_ms = {}, max(unsent.rested_ms, now) + INTERVAL_MS
    unsent.told_ms |= dict.fromkeys(alerts, now)
    return [job]


def _heading(notice: str) -> str:
    if notice in (REFUND_BY_HAND, REFUND_FAILED):  # avoid listing the same refund under two headings
        return Step.SEND_REFUND
    return notice if notice in _KINDS else _HELD if notice in tuple(HoldReason) else _ATTENTION


async def _raised_alerts(store: kvstore.Client) -> dict[str, int]:
    try:
        raised = {alarm.value: at_ms for alarm, at_ms in (await recent_alerts(store)).items()}
    except DECODE_ERRORS:  # must not block customer emails; the auditor identifies the record
        raised = {Alarm.DAMAGED_RECORD.value: now_ms()}
    dead_letters = await store.range(prefix=jobs.queue_of(Service.ORDERS).parked_prefix, limit=1, keys_only=True)
    return raised | {_DEAD_LETTERS: now_ms()} if dead_letters.records else raised


async def summary_values(store: kvstore.Client, job: unstable.Job, language: str, shop_url: str) -> dict[str, Any]:
    """Return the template values for a digest (see `EXAMPLES`), which contain no personal data.

    Orders that staff have since handled are omitted, so that nobody ships or refunds twice. Raises `KvError`.
    """
    news, topics = msgspec.convert(job.arguments["news"], dict[str, Orders]), []
    for name in filter(news.__contains__, _KINDS):
        count, orders = news[name].count, []
        for order_id in news[name].ids:
            try:
                full_order = await OrderStore(store).read(order_id)
            except DECODE_ERRORS:
                await report_damage(store, order_key(order_id))
                continue
            if full_order is None or name not in map(_heading, new_shop_notices(None, full_order)):
                count -= 1
                continue
            total = money_text(full_order.order.total, full_order.order.currency, language)
            orders.append(
                {"number": full_order.order.number, "total": total, "link": f"{shop_url}/staff/orders/{order_id}"}
            )
        if count:
            topics.append({"name": str(name), "count": count, "orders": orders})
    return {"alarms": job.arguments["alarms"], "topics": topics}
