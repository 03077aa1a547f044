"""Run customers, staff, workers and a flaky provider concurrently against one embedded store.

The auditor runs both during and after the race, because every revision must be consistent.
"""

from __future__ import annotations

import asyncio
import random
import uuid
from collections import Counter
from pathlib import Path
from typing import Any, Final

import pytest

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.admin.audit.run import audit
from services.orders.rules import payment_rules
from services.shared.store.owners import Service
from services.shared.work import jobs as work_jobs
from tests.services.auditing import format_violations
from tests.support.shop.paid_shop import ADDRESS, PaidShop

SEED: Final = 1
ACTOR_COUNT: Final = 8
ACTIONS_PER_ACTOR: Final = 80
ROUNDS_MAX: Final = 5
PAY_WITHIN_S: Final = 1.0  # short enough that some orders expire mid-test
THINK_TIME_S: Final = 0.04  # lets the workers usually keep up with the actors
SKUS: Final = ("cup", "pot", "tin")
TOKENS: Final = (
    *["tok_ok"] * 6, "tok_requires_action", "tok_requires_action", "tok_pending", "tok_pending_declined",
    "tok_declined", "tok_refund_pending", "tok_refund_fails", "tok_timeout_after", "tok_acts_late",
    "tok_webhook_duplicate",
)  # fmt: skip
FAILURE_RATES: Final = {
    "timeout_after": 0.01, "error_before": 0.05, "error_after": 0.05, "reset_before": 0.05, "reset_after": 0.05,
    "webhook_duplicate": 0.1, "webhook_reordered": 0.1, "webhook_lost": 0.1,
}  # fmt: skip
# The errors that each command can correctly return in this workload. Any command may also be `contended`, because
# actors constantly modify the same orders. `order_held` and `refund_amount_required` would be bugs, because no payment
# is risky or changed at the provider, and staff neither refund single lines nor withdraw grants.
EXPECTED_ERRORS: Final = {
    "place": {"insufficient_stock", "unpaid_limit"},
    "pay": {"order_state", "payment_in_progress", "too_many_payments", "insufficient_stock"},
    "complete": {"not_found"},
    "capture": {"order_state", "not_found"},
    # A refund is outstanding once `tok_refund_fails` has made its payout fail.
    "refund": {"order_state", "amount_too_large", "too_many_refunds", "refund_outstanding"},
    "cancel": {"order_state"},
    "cancel lines": {"order_state", "not_in_order", "too_many_refunds"},
    "change address": {"order_state"},
    "ship": {"order_state", "not_in_order", "not_paid", "no_delivery_address"},
    "deliver": {"order_state", "not_found"},
    "return": {"order_state", "not_in_order"},
    "approve": {"order_state", "not_found"},
    "receive": {"order_state", "not_found", "not_in_order", "too_many_refunds"},
    "attend": set[str](),
}


