"""Scripted scenarios for one order, run through the real commands and job handlers on a dict-backed store.

The test supplies the provider's responses and controls the clock. All effects are recorded in a transcript.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, cast

import msgspec
from msgspec.structs import asdict, replace

import kvstore
from demo.sandbox.adapter import CARD
from services.contracts.orders import CaptureMode
from services.contracts.states import OrderState
from services.orders.jobs import OrderJobs
from services.orders.order.order_store import OrderStore
from services.orders.order.writes import finalise, new_order_writes
from services.orders.providers.provider import Ability, Charge, Succeeded
from services.orders.records.full_order import FullOrder
from services.orders.records.orders import DECODERS, EVENTS, Order, OrderLine, Payment, decode_event, order_key
from services.orders.records.restores import RESTORE_KEY
from services.orders.rules import payment_rules
from services.orders.rules.draft import Draft, parts_of
from services.shared.auth.tokens import Caller, Role
from services.shared.problems import Problem
from services.shared.store.idempotency import Prepare, Response
from services.shared.store.owners import Service
from services.shared.work import jobs
from tests.support.shop.job_runs import create_job_run, decode_job
from tests.support.shop.stories.order_fakes import DictStore
from tests.support.shop.stories.transcript import Transcript, changed_fields

ORDER_ID = 7
PAY_BY_MS = 60_000
TRACE = "the trace of the request"
_STAFF = Caller(2, Role.STAFF)
_LINES = (OrderLine("cup", "A cup", 4, 10, 40), OrderLine("pin", "A pin", 2, 1, 2), OrderLine("tea", "Sample", 1, 0, 0))
TOTAL = 42


def charged(captured: int = 0, authorised: int = TOTAL, *, is_voided: bool = False, refund: str = "") -> Succeeded:
    return Succeeded(Charge("ch", "EUR", authorised, captured, 0, is_voided), refund)


class _Store(DictStore):
    """A store that injects a concurrent write to the order before each of the next `conflicts` transactions on it."""

    conflicts = 0

    async def get_many(self, keys: Iterable[bytes]) -> list[kvstore.Record | None]:
        return [self.records.get(key) for key in keys]

    async def txn(
        self, compare: Sequence[kvstore.Compare] = (), success: Sequence[Any] = (), failure: Sequence[Any] = ()
    ) -> kvstore.TxnResult:
        key = order_key(ORDER_ID)
        if self.conflicts and any(condition.key == key for condition in compare):
            self.conflicts -= 1
            self.write([kvstore.Put(key, self.records[key].value)])
        succeeded = all(
            getattr(self.records.get(condition.key), "mod_revision", 0) == condition.operand for condition in compare
        )
        branch = success if succeeded else failure
        self.write([operation for operation in branch if not isinstance(operation, kvstore.Range)])
        results = tuple(self.range(operation) for operation in branch if isinstance(operation, kvstore.Range))
        return kvstore.TxnResult(self.revision, succeeded, results)


def pay(draft: Draft, *arguments: Any) -> Payment:
    return payment_rules.pay(draft, CARD, *arguments)


class OrderStory(Transcript):
    """Drives one order, and also stands in for the provider and for a staff member's `IdempotentRequest`."""

    staff = _STAFF
    method = replace(CARD, abilities=frozenset({Ability.CAPTURE_LATER}))

    def __init__(self) -> None:
        super().__init__()
        self.now_ms = 0
        self.store = _Store()
        self.store.records[RESTORE_KEY] = kvstore.Record(RESTORE_KEY, b"{}", 0, 0, 1)  # never restored
        self._responses: list[Any] = []

    async def begin(self, title: str, state: str = "placed") -> None:
        """Start a scenario with a new order that is `placed`, `paying`, `authorised` or `captured`."""
        self.title(f"{title} (the order is {state})")
        line_count = len(self._lines)
        self.now_ms, self.store = 100, _Store()
        order = Order(ORDER_ID, "7", 1, OrderState.PENDING_PAYMENT, "EUR", _LINES, TOTAL, 100, PAY_BY_MS, events=1)
        self.store.write(new_order_writes(order, b"London"))
        for name, multiplier in (("reserved", 1), ("on_hand", 1), ("total", 2)):
            self.store.write(
                [kvstore.Add(f"orders/units/{line.sku}/{name}".encode(), multiplier * line.quantity) for line in _LINES]
            )
        if state != "placed":
            await self.do(pay, "visa", CaptureMode.MANUAL)
        if state in ("authorised", "captured"):
            await self.work(charged())
        if state == "captured":
            await self.do(payment_rules.capture, 1)
            await self.work(charged(TOTAL))
        del self._lines[line_count:]

    async def do(self, rule: Callable[..., Any], *arguments: Any, **options: Any) -> None:
        """Run a rule as a staff command."""
        self.now_ms += 1
        printable = msgspec.to_builtins(arguments, builtin_types=[bytes])
        self.action(rule.__name__, *map(repr, printable), options or "", f"(at {self.now_ms})")
        before = self._order(), dict(self.store.records)
        orders = OrderStore(cast(Any, self.store))
        try:
            await orders.change(cast(Any, self), _STAFF, ORDER_ID, rule, *arguments, **options)
        except Problem as problem:
            self.rejection(problem)
        self._record_changes(*before, _STAFF.user_id)

    check_match = None  # as for a request without `If-Match`

    async def shop_key(self) -> None:
        """Return no encryption key, so that free text stays readable in the transcript."""

    async def run(self, store: _Store, prepare: Prepare) -> Response:
        attempt = await prepare(())
        for position, operation in enumerate(attempt.success):
            if (
                isinstance(operation, kvstore.Add)
                and operation.min is not None
                and store.number(operation.key) + operation.delta < operation.min
            ):
                raise cast(Any, attempt).on_refused(kvstore.Refused("", code="out_of_range", operation=(position,)))
        assert (await store.txn(attempt.compare, attempt.success)).succeeded
        response = attempt.response
        change = attempt.change
        assert change.customers == (1,)
        self.effect("answer:", response.status, msgspec.json.decode(response.body)["state"], response.location)
        if change.after:
            self.effect("audit log:", msgspec.to_builtins(change.before), "->", msgspec.to_builtins(change.after))
        return response

    async def work(self, *responses: Any, job: str = "payment 7-1", **options: Any) -> None:
        """Run a job, whether or not it is due. `options` are passed to `jobs.put`.

        The provider returns or raises each of `responses` in turn. A rule in the list is applied while the provider
        call is in flight.
        """
        self.now_ms += 1
        self.action("worker:", job, options or "", f"(at {self.now_ms})")
        kind, subject = job.split()
        put = jobs.put(Service.ORDERS, kind, subject, **{"due_ms": 1, **options})
        store = cast(Any, self.store)
        old_job_keys = [key for key in store.records if key.endswith(f"/{kind}/{subject}".encode())]
        store.write([kvstore.Delete(key) for key in old_job_keys])
        before = self._order(), dict(store.records)
        store.write([put])
        run = create_job_run(store, Service.ORDERS, store.records[put.key])
        self._responses = list(responses)
        handlers = OrderJobs(store, cast(Any, self))
        try:
            await handlers.handlers[kind](run)
        except kvstore.Again as again:
            self.effect("again:", again.code, "later" if again.after_s is None else f"in {again.after_s} s")
            await run.finish()
        except kvstore.Park as park:
            self.effect("parked:", park)
            await run.finish(*await handlers.on_dead_letter(run.job, park.code))
        assert run.is_ended
        assert not self._responses
        self._record_changes(*before, 0)

    async def find(self, request: object, *, traceparent: str | None = None) -> Any:
        assert traceparent == TRACE
        while callable(response := self._responses.pop(0)):
            self.effect("meanwhile:", response.__name__)
            draft = Draft(self._order(), self.now_ms)
            response(draft)
            self.store.write(finalise(draft))
        self.effect("provider:", request, "->", repr(response))
        if isinstance(response, Exception):
            raise response
        return response

    authorise = capture = void = refund = find

    def _order(self) -> FullOrder:
        return self.store.full_order(ORDER_ID)

    def _record_changes(self, before: FullOrder, old: dict[bytes, kvstore.Record], actor: int) -> None:
        after = self._order()
        new = self.store.records
        self._record_fields("order", before.order, after.order, "lines", "events")
        for old_line, line in zip(before.order.lines, after.order.lines, strict=True):
            self._record_fields(f"line {line.sku}", old_line, line)
        for kind in DECODERS:
            for number, part in parts_of(after, kind).items():
                self._record_fields(f"{kind.machine.noun} {number}", parts_of(before, kind).get(number), part)
        events = []
        others = []
        for key in sorted(key for key in old.keys() | new.keys() if old.get(key) != new.get(key)):
            if key.startswith(EVENTS):
                event = decode_event(new[key].value)
                assert (event.order_id, event.at_ms, event.actor) == (ORDER_ID, self.now_ms, actor)
                events.append(f"{event.seq} {event.type} {event.data or ''}".strip())
            elif key.startswith(jobs.queue_of(Service.ORDERS).jobs_prefix):
                job = decode_job((new.get(key) or old[key]).value)
                when = "dropped" if key not in new else "once" if job.once else f"at {job.due_ms}"
                others.append(f"job {job.kind} {job.subject} {when}")
            elif key.startswith((b"orders/units/", b"orders/order-address/", b"orders/order-attention/")):
                others.append(
                    f"{key.decode().removeprefix('orders/')}={new[key].value.decode() if key in new else None}"
                )
        for name, items in (("events:", events), ("store:", others)):
            if items:
                self.effect(name, ", ".join(items))

    def _record_fields(self, name: str, before: Any, after: Any, *hidden: str) -> None:
        fields = {field: value for field, value in asdict(after).items() if field not in hidden}
        updated_ms = fields.pop("updated_ms", self.now_ms)
        if changed := changed_fields(asdict(before) if before else {}, fields):
            assert updated_ms == self.now_ms
            self.effect(f"{name}:", changed)
