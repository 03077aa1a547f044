"""Event delivery to the order service.

The order service is a statically configured subscriber (`services/shared/events/rounds.py`). It receives session
revocations, role and email changes, blocks and erasures in log order. If it is unavailable, requests still succeed,
their responses say so, and the events are delivered later.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from typing import Final

import kvstore
from services.contracts import events
from services.contracts.users import ErasureBody
from services.shared.api.paging import Page, PageQuery, encode_cursor, key_after_cursor
from services.shared.events.delivery import Delivery
from services.shared.events.envelope import Event
from services.shared.events.log import event_time_ms
from services.shared.events.rounds import Subscriber
from services.shared.incidents.records import read_incidents
from services.shared.problems import Problem
from services.shared.store.alarms import REPEAT_INTERVAL_S
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service, use_reserve
from services.shared.store.records import body_of, read_values
from services.users.public_events import unsealed
from services.users.records import ERASURES, EVENTS, decode_erased, erased_key

ORDERS: Final = Service.ORDERS.value
# Ample for a delivery (about 50 ms), but shorter than the storefront's request timeout.
ACK_TIMEOUT_S: Final = 2.0
# Older session revocations are skipped, so that a backlog does not delay newer events. Tokens last ten minutes, and the
# rest allows for clock skew.
_REVOCATION_AGE_MAX_MS: Final = 3_600_000


def orders_subscriber(url: str, secrets: Callable[[], Sequence[str]]) -> Subscriber:
    return Subscriber(
        name=ORDERS,
        url=url.rstrip("/") + events.INBOX_PATH,
        secrets=secrets,
        types=(
            events.SESSION_ENDED,
            events.ALL_SESSIONS_ENDED,
            events.ROLE_CHANGED,
            events.ACCOUNT_BLOCKED,
            events.ACCOUNT_UNBLOCKED,
            events.EMAIL_CHANGED,
            events.EMAIL_SURGE,
            events.STORE_ALARM,
            events.SERVICE_INCIDENT,
            *ERASURES,
        ),
        is_outdated=_is_outdated,
        prepare=unsealed,
    )


def store_alarm_event(kind: str) -> kvstore.Append:
    """Return the write that reports an alarm to the order service, which knows the owner's email address."""
    return EVENTS.append((events.STORE_ALARM, events.ALL_ACCOUNTS, {"kind": kind}))


class IncidentRelay:
    """Reports each kind of open incident to the order service hourly, so that it can email the owner."""

    def __init__(self, store: kvstore.Client) -> None:
        self._store = store
        self._repeat_at_s: dict[str, float] = {}

    async def publish(self) -> None:
        for incident in await read_incidents(self._store, Service.USERS):
            if time.monotonic() >= self._repeat_at_s.get(incident.kind, -math.inf):
                event = EVENTS.append((events.SERVICE_INCIDENT, events.ALL_ACCOUNTS, {"kind": incident.kind}))
                await self._store.txn(success=[event, use_reserve(Service.USERS)])
                self._repeat_at_s[incident.kind] = time.monotonic() + REPEAT_INTERVAL_S


def _is_outdated(event: Event) -> bool:
    return event.type == events.SESSION_ENDED and now_ms() - event_time_ms(event) > _REVOCATION_AGE_MAX_MS


class OrdersService:
    """Reports which events the order service has acknowledged: none, if it is not a subscriber."""

    def __init__(self, store: kvstore.Client, delivery: Delivery) -> None:
        self._store = store
        self._delivery = delivery
        self._is_subscriber = delivery.is_configured(ORDERS)

    async def wait_until_caught_up(self) -> bool:
        """Wait up to `ACK_TIMEOUT_S` for all events so far to be acknowledged, and return whether they were."""
        return self._is_subscriber and await self._delivery.wait_acknowledged(ORDERS, None, ACK_TIMEOUT_S)

    async def erasure(self, user_id: int) -> ErasureBody:
        record = await self._store.get(erased_key(Service.USERS, user_id))
        if record is None:
            raise Problem("not_found", "No account with this id was erased")
        # The record and the event share a revision, because one transaction wrote both.
        is_acknowledged = self._is_subscriber and await self._delivery.acknowledged(ORDERS) >= record.mod_revision
        return body_of(ErasureBody, decode_erased(record.value), orders_acknowledged=is_acknowledged)

    async def waiting_erasures(self, query: PageQuery) -> Page[ErasureBody]:
        """Return a page of unacknowledged erasures, oldest first. Raises `Problem` `invalid_parameter`."""
        requested_cursor = key_after_cursor(query.starting_after)[:-1].decode("ascii", "ignore")
        after = max(requested_cursor, await self._delivery.cursor(ORDERS))
        batch = await EVENTS.read_with_archive(self._store, after, query.limit, (events.ACCOUNT_ERASED,))
        keys = (erased_key(Service.USERS, event.data["user_id"]) for event in batch.events)
        erasures = await read_values(self._store, keys, decode_erased)
        cursor = encode_cursor(batch.last.sequence.encode()) if batch.has_more and batch.last else None
        return Page(
            [body_of(ErasureBody, erasure, orders_acknowledged=False) for erasure in erasures], bool(cursor), cursor
        )