class Workload:
    """Customers and staff who issue seeded random commands."""

    def __init__(self, paid_shop: PaidShop, seed: int) -> None:
        self.paid_shop = paid_shop
        self.rng = random.Random(seed)
        self.orders: list[int] = []

    async def act(self) -> None:
        for _ in range(ACTIONS_PER_ACTOR):
            if len(self.orders) < ACTOR_COUNT or self.rng.random() < 0.08:
                await self._place()
            else:
                await self._act_on(self.rng.choice(self.orders[-12:]))
            await asyncio.sleep(self.rng.uniform(0.0, THINK_TIME_S))

    async def _place(self) -> None:
        lines = self._random_lines(self.rng.randint(1, 3))
        body: dict[str, Any] = {"lines": lines}
        if self.rng.random() < 0.3:
            cart = await self.paid_shop.post_ok(self.paid_shop.buyer, "/v1/carts")
            for line in lines:
                response = await self.paid_shop.shop.orders.put(
                    f"/v1/carts/{cart['id']}/lines/{line['sku']}",
                    json={"quantity": line["quantity"]},
                    headers=self.paid_shop.buyer.headers,
                )
                assert response.status == 200, await response.text()
            body = {"cart_id": cart["id"]}
        if self.rng.random() < 0.9:
            body["ship_to"] = ADDRESS
        for order in await self._send("place", "/v1/orders", body, by_staff=False):
            if order["id"] not in self.orders:
                self.orders.append(order["id"])

    async def _act_on(self, order: int) -> None:
        rng = self.rng
        path = f"/v1/orders/{order}"
        number = rng.randint(1, 2)
        amount = {} if rng.random() < 0.5 else {"amount": rng.randint(1, 3000)}
        goods = {"lines": self._random_lines(1)}
        likely_commands: list[str] = []
        if rng.random() < 0.7:  # prefer commands that are currently valid, though another actor may get there first
            current = await self.paid_shop.get(path)
            likely_commands = _likely_commands(current)
            unshipped = [
                {"sku": line["sku"], "quantity": line["quantity"] - line["shipped"]} for line in current["lines"]
            ]
            goods = {"lines": [line for line in unshipped if line["quantity"]] or goods["lines"]}
        commands: list[tuple[str, str, dict[str, Any] | None, bool, int]] = [
            ("pay", "/payments", payment := self._random_payment(), payment["capture"] == "manual", 8),
            ("complete", f"/payments/{number}/complete", None, False, 1),
            ("capture", f"/payments/{number}/capture", {}, True, 3),
            ("refund", "/refunds", {"reason": "goodwill", **amount}, True, 1),
            ("cancel", "/cancel", {"reason": "no"}, False, 1),
            ("cancel lines", "/cancel-lines", {**goods, "reason": "gone"}, True, 2),
            ("change address", "/ship-to", ADDRESS, False, 1),
            ("ship", "/shipments", {**goods, "carrier": "Post", "tracking": "P"}, True, 8),
            ("deliver", f"/shipments/{number}/deliver", None, True, 5),
            ("return", "/returns", {**goods, "reason": "too blue"}, False, 5),
            ("approve", f"/returns/{number}/approve", {"note": "fine"}, True, 4),
            ("receive", f"/returns/{number}/receive", {"note": "fine", "restocked": goods["lines"]}, True, 4),
            ("attend", "/attended", None, True, 1),
            ("3-D Secure", "", None, False, 2),
        ]
        commands = [command for command in commands if command[0] in likely_commands] or commands
        name, suffix, body, by_staff, _ = rng.choices(commands, [weight for *_, weight in commands])[0]
        if name == "3-D Secure":
            await self._answer_bank_challenge(path)
        else:
            await self._send(name, path + suffix, body, by_staff=by_staff)

    async def _send(self, name: str, path: str, body: dict[str, Any] | None, *, by_staff: bool) -> list[dict[str, Any]]:
        """Send a command, sometimes as two concurrent duplicates whose responses must match."""
        caller = self.paid_shop.staff if by_staff else self.paid_shop.buyer
        key = uuid.UUID(int=self.rng.getrandbits(128)).hex
        times = 2 if self.rng.random() < 0.2 else 1
        responses = await asyncio.gather(
            *(
                self.paid_shop.shop.orders.post(path, json=body, headers=caller.command_headers(key))
                for _ in range(times)
            )
        )
        bodies = [await response.json(content_type=None) for response in responses]
        codes = {body.get("code") for body, response in zip(bodies, responses, strict=True) if response.status >= 400}
        assert codes <= EXPECTED_ERRORS[name] | {"contended"}, (name, bodies)
        if "contended" not in codes:  # this error is not stored, so the duplicate may have succeeded
            assert all(body == bodies[0] for body in bodies if not codes), (name, bodies)
        return [] if codes else bodies

    async def _answer_bank_challenge(self, path: str) -> None:
        for payment in await self.paid_shop.get(f"{path}/payments"):
            if payment["action_url"]:
                decision = {"decision": self.rng.choice(["approve", "approve", "refuse"])}
                async with self.paid_shop.session.post(payment["action_url"], data=decision, allow_redirects=False):
                    pass

    def _random_lines(self, count: int) -> list[dict[str, Any]]:
        return [{"sku": sku, "quantity": self.rng.randint(1, 2)} for sku in self.rng.sample(SKUS, count)]

    def _random_payment(self) -> dict[str, Any]:
        return {"token": self.rng.choice(TOKENS), "capture": self.rng.choice(["automatic", "manual"])}


