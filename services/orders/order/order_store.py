"""Reads and updates orders and their parts: payments, grants, refunds, shipments and returns.

An update reads the order, applies a rule to a draft (`rules/draft.py`) and commits it with compare-and-set, retrying on
conflict. There are three entry points, all of which join the order's original trace:

- `change` is for commands. The transaction also writes the idempotency record and, for staff, an audit log entry.
- `finish` is for durable jobs. The transaction also deletes the job.
- `apply` is for everything else.

An order with at most one payment and no other parts is read in one request. Further parts are then read at the same
revision, and paginated if they exceed the store's response limit (1 MiB).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Concatenate, Final, ParamSpec

from msgspec.structs import replace

import kvstore
from kvstore import Again
from kvstore.unstable import JobRun
from services.contracts.email_addresses import base_address
from services.contracts.states import OrderState, RefundState
from services.orders.catalogue.discarded_stock import write_off_discarded
from services.orders.order.contacts import read_ship_to
from services.orders.order.writes import finalise
from services.orders.prices.tables_and_coupons import coupon_needs_online_payment
from services.orders.records.full_order import FullOrder, base_reads, build_full_order, extra_part_prefixes
from services.orders.records.limited_releases import read_demand, waitlist_write
from services.orders.records.orders import (
    DECODERS,
    Order,
    Part,
    Payment,
    Refund,
    Shipment,
    decode_order,
    order_key,
    part_key,
)
from services.orders.records.prices import COUPON_USES, coupon_key, decode_coupon
from services.orders.records.products import decode_item, item_key, on_hand_key
from services.orders.records.restores import read_restore
from services.orders.records.stock import alert_if_reserved
from services.orders.records.unpaid_counts import (
    ReservationLimitExceeded,
    coupon_count_key,
    coupon_share,
    holds_coupon_unpaid,
)
from services.orders.records.unreserved import (
    is_covered,
    needed_units,
    read_free_units,
    read_removed_skus,
    waiting_entry,
    waiting_key,
)
from services.orders.rules import fulfilment_rules, staff_permissions
from services.orders.rules.bodies import encode_order_body, part_body, redact_part
from services.orders.rules.draft import REFUND_JOB, Draft, job_subject, parts_of
from services.shared.api.etags import etag
from services.shared.auth.tokens import Caller, Scope
from services.shared.problems import Problem
from services.shared.store.audit_log import NO_CHANGE, Change, diff_fields
from services.shared.store.idempotency import Attempt, IdempotentRequest, Response
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.store.records import encode, read_values
from services.shared.store.sealing import DataKey
from services.shared.telemetry import tracing
from services.shared.work.jobs import queue_of

# Conflicts are limited to concurrent updates of the same order by its customer, staff or a worker.
ATTEMPTS_MAX: Final = 8
_RETRY_DELAY_S: Final = 0.1
_TYPICAL_SALE_MS: Final = 60_000  # too short to ship an order and then restore the shop
# Fields whose changes appear in the audit log. None contains free text.
_AUDITED_FIELDS: Final = (
    "state",
    "stock",
    "owed",
    "authorised",
    "captured",
    "refunded",
    "return_status",
    "needs_attention",
)
_AUDITED_PART_FIELDS: Final = ("state", "amount", "authorised", "captured", "refunded", "is_goodwill", "to_credit")

Arguments = ParamSpec("Arguments")
Write = Callable[[list[kvstore.Compare], list[kvstore.Operation]], Awaitable[bool]]


class _LostStockRace(Exception):
    """Another order claimed the stock that an unreserved order needs, after availability was checked."""


class OrderStore:
    def __init__(self, store: kvstore.Client) -> None:
        self._store = store

    async def read(self, order_id: int) -> FullOrder | None:
        """Return the order with its parts, all at one revision, or None if there is no such order."""
        result = await self._store.txn(success=base_reads(order_id))
        records, address, payment = (read.records for read in result.ranges)
        if not records:
            return None
        order = decode_order(records[0].value)
        parts: dict[type[Part], Sequence[kvstore.Record]] = {Payment: payment}
        if prefixes := extra_part_prefixes(order):
            parts.update(zip(prefixes, await self._read_all(list(prefixes.values()), result.revision), strict=True))
        snapshot = build_full_order(order, records[0].mod_revision, parts, address[0].value if address else b"")
        if order.refunds_pending:
            snapshot = await self._with_dead_letters(snapshot)
        return await self._with_availability(snapshot) if order.is_waiting_unreserved else snapshot

    async def _with_dead_letters(self, snapshot: FullOrder) -> FullOrder:
        numbers = {
            queue_of(Service.ORDERS).parked_key(REFUND_JOB, job_subject(refund.order_id, number)): number
            for number, refund in snapshot.refunds.items()
            if refund.state is RefundState.PENDING
        }
        records = await self._store.get_many(list(numbers))
        return replace(snapshot, dead_letters={numbers[record.key]: record for record in records if record})

    async def _with_availability(self, snapshot: FullOrder) -> FullOrder:
        units = needed_units(snapshot.order)
        removed_skus = await read_removed_skus(self._store, snapshot.order.id, units)
        is_sold_out = not is_covered(units, await read_free_units(self._store, units.keys() - removed_skus))
        await alert_if_reserved(self._store, snapshot.order.units if is_sold_out else {})
        return replace(snapshot, is_sold_out=is_sold_out)

    async def _read_all(self, prefixes: list[bytes], revision: int) -> list[Sequence[kvstore.Record]]:
        ranges = [kvstore.Range(prefix, kvstore.prefix_end(prefix), revision=revision) for prefix in prefixes]
        try:
            return [result.records for result in (await self._store.txn(success=ranges)).ranges]
        except kvstore.Refused as error:
            if error.code != "result_too_large":
                raise
        return [[record async for record in self._store.scan(prefix=prefix, revision=revision)] for prefix in prefixes]

    async def read_for(self, caller: Caller, order_id: int) -> FullOrder:
        """Return an order. Raises `Problem` `not_found` if it does not exist or the caller may not see it."""
        snapshot = await self.read(order_id)
        if snapshot is None or not may_see(caller, snapshot.order):
            raise order_not_found()
        return snapshot

    async def read_part_for(self, caller: Caller, order_id: int, kind: type[Part], number: int) -> tuple[bytes, int]:
        """Return the body and revision of a grant, refund, shipment or return.

        Raises `Problem` `not_found` if it does not exist or the caller may not see it.
        """
        keys = (order_key(order_id), part_key(kind.machine.noun, order_id, number))
        order, record = await self._store.get_many(keys)
        if order is None or not may_see(caller, decode_order(order.value)):
            raise order_not_found()
        part = record and DECODERS[kind](record.value)
        if not (record and part) or (isinstance(part, Refund) and not (part.is_for_customer or caller.is_staff)):
            raise Problem("not_found", f"The order has no such {kind.machine.noun}")
        return encode(part_body(redact_part(part, is_staff=caller.is_staff))), record.mod_revision

    async def is_own(self, caller: Caller, snapshot: FullOrder) -> bool:
        """Return whether the order belongs to the caller's account or uses the caller's email address."""
        if snapshot.order.user_id == caller.user_id:
            return True
        ship_to = await read_ship_to(self._store, snapshot.order.id) if caller.mailbox else None
        return ship_to is not None and caller.has_mailbox(base_address(ship_to.email))

    async def change(
        self,
        command: IdempotentRequest,
        caller: Caller,
        order_id: int,
        rule: Callable[Concatenate[Draft, Arguments], Part | Response | None],
        *arguments: Arguments.args,
        **options: Arguments.kwargs,
    ) -> Response:
        """Run a command that applies `rule(draft, *arguments, **options)` to an order.

        The rule may return a response, or the part to respond with. Otherwise the response contains the order.

        Raises any `Problem` from the rule, as well as `not_found`, `forbidden` (see `staff_permissions.py`) and
        `precondition_failed` for a stale `If-Match`. Raises `ReservationLimitExceeded` if `Draft.limits` are exceeded.
        """

        async def prepare(_: Sequence[kvstore.RangeResult]) -> Attempt:
            snapshot = await self.read_for(caller, order_id)
            tracing.join(snapshot.order.trace)
            if command.check_match is not None:
                command.check_match((etag(snapshot.revision), snapshot.order.version, snapshot.order.strict_version))
            draft = Draft(snapshot, now_ms(), caller.user_id, await command.shop_key())
            result = rule(draft, *arguments, **options)
            is_flagged = False
            if caller.is_staff:
                is_flagged = staff_permissions.check(
                    snapshot, draft, caller.role, is_own=await self.is_own(caller, snapshot)
                )
            if isinstance(result, Shipment) and caller.api_key and Scope.READ_ORDERS not in caller.scopes:
                result = replace(result, carrier="", tracking="", reason="")  # free text is personal data
            response = result if isinstance(result, Response) else _response(snapshot, draft.order, result)
            compare, operations = await self._transaction(draft)

            def to_problem(error: kvstore.Refused) -> Problem:
                if error.code in ("request_too_large", "value_too_large"):  # see `checkout/order_size.py`
                    advice = "send fewer at a time, and mark shipments as delivered before you receive their return"
                    return Problem("order_state", f"Too many lines for one update: {advice}")
                problem = _shortage_problem(error, operations, draft)
                if snapshot.order.is_waiting_unreserved and problem.code == "insufficient_stock":
                    raise _LostStockRace
                return problem

            change = NO_CHANGE if command.staff is None else _audit_change(snapshot, draft, is_flagged=is_flagged)
            return Attempt(response, compare, operations, on_refused=to_problem, change=change)

        for _ in range(ATTEMPTS_MAX):
            with suppress(_LostStockRace):
                return await command.run(self._store, prepare)
        raise Problem("contended", "Concurrent orders kept changing the stock, so nothing was saved: try again")

    async def apply(
        self,
        order_id: int,
        rule: Callable[[Draft], object],
        write: Write | None = None,
        known: FullOrder | None = None,
        shop_key: DataKey | None = None,
    ) -> bool:
        """Apply `rule` to an order outside a command, and return False if the order does not exist.

        `write` commits the transaction and may extend it. `known` is a snapshot to use for the first attempt, which
        saves a read. `shop_key` is required to store free text. Raises `Again` after repeated conflicts.
        """
        for _ in range(ATTEMPTS_MAX):
            snapshot = known or await self.read(order_id)
            known = None
            if snapshot is None:
                return False
            tracing.join(snapshot.order.trace)
            draft = Draft(snapshot, now_ms(), shop_key=shop_key)
            rule(draft)
            if await self.commit(write or self._write, snapshot, draft):
                return True
        raise Again("contended", _RETRY_DELAY_S)

    async def finish(
        self, run: JobRun, order_id: int, rule: Callable[[Draft], object], known: FullOrder | None = None
    ) -> None:
        """Update an order as `apply` does, and complete a job in the same transaction. Raises `Again` and `JobLost`."""
        if not await self.apply(order_id, rule, run.finish, known):
            await run.finish()

    async def _write(self, compare: list[kvstore.Compare], success: list[kvstore.Operation]) -> bool:
        return (await self._store.txn(compare, success)).succeeded

    async def commit(self, write: Write, snapshot: FullOrder, draft: Draft) -> bool:
        """Commit a draft. Return False after a conflict, or if an unreserved order lost its stock."""
        try:
            return await write(*await self._transaction(draft))
        except kvstore.Refused as error:
            if not (snapshot.order.is_waiting_unreserved and error.code == "out_of_range"):
                raise
            return False

    async def _transaction(self, draft: Draft) -> tuple[list[kvstore.Compare], list[kvstore.Operation]]:
        """Return a draft's comparisons and writes.

        A late payment or a replacement takes stock without a place, so it may take only a limited release's free units.
        """
        compare = [draft.before.unchanged, *await self._apply_coupon_limits(draft)]
        if await self._confirms_restored_order(draft):
            fulfilment_rules.ask_if_shipped(draft)
        operations = finalise(draft)
        operations += _waiting_index_writes(draft)
        compare += await write_off_discarded(self._store, draft.order, operations)
        for number, record in draft.before.dead_letters.items():
            if draft.refunds[number].state is not RefundState.PENDING:
                compare.append(kvstore.unchanged(record.key, record.mod_revision))  # a retry may be sending the refund
                operations.append(kvstore.Delete(record.key))
        skus = draft.skus_taken_from_stock
        for item in await read_values(self._store, map(item_key, skus), decode_item) if skus else ():
            if item.is_limited_release:
                demand, _ = await read_demand(self._store, item.sku)
                for position, operation in enumerate(operations):
                    if isinstance(operation, kvstore.Add) and operation.key == on_hand_key(item.sku):
                        operations[position] = kvstore.Add(operation.key, operation.delta, min=demand.claimed_units)
                compare.append(demand.unchanged)
                operations.append(waitlist_write(demand.waitlist))
        return compare, operations

    async def _confirms_restored_order(self, draft: Draft) -> bool:
        """Return whether the draft confirms an order from a backup. A typical sale needs no read for this."""
        before = draft.before.order
        if before.state is OrderState.CONFIRMED or draft.order.state is not OrderState.CONFIRMED:
            return False
        if before.awaits_initial_payment and abs(draft.now_ms - before.created_ms) < _TYPICAL_SALE_MS:
            return False
        return (await read_restore(self._store)).has_restored(before.id)

    async def _apply_coupon_limits(self, draft: Draft) -> list[kvstore.Compare]:
        """Subject a reopened order, or a switch to a transfer or cash, to the coupon's current limits.

        Return the comparison that keeps them current. Raises `Problem` `coupon_needs_online_payment`.
        """
        before = draft.before.order
        order = draft.order
        if before.has_uncounted_coupon and before.is_waiting_unreserved:
            return []
        if order.has_uncounted_coupon and order.is_waiting_unreserved and (order.coupon_max or order.coupon_limit):
            raise coupon_needs_online_payment()  # it would release its use and keep the discount
        starts_waiting = holds_coupon_unpaid(order) and not holds_coupon_unpaid(before)
        if not (starts_waiting or _reclaims_coupon(draft)):
            return []
        record = await self._store.get(coupon_key(order.quote.coupon))
        assert record is not None, "coupons are never deleted"
        coupon = decode_coupon(record.value)
        if starts_waiting:
            draft.limits = {**draft.limits, **coupon_share(coupon.code, coupon.limit)}
        else:
            draft.set(coupon_max=coupon.limit, coupon_limit=coupon.customer_limit if order.coupon_limit else 0)
        return [kvstore.unchanged(record.key, record.mod_revision)]


def _waiting_index_writes(draft: Draft) -> list[kvstore.Operation]:
    entry = waiting_entry(draft.order)
    if entry == waiting_entry(draft.before.order):
        return []
    key = waiting_key(draft.order.id)
    return [kvstore.Delete(key) if entry is None else kvstore.Put(key, encode(entry))]


def _reclaims_coupon(draft: Draft) -> bool:
    """Return whether the draft reopens an order that had released its coupon."""
    had_ended = draft.before.order.state in (OrderState.EXPIRED, OrderState.CANCELLED)
    return had_ended and bool(draft.order.quote.coupon) and draft.order.state is OrderState.CONFIRMED


def _response(before: FullOrder, order: Order, part: Part | None) -> Response:
    if part is None:
        return Response(200, encode_order_body(order))
    if part.number in parts_of(before, type(part)):
        return Response(200, encode(part_body(part)))
    return Response(201, encode(part_body(part)), f"/v1/orders/{order.id}/{part.machine.noun}s/{part.number}")


def _audit_change(snapshot: FullOrder, draft: Draft, *, is_flagged: bool) -> Change:
    before, after = diff_fields(snapshot.order, draft.order, _AUDITED_FIELDS)
    for kind in DECODERS:
        old_parts = parts_of(snapshot, kind)
        for number, part in parts_of(draft, kind).items():
            if part is not old_parts.get(number):
                name = f"{kind.machine.noun} {number}"
                before[name], after[name] = diff_fields(old_parts.get(number), part, _AUDITED_PART_FIELDS)
    if is_flagged:
        after[staff_permissions.OWN_ORDER] = True
    return Change((snapshot.order.user_id,), before=before, after=after)


def _shortage_problem(error: kvstore.Refused, operations: list[kvstore.Operation], draft: Draft) -> Problem:
    """Convert a stock or coupon shortage into a `Problem`. Raises `ReservationLimitExceeded` or `error` otherwise."""
    if error.code == "out_of_range":
        operation = operations[error.operation[0]]
        if isinstance(operation, kvstore.Add) and operation.key == coupon_count_key(draft.order.quote.coupon):
            return coupon_needs_online_payment()
        if isinstance(operation, kvstore.Add) and operation.key in draft.limits:
            raise ReservationLimitExceeded
        if isinstance(operation, kvstore.Add) and operation.key.startswith(COUPON_USES):
            return Problem("coupon_used_up", "The order's coupon is used up: raise its limit, or refund the payment")
        for line in draft.order.lines:
            if isinstance(operation, kvstore.Add) and operation.key == on_hand_key(line.sku):
                detail = f"Fewer than {-operation.delta} units of {line.sku} are on hand: restock or refund them"
                return Problem("insufficient_stock", detail)
    raise error


def may_see(caller: Caller, record: Order | Payment) -> bool:
    """Return whether the caller may read a record. A guest's link may have been revoked since the request started."""
    is_revoked = isinstance(record, Order) and record.withdrawn_links > caller.link_number
    return caller.is_staff or (record.user_id == caller.user_id and not is_revoked)


def order_not_found() -> Problem:
    return Problem("not_found", "The order does not exist, or you do not have access to it", is_stored=False)
