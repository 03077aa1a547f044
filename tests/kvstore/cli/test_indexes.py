"""Tests for `kvstore index`, and for other commands on an indexed collection."""

from __future__ import annotations

import io
import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from kvstore import Unavailable
from kvstore.client.submitter import Submitter
from kvstore.protocol.model import SetIndex
from kvstore.state.indexes import steps
from tests.kvstore.cli.commands import Shell
from tests.kvstore.client.indexes.ledger import INDEXES, Transfer, day
from tests.kvstore.server.single_node import running_cluster


@pytest.fixture
async def shell(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> AsyncIterator[Shell]:
    """The index `ref` is ready, and `statement` is partly built."""
    monkeypatch.setattr(steps, "STEP_RECORDS", 3)
    async with running_cluster(tmp_path) as cluster, cluster.client() as kv:
        transfers = kv.collection("transfers", Transfer, indexes=INDEXES)
        await transfers.put_many({number: Transfer("ada", day(1), f"psp-{number}") for number in range(10)})
        statement = transfers._layout.index("statement")
        await kv._submitter.write(SetIndex(statement.prefix, statement.name, statement.spec), None)
        yield Shell(monkeypatch, capsys, cluster.address)


async def test_list_shows_definitions_and_progress(shell: Shell) -> None:
    assert (await shell("index", "list")).splitlines() == [
        "collection      name       fields       unique  state",
        '("transfers",)  ref        reference    yes     ready',
        '("transfers",)  statement  account, at  no      building, 3 records so far',
    ]
    assert json.loads(await shell("index", "list", "--output", "json"))[1] == {
        "collection": '("transfers",)',
        "name": "statement",
        "fields": ["account", "at"],
        "unique": False,
        "state": "building",
        "done": 3,
    }


async def test_drop_needs_an_existing_index_and_confirmation(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"y\nref\n")))
    assert "no index 'ref' of (\"transfer\",)" in await shell("index", "drop", "transfer", "ref", code=6)
    assert "no index 'reference'" in await shell("index", "drop", "transfers", "reference", code=6)
    assert "not confirmed" in await shell("index", "drop", "transfers", "ref", code=1)
    assert await shell("index", "drop", "transfers", "ref") == "dropped the index 'ref' of (\"transfers\",)\n"
    assert json.loads(await shell("index", "drop", '("transfers",)', "statement", "--yes", "-o", "json"))["dropped"]
    assert json.loads(await shell("index", "list", "-o", "json")) == []


async def test_interrupted_drop_is_reported_and_resumes(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    writes = [Submitter.write]

    async def write_once(*arguments: object) -> object:
        if not writes:
            raise Unavailable("no leader")
        return await writes.pop()(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(Submitter, "write", write_once)
        assert "Run the command again" in await shell("index", "drop", "transfers", "ref", "--yes", code=4)
    assert "dropping, 3 records so far" in await shell("index", "list")
    await shell("index", "drop", "transfers", "ref", "--yes")
    assert "reference" not in await shell("index", "list")


async def test_rejected_write_names_the_index_and_the_next_step(shell: Shell) -> None:
    key = '("transfers", date("2027-03-01"), datetime("2027-03-01T09:30:00+00:00"))'
    value = '{"account": "eve", "at": null, "reference": "psp-1"}'
    error = await shell("put", key, value, code=1)
    assert f"""{key} would have the same value in the unique index 'ref' as the record ("transfers", 1)""" in error
    assert "kvstore index list" in error
    assert "must be a JSON object" in await shell("put", key, "text", code=1)
    await shell("put", key, value.replace("psp-1", "new"))
    assert key in await shell("range", "--prefix", '("transfers", date("2027-03-01"))')
