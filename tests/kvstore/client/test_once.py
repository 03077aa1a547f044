"""`run_transaction` with a `once` key."""

from __future__ import annotations

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from functools import partial
from typing import TYPE_CHECKING
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest
from werkzeug.datastructures import MultiDict

import kvstore
from bench.rig.cluster import run_command
from kvstore import KeyReused, OutcomeUnknown, Unavailable
from kvstore.client.fingerprints import have_same_arguments, take_fingerprint
from kvstore.protocol import model

if TYPE_CHECKING:
    from kvstore import SyncTransaction, Transaction

pytestmark = pytest.mark.integration


@dataclass
class Receipt:
    id: UUID
    total: Decimal
    at: datetime


async def buy(txn: Transaction, quantity: int) -> Receipt:
    txn.add("stock", -quantity, min=0)
    return Receipt(uuid4(), Decimal("1.10") * quantity, datetime.now(UTC))


async def buy_after_reading(txn: Transaction, quantity: int) -> str:
    if int((await txn.get("stock")).value) < quantity:
        raise LookupError("sold out")
    txn.add("stock", -quantity)
    return uuid4().hex


def buy_blocking(txn: SyncTransaction, quantity: int) -> UUID:
    txn.put("stock", str(int(txn.get("stock").value) - quantity))
    return uuid4()


async def stock_of(kv):
    return int((await kv.get("stock")).value)


def record_requests(kv, monkeypatch):
    """Return a list that receives the type of each read and write that the client sends."""
    sent = []
    for name in ("submit_read", "submit_write"):

        def submit(request, *arguments, send=getattr(kv._submitter, name)):  # noqa: B008
            sent.append(type(request))
            return send(request, *arguments)

        monkeypatch.setattr(kv._submitter, name, submit)
    return sent


@pytest.mark.parametrize("body", [buy, buy_after_reading])
@pytest.mark.parametrize("stock", [2, 100], ids=["the last units", "plenty"])
async def test_concurrent_and_later_repeats_return_the_first_result(kv, body, stock):
    await kv.put("stock", str(stock))
    results = await asyncio.gather(*(kv.run_transaction(body, 2, once=("ada", 1)) for _ in range(5)))
    results.append(await kv.run_transaction(body, 2, once=("ada", 1)))
    assert results == [results[0]] * 6
    assert await stock_of(kv) == stock - 2


def test_blocking_client_repeats_in_threads_and_after_reopening(tmp_path):
    with kvstore.open_embedded_sync(tmp_path) as kv, ThreadPoolExecutor(4) as pool:
        kv.put("stock", "10")
        results = set(pool.map(lambda _: kv.run_transaction(buy_blocking, 3, once="a"), range(8)))
    with kvstore.open_embedded_sync(tmp_path) as kv:
        assert results == {kv.run_transaction(buy_blocking, 3, once="a")}
        with pytest.raises(KeyReused):
            kv.run_transaction(buy_blocking, 4, once="a")
        assert kv.get("stock").text == "7"


async def test_first_attempt_sends_the_same_requests_as_without_once(kv, monkeypatch):
    await kv.put("stock", "10")
    sent = record_requests(kv, monkeypatch)
    await kv.run_transaction(buy_after_reading, 1)
    await kv.run_transaction(buy_after_reading, 1, once="a")
    assert sent == [model.Range, model.Txn] * 2


async def test_exception_is_not_stored(kv):
    with pytest.raises(kvstore.OutOfRange):
        await kv.run_transaction(buy, 1, once="a")
    await kv.put("stock", "5")
    assert (await kv.run_transaction(buy, 2, once="a")).total == Decimal("2.20")
    assert await stock_of(kv) == 3


async def test_result_of_a_body_that_only_reads_is_stored(kv):
    async def look(txn):
        return {"stock": (await txn.get("stock", "none")).text}

    assert await kv.run_transaction(look, once="a") == {"stock": "none"}
    await kv.put("stock", "5")
    assert await kv.run_transaction(look, once="a") == {"stock": "none"}


