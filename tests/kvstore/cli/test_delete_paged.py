"""Tests for deletions that are too large for one request, and for `kvstore del --paged`."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvstore import Client, Refused
from kvstore.cli.data import records as data
from kvstore.cli.main import run
from kvstore.cli.shared.options import Connection
from kvstore.protocol import model
from kvstore.protocol.errors import OutcomeUnknown
from kvstore.protocol.model import Delete, DeleteResult, Put
from tests.support.stores import embedded_store

ALL = (b"", b"")


async def fill(store: Client, count: int, size_bytes: int) -> None:
    for number in range(count):
        await store.put(b"%03d" % number, bytes(size_bytes))


async def test_oversized_deletion_succeeds_in_pages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with embedded_store(tmp_path) as store:
        await fill(store, 30, 1000)
        monkeypatch.setattr(model, "REPLACED_MAX", 29)
        for delete in (store.delete(b"", end=b""), store.txn(success=[Delete(b"", end=b"")])):
            with pytest.raises(Refused, match="smaller ranges") as caught:
                await delete
            assert caught.value.code == "range_too_large"
        assert (await store.range(*ALL, count_only=True)).count == 30
        monkeypatch.setattr(model, "RESULT_BYTES_MAX", 10_000)
        deleted = await data.delete_paged(store, b"001", b"")
        assert deleted == DeleteResult(store.revision, 29)
        assert deleted.revision == 30 + 4
        assert [record.key for record in (await store.range(*ALL)).records] == [b"000"]
        assert await data.delete_paged(store, b"000", None) == DeleteResult(35, 1)
        assert await data.delete_paged(store, *ALL) == DeleteResult(35, 0)


async def test_paged_deletion_of_largest_records_fits_default_limits(tmp_path: Path) -> None:
    async with embedded_store(tmp_path) as store:
        await fill(store, 40, model.VALUE_BYTES_MAX)
        with pytest.raises(Refused, match="smaller ranges"):
            await store.delete(b"", end=b"")
        # Overwriting the same records individually in one transaction is rejected too.
        with pytest.raises(Refused, match="smaller ranges"):
            await store.txn(success=[Put(b"%03d" % number, b"") for number in range(40)])
        assert (await data.delete_paged(store, *ALL)).deleted == 40


def test_range_too_large_error_suggests_paged_option(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    calls: list[str] = []

    def call(_connection: Connection, use: object) -> DeleteResult:
        calls.append("pieces" if len(calls) else "whole")
        if calls == ["whole"]:
            raise Refused("too much; delete smaller ranges, one after the other", code="range_too_large")
        return DeleteResult(9, 3)

    monkeypatch.setattr(Connection, "call", call)
    assert run(["del", "--prefix", "a/"]) == 1
    assert (
        "[range_too_large]: too much; delete smaller ranges, one after the other. To delete page by page, add --paged"
        in capsys.readouterr().err
    )
    assert run(["del", "--prefix", "a/", "--paged"]) == 0
    assert capsys.readouterr().out == "deleted 3, revision 9\n"


async def test_failure_after_first_page_reports_partial_deletion(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with embedded_store(tmp_path) as store:
        await fill(store, 30, 1000)
        monkeypatch.setattr(model, "RESULT_BYTES_MAX", 10_000)
        delete = store.delete

        async def delete_and_close(start: bytes, *, end: bytes) -> DeleteResult:
            deleted = await delete(start, end=end)
            await store.close()
            return deleted

        monkeypatch.setattr(store, "delete", delete_and_close)
        with pytest.raises(OutcomeUnknown, match=r"at least \d+ records were deleted"):
            await data.delete_paged(store, *ALL)
