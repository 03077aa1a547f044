"""Record attempted and acknowledged writes, and check the store's contents against them.

`random_write` reports each write to a `History` before sending it and again once it is acknowledged. `Ledger`
implements `History` and checks these invariants:

- Each key has a single writer, which writes unique values sequentially. The key must hold the last acknowledged value
  or one attempted after it. An older value means that a write was lost or applied late.
- A counter may have many writers. Its value must lie between the number of acknowledged and attempted additions. Two
  additions that return the same sum mean that one was lost.
- `receipts/COUNTER` must equal the number of keys under `receipt/COUNTER/`. Both are updated in one transaction, so a
  mismatch means that it was not atomic.

`Ledger.floor` takes a snapshot of the acknowledged writes, so that a later read can be checked without stopping the
writers.
"""

from __future__ import annotations

from collections.abc import Mapping
from random import Random
from typing import NamedTuple, Protocol

from kvstore import Add, AddResult, Client, OutcomeUnknown, Put, Unavailable

# Kept small, so that counters are contended and keys are overwritten often.
COUNTER_COUNT = 4
KEYS_PER_WRITER = 8


class History(Protocol):
    def try_put(self, key: bytes, value: bytes) -> None: ...

    def put(self, key: bytes, value: bytes) -> None: ...

    def try_add(self, counter: bytes) -> None: ...

    def add(self, counter: bytes, total: int) -> None: ...


async def random_write(kv: Client, history: History, writer: bytes, number: int, rng: Random) -> bool:
    """Perform a put, an increment, or both in a transaction. Return whether the write was acknowledged."""
    kind = rng.randrange(4)
    counter_id = rng.randrange(COUNTER_COUNT)
    key = counter = b""
    value = b"%s %d" % (writer, number)
    if kind < 2:
        key = b"put/%s/%d" % (writer, number % KEYS_PER_WRITER)
    elif kind == 2:
        counter = b"sums/%d" % counter_id
    else:
        counter = b"receipts/%d" % counter_id
        key = b"receipt/%d/%s/%d" % (counter_id, writer, number)
    if key:
        history.try_put(key, value)
    if counter:
        history.try_add(counter)
    total = 0
    try:
        if not counter:
            await kv.put(key, value)
        elif not key:
            total = (await kv.add(counter, 1)).value
        else:
            added, _ = (await kv.txn(success=[Add(counter, 1), Put(key, value)])).results
            assert isinstance(added, AddResult)
            total = added.value
    except (OutcomeUnknown, Unavailable):
        return False
    if key:
        history.put(key, value)
    if counter:
        history.add(counter, total)
    return True


class Floor(NamedTuple):
    """Lower bounds for later reads: the index of each key's last acknowledged value, and each counter's sum."""

    puts: Mapping[bytes, int]
    sums: Mapping[bytes, int]


class _Key:
    __slots__ = ("acknowledged", "attempted")

    def __init__(self) -> None:
        self.attempted: dict[bytes, int] = {}  # value -> index
        self.acknowledged = -1  # index of the last acknowledged value


class _Counter:
    __slots__ = ("acknowledged", "attempted", "max_total")

    def __init__(self) -> None:
        self.attempted = 0
        self.acknowledged: set[int] = set()
        self.max_total = 0


class Ledger:
    """A history that checks the invariants in the module docstring. It grows with every write."""

    def __init__(self) -> None:
        self._keys: dict[bytes, _Key] = {}
        self._counters: dict[bytes, _Counter] = {}
        self._violations: list[str] = []
        self.acknowledged = 0
        """The number of acknowledged operations. Those in a transaction count individually."""

    def try_put(self, key: bytes, value: bytes) -> None:
        if key not in self._keys:
            self._keys[key] = _Key()
        attempted = self._keys[key].attempted
        assert value not in attempted, "values must be unique"
        attempted[value] = len(attempted)

    def put(self, key: bytes, value: bytes) -> None:
        self.acknowledged += 1
        entry = self._keys[key]
        entry.acknowledged = max(entry.acknowledged, entry.attempted[value])

    def try_add(self, counter: bytes) -> None:
        if counter not in self._counters:
            self._counters[counter] = _Counter()
        self._counters[counter].attempted += 1

    def add(self, counter: bytes, total: int) -> None:
        self.acknowledged += 1
        entry = self._counters[counter]
        if total in entry.acknowledged:
            self._violations.append(f"two increments of {counter!r} both returned {total}")
        entry.acknowledged.add(total)
        entry.max_total = max(entry.max_total, total)

    def floor(self) -> Floor:
        return Floor(
            {key: entry.acknowledged for key, entry in self._keys.items() if entry.acknowledged >= 0},
            # An acknowledged sum proves that all the additions it includes were applied.
            {key: max(entry.max_total, len(entry.acknowledged)) for key, entry in self._counters.items()},
        )

    def find_violations(self, contents: Mapping[bytes, bytes], floor: Floor) -> list[str]:
        """Describe each violation in `contents`, a consistent snapshot of the store read after `floor` was taken."""
        violations: list[str] = []
        for key, index in floor.puts.items():
            value = contents.get(key)
            attempted = self._keys[key].attempted
            if value is None:
                violations.append(f"{key!r} is missing, but write {index + 1} to it was acknowledged")
            elif attempted.get(value, index) < index:
                violations.append(f"{key!r} holds {value!r}, but a later value was acknowledged")
        for counter, minimum in floor.sums.items():
            total = int(contents.get(counter, b"0"))
            if total < minimum:
                violations.append(f"{counter!r} is {total}, but {minimum} was acknowledged")
        receipts: dict[bytes, int] = {}
        for key, value in contents.items():
            if key in self._counters:
                if int(value) > self._counters[key].attempted:
                    violations.append(f"{key!r} is {int(value)} after only {self._counters[key].attempted} attempts")
            elif key not in self._keys or value not in self._keys[key].attempted:
                violations.append(f"{key!r} holds {value!r}, which was never written")
            elif key.startswith(b"receipt/"):
                counter = b"receipts/" + key.split(b"/")[1]
                receipts[counter] = receipts.get(counter, 0) + 1
        for counter in self._counters:
            if counter.startswith(b"receipts/") and int(contents.get(counter, b"0")) != receipts.get(counter, 0):
                violations.append(
                    f"{counter!r} is {contents.get(counter)!r}, but there are {receipts.get(counter, 0)} receipts"
                )
        return violations + self._violations


async def read_all(kv: Client) -> dict[bytes, bytes]:
    """Return a linearizable snapshot of the whole store."""
    return {record.key: record.value async for record in kv.scan(prefix=b"")}