async def test_other_arguments_or_another_function_raise_and_write_nothing(kv):
    await kv.put("stock", "10")
    await kv.run_transaction(buy, 1, once=("ada", 1))
    for body, quantity in ((buy, 2), (buy, 1000), (buy_after_reading, 1)):
        with pytest.raises(KeyReused, match=r'key: \("ada", 1\)\) \[key_reused\]'):
            await kv.run_transaction(body, quantity, once=("ada", 1))
    assert await stock_of(kv) == 9


async def test_functions_of_one_name_are_told_apart(kv):
    class Pay:
        async def run(self, txn) -> None: ...

    class Refund:
        async def run(self, txn) -> None: ...

    for _ in range(2):
        await kv.run_transaction(Pay().run, once="order-1")
    with pytest.raises(KeyReused):
        await kv.run_transaction(Refund().run, once="order-1")


async def test_result_that_no_longer_matches_its_type_says_that_it_committed(kv):
    def deploy(result):
        async def body(txn):
            return result

        body.__annotations__["return"] = type(result)
        return body

    await kv.run_transaction(deploy(1), once="a")
    with pytest.raises(kvstore.RecordMismatch, match="already committed"):
        await kv.run_transaction(deploy("one"), once="a")


async def test_result_expires(kv):
    await kv.put("stock", "1")
    first = await kv.run_transaction(buy, 1, once="a", once_ttl=1)
    with pytest.raises(kvstore.OutOfRange):  # noqa: PT012
        async with asyncio.timeout(60):
            while await kv.run_transaction(buy, 1, once="a") == first:
                await asyncio.sleep(0.1)


async def test_lost_response_is_resolved_or_stays_unknown(kv, monkeypatch):
    await kv.put("stock", "2")
    commit = kv._transaction_commit

    async def lose_response(*arguments):
        await commit(*arguments)
        raise OutcomeUnknown("no response")

    async def fail(*_):
        raise Unavailable("no leader")

    with monkeypatch.context() as patch:
        patch.setattr(kv, "_transaction_commit", lose_response)
        assert (await kv.run_transaction(buy, 1, once="a")).total == Decimal("1.10")
        patch.setattr(kv._submitter, "read", fail)
        with pytest.raises(OutcomeUnknown):
            await kv.run_transaction(buy, 1, once="b")
        with pytest.raises(Unavailable):  # not "sold out", which would be false
            await kv.run_transaction(buy, 1, once="b")
    assert (await kv.run_transaction(buy, 1, once="b")).total == Decimal("1.10")
    assert await stock_of(kv) == 0


async def test_results_are_invisible(kv):
    transactions = []

    async def log(txn) -> None:
        transactions.append(txn)
        txn.append("log/", "entry")

    async with kv.watch(prefix="") as changes:
        await kv.run_transaction(log, once="a")
        await kv.put("last", "")
        keys = [(await anext(changes)).key for _ in range(2)]
    assert keys == [transactions[0].result.results[-1].key, b"last"]
    assert {record.key async for record in kv.scan(prefix="")} == set(keys)


async def test_backup_includes_results(kv, tmp_path_factory):
    await kv.put("stock", "1")
    receipt = await kv.run_transaction(buy, 1, once="a")
    directory = tmp_path_factory.mktemp("restored")
    await kv.backup(directory / "backup")
    code, _, errors = await run_command("restore", str(directory / "backup"), "--data-dir", str(directory / "data"))
    assert code == 0, errors
    async with kvstore.open_embedded(directory / "data") as restored:
        assert await restored.run_transaction(buy, 1, once="a") == receipt


async def returns_wrong_type(txn) -> int:
    txn.put("written", "")
    return "one"


async def returns_unknown_type(txn) -> Transaction:
    txn.put("written", "")


async def returns_undeclared_type(txn):
    txn.put("written", "")
    return uuid4()


