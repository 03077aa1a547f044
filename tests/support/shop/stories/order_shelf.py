"""The surroundings in which the order rules are tested: a store that is a dict, and a bank that carries out each
request once for each key.

Both are so simple that they cannot be wrong. Each request to the bank says how the bank's customer decides.
"""

from __future__ import annotations

import bisect
from dataclasses import dataclass, field

import msgspec

import kvstore
from kvstore import unstable
from services.orders.providers.provider import Charge
from services.orders.records.orders import Part, Payment, decode_order
from services.orders.rules.draft import FullOrder, base_reads, build_full_order, extra_part_prefixes


class Shelf:
    """A store. Operations are done in one transaction or not at all, and ranges are read as in the real store."""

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
                case kvstore.Add(key=key, delta=delta, min=least):
                    number = self.number(key) + delta
                    assert least is None or number >= least, f"{key.decode()} would be {number}"
                    new = b"%d" % number
                case kvstore.Append(prefix=prefix, value=value):
                    key, new = unstable.append_key(prefix, self.revision + 1), value
                case _:
                    raise AssertionError(f"no such operation here: {operation}")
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

    def range(self, asked: kvstore.Range) -> kvstore.RangeResult:
        if asked.end is None:
            found = [self.records[asked.start]] if asked.start in self.records else []
        else:
            keys = sorted(self.records)
            found = [
                self.records[key]
                for key in keys[bisect.bisect_left(keys, asked.start) : bisect.bisect_left(keys, asked.end)]
            ]
        return kvstore.RangeResult(self.revision, tuple(found), len(found))

    def prefixed(self, prefix: bytes) -> tuple[kvstore.Record, ...]:
        return self.range(kvstore.Range(prefix, kvstore.prefix_end(prefix))).records

    def full_order(self, order_id: int) -> FullOrder:
        """Read an order as `OrderStore.read` does."""
        (record,), address, payment = (self.range(one).records for one in base_reads(order_id))
        order = decode_order(record.value)
        parts: dict[type[Part], tuple[kvstore.Record, ...]] = {Payment: payment}
        parts |= {kind: self.prefixed(prefix) for kind, prefix in extra_part_prefixes(order).items()}
        return build_full_order(order, record.mod_revision, parts, address[0].value if address else b"")


@dataclass
class Account:
    """A charge in the bank's books. `state` is the response of the customer's bank so far."""

    id: str
    state: str  # pending, action, authorised, declined, voided, lapsed
    authorised: int = 0
    captured: int = 0
    refunds: dict[str, tuple[int, str]] = field(default_factory=dict)  # key -> (amount, state)
    done: dict[str, int] = field(default_factory=dict)  # key of a capture -> the total captured by then
    by_hand: bool = False  # somebody took the money at the bank, and we may not know it yet
    at_once: bool = False  # the bank captures as soon as it has authorised
    refunded_by_hand: int = 0
    charged_back: int = 0
    lost: int = 0

    @property
    def refunded(self) -> int:
        return self.refunded_by_hand + sum(amount for amount, state in self.refunds.values() if state != "failed")

    @property
    def left(self) -> int:
        """The money that the customer has paid and not got back."""
        return self.captured - self.refunded - self.charged_back

    @property
    def holds(self) -> bool:
        """Whether the bank holds money of the customer that was neither given up nor given back."""
        return self.state == "authorised" and self.captured == 0


class Bank:
    """The charges by request key. Asserts that callers never make impossible requests."""

    def __init__(self) -> None:
        self.accounts: dict[str, Account] = {}

    def authorise(self, key: str, amount: int, outcome: str, less: int = 0, *, at_once: bool = False) -> Account:
        """Authorise once. If asked again, return the state of the charge."""
        if key not in self.accounts:
            account = Account(f"ch-{len(self.accounts) + 1}", outcome, at_once=at_once)
            self.accounts[key] = account
            if outcome == "authorised":
                account.authorised = max(1, amount - less)
                self._take_at_once(account)
        return self.accounts[key]

    def decide(self, account: Account, amount: int, *, yes: bool) -> None:
        """The customer or their bank decides."""
        account.state = "authorised" if yes else "declined"
        account.authorised = amount if yes else 0
        self._take_at_once(account)

    def _take_at_once(self, account: Account) -> None:
        """For the shop this is the same as a capture by hand: the money is taken before the shop knows it."""
        if account.at_once:
            self.take_by_hand(account)

    def take_by_hand(self, account: Account) -> None:
        """Somebody else takes the money, at the bank's own desk."""
        if account.holds:
            account.captured, account.by_hand = account.authorised, True

    def capture(self, key: str, account: Account, amount: int) -> Charge | None:
        """Capture an amount. None: refused, because somebody else took the money, or the hold has lapsed."""
        if (account.by_hand or account.state == "lapsed") and key not in account.done:
            return None
        if key not in account.done:
            assert account.state == "authorised", f"capture of a charge that is {account.state}"
            assert account.captured + amount <= account.authorised, "more is captured than is authorised"
            account.captured += amount
            account.done[key] = account.captured
        return self.charge(account, account.done[key])

    def void(self, account: Account) -> bool:
        """Give the hold up. False: refused, because there is nothing to give up."""
        assert account.captured == 0 or account.by_hand, "captured money cannot be given up"
        if account.state in ("declined", "lapsed") or account.captured:
            return False
        account.state = "voided"
        return True

    def refund(self, key: str, account: Account, amount: int, outcome: str) -> str:
        before = account.refunds.get(key)
        if before is None:
            if amount > account.left and (account.refunded_by_hand or account.charged_back):
                outcome = "failed"  # other refunds came first
            else:
                assert amount <= account.left, "more is refunded than is captured"
        else:
            assert before[0] == amount, "one key, two amounts"
        if before is None or before[1] == "pending":
            account.refunds[key] = (amount, outcome)
        return account.refunds[key][1]

    def charge(self, account: Account, captured: int | None = None) -> Charge:
        taken = account.captured if captured is None else captured
        is_voided = account.state in ("voided", "lapsed")
        return Charge(account.id, "EUR", account.authorised, taken, 0, is_voided)

    def charge_now(self, account: Account) -> Charge:
        """Return the charge with all its refunds."""
        now = self.charge(account)
        gone = {"refunded": account.refunded, "charged_back": account.charged_back, "lost": account.lost}
        return msgspec.structs.replace(now, **gone)