def _likely_commands(order: dict[str, Any]) -> list[str]:
    """Return the commands that the order should allow in its current state."""
    lines = order["lines"]
    if order["state"] == "pending_payment":
        return ["pay", "3-D Secure"]
    if order["captured"] < order["total"]:
        return ["capture"] if order["authorised"] else []
    if any(line["returned"] < line["delivered"] for line in lines):
        return ["return", "approve", "receive", "refund"]
    if any(line["delivered"] < line["shipped"] for line in lines):
        return ["deliver"]
    return ["ship", "change address"]


@pytest.mark.integration
async def test_concurrent_commands_leave_the_store_consistent(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(work_jobs.queue_of(Service.ORDERS), "pause_min_s", 0.05)
    monkeypatch.setattr(work_jobs.queue_of(Service.ORDERS), "pause_max_s", 0.5)
    monkeypatch.setattr(payment_rules, "ACTION_POLL_INTERVAL_MS", 300)
    async with PaidShop(
        store,
        tmp_path,
        workers=2,
        pay_within_s=PAY_WITHIN_S,
        rates=FAILURE_RATES,
        seed=SEED,
        late_ms=300,
        settle_ms=200,
    ) as paid_shop:
        await paid_shop.shorten_provider_timeout()
        workload = Workload(paid_shop, SEED)
        # Coverage depends on timing, so repeat the race until every outcome has occurred.
        for _ in range(ROUNDS_MAX):
            for sku, stock, price in (("cup", 60, 1250), ("pot", 40, 4000), ("tin", 30, 0)):
                await paid_shop.shop.stock(paid_shop.staff, sku, stock, price=price)
            await _race(store, paid_shop, workload)
            await _drain_jobs(store, paid_shop)
            report = await audit(store, paid_shop.books)
            assert report.is_clean, format_violations(report)
            assert report.checked["orders"] == len(workload.orders)
            assert report.checked["jobs parked"] == 0
            states = Counter[str]()
            async for record in store.scan(prefix=b"orders/order-state/", keys_only=True):
                states[record.key.split(b"/")[2].decode()] += 1
            # An order may still be `cancelling`, because a failed refund needs staff action.
            assert not states["pending_payment"], states
            outcomes = {
                "completed": states["completed"],
                "ended early": states["cancelled"] + states["expired"],
                "refunds": report.checked["refunds on the books"],
                "returns": report.checked["returns"],
            }
            if all(outcomes.values()):
                return
        pytest.fail(f"some outcomes never occurred: {outcomes}")


async def _race(store: kvstore.Client, paid_shop: PaidShop, workload: Workload) -> None:
    actors = asyncio.gather(*(workload.act() for _ in range(ACTOR_COUNT)))
    audit_count = 0
    while not actors.done():
        report = await audit(store, paid_shop.books if audit_count % 2 else ())
        assert report.is_clean, format_violations(report)
        audit_count += 1
        await asyncio.wait((actors,), timeout=0.5)
    await actors


async def _drain_jobs(store: kvstore.Client, paid_shop: PaidShop) -> None:
    """Stop injecting provider failures, and wait until no jobs remain."""
    remaining: list[bytes] = []

    async def is_drained() -> bool:
        await paid_shop.control_sandbox("settle")
        remaining[:] = [
            record.key
            async for record in store.scan(prefix=work_jobs.queue_of(Service.ORDERS).jobs_prefix, keys_only=True)
        ]
        return not remaining

    await paid_shop.control_sandbox("failures", {}, "PUT")
    try:
        await until(is_drained, PATIENCE_S, "all jobs to finish", poll_s=0.1)
    except AssertionError as error:
        raise AssertionError(f"{error}: {remaining}") from None
