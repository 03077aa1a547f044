"""Fair sharing of limited resources, such as sessions and memory, between callers.

Every pool in a node or gateway follows the same rules:

- The last eighth is the **reserve**. Only admins can use it, so that they can always remove an abusive key.
- Of the remainder, a caller may hold half of what the others are not using. The first caller can thus take 7/16, and
  the next at most half of what is left, so light users find room even when several others take all they can.

Admins may use the whole pool. In a cluster without access keys, every client is an admin.

This is the "dynamic threshold" scheme used for network switch buffers (Choudhury and Hahne, 1998). It needs no tuning
or knowledge of the number of callers, and is deterministic, so the state machine can use it too.

CPU time cannot be returned to a pool, so it is shared differently: see `TimeShares`.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Hashable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain
from typing import Generic, Protocol, TypeVar

ShareOwner = Hashable
"""Identifies a caller in a pool: an access key's number or name, or `ADMINS` for all admin keys together."""
CpuAccount = Hashable
"""Identifies a caller in `TimeShares`, where each admin key has its own account and can be throttled."""
ADMINS = -1
"""All callers who may use the reserve: admin keys, and the nodes themselves."""

# Seconds of debt per second of work, so a busy caller gets a quarter of the time under contention. The goal is that the
# others keep a third of their throughput. A factor of 3 is too low for that, because callers also cause uncharged work,
# such as the gateway's expiry sweep.
_DEBT_FACTOR = 4
# The debt allowed before throttling. It equals 0.2 s of work, enough for a GC pause and a few large requests.
BURST_ALLOWANCE_S = 0.8
# The longest wait. Clients time out after about 5 s, and the delayed request still needs time to run.
DEBT_S_MAX = 3.0
# The maximum charge for one step. No step blocks the loop for longer (`tests.campaigns.costs`), so a longer measurement
# means that the process was suspended.
STEP_S_MAX = 0.1
# How often to re-evaluate a throttled caller. A client that sends requests back to back is active in every interval.
THROTTLE_CHECK_S = 0.01
# A debt is forgiven only after the other callers have been idle for this fraction of its excess over the burst
# allowance, because forgiving a large debt by mistake hurts them more. This adds at most a quarter of a second.
_IDLE_FRACTION = 0.1
# Socket reading time per check interval for a throttled caller, enough for a few thousand keep-alives a second.
_RECEIVE_BUDGET_S = THROTTLE_CHECK_S / 20
# Reading a change costs at most this multiple of applying it.
_READ_COST_FACTOR = 2
# How long a caller continues to count as active, or as costly, after the work that made it so.
_ACTIVITY_WINDOW_S = 10.0
# A cluster has at most 1,000 access keys, with two accounts each. Only anonymous clients' addresses can exceed this.
_ACCOUNTS_MAX = 4096


class Usage:
    """Tracks how much of a pool each caller holds, in any unit."""

    __slots__ = ("_held", "total")

    def __init__(self) -> None:
        self._held: dict[ShareOwner, int] = {}
        self.total = 0

    def allows(self, limit: int, share_owner: ShareOwner, amount: int = 1) -> bool:
        """Return whether the caller may take another `amount` from a pool of size `limit`."""
        if share_owner == ADMINS:
            return self.total + amount <= limit
        left_free = limit * 7 // 8 - self.total - amount
        return self._held.get(share_owner, 0) + amount <= left_free + 1  # round in the caller's favour

    def add(self, share_owner: ShareOwner, amount: int = 1) -> None:
        """Record that the caller has acquired `amount`, or released it if negative."""
        self.total += amount
        if held := self._held.get(share_owner, 0) + amount:
            self._held[share_owner] = held
        else:
            self._held.pop(share_owner, None)

    def largest(self) -> ShareOwner:
        """Return the caller with the highest usage. Raises `ValueError` if the pool is unused."""
        return max(self._held, key=self._held.__getitem__)

    def copy(self) -> Usage:
        clone = Usage()
        clone._held, clone.total = dict(self._held), self.total
        return clone


class _HasShareOwner(Protocol):
    @property
    def share_owner(self) -> ShareOwner: ...


_Item = TypeVar("_Item", bound=_HasShareOwner)


class FairQueue(Generic[_Item]):
    """A queue that is round-robin across callers, and FIFO for each caller."""

    __slots__ = ("_count", "_queues")

    def __init__(self) -> None:
        self._queues: dict[ShareOwner, deque[_Item]] = {}  # in service order
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[_Item]:
        return chain.from_iterable(self._queues.values())

    def append(self, item: _Item) -> None:
        queue = self._queues.get(item.share_owner)
        if queue is None:
            queue = self._queues[item.share_owner] = deque()
        queue.append(item)
        self._count += 1

    def extend(self, items: Iterable[_Item]) -> None:
        for item in items:
            self.append(item)

    def popleft(self) -> _Item:
        """Remove and return the next item. The queue must not be empty."""
        share_owner = next(iter(self._queues))
        queue = self._queues.pop(share_owner)
        if len(queue) > 1:
            self._queues[share_owner] = queue
        self._count -= 1
        return queue.popleft()

    def clear(self) -> None:
        self._queues.clear()
        self._count = 0


