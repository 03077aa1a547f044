"""Checks that every account erasure and session revocation has reached the order service and taken effect.

Separate stores share no revision, and events may be in flight, so the auditor reads in this order:

1. The last event that the order service has acknowledged (`read_delivery_progress`).
2. The revision of the order service's store, which contains a marker for every acknowledged event unless the store has
   been restored from a backup.
3. The revision of the user service's store, which contains the change behind each of those markers.

The checks start from the user service's records rather than its events, so they also catch an event that was never
written. An event is considered lost if its marker is missing and it is not awaiting delivery.

Both services drop a revoked session once its tokens expire, so only the last ten minutes of revocations are checked.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any, Final, NamedTuple

import msgspec
from msgspec import Struct

import kvstore
from services.admin.audit.findings import declare
from services.admin.audit.orders import order_indexes
from services.admin.audit.orders.order_case import DurableJobs
from services.admin.audit.view import KEYS_PER_READ, View, batched
from services.orders.privacy.erasure import FORGET_CUSTOMER_JOB
from services.orders.records.orders import ADDRESSES
from services.shared.auth.tokens import TOKEN_TTL_S
from services.shared.store.ids import now_ms
from services.users.records import decode_erased

# Events normally arrive within seconds. An hour's delay calls for investigation.
DELIVERY_TIMEOUT_MS: Final = 3_600_000

ERASURE_LOST: Final = declare("erasure_lost", "Every erasure has reached the order service, or its event is in flight.")
ERASURE_LATE: Final = declare("erasure_late", "No erasure event has been in flight for more than an hour.")
SIGN_OUT_LOST: Final = declare(
    "sign_out_lost",
    "Every session revocation whose tokens may still be valid has reached the order service, or its event is in "
    "flight.",
)
ERASED_ACCOUNT_EXISTS: Final = declare(
    "erased_account_exists", "Every account marked as erased in the order service has been deleted."
)
ORDER_AFTER_ERASURE: Final = declare(
    "erased_customer_orders", "No order was placed after the order service learned of its customer's erasure."
)

_ERASED_USERS: Final = b"users/erased-user/"
_ERASURE_MARKERS: Final = b"orders/erased-user/"
_ALL_SESSIONS: Final = "*"  # replaces a session id when all sessions before a timestamp are revoked
_CLOCK_SKEW_S: Final = 60


class _EventRecord(Struct, array_like=True):
    """The leading fields of a record in the event log. Later fields, such as the trace, are ignored."""

    at_ms: int
    events: list[tuple[str, str, dict[str, Any]]]


_decode_events: Final = msgspec.json.Decoder(_EventRecord).decode


class DeliveryProgress(Struct, frozen=True):
    """The user service's progress in delivering its events to the order service.

    Every event up to the sequence number `cursor` has been processed. `acknowledged` is the id of the last one
    delivered.
    """

    cursor: str = ""
    acknowledged: str = ""


class _PendingEvents(NamedTuple):
    """The ids of the users and sessions whose events await delivery."""

    erasures: set[str]
    sessions: set[str]


async def read_delivery_progress(users_store: kvstore.Client) -> DeliveryProgress:
    """Return the event delivery progress. Call this before choosing the revisions to audit."""
    record = await users_store.get(b"users/events-progress/orders")
    try:
        return msgspec.json.decode(record.value, type=DeliveryProgress) if record is not None else DeliveryProgress()
    except msgspec.DecodeError:
        return DeliveryProgress()  # delivery is stalled too, so erasures are reported as late


async def check_event_delivery(
    orders: View, users: View, progress: DeliveryProgress, jobs: DurableJobs
) -> dict[str, int]:
    """Check erasures and session revocations, and return counts for the report."""
    pending = await _read_pending_events(orders, users, progress)
    erasure_count = session_count = in_flight_count = 0
    async for batch in batched(users.scan(_ERASED_USERS), KEYS_PER_READ):
        erasure_count += len(batch)
        markers = await orders.get(
            [_ERASURE_MARKERS + _last_segment(record).encode() for record in batch], keys_only=True
        )
        for record in (record for record, marker in zip(batch, markers, strict=True) if marker is None):
            if _last_segment(record) not in pending.erasures:
                users.findings.add(ERASURE_LOST, record.key, "a marker in the order service, or an event", "neither")
                continue
            in_flight_count += 1
            erasure = users.decode(decode_erased, record)
            if erasure is not None and (age_ms := now_ms() - erasure.erased_ms) > DELIVERY_TIMEOUT_MS:
                users.findings.add(ERASURE_LATE, record.key, "at most 60 minutes", f"{age_ms // 60_000} minutes")
    async for record, is_delivered in _revoked_sessions(orders, users):
        session_count += 1
        if is_delivered:
            continue
        session_id = _last_segment(record)
        if (_ALL_SESSIONS if session_id.startswith(_ALL_SESSIONS) else session_id) in pending.sessions:
            in_flight_count += 1
        else:
            users.findings.add(SIGN_OUT_LOST, record.key, "a marker in the order service, or an event", "neither")
    await _check_erased_customers(orders, users, jobs)
    return {"erasures": erasure_count, "ended sessions": session_count, "events on their way": in_flight_count}


async def _read_pending_events(orders: View, users: View, progress: DeliveryProgress) -> _PendingEvents:
    [record] = await orders.get([b"orders/user-events"])
    position = record.value.decode(errors="replace") if record is not None else ""
    # After a restore, the order service requests redelivery from its own position.
    after = position.rpartition("-")[0] if position < progress.acknowledged else progress.cursor
    pending = _PendingEvents(set(), set())
    for log in (b"users/event-lasting/", b"users/events/"):
        async for record in users.scan(log, start=after.rpartition("-")[0].encode()):
            event_record = users.decode(_decode_events, record)
            for number, (kind, _, data) in enumerate(event_record.events if event_record else ()):
                if f"{_last_segment(record)}-{number:03d}" <= after:
                    continue
                if kind == "account.erased":
                    pending.erasures.add(str(data.get("user_id")))
                elif kind in ("session.ended", "session.all_ended"):
                    pending.sessions.add(str(data.get("session_id", _ALL_SESSIONS)))
    return pending


async def _revoked_sessions(orders: View, users: View) -> AsyncIterator[tuple[kvstore.Record, bool]]:
    """Yield (record, is_delivered) for each session revoked within the last token lifetime."""
    since_ms = now_ms() - TOKEN_TTL_S * 1000
    delivered_ids = {_last_segment(record) async for record in orders.scan(b"orders/ended-session/", keys_only=True)}
    revoked_before_s = max(
        (int(name[1:]) for name in delivered_ids if name.startswith(_ALL_SESSIONS) and name[1:].isdecimal()), default=0
    )
    async for record in users.scan(b"users/ended-session/", start=b"%016d" % since_ms, keys_only=True):
        name = _last_segment(record)
        revokes_all = name.startswith(_ALL_SESSIONS) and name[1:].isdecimal()
        yield record, int(name[1:]) <= revoked_before_s + _CLOCK_SKEW_S if revokes_all else name in delivered_ids


async def _check_erased_customers(orders: View, users: View, jobs: DurableJobs) -> None:
    async for markers in batched(orders.scan(_ERASURE_MARKERS, keys_only=True), KEYS_PER_READ):
        accounts = await users.get(
            [b"users/user/" + _last_segment(marker).encode() for marker in markers], keys_only=True
        )
        for marker, account in zip(markers, accounts, strict=True):
            if account is not None:
                users.findings.add(ERASED_ACCOUNT_EXISTS, account.key, "no account", "an account")
            user_id = _last_segment(marker)
            index = orders.scan(b"%b%b/" % (order_indexes.USERS, user_id.encode()), keys_only=True)
            async for entries in batched(index, KEYS_PER_READ):
                order_ids = [_last_segment(entry).lstrip("0").encode() for entry in entries]
                order_keys = [b"orders/order/" + order_id for order_id in order_ids]
                for order in filter(None, await orders.get(order_keys, keys_only=True)):
                    if order.create_revision > marker.create_revision:
                        orders.findings.add(ORDER_AFTER_ERASURE, order.key, "no order", f"an order of user {user_id}")
                if not jobs.has(FORGET_CUSTOMER_JOB, user_id):
                    address_keys = [ADDRESSES + order_id for order_id in order_ids]
                    for address in filter(None, await orders.get(address_keys, keys_only=True)):
                        expected = f"no address, or a job {FORGET_CUSTOMER_JOB}/{user_id}"
                        orders.findings.add("erased_address", address.key, expected, "an address")


def _last_segment(record: kvstore.Record) -> str:
    return record.key.rpartition(b"/")[2].decode(errors="replace")
