"""Fair shares of a pool: how much one caller may hold of something that all callers need, such as sessions or memory.

One rule serves all pools of a node and of a gateway:

- The last eighth of a pool is the **reserve**. Only admins get it, so they can always remove a key that does harm.
- Of the rest, a caller may hold as much as it leaves free. So one caller gets at most 7/16 of the pool, and a second
  one half of what is left then. A caller who needs little finds room, even if some others take all that they can.

Admins may use the whole pool. In a cluster without access keys, every client is an admin.

This is the "dynamic threshold" by which network switches share their buffers (Choudhury and Hahne, 1998). It needs no
setting, and does not have to know how many callers there are. It is pure, so the state machine uses it as well.

Time is a pool too, but nobody gives it back. So it has a rule of its own: see `TimeShares`.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Hashable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain
from typing import Generic, Protocol, TypeVar

Caller = Hashable
"""The holder of a fair share: the number or the name of an access key, or `ADMINS`."""
ADMINS = -1
"""All callers who may use the reserve: admin keys, and the nodes themselves."""

# While others need the time, a caller gets one part of this many. The others are promised a third of their throughput.
# Three parts are too few for that: a caller also causes work that is not charged to it, such as the gateway's sweep.
_TIME_PARTS = 4
# A debt of this size is allowed. It is 0.2 s of work: more than a garbage collection and some large requests take.
BURST_S = 0.8
# The longest wait. Clients give up after about 5 s, and the request that has waited needs time as well.
DEBT_S_MAX = 3.0
# No step holds a loop for longer (`tests.campaigns.costs`). If one seems to, the process was stopped, and no caller is
# at fault.
STEP_S_MAX = 0.1
# A client that sends one request after the other is heard of within this time.
LOOK_S = 0.01
# The larger a debt, the more the others lose if it is cancelled by mistake. So their silence must last longer, by this
# part of the debt above `BURST_S`: up to a quarter of a second.
_SILENCE_PART = 0.1
# How long a caller may receive in each `LOOK_S` while it waits. This is enough for some thousand keep-alives a second.
_RECEIVE_S = LOOK_S / 20
# To read a change takes up to this many times as long as to apply it.
_READING_FACTOR = 2
# For this time, a caller is expected to do again what it has done.
_RECENT_S = 10.0
# A cluster has 1,000 access keys, and each has two accounts at a node. Only addresses of strangers can be more.
_ACCOUNTS_MAX = 4096


class Usage:
    """How much each caller holds of one pool, in any unit. `total` is the sum."""

    __slots__ = ("_held", "total")

    def __init__(self) -> None:
        self._held: dict[Caller, int] = {}
        self.total = 0

    def allows(self, limit: int, caller: Caller, more: int = 1) -> bool:
        """Return whether the caller may take `more` of a pool of the size `limit`."""
        if caller == ADMINS:
            return self.total + more <= limit
        left_free = limit * 7 // 8 - self.total - more
        return self._held.get(caller, 0) + more <= left_free + 1  # of an odd number, it gets the larger half

    def add(self, caller: Caller, more: int = 1) -> None:
        """Note that the caller has taken `more`. If that is negative, it has given something back."""
        self.total += more
        if held := self._held.get(caller, 0) + more:
            self._held[caller] = held
        else:
            self._held.pop(caller, None)

    def largest(self) -> Caller:
        """Return the caller who holds most. Raises `ValueError` if nobody holds anything."""
        return max(self._held, key=self._held.__getitem__)

    def copy(self) -> Usage:
        made = Usage()
        made._held, made.total = dict(self._held), self.total
        return made


class _OfCaller(Protocol):
    @property
    def caller(self) -> Caller: ...


_Item = TypeVar("_Item", bound=_OfCaller)


class FairQueue(Generic[_Item]):
    """A queue that serves its callers round robin. The items of each caller keep their order."""

    __slots__ = ("_count", "_queues")

    def __init__(self) -> None:
        self._queues: dict[Caller, deque[_Item]] = {}  # the first one is next
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[_Item]:
        return chain.from_iterable(self._queues.values())

    def append(self, item: _Item) -> None:
        queue = self._queues.get(item.caller)
        if queue is None:
            queue = self._queues[item.caller] = deque()
        queue.append(item)
        self._count += 1

    def extend(self, items: Iterable[_Item]) -> None:
        for item in items:
            self.append(item)

    def popleft(self) -> _Item:
        """Remove and return the next item. The queue must not be empty."""
        caller = next(iter(self._queues))
        queue = self._queues.pop(caller)
        if len(queue) > 1:
            self._queues[caller] = queue
        self._count -= 1
        return queue.popleft()

    def clear(self) -> None:
        self._queues.clear()
        self._count = 0


def keep_alives_of(account: int) -> int:
    """Return the account for the keep-alives of a key. They do not wait for the debts of its other requests."""
    return 2 * ADMINS - account


@dataclass(slots=True)
class Account:
    """The time of one caller, in seconds. `used_s` and `waited_s` only grow. The debt is `paid_at` minus now."""

    used_s: float = 0.0
    waited_s: float = 0.0
    paid_at: float = 0.0
    seen_at: float = 0.0
    costly_until: float = 0.0
    receive_s: float = 0.0  # how long it may still receive, while it waits
    settled_s: float = 0.0  # the part of all entries' time that earns no refund: it was its own, or was refunded
    waiters: dict[Callable[[], object], None] = field(default_factory=dict)
    receivers: dict[Callable[[], object], None] = field(default_factory=dict)


class TimeShares:
    """Shares the time of one process: a caller that has used much of it waits while others need it.

        if not time.waits(caller, go_on):
            began = time.now()
            ...  # one step of its work
            time.charge_step(caller, began)

    Example: a request takes 0.5 s. If another caller is active, the first one then waits for 2 s.

    - Each second of work is a debt of `_TIME_PARTS` seconds, which the clock pays off (a leaky bucket). So a caller
      that needs less than a quarter of the time never waits.
    - If its debt is over `BURST_S`, a caller waits until the debt is paid. If no caller with less than half of this
      debt was active lately, the debt is cancelled instead. So a caller is not slowed when it is alone, or beside
      others that are as busy.
    - If the others fall silent during the wait, the debt is cancelled too. That takes `LOOK_S`, and longer for a large
      debt. So a caller that sends a request now and then costs the busy one little. Disks are shared in this way
      ("anticipatory scheduling", Iyer and Druschel, 2001).

    Each access key is a caller of its own here, also an admin key. `ADMINS` is never charged, and never waits.
    """

    def __init__(self, now: Callable[[], float], call_later: Callable[..., object]) -> None:
        """`now` is a monotonic clock, and `call_later` is that of the loop."""
        self.now = now
        self._call_later = call_later
        self._entries_s = 0.0
        self.accounts: dict[Caller, Account] = {}
        self.waiting: dict[Caller, Account] = {}
        """The callers that wait now."""
        self.under_way: Counter[Caller] = Counter()
        """The callers whose requests wait for a disk or for other nodes. They count as active. No count is 0."""

    def charge_step(self, caller: Caller, began: float) -> float:
        """Charge the time since `began`, in which the loop did nothing else. Returns the time now."""
        now = self.now()
        self.charge(caller, now - began if now - began < STEP_S_MAX else STEP_S_MAX, now)
        return now

    def charge(self, caller: Caller, seconds: float, now: float) -> None:
        """Charge work that has just ended. The caller may begin to wait by this. Calls nothing back."""
        if caller == ADMINS:
            return
        account = self.accounts.get(caller) or self._open(caller)
        account.used_s += seconds
        account.seen_at = now
        paid_at = account.paid_at = (account.paid_at if account.paid_at > now else now) + seconds * _TIME_PARTS
        if paid_at <= now + BURST_S:
            return
        account.paid_at = min(paid_at, now + DEBT_S_MAX)
        if seconds * _TIME_PARTS > BURST_S:
            account.costly_until = now + _RECENT_S
        if caller in self.waiting:
            return
        if self._is_needed(account, now - _RECENT_S, now):
            self.waiting[caller], account.receive_s = account, _RECEIVE_S
            self._call_later(LOOK_S, self._look, caller, now, account.used_s, 0.0, account.paid_at - now)
        else:
            account.paid_at = now

    def charge_entry(self, caller: Caller, seconds: float, now: float) -> None:
        """Do the same as `charge` for the caller's part of a log entry."""
        self.charge(caller, seconds, now)
        self._entries_s += seconds
        if (account := self.accounts.get(caller)) is not None:
            account.settled_s += seconds

    def refund_changes(self, caller: Caller) -> None:
        """Cancel as much debt as it takes to read what the others have written since the last call. A follower of
        backups has to keep up with all writers together."""
        if (account := self.accounts.get(caller)) is not None:
            account.paid_at -= (self._entries_s - account.settled_s) * _READING_FACTOR * _TIME_PARTS
            account.settled_s = self._entries_s

    def waits(self, caller: Caller, go_on: Callable[[], object]) -> bool:
        """Return True if the caller must begin no work now. Then `go_on` is called later, and has to ask again."""
        account = self.waiting.get(caller)
        if account is not None:
            account.waiters[go_on] = None
        return account is not None

    def may_receive(self, caller: Caller) -> bool:
        """Return whether frames of the caller may be read now. A caller that waits may still send a few, so that its
        keep-alives arrive. Charge this work with `charge_receiving`."""
        account = self.waiting.get(caller)
        return account is None or account.receive_s > 0

    def waits_to_receive(self, caller: Caller, go_on: Callable[[], object]) -> bool:
        """Do the same as `waits`, by the rule of `may_receive`."""
        if self.may_receive(caller):
            return False
        self.waiting[caller].receivers[go_on] = None
        return True

    def charge_receiving(self, caller: Caller, began: float) -> None:
        """Do the same as `charge_step` for the reading of sockets."""
        account = self.waiting.get(caller)
        now = self.charge_step(caller, began)
        if account is not None:
            account.receive_s -= now - began

    def is_at_limit(self, caller: Caller) -> bool:
        """Return whether the caller's debt can grow no further. Even work that has begun should pause then, because it
        would be free."""
        account = self.waiting.get(caller)
        return account is not None and account.paid_at > self.now() + DEBT_S_MAX - BURST_S

    def is_costly(self, caller: Caller) -> bool:
        """Return whether a single step of the caller's work was more than a burst lately. Begin only one at a time
        then: work is charged when it has ended."""
        account = self.accounts.get(caller)
        return account is not None and account.costly_until > account.seen_at and account.costly_until > self.now()

    def _is_needed(self, account: Account, since: float, now: float) -> bool:
        """Return whether a caller with less than half of this debt was active after `since`. The accounts of
        keep-alives do not count: a key would wait for its own, and to receive those of others is charged to their keys.
        """
        paid_at_most = (now + account.paid_at) / 2
        return any(
            other.paid_at < paid_at_most and (other.seen_at > since or caller in self.under_way)
            for caller, other in self.accounts.items()
            if type(caller) is not int or caller > keep_alives_of(0)
        )

    def _look(self, caller: Caller, since: float, used_s: float, silent_s: float, debt_s: float) -> None:
        """Decide whether a caller goes on waiting. `since` and `used_s` are from the last check. `silent_s` is how long
        the others had been silent by then, and `debt_s` is the largest debt of this wait."""
        account, now = self.waiting[caller], self.now()
        account.waited_s += now - since
        # While its earlier work still runs, the others may be silent because they are stuck behind it.
        is_silent = (account.used_s - used_s) * _TIME_PARTS < LOOK_S and not self._is_needed(account, since, now)
        silent_s, debt_s = silent_s + LOOK_S if is_silent else 0.0, max(debt_s, account.paid_at - now)
        if is_silent and silent_s > (debt_s - BURST_S) * _SILENCE_PART:
            account.paid_at = now
        receivers = account.receivers
        if account.paid_at > now:
            self._call_later(LOOK_S, self._look, caller, now, account.used_s, silent_s, debt_s)
            account.receive_s = min(account.receive_s + _RECEIVE_S, _RECEIVE_S)
            while receivers and account.receive_s > 0:
                go_on = next(iter(receivers))
                del receivers[go_on]
                go_on()
        else:
            del self.waiting[caller]
            waiters, account.waiters, account.receivers = account.waiters | receivers, {}, {}
            for go_on in waiters:
                go_on()

    def _open(self, caller: Caller) -> Account:
        if len(self.accounts) >= _ACCOUNTS_MAX:
            for old in sorted(self.accounts, key=lambda one: self.accounts[one].seen_at)[: _ACCOUNTS_MAX // 2]:
                if old not in self.waiting:
                    del self.accounts[old]
        account = self.accounts[caller] = Account(settled_s=self._entries_s)
        return account
