"""Minimal fakes for testing the order rules: a dict-backed store and an idempotent bank.

The caller supplies the outcome of each request to the bank.
"""

from __future__ import annotations

import bisect
from dataclasses import dataclass, field

import msgspec

import kvstore
from kvstore import unstable
from services.orders.providers.provider import Charge
from services.orders.records.full_order import FullOrder, base_reads, build_full_order, extra_part_prefixes
from services.orders.records.orders import Part, Payment, decode_order


class DictStore:
    def __init__(self) -> None:
        self.records: dict[bytes, kvstore.Record] = {}
        self.revision = 0

    def write(self, operations: list[kvstore.Operation]) -> None:
        written: dict[bytes, bytes | None] = {}
        for operation in operations:
            match operation:
                case kvstore.Put(key=key, value=value):
                    new: bytes | None = value
                case kvstore.Delete(start=key, end=None):
                    new = None
                case kvstore.Delete(start=start, end=bytes(end)):
                    written |= dict.fromkeys(key for key in self.records if start <= key < end)
                    continue
                case kvstore.Add(key=key, delta=delta, min=minimum):
                    number = self.number(key) + delta
                    assert minimum is None or number >= minimum, (
                        f"{key.decode()} would fall to {number}, below its minimum"
                    )
                    new = b"%d" % number
                case kvstore.Append(prefix=prefix, value=value):
                    key = unstable.append_key(prefix, self.revision + 1)
                    new = value
                case _:
                    raise AssertionError(f"unsupported operation: {operation}")
            assert key not in written, f"{key!r} is written twice"
            written[key] = new
        self.revision += bool(written)
        for key, new in written.items():
            self.records.pop(key, None)
            if new is not None:
                self.records[key] = kvstore.Record(key, new, self.revision, self.revision, 1)

    def number(self, key: bytes) -> int:
        record = self.records.get(key)
        return int(record.value) if record is not None else 0

    def range(self, request: kvstore.Range) -> kvstore.RangeResult:
        if request.end is None:
            records = [self.records[request.start]] if request.start in self.records else []
        else:
            keys = sorted(self.records)
            records = [
                self.records[key]
                for key in keys[bisect.bisect_left(keys, request.start) : bisect.bisect_left(keys, request.end)]
            ]
        return kvstore.RangeResult(self.revision, tuple(records), len(records))

    def prefixed(self, prefix: bytes) -> tuple[kvstore.Record, ...]:
        return self.range(kvstore.Range(prefix, kvstore.prefix_end(prefix))).records

    def full_order(self, order_id: int) -> FullOrder:
        """Read an order as `OrderStore.read` does."""
        (record,), address, payment = (self.range(read).records for read in base_reads(order_id))
        order = decode_order(record.value)
        parts: dict[type[Part], tuple[kvstore.Record, ...]] = {Payment: payment}
        parts |= {kind: self.prefixed(prefix) for kind, prefix in extra_part_prefixes(order).items()}
        return build_full_order(order, record.mod_revision, parts, address[0].value if address else b"")


@dataclass
class Account:
    """The bank's record of one charge."""

    id: str
    state: str  # pending, action, authorised, declined, voided, lapsed
    authorised: int = 0
    captured: int = 0
    refunds: dict[str, tuple[int, str]] = field(default_factory=dict)  # key -> (amount, state)
    captures: dict[str, int] = field(default_factory=dict)  # capture key -> cumulative amount captured
    is_captured_externally: bool = False  # captured outside the shop, which may not know yet
    auto_capture: bool = False
    refunded_externally: int = 0
    charged_back: int = 0
    lost: int = 0

    @property
    def refunded(self) -> int:
        return self.refunded_externally + sum(amount for amount, state in self.refunds.values() if state != "failed")

    @property
    def net_captured(self) -> int:
        return self.captured - self.refunded - self.charged_back

    @property
    def has_open_hold(self) -> bool:
        return self.state == "authorised" and self.captured == 0


class Bank:
    """Tracks charges by request key, and asserts that the shop never sends an invalid request."""

    def __init__(self) -> None:
        self.accounts: dict[str, Account] = {}

    def authorise(
        self, key: str, amount: int, outcome: str, shortfall: int = 0, *, auto_capture: bool = False
    ) -> Account:
        """Authorise a payment, or return the existing charge if `key` was used before."""
        if key not in self.accounts:
            account = Account(f"ch-{len(self.accounts) + 1}", outcome, auto_capture=auto_capture)
            self.accounts[key] = account
            if outcome == "authorised":
                account.authorised = max(1, amount - shortfall)
                self._apply_auto_capture(account)
        return self.accounts[key]

    def decide(self, account: Account, amount: int, *, approve: bool) -> None:
        """Resolve a pending authorisation."""
        account.state = "authorised" if approve else "declined"
        account.authorised = amount if approve else 0
        self._apply_auto_capture(account)

    def _apply_auto_capture(self, account: Account) -> None:
        """Model automatic capture as an external one: either way, it happens before the shop knows."""
        if account.auto_capture:
            self.capture_externally(account)

    def capture_externally(self, account: Account) -> None:
        if account.has_open_hold:
            account.captured = account.authorised
            account.is_captured_externally = True

    def capture(self, key: str, account: Account, amount: int) -> Charge | None:
        """Capture `amount`. Return None if the charge was captured externally or its authorisation has lapsed."""
        if (account.is_captured_externally or account.state == "lapsed") and key not in account.captures:
            return None
        if key not in account.captures:
            assert account.state == "authorised", f"cannot capture a charge in state {account.state}"
            assert account.captured + amount <= account.authorised, "the capture exceeds the authorised amount"
            account.captured += amount
            account.captures[key] = account.captured
        return self.charge(account, account.captures[key])

    def void(self, account: Account) -> bool:
        """Release the authorisation. Return False if there is nothing to release."""
        assert account.captured == 0 or account.is_captured_externally, "cannot void a captured charge"
        if account.state in ("declined", "lapsed") or account.captured:
            return False
        account.state = "voided"
        return True

    def refund(self, key: str, account: Account, amount: int, outcome: str) -> str:
        previous = account.refunds.get(key)
        if previous is None:
            if amount > account.net_captured and (account.refunded_externally or account.charged_back):
                outcome = "failed"  # other refunds came first
            else:
                assert amount <= account.net_captured, "the refund exceeds the captured amount"
        else:
            assert previous[0] == amount, "a refund key was reused with a different amount"
        if previous is None or previous[1] == "pending":
            account.refunds[key] = (amount, outcome)
        return account.refunds[key][1]

    def charge(self, account: Account, captured: int | None = None) -> Charge:
        amount = account.captured if captured is None else captured
        is_voided = account.state in ("voided", "lapsed")
        return Charge(account.id, "EUR", account.authorised, amount, 0, is_voided)

    def current_charge(self, account: Account) -> Charge:
        charge = self.charge(account)
        repaid = {"refunded": account.refunded, "charged_back": account.charged_back, "lost": account.lost}
        return msgspec.structs.replace(charge, **repaid)
