"""Building and dropping indexes, and what their records must not disturb."""

from __future__ import annotations

import asyncio
import logging

import pytest

import kvstore
from kvstore import Index, IndexState, NotUnique, Refused, Unavailable
from kvstore.client import index_building
from kvstore.protocol.indexes import CATALOG, ROOT
from kvstore.protocol.model import SetIndex
from kvstore.state.indexes import steps
from tests.kvstore.client.indexes.ledger import INDEXES, Transfer, day, scanned

DUPLICATE = Transfer("eve", None, "psp-1")


@pytest.fixture(autouse=True)
def _small_steps(monkeypatch):
    monkeypatch.setattr(steps, "STEP_RECORDS", 3)


async def load(kv, count=10):
    await kv.collection("transfers", Transfer).put_many({n: Transfer("ada", day(1), f"psp-{n}") for n in range(count)})


async def in_transaction(kv, transfers):
    async with kv.transaction() as txn:
        transfers.within(txn).put(50, DUPLICATE)


async def under_lock(kv, transfers):
    async with kv.lock("ledger"):
        await transfers.put(50, DUPLICATE)


@pytest.mark.parametrize(
    "write",
    [
        lambda kv, transfers: transfers.put(50, DUPLICATE),
        lambda kv, transfers: transfers.append(DUPLICATE),
        lambda kv, transfers: kv.txn(success=[transfers.put_op(50, DUPLICATE)]),
        in_transaction,
        under_lock,
    ],
)
async def test_declared_unique_is_enforced_without_a_build(kv, write):
    await load(kv)
    with pytest.raises(NotUnique):
        await write(kv, kv.collection("transfers", Transfer, indexes=INDEXES))
    assert [index.name for index in await kv.indexes()] == ["ref"]


async def test_guarded_write_returns_its_own_result_and_error(kv, transfers):
    result = await kv.txn([transfers.absent(1)], [transfers.put_op(1, DUPLICATE)], [transfers.get_op(1)])
    assert (result.succeeded, result.results[0].count) == (False, 1)
    with pytest.raises(kvstore.OutOfRange) as caught:
        await kv.txn(success=[transfers.put_op(1, DUPLICATE), kvstore.Add("stock", -1, min=0)])
    assert (caught.value.operation, caught.value.key) == ((1,), b"stock")


async def test_first_use_is_interrupted_and_the_build_resumes(kv, monkeypatch, caplog):
    await load(kv)
    transfers = kv.collection("transfers", Transfer, indexes=INDEXES)
    write = kv._submitter.write

    async def fail_after_one_step(request, *args, **kwargs):
        result = await write(request, *args, **kwargs)
        if isinstance(request, SetIndex):
            raise kvstore.OutcomeUnknown("no response")
        return result

    with monkeypatch.context() as patch:
        patch.setattr(kv._submitter, "write", fail_after_one_step)
        for call in (transfers.put(50, DUPLICATE), transfers.by("ref").get("psp-1")):
            with pytest.raises(Unavailable, match=r"'ref' is not built yet.*build_indexes.*index_not_ready"):
                await call
    assert [(index.state, index.done) for index in await kv.indexes()] == [(IndexState.BUILDING, 6)]
    monkeypatch.setattr(index_building, "_LOG_INTERVAL_S", 0)
    with caplog.at_level(logging.WARNING):
        await transfers.build_indexes()
    assert caplog.messages[0] == """building the index 'ref' of ("transfers",): 9 records so far"""
    assert await scanned(transfers.by("ref")) == list(range(10))


async def test_first_use_builds_only_until_its_deadline(kv):
    await load(kv)
    index = kv.collection("transfers", Transfer, indexes=INDEXES)._layout.index("ref")
    with pytest.raises(Unavailable, match="index_not_ready"):
        await index_building.build_until(kv._submitter, index, asyncio.get_running_loop().time())
    assert await kv.indexes() == ()


async def test_transaction_older_than_the_index_is_retried(kv):
    await load(kv)
    transfers = kv.collection("transfers", Transfer, indexes=INDEXES)

    async def body(txn):
        await txn.get("first")
        return len(await transfers.within(txn).by("statement").range())

    assert await kv.run_transaction(body) == 10
    await kv.drop_index("transfers", "statement")
    with pytest.raises(kvstore.Conflict, match="built after"):
        await kv.run_transaction(body, attempts=1)
    await kv.drop_index("transfers", "statement")
    jobs = kv.queue("jobs", int)
    await jobs.put(1)
    assert (await jobs.work_due(lambda txn, job: body(txn))).finished == 1


