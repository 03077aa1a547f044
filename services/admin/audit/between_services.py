"""Checks that each erasure and each revoked session has arrived at the order service, and has its effect there.

Two stores have no common revision, and an event may be on its way. So the auditor reads in this order:

1. How far the order service has acknowledged the events (`acknowledged`).
2. The revision of the order service's store. It has the marks of all acknowledged events, unless it was restored.
3. The revision of the user service's store. It has the cause of each of these marks.

The checks begin with the user service's own records, and not with its events. So they also find an event that was never
written. If the mark is missing, and no event for it is still to be sent, the event is lost.

Both services forget a revoked session when its tokens have expired. So only those of the last ten minutes are checked.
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
from services.admin.audit.view import READS_AT_ONCE, View, batched
from services.orders.privacy.erasure import FORGET_CUSTOMER
from services.orders.records.orders import ADDRESSES
from services.shared.auth.tokens import TOKEN_TTL_S
from services.shared.store.ids import now_ms
from services.users.records import decode_erased

# The order service gets an event within seconds, unless it is unavailable. After an hour, somebody has to look.
OVERDUE_MS: Final = 3_600_000

ERASURE_LOST: Final = declare("erasure_lost", "The order service knows each erasure, or its event is on its way.")
ERASURE_LATE: Final = declare("erasure_late", "The event of an erasure is on its way for at most an hour.")
SIGN_OUT_LOST: Final = declare(
    "sign_out_lost",
    "The order service knows each revoked session that may still have a valid token, or its event is on its way.",
)
ERASED_EXISTS: Final = declare("erased_account_exists", "No account exists that the order service knows as erased.")
ERASED_ORDERS: Final = declare(
    "erased_customer_orders", "No order was placed after its customer's erasure had arrived."
)

_ERASED_AT_USERS: Final = b"users/erased-user/"
_ERASED_AT_ORDERS: Final = b"orders/erased-user/"
_ALL: Final = "*"  # in place of a session's id: all sessions from before a time
_CLOCKS_DIFFER_S: Final = 60


class _EventRecord(Struct, array_like=True):
    """The leading fields of a record in the event log. Later fields, such as the trace, are ignored."""

    at_ms: int
    events: list[tuple[str, str, dict[str, Any]]]


_decode_events: Final = msgspec.json.Decoder(_EventRecord).decode


class Acknowledged(Struct, frozen=True):
    """`cursor` is the sequence up to which the user service has nothing more to send. `acknowledged` is the id of the
    last event that it did send."""

    cursor: str = ""
    acknowledged: str = ""


class _OnTheirWay(NamedTuple):
    """The users and the sessions whose events are still to be sent."""

    erasures: set[str]
    sessions: set[str]


async def acknowledged(store_of_users: kvstore.Client) -> Acknowledged:
    """Return how far the order service has acknowledged the events. Call it before the revisions are chosen."""
    record = await store_of_users.get(b"users/events-progress/orders")
    try:
        return msgspec.json.decode(record.value, type=Acknowledged) if record is not None else Acknowledged()
    except msgspec.DecodeError:
        return Acknowledged()  # the user service sends nothing either, so erasures are reported as late


async def check_between(orders: View, users: View, sent: Acknowledged, jobs: DurableJobs) -> dict[str, int]:
    """Run all checks. Returns how many things of each kind there are."""
    waiting = await _on_their_way(orders, users, sent)
    erasures = sessions = missing = 0
    async for batch in batched(users.scan(_ERASED_AT_USERS), READS_AT_ONCE):
        erasures += len(batch)
        marks = await orders.get([_ERASED_AT_ORDERS + _last_part(one).encode() for one in batch], keys_only=True)
        for record in (record for record, mark in zip(batch, marks, strict=True) if mark is None):
            if _last_part(record) not in waiting.erasures:
                users.findings.add(ERASURE_LOST, record.key, "a mark at the order service, or an event", "neither")
                continue
            missing += 1
            erased = users.decode(decode_erased, record)
            if erased is not None and (age_ms := now_ms() - erased.erased_ms) > OVERDUE_MS:
                users.findings.add(ERASURE_LATE, record.key, "at most 60 minutes", f"{age_ms // 60_000} minutes")
    async for record, has_arrived in _ended_sessions(orders, users):
        sessions += 1
        if has_arrived:
            continue
        name = _last_part(record)
        if (_ALL if name.startswith(_ALL) else name) in waiting.sessions:
            missing += 1
        else:
            users.findings.add(SIGN_OUT_LOST, record.key, "a mark at the order service, or an event", "neither")
    await _check_erased(orders, users, jobs)
    return {"erasures": erasures, "ended sessions": sessions, "events on their way": missing}


async def _on_their_way(orders: View, users: View, sent: Acknowledged) -> _OnTheirWay:
    [record] = await orders.get([b"orders/user-events"])
    position = record.value.decode(errors="replace") if record is not None else ""
    # If the order service was restored, it asks for the events after its own position again.
    after = position.rpartition("-")[0] if position < sent.acknowledged else sent.cursor
    waiting = _OnTheirWay(set(), set())
    for log in (b"users/event-lasting/", b"users/events/"):
        async for record in users.scan(log, start=after.rpartition("-")[0].encode()):
            stored = users.decode(_decode_events, record)
            for number, (kind, _, data) in enumerate(stored.events if stored else ()):
                if f"{_last_part(record)}-{number:03d}" <= after:
                    continue
                if kind == "account.erased":
                    waiting.erasures.add(str(data.get("user_id")))
                elif kind in ("session.ended", "session.all_ended"):
                    waiting.sessions.add(str(data.get("session_id", _ALL)))
    return waiting


async def _ended_sessions(orders: View, users: View) -> AsyncIterator[tuple[kvstore.Record, bool]]:
    """Yield each session that was revoked within the life of a token, and whether the order service knows that."""
    since_ms = now_ms() - TOKEN_TTL_S * 1000
    known = {_last_part(record) async for record in orders.scan(b"orders/ended-session/", keys_only=True)}
    all_before_s = max((int(name[1:]) for name in known if name.startswith(_ALL) and name[1:].isdecimal()), default=0)
    async for record in users.scan(b"users/ended-session/", start=b"%016d" % since_ms, keys_only=True):
        name = _last_part(record)
        is_all = name.startswith(_ALL) and name[1:].isdecimal()
        yield record, int(name[1:]) <= all_before_s + _CLOCKS_DIFFER_S if is_all else name in known


async def _check_erased(orders: View, users: View, jobs: DurableJobs) -> None:
    """Check the accounts and the orders of the customers whom the order service knows as erased."""
    async for marks in batched(orders.scan(_ERASED_AT_ORDERS, keys_only=True), READS_AT_ONCE):
        accounts = await users.get([b"users/user/" + _last_part(mark).encode() for mark in marks], keys_only=True)
        for mark, account in zip(marks, accounts, strict=True):
            if account is not None:
                users.findings.add(ERASED_EXISTS, account.key, "no account", "an account")
            user = _last_part(mark)
            index = orders.scan(b"%b%b/" % (order_indexes.USERS, user.encode()), keys_only=True)
            async for entries in batched(index, READS_AT_ONCE):
                ids = [_last_part(entry).lstrip("0").encode() for entry in entries]
                for order in filter(None, await orders.get([b"orders/order/" + one for one in ids], keys_only=True)):
                    if order.create_revision > mark.create_revision:
                        orders.findings.add(ERASED_ORDERS, order.key, "no order", f"an order of user {user}")
                if not jobs.has(FORGET_CUSTOMER, user):
                    for address in filter(None, await orders.get([ADDRESSES + one for one in ids], keys_only=True)):
                        wanted = f"no address, or a job {FORGET_CUSTOMER}/{user}"
                        orders.findings.add("erased_address", address.key, wanted, "an address")


def _last_part(record: kvstore.Record) -> str:
    return record.key.rpartition(b"/")[2].decode(errors="replace")
