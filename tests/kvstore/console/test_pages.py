"""The console displays arbitrary keys and values without interpreting them as HTML."""

from __future__ import annotations

from datetime import UTC, date, datetime
from pathlib import Path

import pytest

from kvstore import Put, key_bytes, show_key
from kvstore.console import pages
from kvstore.console.display import DISPLAY_BYTES_MAX, format_value, link
from tests.kvstore.console.visitor import console, one_node, open_visitor

SCRIPT = "</pre>\"'><script>alert(1)</script>"
DATED = (date(2027, 3, 1), datetime(2027, 3, 1, 9, 30, tzinfo=UTC))
KEYS = sorted(
    map(key_bytes, [f"<script>:{SCRIPT}", "a +&#%\u202e", '("text",)', ("order", 7), DATED, b"\0\n", b"\xff" * 4096])
)


async def test_paging_visits_each_key_once_in_both_directions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pages, "PAGE_RECORDS", 1)
    async with (
        one_node(tmp_path) as cluster,
        cluster.client() as kv,
        console(cluster.address) as url,
        open_visitor(url) as visitor,
    ):
        await kv.txn(success=[Put(key, SCRIPT) for key in KEYS])
        await visitor.sign_in("")
        for first_page, keys in (("/keys", KEYS), ("/keys?reverse=1", KEYS[::-1])):
            await visitor.open(first_page)
            for key in keys:
                assert [anchor["href"] for anchor in visitor.page.select("tbody a")] == [link("record", key=key)]
                assert not visitor.page.select("script")
                if key != keys[-1]:
                    await visitor.follow("[rel=next]")
            assert not visitor.page.select("[rel=next]")
        for key in KEYS:
            await visitor.open(link("/record", key=key))
            assert (visitor.texts("#key, #value"), visitor.page.select("script")) == ([show_key(key), SCRIPT], [])
        await visitor.follow("[href^='download']")
        assert (visitor.body, visitor.response.content_type) == (SCRIPT.encode(), "application/octet-stream")

        await visitor.open("/sizes")
        assert {"<script>:", '("order",)', '(date("2027-03-01"),)'} <= set(visitor.texts("tbody th"))
        for value in ("%00", "%ff", "(", "%22><script>", "x" * 5000, "(" + "9" * 5000 + ")"):
            for path in ("/keys", "/record", "/sizes"):
                await visitor.open(f"{path}?prefix={value}&key={value}&after={value}&count={value}")
                assert (visitor.response.status in (200, 400), visitor.page.select("script")) == (True, [])


def test_value_is_formatted_by_type_and_truncated() -> None:
    assert format_value(b'{"a":[1.10]}')[:2] == ("JSON", '{\n  "a": [\n    1.10\n  ]\n}')
    assert format_value("a\n\u202e\x1b".encode())[:2] == ("Text", "a\n\\u202e\\x1b")
    assert format_value(b"\xffa")[:2] == ("Bytes", f"0000  {'ff 61':47}  .a")
    assert format_value("€".encode() * 100_000).kind == "Text"  # even though truncation splits a character
    for value in (b"[" * 500 + b"1," * 30_000 + b"1" + b"]" * 500, b"[" * 2000, b"x" * 2**20, b"\xff" * 2**20):
        assert len(format_value(value).text) <= DISPLAY_BYTES_MAX
