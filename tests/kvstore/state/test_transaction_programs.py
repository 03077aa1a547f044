"""Random programs run on the client's `Transaction` and a real state machine, while a rival keeps writing.

Replaying a committed program on a dict must give the same answers and the same state.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from random import Random
from typing import Any, NamedTuple

import pytest

from kvstore import Conflict, Delete, OutOfRange, Put, Range, Record, Refused, Transaction, Txn
from kvstore.protocol.model import ErrorResult
from tests.kvstore.state.node import StateNode
from tests.support.length import length

KEYS = (b"a", b"b", b"c", b"d")
READS = ("get", "get_many", "range")
WRITES = ("put", "delete", "delete_range", "add", "transfer", "batched transfer")
PROGRAM_COUNT = length(short=250, long=10_000)

Balances = dict[bytes, int]


class Call(NamedTuple):
    kind: str
    key: bytes
    other_key: bytes
    amount: int


Program = list[list[Call]]  # the body makes a step's only call itself, and gathers several


@pytest.fixture
def rng(request: pytest.FixtureRequest) -> Random:
    """Return a generator with a fixed seed, or with the seed of `test-long`."""
    return Random(request.config.getoption("hypothesis_seed") or 0)


def random_program(rng: Random, sequential: tuple[str, ...], gathered: tuple[str, ...]) -> Program:
    program = []
    for _ in range(rng.randint(1, 5)):
        kinds = rng.choices(gathered, k=3) if gathered and rng.random() < 0.4 else [rng.choice(sequential)]
        program.append([Call(kind, *rng.sample(KEYS, 2), rng.randint(0, 9)) for kind in kinds])
    return program


def number(record: Record | None) -> int | None:
    return None if record is None else int(record.value)


async def run_call(txn: Transaction, call: Call) -> object:
    kind, key, other_key, amount = call
    match kind:
        case "get":
            return number(await txn.get(key))
        case "get_many":
            return [number(record) for record in await txn.get_many([key, other_key])]
        case "range":
            page = await txn.range(key, b"z", limit=amount % 3, reverse=key < other_key)
            return [(record.key, number(record)) for record in page.records]
        case "put":
            return txn.put(key, str(amount))
        case "delete":
            return txn.delete(key)
        case "delete_range":
            return await txn.delete_range(key, end=b"z")
        case "add":
            return txn.add(key, amount - 6, min=0, max=12)
        case "transfer":
            records = [await txn.get(key), await txn.get(other_key)]
        case _:
            records = await txn.get_many([key, other_key])
    source, target = (number(record) or 0 for record in records)
    if source >= amount:
        txn.put(key, str(source - amount))
        txn.put(other_key, str(target + amount))
    return source


def replay_call(balances: Balances, call: Call) -> object:
    kind, key, other_key, amount = call
    in_range = sorted((item for item in balances.items() if item[0] >= key), reverse=key < other_key)
    source = balances.get(key, 0)
    match kind:
        case "get":
            return balances.get(key)
        case "get_many":
            return [balances.get(key), balances.get(other_key)]
        case "range":
            return in_range[: amount % 3 or None]
        case "put":
            balances[key] = amount
        case "delete":
            balances.pop(key, None)
        case "delete_range":
            for deleted_key, _ in in_range:
                del balances[deleted_key]
            return len(in_range)
        case "add":
            balances[key] = source + amount - 6
            if not 0 <= balances[key] <= 12:
                return "out of range"
        case _:
            if source >= amount:
                balances[key] = source - amount
                balances[other_key] = balances.get(other_key, 0) + amount
            return source
    return None


class Store(StateNode):
    """Delays requests and responses at random. Before a request, a rival writes with the probability `rival_rate`."""

    def __init__(self, rng: Random, rival_rate: float) -> None:
        super().__init__()
        self._rng = rng
        self._rival_rate = rival_rate
        self.execute(Txn((), tuple(Put(key, b"5") for key in KEYS[:3])))
        self.before_commit: Balances = {}

    def balances(self, revision: int = 0) -> Balances:
        return {record.key: int(record.value) for record in self.read(Range(b"", b"", revision=revision)).records}

    async def send(self, request: Range | Txn, timeout: float | None) -> Any:
        await self._delay()
        if self._rng.random() < self._rival_rate:
            key = self._rng.choice(KEYS)
            self.execute(self._rng.choice([Delete(key), Put(key, str(self._rng.randint(0, 9)))]))
        if isinstance(request, Txn):
            self.before_commit = self.balances()
        result = self.execute(request) if isinstance(request, Txn) else self.read(request)
        await self._delay()
        if isinstance(result, ErrorResult):
            raise Refused(result.message, code=result.code)
        return result

    async def _delay(self) -> None:
        for _ in range(self._rng.randrange(4)):
            await asyncio.sleep(0)


async def run_and_check(store: Store, program: Program) -> str:
    """Run a program, and compare it with its replay if it commits. Return "committed" or the name of its error."""
    answers: list[tuple[Call, object]] = []  # in order of completion

    async def run_and_record(call: Call) -> None:
        answers.append((call, await run_call(txn, call)))

    try:
        async with Transaction(store.send, store.send, None) as txn:
            for step in program:
                if len(step) == 1:
                    await run_and_record(step[0])
                    continue
                for error in await asyncio.gather(*map(run_and_record, step), return_exceptions=True):
                    if error is not None and not isinstance(error, RuntimeError):  # ignoring it must be harmless
                        raise error
    except (Conflict, OutOfRange, RuntimeError) as error:
        return type(error).__name__
    assert len(answers) == sum(map(len, program))
    balances = store.balances(txn.revision or 0) if txn.result is None else store.before_commit
    assert answers == [(call, replay_call(balances, call)) for call, _ in answers], program
    assert txn.result is None or store.balances() == balances, program
    return "committed"


@pytest.mark.parametrize(
    ("sequential", "gathered", "errors"),
    [
        pytest.param(READS + WRITES, (), {"Conflict", "OutOfRange"}, id="sequential"),
        pytest.param((*READS, "put", "transfer"), READS, {"Conflict"}, id="gathered reads"),
        pytest.param(READS + WRITES, READS + WRITES, {"Conflict", "OutOfRange", "RuntimeError"}, id="gathered writes"),
    ],
)
async def test_committed_program_matches_its_replay(
    sequential: tuple[str, ...], gathered: tuple[str, ...], errors: set[str], rng: Random
) -> None:
    outcomes = Counter[str]()
    for _ in range(PROGRAM_COUNT):
        outcomes[await run_and_check(Store(rng, 0.25), random_program(rng, sequential, gathered))] += 1
    assert set(outcomes) == {"committed", *errors}
    assert outcomes["committed"] > PROGRAM_COUNT / 5


async def test_ordinary_program_commits_unless_it_violates_a_bound(rng: Random) -> None:
    for _ in range(PROGRAM_COUNT):
        store = Store(rng, 0.0)
        program = random_program(rng, READS + WRITES, READS)
        balances = store.balances()
        answers = [replay_call(balances, call) for step in program for call in step]
        expected = "OutOfRange" if "out of range" in answers else "committed"
        assert await run_and_check(store, program) == expected, program


async def test_gathered_transfers_conserve_the_total_or_raise(rng: Random) -> None:
    for _ in range(PROGRAM_COUNT):
        store = Store(rng, 0.0)
        before = store.balances()
        outcome = await run_and_check(store, random_program(rng, READS, ("transfer", "batched transfer")))
        assert sum(store.balances().values()) == sum(before.values())
        assert outcome == "committed" or (outcome == "RuntimeError" and store.balances() == before)
