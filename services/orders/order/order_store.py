"""Reads and changes orders with their parts: payments, grants, refunds, shipments and returns.

A change reads the order, applies a rule to a draft (`rules/draft.py`), and commits the draft in one transaction. If the
order was changed concurrently, the commit fails and the change is retried (compare-and-set).

- `change` is for users' requests with an idempotency key (commands). The transaction also writes the command's
  idempotency record and, for commands of staff, an entry in the audit log.
- `finish` is for durable jobs. The transaction also deletes the job.
- `apply` is for other changes.

Each of them joins the trace of the sale, with the jobs and events that it writes.

An order with at most one payment and no other part is read in one request, by key. Other parts are read after that, at
the same revision, and in pages if they are larger than one response of the store (1 MiB). So even the largest order can
be read and changed.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Concatenate, Final, ParamSpec

from msgspec.structs import replace

import kvstore
from kvstore import Again
from kvstore.unstable import JobRun
from services.contracts.email_addresses import inbox_of
from services.orders.order.contacts import read_ship_to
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
from services.orders.records.prices import USES, coupon_key, customer_uses_key, decode_coupon, uses_key
from services.orders.records.products import decode_item, item_key, on_hand_key
from services.orders.records.stock import alert_if_reserved
from services.orders.records.unpaid_counts import DoesNotFit
from services.orders.rules import staff_rights
from services.orders.rules.bodies import order_body, part_body, visible
from services.orders.rules.draft import Draft, FullOrder, full_order, other_parts, parts_of, usual_keys
from services.shared.api.etags import etag
from services.shared.auth.tokens import Caller, Scope
from services.shared.problems import Problem
from services.shared.store.audit_log import NO_CHANGE, Change, diff_fields
from services.shared.store.idempotency import Attempt, IdempotentRequest, Response
from services.shared.store.ids import now_ms
from services.shared.store.records import encode
from services.shared.store.sealing import DataKey
from services.shared.telemetry import tracing

# An attempt fails only if somebody else changed the same order in between: its customer, staff, or a worker.
ATTEMPTS_MAX: Final = 8
_PAUSE_S: Final = 0.1
# The fields of orders and their parts whose changes are in the audit log. The texts in them are codes and states.
_RECORDED: Final = ("state", "stock", "owed", "authorised", "captured", "refunded", "return_status", "needs_attention")
_RECORDED_OF_PARTS: Final = ("state", "amount", "authorised", "captured", "refunded", "is_goodwill", "to_credit")

Arguments = ParamSpec("Arguments")
Write = Callable[[list[kvstore.Compare], list[kvstore.Operation]], Awaitable[bool]]


class _Outbid(Exception):
    """Another order has taken the goods or the coupon of an unreserved order since they were read."""


class OrderStore:
    """Reads and changes orders. One per process."""

    def __init__(self, store: kvstore.Client) -> None:
        self._store = store

    async def read(self, order_id: int) -> FullOrder | None:
        """Return the order with its parts, all at one revision, or None if there is no such order."""
        result = await self._store.txn(success=usual_keys(order_id))
        found, address, payment = (one.records for one in result.ranges)
        if not found:
            return None
        order = decode_order(found[0].value)
        parts: dict[type[Part], Sequence[kvstore.Record]] = {Payment: payment}
        if others := other_parts(order):
            parts.update(zip(others, await self._read_all(list(others.values()), result.revision), strict=True))
        full = full_order(order, found[0].mod_revision, parts, address[0].value if address else b"")
        return await self._with_supply(full) if order.waits_unreserved else full

    async def _with_supply(self, found: FullOrder) -> FullOrder:
        """Return an unreserved order with the present state of its goods and its coupon."""
        order, code = found.order, found.order.quote.coupon
        keys = [key_of(line.sku) for line in order.lines for key_of in (item_key, on_hand_key)]
        keys += [coupon_key(code), uses_key(code), customer_uses_key(code, order.user_id)] if code else []
        values = {one.key: one.value for one in await self._store.get_many(keys) if one is not None}
        limit = decode_coupon(values[coupon_key(code)]).limit if code else 0
        uses = {uses_key(code): limit, customer_uses_key(code, order.user_id): order.coupon_limit}
        is_sold_out = (
            any(int(values.get(on_hand_key(sku), 0)) < units for sku, units in order.units.items())
            or any(not decode_item(values[item_key(line.sku)]).is_active for line in order.lines if line.open)
            or any(0 < most <= int(values.get(key, 0)) for key, most in uses.items())
        )
        await alert_if_reserved(self._store, order.units if is_sold_out else {})
        return replace(found, is_sold_out=is_sold_out, coupon_max=limit)

    async def _read_all(self, prefixes: list[bytes], revision: int) -> list[Sequence[kvstore.Record]]:
        """Return the records under each prefix at a revision."""
        ranges = [kvstore.Range(one, kvstore.prefix_end(one), revision=revision) for one in prefixes]
        try:
            return [one.records for one in (await self._store.txn(success=ranges)).ranges]
        except kvstore.Refused as refused:
            if refused.code != "result_too_large":
                raise
        return [[record async for record in self._store.scan(prefix=one, revision=revision)] for one in prefixes]

    async def read_for(self, caller: Caller, order_id: int) -> FullOrder:
        """Return the order if the caller is its owner or staff. Otherwise raises `Problem` `not_found`, as for an order
        that does not exist."""
        found = await self.read(order_id)
        if found is None or not may_see(caller, found.order):
            raise no_order()
        return found

    async def read_part_for(self, caller: Caller, order_id: int, kind: type[Part], number: int) -> tuple[bytes, int]:
        """Return the body of one grant, refund, shipment or return of an order that the caller may read, and its
        revision. Raises `Problem` `not_found`."""
        keys = (order_key(order_id), part_key(kind.machine.noun, order_id, number))
        order, part = await self._store.get_many(keys)
        if order is None or not may_see(caller, decode_order(order.value)):
            raise no_order()
        found = part and DECODERS[kind](part.value)
        if not (part and found) or (isinstance(found, Refund) and not (found.is_for_customer or caller.is_staff)):
            raise Problem("not_found", f"The order has no such {kind.machine.noun}")
        return encode(part_body(visible(found, is_staff=caller.is_staff))), part.mod_revision

    async def is_own(self, caller: Caller, found: FullOrder) -> bool:
        """Return whether the order belongs to the caller's account, or has the caller's email address as its
        contact."""
        if found.order.user_id == caller.user_id:
            return True
        ship_to = await read_ship_to(self._store, found.order.id) if caller.mailbox else None
        return ship_to is not None and caller.has_mailbox(inbox_of(ship_to.email))

    async def change(
        self,
        command: IdempotentRequest,
        caller: Caller,
        order_id: int,
        decide: Callable[Concatenate[Draft, Arguments], Part | Response | None],
        *arguments: Arguments.args,
        **options: Arguments.kwargs,
    ) -> Response:
        """Change an order as a command of `caller`. `decide` is called with a draft and the arguments. It changes the
        draft, or refuses with `Problem`. If it returns a part of the order, that is the response, otherwise the order.
        Raises `Problem`, also `not_found` as `read_for` does, `forbidden` by `staff_rights.py`, and
        `precondition_failed` if the request's `If-Match` names an older version of the order. Raises `DoesNotFit` if
        the store refuses `Draft.limits`."""

        async def prepare(_: Sequence[kvstore.RangeResult]) -> Attempt:
            found = await self.read_for(caller, order_id)
            tracing.join(found.order.trace)
            if command.check_match is not None:
                command.check_match((etag(found.revision), found.order.version))
            draft = Draft(found, now_ms(), caller.user_id, await command.shop_key())
            changed = decide(draft, *arguments, **options)
            is_flagged = False
            if caller.is_staff:
                is_flagged = staff_rights.check(found, draft, caller.role, is_own=await self.is_own(caller, found))
            if isinstance(changed, Shipment) and caller.api_key and Scope.READ_ORDERS not in caller.scopes:
                changed = replace(changed, carrier="", tracking="", reason="")  # free texts are personal data
            response = changed if isinstance(changed, Response) else _response(found, draft.order, changed)
            operations = draft.operations()

            def refused(refusal: kvstore.Refused) -> Problem:
                problem = _short_of(refusal, operations, draft)
                if found.order.waits_unreserved:
                    raise _Outbid
                return problem

            change = NO_CHANGE if command.staff is None else _change_of(found, draft, is_flagged=is_flagged)
            return Attempt(response, [draft.unchanged], operations, refused=refused, change=change)

        for _ in range(ATTEMPTS_MAX):
            with suppress(_Outbid):
                return await command.run(self._store, prepare)
        raise Problem("contended", "Other orders kept changing the stock. This request changed nothing: try again")

    async def apply(
        self,
        order_id: int,
        decide: Callable[[Draft], object],
        write: Write | None = None,
        known: FullOrder | None = None,
        shop_key: DataKey | None = None,
    ) -> bool:
        """Change an order without a command. `decide` changes the draft. `write` commits the transaction, and may add
        to it. `known` is the order as the caller has seen it: it is read only if it has changed since. Free texts
        need `shop_key`. Return False if there is no such order. Raises `Again` if others kept changing it."""
        for _ in range(ATTEMPTS_MAX):
            found, known = known or await self.read(order_id), None
            if found is None:
                return False
            tracing.join(found.order.trace)
            draft = Draft(found, now_ms(), shop_key=shop_key)
            decide(draft)
            if await commit(write or self._write, found, draft):
                return True
        raise Again("contended", _PAUSE_S)

    async def finish(
        self, run: JobRun, order_id: int, decide: Callable[[Draft], object], known: FullOrder | None = None
    ) -> None:
        """Change an order and complete a job, in one transaction. The arguments are those of `apply`. Raises `Again`
        and `JobLost`."""
        if not await self.apply(order_id, decide, run.finish, known):
            await run.finish()

    async def _write(self, compare: list[kvstore.Compare], success: list[kvstore.Operation]) -> bool:
        return (await self._store.txn(compare, success)).succeeded


async def commit(write: Write, found: FullOrder, draft: Draft) -> bool:
    """Write a draft of `found`. Return False if the order has changed, or was unreserved and has lost a race."""
    try:
        return await write([draft.unchanged], draft.operations())
    except kvstore.Refused as refusal:
        if not (found.order.waits_unreserved and refusal.code == "out_of_range"):
            raise
        return False


def _response(before: FullOrder, order: Order, part: Part | None) -> Response:
    """Return the response to a change of `part`, or of the order itself. For a new part, it includes the part's
    path."""
    if part is None:
        return Response(200, order_body(order))
    if part.number in parts_of(before, type(part)):
        return Response(200, encode(part_body(part)))
    return Response(201, encode(part_body(part)), f"/v1/orders/{order.id}/{part.machine.noun}s/{part.number}")


def _change_of(found: FullOrder, draft: Draft, *, is_flagged: bool) -> Change:
    """Return the change of an order for the audit log."""
    before, after = diff_fields(found.order, draft.order, _RECORDED)
    for kind in DECODERS:
        known = parts_of(found, kind)
        for number, part in parts_of(draft, kind).items():
            if part is not known.get(number):
                name = f"{kind.machine.noun} {number}"
                before[name], after[name] = diff_fields(known.get(number), part, _RECORDED_OF_PARTS)
    if is_flagged:
        after[staff_rights.OWN_ORDER] = True
    return Change((found.order.user_id,), before=before, after=after)


def _short_of(refusal: kvstore.Refused, operations: list[kvstore.Operation], draft: Draft) -> Problem:
    """Return the `Problem` for a transaction that the store refused for lack of stock or of a coupon. Raises
    `DoesNotFit`, or `refusal` if the reason is another one."""
    if refusal.code == "out_of_range":
        refused = operations[refusal.operation[0]]
        if isinstance(refused, kvstore.Add) and refused.key in draft.limits:
            raise DoesNotFit
        if isinstance(refused, kvstore.Add) and refused.key.startswith(USES):
            return Problem("coupon_used_up", "The order's coupon is used up: raise its limit, or send the money back")
        for line in draft.order.lines:
            if isinstance(refused, kvstore.Add) and refused.key == on_hand_key(line.sku):
                detail = f"There are fewer than {-refused.delta} units of {line.sku} on hand: restock, or refund them"
                return Problem("insufficient_stock", detail)
    raise refusal


def may_see(caller: Caller, record: Order | Payment) -> bool:
    """Return whether the caller may read a record. A guest's link may have been revoked since the request started."""
    is_revoked = isinstance(record, Order) and record.withdrawn_links > caller.link_number
    return caller.is_staff or (record.user_id == caller.user_id and not is_revoked)


def no_order() -> Problem:
    return Problem("not_found", "There is no such order, or you may not read it", is_stored=False)