async def test_first_transaction_of_an_empty_store(kv):
    transfers = kv.collection("transfers", Transfer, indexes={"statement": INDEXES["statement"]})
    async with kv.transaction() as txn:
        assert await txn.get("first") is None
        assert await transfers.within(txn).by("statement").range() == []
        transfers.within(txn).put(1, DUPLICATE)
    assert await scanned(transfers.by("statement")) == [1]


async def test_existing_duplicates_can_be_repaired(kv):
    await load(kv)
    await kv.collection("transfers", Transfer).put(50, DUPLICATE)
    transfers = kv.collection("transfers", Transfer, indexes=INDEXES)
    with pytest.raises(NotUnique, match=r"'ref' cannot be built.*50.*1.*does not declare"):
        await transfers.build_indexes()
    kv._submitter.unique_indexes.declared.clear()  # like a program that declares no index
    await transfers.put(50, Transfer("eve", None, "psp-50"))
    await transfers.build_indexes()
    assert (await transfers.by("ref").get_item("psp-1")).key == 1


async def test_changed_definition_needs_another_name(kv, transfers):
    changed = kv.collection("transfers", Transfer, indexes={"statement": Index("at")})
    with pytest.raises(Refused, match=r"another name.*index_changed"):
        await changed.by("statement").page()
    await kv.drop_index("transfers", "statement")
    assert await scanned(changed.by("statement"), limit=2) == [10, 9]


async def test_number_of_indexes_is_limited(kv):
    many = kv.collection("transfers", Transfer, indexes={f"i{n}": Index("at") for n in range(9)})
    with pytest.raises(Refused, match="too_many_indexes"):
        await many.build_indexes()


async def test_sibling_collections_do_not_share_their_limit(kv):
    for name in (*(("transfers", tenant) for tenant in range(8)), "transfers"):
        await kv.collection(name, Transfer, indexes={"at": Index("at")}).build_indexes()
    assert len(await kv.indexes()) == 9


async def test_declaration_outlives_a_drop_and_a_reused_name(kv, transfers):
    await kv.drop_index("transfers", "ref")
    with pytest.raises(NotUnique):
        await transfers.put(50, DUPLICATE)
    kv.collection("transfers", Transfer, indexes={"ref": kvstore.Unique("at")})
    with pytest.raises(Refused, match="index_changed"):
        await transfers.put(50, Transfer("eve", None))


async def test_transaction_of_another_client_enforces_the_declaration(kv):
    transfers = kvstore.connect("127.0.0.1:1").collection("transfers", Transfer, indexes=INDEXES)  # never connects
    await load(kv)
    with pytest.raises(NotUnique):
        await in_transaction(kv, transfers)


async def test_drop_ends_when_another_client_builds_the_index_again(kv, transfers):
    drop = index_building.steps(kv._submitter, SetIndex(kvstore.key_bytes(("transfers",)), "ref", None), None)
    assert (await anext(drop)).state is IndexState.DROPPING
    await transfers.build_indexes()
    assert [status async for status in drop] == []
    assert [index.state for index in await kv.indexes()] == [IndexState.READY] * 2


async def test_whole_store_calls_neither_show_nor_break_indexes(kv, transfers):
    async with kv.watch(prefix=b"") as watch:
        await transfers.put(11, Transfer("ada", day(1), "psp-11"))
        await kv.put(b"\xff", "")
        assert [(await anext(watch)).key for _ in range(2)] == [transfers.key(11), b"\xff"]
    expected = [*map(transfers.key, range(1, 12)), b"\xff"]
    assert [record.key async for record in kv.scan(page_records=5)] == expected
    assert [record.key async for record in kv.scan(reverse=True, page_records=1)] == expected[::-1]
    assert [record.key for record in (await kv.range(revision=kv.revision - 1)).records] == expected[:-1]
    assert (await kv.range(count_only=True)).count == 12
    assert (await kv.range(prefix=ROOT)).count == 0
    for write in (kv.put(ROOT + b"x", ""), kv.delete(CATALOG)):
        with pytest.raises(Refused, match="reserved for indexes"):
            await write
    assert (await kv.delete_prefix(ROOT)).deleted == 0
    assert len(await scanned(transfers.by("ref"))) == 11
    assert (await kv.delete("", end="")).deleted == 12
    await kv.put(("transfers", 50), '{"account": "eve", "at": null, "reference": "psp-1"}')
    assert await scanned(transfers.by("ref")) == [50]


async def test_dropping_leaves_no_record(kv, transfers):
    assert [await kv.drop_index("transfers", name) for name in (*INDEXES, "unknown")] == [True, True, False]
    assert await kv.indexes() == ()
    assert (await kv.digest(revision=kv.revision)).count == 10