@pytest.mark.parametrize(
    ("body", "arguments", "options", "error", "message"),
    [
        (returns_wrong_type, (), {}, TypeError, "return annotation"),
        (returns_undeclared_type, (), {}, TypeError, "return annotation"),
        (returns_unknown_type, (), {}, TypeError, "at module level"),
        (lambda txn: buy(txn, -1), (), {}, TypeError, "named function"),
        (partial(buy, quantity=-1), (), {}, TypeError, "named function"),
        (buy, (object(),), {}, TypeError, "must be data"),
        (buy, (-1,), {"once": ""}, ValueError, "empty"),
        (buy, (-1,), {"once": ("ada", "")}, ValueError, "empty"),
        (buy, (-1,), {"once": ("ada", None)}, TypeError, "once"),
        (buy, (-1,), {"once_ttl": 0}, ValueError, "at least 1"),
    ],
)
async def test_mistakes_write_nothing(kv, body, arguments, options, error, message):
    with pytest.raises(error, match=message):
        await kv.run_transaction(body, *arguments, **{"once": "a", **options})
    assert (await kv.range(prefix="")).count == 0


# --- comparing arguments ----------------------------------------------------------------------------------------------


def is_same(first, second):
    fingerprints = [take_fingerprint(b"key", "place", (argument,)) for argument in (first, second)]
    assert have_same_arguments(*fingerprints) == have_same_arguments(*reversed(fingerprints))
    return have_same_arguments(*fingerprints)


def define(family, name, required, optional=()):
    if family == "pydantic":
        fields = dict.fromkeys(required, (object, ...)) | dict.fromkeys(optional, (object, None))
        return pydantic.create_model(name, **fields)
    if family == "struct":
        return msgspec.defstruct(name, [*required, *[(name, object, None) for name in optional]])
    return make_dataclass(name, [*required, *[(name, object, field(default_factory=list)) for name in optional]])


@pytest.mark.parametrize("family", ["dataclass", "struct", "pydantic"])
def test_only_optional_fields_may_differ_between_versions(family):
    old = define(family, "Line", ["product"])
    new = define(family, "Line", ["product"], ["gift"])
    assert is_same([old(product="cup")], [new(product="cup")])
    assert is_same({"line": old(product="cup")}, {"line": new(product="cup", gift=True)})  # the old one ignored it
    assert not is_same([old(product="cup")], [new(product="jug")])
    assert not is_same(new(product="cup"), new(product="cup", gift=True))
    assert not is_same(old(product="cup"), define(family, "Line", ["product", "gift"])(product="cup", gift=True))
    assert not is_same(old(product="cup"), define(family, "Return", ["product"])(product="cup"))


@pytest.mark.parametrize("factory", [uuid4, datetime.now, time.time, date.today])
def test_generated_defaults_are_ignored(factory):
    for kind in (
        make_dataclass("Order", ["product", ("id", object, field(default_factory=factory))]),
        msgspec.defstruct("Order", ["product", ("id", object, msgspec.field(default_factory=factory))]),
        pydantic.create_model("Order", product=(str, ...), id=(object, pydantic.Field(default_factory=factory))),
    ):
        assert is_same(kind(product="cup"), kind(product="cup", id="generated earlier"))
        assert not is_same(kind(product="cup"), kind(product="jug"))


class Payment(pydantic.BaseModel):
    amount: Decimal = pydantic.Field(default_factory=lambda: Decimal(0))
    total: Decimal = pydantic.Field(default_factory=lambda fields: fields["amount"])


class Login(pydantic.BaseModel, extra="allow"):
    password: pydantic.SecretStr
    site: pydantic.HttpUrl = "https://example.com/"


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (1, "1"),
        (1, True),
        (None, []),
        ([[1], []], [[], [1]]),
        ([1, 2], [2, 1]),
        ({"a": 1}, {"a": 1, "b": None}),
        ({"a": 1, "b": 2}, {"a": 2, "b": 1}),
        ({"a"}, {"b"}),
        (MultiDict([("item", 1), ("item", 2)]), MultiDict([("item", 1), ("item", 3)])),
        (Payment(amount=5, total=1), Payment(amount=500, total=1)),
        (Payment(total=5), Payment(total=500)),
        (Login(password="a"), Login(password="b")),
        (Login(password="a"), Login(password="a", other=1)),
        (Login(password="a", site="https://example.com/a"), Login(password="a", site="https://example.com/b")),
    ],
)
def test_different_arguments_never_match(first, second):
    assert is_same(first, first)
    assert not is_same(first, second)


def test_order_of_a_dict_or_set_is_ignored():
    assert is_same({"a": {1, 9, 17}, 2: None}, {2: None, "a": {17, 9, 1}})
