"""Alerts that notify the owner of shop-wide problems.

    await raise_alert(store, Alarm.UNPAID_ORDERS)

The back office shows an alert for up to `ALERT_VISIBLE_MS`, and the owner is emailed at most once a day per kind
(`emails/owner.py`). Unlike `put_alert`, `raise_alert` also logs it.

A new kind needs a message in `ALERTS` (`services/pages/presentation/wording.py`). The email uses a generic sentence
unless the `owner-summary` template defines a specific one.

The store's own alarms are not `Alarm` values, because their kinds are open-ended and the pages reject an unknown value.
They are recorded only for the email. The back office reads them from the nodes, which works without a commit.

A failure that lasts until it is repaired is an incident instead (`services/shared/incidents/`).
"""

from __future__ import annotations

import time
from typing import Final
from weakref import WeakKeyDictionary

import structlog

import kvstore
from services.contracts.shop import Alarm
from services.orders.records.settings import STORE_ALERTS, USER_INCIDENTS, StoredAlert, alert_key, decode_alert
from services.shared.incidents.kinds import INCIDENT_ADVICE
from services.shared.incidents.records import INCIDENT_TTL_S, read_incidents
from services.shared.store.alarms import BACKUP_ALARMS, KNOWN_KINDS
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service, use_reserve
from services.shared.store.records import encode

__all__ = [
    "Alarm",
    "incident_alerts",
    "put_alert",
    "put_store_alert",
    "raise_alert",
    "recent_alerts",
    "recent_store_alerts",
    "user_incident_writes",
]

ALERT_VISIBLE_MS: Final = 3 * 24 * 3600_000  # long enough to span a weekend
_COOLDOWN_S: Final = 60.0  # a flood of requests must not become a flood of writes

_last_raised_at: Final[WeakKeyDictionary[kvstore.Client, dict[Alarm, float]]] = WeakKeyDictionary()

log = structlog.get_logger("services.orders")


def put_alert(alarm: Alarm) -> kvstore.Put:
    return kvstore.Put(alert_key(alarm), encode(StoredAlert(now_ms())))


def put_store_alert(kind: str) -> kvstore.Put:
    """Return the write that alerts the owner to an alarm of either service's store."""
    if kind in BACKUP_ALARMS:  # `backups.py` reports these too, and the owner needs only one email
        return put_alert(Alarm.BACKUP_FAILED)
    if kind not in KNOWN_KINDS:  # a compromised user service must not choose our keys, or the text of an email
        kind = "other"
    return kvstore.Put(STORE_ALERTS + kind.encode(), encode(StoredAlert(now_ms())))


def user_incident_writes(kind: str) -> list[kvstore.Put | kvstore.Delete]:
    """Return the writes that email the owner about an incident of the user service."""
    if kind not in INCIDENT_ADVICE:  # as in `put_store_alert`
        kind = "other"
    put = kvstore.Put(USER_INCIDENTS + kind.encode(), b"", lease=kvstore.lease_for(INCIDENT_TTL_S))
    return [put, use_reserve(Service.ORDERS)]


async def incident_alerts(store: kvstore.Client) -> list[str]:
    """Return `incident:{service}:{kind}` for the incidents of both services. Raises `KvError`."""
    names = {f"incident:orders:{incident.kind}" for incident in await read_incidents(store, Service.ORDERS)}
    async for record in store.scan(prefix=USER_INCIDENTS):
        names.add(f"incident:users:{record.key.removeprefix(USER_INCIDENTS).decode()}")
    return sorted(names)


async def raise_alert(store: kvstore.Client, alarm: Alarm) -> None:
    """Record an alert, unless this process has done so within the last minute. Raises `KvError`."""
    raised_at = _last_raised_at.setdefault(store, {})
    if alarm in raised_at and time.monotonic() - raised_at[alarm] < _COOLDOWN_S:
        return
    raised_at[alarm] = time.monotonic()
    log.error("alarm", alarm=alarm.value)
    try:
        await store.txn(success=[put_alert(alarm), use_reserve(Service.ORDERS)])
    except BaseException:
        raised_at.pop(alarm, None)  # the next call tries again
        raise


async def recent_alerts(store: kvstore.Client) -> dict[Alarm, int]:
    """Return when each visible alert was last raised, in milliseconds. Raises `KvError`."""
    records = zip(Alarm, await store.get_many(map(alert_key, Alarm)), strict=True)
    alert_times = {alarm: decode_alert(record.value).raised_ms for alarm, record in records if record is not None}
    return {alarm: at_ms for alarm, at_ms in alert_times.items() if now_ms() - at_ms < ALERT_VISIBLE_MS}


async def recent_store_alerts(store: kvstore.Client) -> dict[str, int]:
    """Return when each recent kind of store alarm was last reported, in milliseconds. Raises `KvError`."""
    alert_times = {
        record.key.removeprefix(STORE_ALERTS).decode(): decode_alert(record.value).raised_ms
        async for record in store.scan(prefix=STORE_ALERTS)
    }
    return {kind: at_ms for kind, at_ms in alert_times.items() if now_ms() - at_ms < ALERT_VISIBLE_MS}
