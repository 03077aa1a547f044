"""The order service as a receiver of this service's events.

The order service is a configured subscriber (`services/shared/events/rounds.py`). It gets revoked sessions, roles,
blocks and erasures, in the order of the log. Nothing here depends on it: if it is unavailable, the responses say so,
and it gets the events later.
"""

from __future__ import annotations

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
from services.shared.problems import Problem
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.store.records import body_of, read_values
from services.users.public_events import with_mailbox
from services.users.records import ERASURES, EVENTS, decode_erased, erased_key

ORDERS: Final = Service.ORDERS.value
# A delivery takes some 50 ms. The pages wait longer than this for a response.
WAIT_S: Final = 2.0
# After this time, a session's revocation is not sent any more, so a backlog does not hold up newer events. Tokens live
# for ten minutes. The rest is for wrong clocks.
_SESSIONS_MATTER_MS: Final = 3_600_000


def orders_subscriber(url: str, secrets: Callable[[], Sequence[str]]) -> Subscriber:
    """Return the order service at `url` as a subscriber."""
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
            events.EMAIL_SURGE,
            *ERASURES,
        ),
        is_outdated=_is_outdated,
        prepare=with_mailbox,
    )


def _is_outdated(event: Event) -> bool:
    return event.type == events.SESSION_ENDED and now_ms() - event_time_ms(event) > _SESSIONS_MATTER_MS


class OrdersService:
    """Says what the order service has acknowledged. If it is not a subscriber, it has acknowledged nothing."""

    def __init__(self, store: kvstore.Client, delivery: Delivery) -> None:
        self._store = store
        self._delivery = delivery
        self._is_subscriber = delivery.is_configured(ORDERS)

    async def catches_up(self) -> bool:
        """Wait at most `WAIT_S` until it has acknowledged all events so far. Return whether it has."""
        return self._is_subscriber and await self._delivery.wait_acknowledged(ORDERS, None, WAIT_S)

    async def erasure(self, user_id: int) -> ErasureBody:
        """Return how far the erasure of an account is. Raises `Problem` `not_found`."""
        record = await self._store.get(erased_key(Service.USERS, user_id))
        if record is None:
            raise Problem("not_found", "No account with this id was erased")
        # The record and the event were written by one transaction.
        has_arrived = self._is_subscriber and await self._delivery.acknowledged(ORDERS) >= record.mod_revision
        return body_of(ErasureBody, decode_erased(record.value), orders_acknowledged=has_arrived)

    async def waiting_erasures(self, query: PageQuery) -> Page[ErasureBody]:
        """Return a page of the erasures that it has not acknowledged, the oldest first. Raises `Problem`
        `invalid_parameter`."""
        asked = key_after_cursor(query.starting_after)[:-1].decode("ascii", "ignore")
        after = max(asked, await self._delivery.cursor(ORDERS))
        batch = await EVENTS.read_with_archive(self._store, after, query.limit, (events.ACCOUNT_ERASED,))
        keys = (erased_key(Service.USERS, event.data["user_id"]) for event in batch.events)
        found = await read_values(self._store, keys, decode_erased)
        cursor = encode_cursor(batch.last.sequence.encode()) if batch.has_more and batch.last else None
        return Page([body_of(ErasureBody, one, orders_acknowledged=False) for one in found], bool(cursor), cursor)