def keep_alive_account(cpu_account: int) -> int:
    """Return a key's separate account for keep-alives, which are not throttled along with its other requests."""
    return 2 * ADMINS - cpu_account


@dataclass(slots=True)
class Balance:
    """The state of a CPU account. `used_s` and `waited_s` are cumulative, and the debt is `paid_at - now`."""

    used_s: float = 0.0
    waited_s: float = 0.0
    paid_at: float = 0.0
    seen_at: float = 0.0
    costly_until: float = 0.0
    receive_s: float = 0.0  # remaining socket reading budget while throttled
    settled_s: float = 0.0  # the part of `_entries_s` that is the caller's own or was already refunded
    waiters: dict[Callable[[], object], None] = field(default_factory=dict)
    receivers: dict[Callable[[], object], None] = field(default_factory=dict)


class TimeShares:
    """Shares a process's time by throttling heavy callers while others are active.

        if not time.must_wait(cpu_account, resume):
            started_at = time.now()
            ...  # one step of the caller's work
            time.charge_step(cpu_account, started_at)

    For example, after a request that took 0.5 s, its caller waits 2 s if another caller is active.

    - Each second of work adds `_DEBT_FACTOR` seconds of debt, which drains in real time (a leaky bucket). A caller that
      steadily uses less than a quarter of the time never waits.
    - A caller whose debt exceeds `BURST_ALLOWANCE_S` waits for it to drain. The debt is forgiven instead if no
      caller with less than half as much was recently active, so a caller is not slowed when alone or among equally busy
      ones.
    - The debt is also forgiven if the others go idle during the wait, so occasional requests cost a busy caller little.
      Detecting this takes `THROTTLE_CHECK_S`, or longer for a large debt. Disk schedulers use the same idea
      ("anticipatory scheduling", Iyer and Druschel, 2001).

    Every access key, even an admin key, has its own CPU account. `ADMINS` is never charged or throttled.
    """

    def __init__(self, now: Callable[[], float], call_later: Callable[..., object]) -> None:
        self.now = now
        self._call_later = call_later
        self._entries_s = 0.0
        self.balances: dict[CpuAccount, Balance] = {}
        self.waiting: dict[CpuAccount, Balance] = {}
        """The callers that are currently throttled."""
        self.in_flight: Counter[CpuAccount] = Counter()
        """Callers with requests awaiting the disk or other nodes, which count as active. Contains no zero counts."""

    def charge_step(self, cpu_account: CpuAccount, started_at: float) -> float:
        """Charge the time since `started_at`, during which the loop ran nothing else. Returns the current time."""
        now = self.now()
        self.charge(cpu_account, now - started_at if now - started_at < STEP_S_MAX else STEP_S_MAX, now)
        return now

    def charge(self, cpu_account: CpuAccount, seconds: float, now: float) -> None:
        """Charge completed work, which may throttle the caller. Never invokes callbacks."""
        if cpu_account == ADMINS:
            return
        balance = self.balances.get(cpu_account) or self._create_balance(cpu_account)
        balance.used_s += seconds
        balance.seen_at = now
        paid_at = balance.paid_at = (balance.paid_at if balance.paid_at > now else now) + seconds * _DEBT_FACTOR
        if paid_at <= now + BURST_ALLOWANCE_S:
            return
        balance.paid_at = min(paid_at, now + DEBT_S_MAX)
        if seconds * _DEBT_FACTOR > BURST_ALLOWANCE_S:
            balance.costly_until = now + _ACTIVITY_WINDOW_S
        if cpu_account in self.waiting:
            return
        if self._is_contended(balance, now - _ACTIVITY_WINDOW_S, now):
            self.waiting[cpu_account] = balance
            balance.receive_s = _RECEIVE_BUDGET_S
            self._call_later(
                THROTTLE_CHECK_S, self._check_throttled, cpu_account, now, balance.used_s, 0.0, balance.paid_at - now
            )
        else:
            balance.paid_at = now

    def charge_entry(self, cpu_account: CpuAccount, seconds: float, now: float) -> None:
        """Charge the caller for its part of a log entry."""
        self.charge(cpu_account, seconds, now)
        self._entries_s += seconds
        if (balance := self.balances.get(cpu_account)) is not None:
            balance.settled_s += seconds

    def refund_changes(self, cpu_account: CpuAccount) -> None:
        """Forgive the cost of reading what others have written since the last call.

        This lets a continuous backup keep up with all writers combined.
        """
        if (balance := self.balances.get(cpu_account)) is not None:
            balance.paid_at -= (self._entries_s - balance.settled_s) * _READ_COST_FACTOR * _DEBT_FACTOR
            balance.settled_s = self._entries_s

    def must_wait(self, cpu_account: CpuAccount, resume: Callable[[], object]) -> bool:
        """Return whether the caller is throttled. If so, `resume` is called later and must check again."""
        balance = self.waiting.get(cpu_account)
        if balance is not None:
            balance.waiters[resume] = None
        return balance is not None

    def may_receive(self, cpu_account: CpuAccount) -> bool:
        """Return whether the caller's frames may be read now. Charge the reading with `charge_receiving`.

        A throttled caller keeps a small budget, so that its keep-alives still arrive.
        """
        balance = self.waiting.get(cpu_account)
        return balance is None or balance.receive_s > 0

    def must_wait_to_receive(self, cpu_account: CpuAccount, resume: Callable[[], object]) -> bool:
        """Return whether `may_receive` is false. If so, `resume` is called later and must check again."""
        if self.may_receive(cpu_account):
            return False
        self.waiting[cpu_account].receivers[resume] = None
        return True

    def charge_receiving(self, cpu_account: CpuAccount, started_at: float) -> None:
        """Charge a socket read like `charge_step`, and deduct it from the receive budget."""
        balance = self.waiting.get(cpu_account)
        now = self.charge_step(cpu_account, started_at)
        if balance is not None:
            balance.receive_s -= now - started_at

    def is_at_limit(self, cpu_account: CpuAccount) -> bool:
        """Return whether the debt is near its cap. Work in progress should then pause too, or it would go uncharged."""
        balance = self.waiting.get(cpu_account)
        return balance is not None and balance.paid_at > self.now() + DEBT_S_MAX - BURST_ALLOWANCE_S

    def is_costly(self, cpu_account: CpuAccount) -> bool:
        """Return whether one of the caller's recent steps exceeded the burst allowance on its own.

        Run such a caller's steps one at a time, because work is charged only on completion.
        """
        balance = self.balances.get(cpu_account)
        return balance is not None and balance.costly_until > balance.seen_at and balance.costly_until > self.now()

    def _is_contended(self, balance: Balance, since: float, now: float) -> bool:
        """Return whether a caller with less than half of this balance's debt was active after `since`.

        Keep-alive accounts are ignored, because a key would otherwise wait for its own keep-alives. Those of other keys
        still count as activity, since receiving them is charged to the key itself.
        """
        threshold = (now + balance.paid_at) / 2
        return any(
            other.paid_at < threshold and (other.seen_at > since or cpu_account in self.in_flight)
            for cpu_account, other in self.balances.items()
            if type(cpu_account) is not int or cpu_account > keep_alive_account(0)
        )

    def _check_throttled(
        self, cpu_account: CpuAccount, since: float, used_s: float, idle_s: float, debt_s: float
    ) -> None:
        """Release a throttled caller, or schedule another check.

        `since`, `used_s` and `idle_s` (how long the others had been idle) are from the previous check. `debt_s` is the
        peak debt during this wait.
        """
        balance = self.waiting[cpu_account]
        now = self.now()
        balance.waited_s += now - since
        # While the caller's earlier work is still running, the others may be blocked by it rather than idle.
        is_working = (balance.used_s - used_s) * _DEBT_FACTOR >= THROTTLE_CHECK_S
        others_idle = not is_working and not self._is_contended(balance, since, now)
        idle_s, debt_s = idle_s + THROTTLE_CHECK_S if others_idle else 0.0, max(debt_s, balance.paid_at - now)
        if others_idle and idle_s > (debt_s - BURST_ALLOWANCE_S) * _IDLE_FRACTION:
            balance.paid_at = now
        receivers = balance.receivers
        if balance.paid_at > now:
            self._call_later(THROTTLE_CHECK_S, self._check_throttled, cpu_account, now, balance.used_s, idle_s, debt_s)
            balance.receive_s = min(balance.receive_s + _RECEIVE_BUDGET_S, _RECEIVE_BUDGET_S)
            while receivers and balance.receive_s > 0:
                resume = next(iter(receivers))
                del receivers[resume]
                resume()
        else:
            del self.waiting[cpu_account]
            waiters = balance.waiters | receivers
            balance.waiters = {}
            balance.receivers = {}
            for resume in waiters:
                resume()

    def _create_balance(self, cpu_account: CpuAccount) -> Balance:
        if len(self.balances) >= _ACCOUNTS_MAX:
            oldest_first = sorted(self.balances, key=lambda key: self.balances[key].seen_at)
            for stale_account in oldest_first[: _ACCOUNTS_MAX // 2]:
                if stale_account not in self.waiting:
                    del self.balances[stale_account]
        balance = self.balances[cpu_account] = Balance(settled_s=self._entries_s)
        return balance
