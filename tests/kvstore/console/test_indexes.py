"""Listing and dropping indexes in the console."""

from __future__ import annotations

from pathlib import Path

import pytest

import kvstore
from kvstore.client.transport.url import parse_cluster
from kvstore.console.app import serve_console
from kvstore.console.display import link
from kvstore.console.sessions import Sessions
from kvstore.protocol.model import SetIndex
from kvstore.state.indexes import steps
from tests.kvstore.client.indexes.ledger import INDEXES, Transfer, day
from tests.kvstore.console.visitor import ADMIN, console, one_node, open_visitor
from tests.kvstore.server.single_node import ADMIN_KEY
from tests.support.fakes.pki import Pki


async def test_only_a_confirmed_post_with_write_access_drops(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(steps, "STEP_RECORDS", 3)
    async with (
        one_node(tmp_path, admin_key=ADMIN_KEY) as cluster,
        cluster.client("ops") as ops,
        console(cluster.address) as url,
        open_visitor(url) as visitor,
    ):
        transfers = ops.collection("transfers", Transfer, indexes=INDEXES)
        await transfers.put_many({number: Transfer("ada", day(1), f"psp-{number}") for number in range(10)})
        statement = transfers._layout.index("statement")
        await ops._submitter.write(SetIndex(statement.prefix, statement.name, statement.spec), None)
        drop_ref = link("/drop-index", collection=statement.prefix, name="ref")

        await visitor.sign_in(f"other:{await ops.access_add('other', read=['user/'])}")
        assert "There are no indexes" in (await visitor.open("/indexes")).text()
        assert "There is no such index" in (await visitor.open(drop_ref, {})).text()

        await visitor.sign_in(f"reader:{await ops.access_add('reader', read=[transfers.prefix])}")
        assert (await visitor.open(drop_ref, {})).response.status == 403
        assert "access_denied" in visitor.text()
        assert not visitor.page.select("#readable")

        await visitor.sign_in(ADMIN)
        assert (await visitor.open(drop_ref, {}, Origin="http://127.0.0.1:8000")).response.status == 403
        assert not (await visitor.open(f"/../{'a' * 16}{drop_ref}", {})).is_signed_in
        assert "accept duplicates of reference" in (await visitor.open(drop_ref)).text()
        assert (await visitor.open("/indexes")).texts("tbody th, tbody td") == [
            *('("transfers",)', "ref Unique", "reference", "Ready", "Drop…"),
            *('("transfers",)', "statement", "account, at", "Building 3 records so far", "Drop…"),
        ]

        for name in INDEXES:
            await visitor.open(link("/drop-index", collection=statement.prefix, name=name), {})
            assert visitor.texts("h1") == ["Indexes"]
        await visitor.wait_for("There are no indexes", "/indexes")
        assert (await ops.range(count_only=True)).count == 10


async def test_shared_certificate_drops_nothing(tmp_path: Path, pki: Pki) -> None:
    files = pki.files("shop")
    async with one_node(tmp_path, certificates=pki.files("n1")) as cluster:
        arguments = {"ca": files.ca, "certificate": files.certificate}
        sessions = Sessions(parse_cluster(cluster.address, **arguments), share_certificate=True)
        async with (
            kvstore.connect(cluster.address, **arguments) as kv,
            serve_console(sessions, "127.0.0.1:0") as url,
            open_visitor(url) as visitor,
        ):
            await kv.collection("transfers", Transfer, indexes=INDEXES).build_indexes()
            await visitor.sign_in("")
            drop = link("/drop-index", collection=kvstore.key_bytes(("transfers",)), name="ref")
            assert "only for reading" in (await visitor.open(drop, {})).text()
            assert len(await kv.indexes()) == 2
