"""The page `/cluster` browses, searches and reads the records that its access key may read."""

from __future__ import annotations

from pathlib import Path

import pytest

import kvstore
from services.pages.cluster import keys
from services.pages.cluster.keys import KeyPage, browse, read
from services.pages.cluster.printable import key_of, printable_key
from services.pages.cluster.readable import SHOWN
from tests.services.helpers.programs import as_program
from tests.stores import embedded_store


async def put(store: kvstore.Client, *names: bytes, value: bytes = b"1") -> None:
    await store.txn(success=[kvstore.Put(name, value) for name in names])


async def pages_of(store: kvstore.Client, prefix: str, contains: str = "") -> list[list[str]]:
    """Return the folders and keys of each page, in the order of their names."""
    found, after = [], ""
    while True:
        page = await browse(store, prefix, contains, after)
        found.append(sorted([*page.folders, *(row.key for row in page.records)]))
        after = page.next_after
        if not after:
            return found


def test_each_key_has_one_printable_text() -> None:
    assert printable_key("word/杯子".encode()) == "word/杯子"
    assert printable_key(b"a\\xff\xff\n") == r"a\x5cxff\xff\x0a"
    for key in (bytes(range(256)), rb"\x5c", "\u202e\x85".encode(), b"\xed\xa0\x80", b"\\\xff"):
        assert printable_key(key).isprintable()
        assert key_of(printable_key(key)) == key


async def test_the_pages_see_only_what_their_key_may_read(store: kvstore.Client) -> None:
    pages = as_program(store, "pages")
    await put(store, b"orders/order/1", b"orders/order-address/1", b"users/user/1", b"orders/stock/cup1/on_hand")
    assert await pages_of(pages, "") == [[prefix.decode() for prefix in SHOWN]]
    assert await pages_of(pages, "", "1") == [["orders/order/1", "orders/stock/cup1/on_hand"]]
    assert await pages_of(pages, "order") == [["orders/order-state/", "orders/order/"]]
    for contains in ("", "1"):
        assert await browse(pages, "users/user/", contains, "") == KeyPage([], [], "", is_denied=True)
    assert await read(pages, "orders/order-address/1") is None

    await store.access_change("pages", read=[b""])
    assert await pages_of(pages, "") == [["orders/order-address/", "orders/order/", "orders/stock/", "users/user/"]]
    for text in ("", "x" * 5000, "orders/order/2"):
        assert await read(pages, text) is None
    assert await pages_of(pages, "x" * 5000) == [[]]


async def test_a_store_without_access_keys_shows_no_more(tmp_path: Path) -> None:
    async with embedded_store(tmp_path) as store:
        await put(store, b"orders/order/1", b"users/signing-key/1")
        assert await pages_of(store, "", "1") == [["orders/order/1"]]
        assert (await browse(store, "users/signing-key/", "", "")).is_denied
        assert await read(store, "users/signing-key/1") is None


async def test_pages_have_each_folder_and_record_once(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    await put(store, b"a/", b"a/\xff", b"b", *(b"a/020/%d" % number for number in range(600)))
    await put(store, *(b"a/%03d%b" % (number, end) for number in range(60) for end in (b"", b"/x")))
    found = await pages_of(store, "a/")
    assert list(map(len, found)) == [50, 50, 22]
    names = [f"a/{number:03}{end}" for number in range(60) for end in ("", "/")]
    assert [name for page in found for name in page] == ["a/", *names, r"a/\xff"]

    assert list(map(len, await pages_of(store, "a/", "/X"))) == [50, 10]
    monkeypatch.setattr(keys, "SEARCHED_MAX", 300)
    assert await pages_of(store, "", r"\xff") == [[], [], [r"a/\xff"]]


async def test_large_values_end_a_page_early(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keys, "_SIZED_BYTES_MAX", 1000)
    await put(store, *(b"a/%02d" % number for number in range(15)), value=bytes(100))
    assert list(map(len, await pages_of(store, "a/"))) == [10, 5]


async def test_a_value_is_shown_as_text(store: kvstore.Client) -> None:
    lease = (await store.grant_lease(60)).lease
    for value, text, is_cut in (
        (b'{"a":[1]}', '{\n  "a": [\n    1\n  ]\n}', False),
        (b"\xff\x1b\n", "\\xff\\x1b\n", False),
        (b"", "", False),
        (b"[" * 10_000, "[" * 10_000, False),
        (bytes(6000), r"\x00" * 5000, True),
        (b"x" * 30_000, "x" * 20_000, True),
    ):
        revision = (await store.put(b"a\xff", value, lease=lease)).revision
        found = await read(store, r"a\xff")
        assert found is not None
        assert (found.text, found.is_cut) == (text, is_cut)
        assert (found.row.size_bytes, found.row.mod_revision, found.row.has_lease) == (len(value), revision, True)
