"""The console displays arbitrary keys and values without interpreting them as HTML."""

from __future__ import annotations

import json
from datetime import UTC, date, datetime
from pathlib import Path

import pytest

from kvstore import Park, Put, key_bytes, show_key
from kvstore.console import pages
from kvstore.console.display import DISPLAY_BYTES_MAX, format_value, isolate, link, preview
from tests.kvstore.console.visitor import ADMIN, console, one_node, open_visitor
from tests.kvstore.protocol.texts import ORDINARY_TEXTS
from tests.kvstore.server.single_node import ADMIN_KEY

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
        for value in ("%00", "%ff", "(", "%22><script>", "x" * 2047, "x" * 4096, "x" * 5000, "(" + "9" * 5000 + ")"):
            for path in ("/keys", "/record", "/sizes", "/queues", "/dead-letters"):
                await visitor.open(f"{path}?prefix={value}&key={value}&after={value}&count={value}&start={value}")
                assert (visitor.response.status in (200, 400), visitor.page.select("script")) == (True, [])


def test_value_is_formatted_by_type_and_truncated() -> None:
    assert format_value(b'{"a":[1.10]}')[:2] == ("JSON", '{\n  "a": [\n    1.10\n  ]\n}')
    assert format_value("a\n\u202e\x1b".encode())[:2] == ("Text", "a\n\\u202e\\x1b")
    assert format_value(b"\xffa")[:2] == ("Bytes", f"0000  {'ff 61':47}  .a")
    assert format_value("€".encode() * 100_000).kind == "Text"  # even though truncation splits a character
    for value in (b"[" * 500 + b"1," * 30_000 + b"1" + b"]" * 500, b"[" * 2000, b"x" * 2**20, b"\xff" * 2**20):
        assert len(format_value(value).text) <= DISPLAY_BYTES_MAX


def test_large_json_is_recognised() -> None:
    small, large = (json.dumps([{"tags": [number]} for number in range(count)]).encode() for count in (1000, 50_000))
    assert format_value(b" " + small)[:2] == ("JSON", json.dumps(json.loads(small), indent=2))
    assert format_value(large) == ("JSON", large[:DISPLAY_BYTES_MAX].decode(), DISPLAY_BYTES_MAX)
    assert [format_value(value).kind for value in (small[:-1], large[:-1], large[:-1] + b',"\xff"]')] == ["Text"] * 3


def test_ordinary_text_is_shown_as_text() -> None:
    for text in ORDINARY_TEXTS:
        assert format_value(text.encode()).text == preview(text.encode()) == text
        assert "\\u" not in preview(f"{text} ".encode() * 500).lower()


def test_right_to_left_phrases_are_isolated() -> None:
    assert isolate("<b>/שלום עולם/אב 12/x") == "&lt;b&gt;/<bdi>שלום עולם</bdi>/<bdi>אב 12</bdi>/x"
    assert isolate('("א<ב", 7)') == "(&#34;<bdi>א&lt;ב</bdi>&#34;, 7)"


async def test_text_finds_tuple_keys_and_a_record_shows_its_expiry(tmp_path: Path) -> None:
    async with (
        one_node(tmp_path, admin_key=ADMIN_KEY) as cluster,
        cluster.client("ops") as ops,
        console(cluster.address) as url,
        open_visitor(url) as visitor,
    ):
        await ops.put(("photo", "山田\u3000太郎"), "", lease=(await ops.grant_lease(3 * 3600 + 1800)).lease)
        await visitor.sign_in(ADMIN)
        for text in ("photo", "pho"):
            assert (await visitor.open(f"/keys?prefix={text}")).texts("tbody th") == ['("photo", "山田\u3000太郎")']
        record_path = "/" + str(visitor.page.select("tbody a")[0]["href"])
        await visitor.wait_for("The record expires in 3 h", record_path)

        await ops.txn(success=[Put("photo/1", ""), Put(("photos", 1), ""), Put(("photos", 2), "")])
        for path in ("/keys", "/sizes"):
            assert (await visitor.open(f"{path}?prefix=photo")).texts("#tuples a") == ['("photo",)', '("photos",)']
            assert visitor.texts("tbody th")[0].startswith("photo/")

        await visitor.sign_in(f"app:{await ops.access_add('app', read=['photo', ('photo',)])}")
        assert (await visitor.open("/keys?prefix=photo")).texts("#tuples a") == ['("photo",)']
        await visitor.wait_for("belongs to another access key", record_path)


async def test_queues_are_listed_with_their_dead_letters(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("GROUPS_MAX", "PAGE_RECORDS", "_COUNT_MAX"):
        monkeypatch.setattr(pages, name, 2)

    async def fail(_txn: object, _job: object) -> None:
        raise Park("bounced", SCRIPT)

    async with (
        one_node(tmp_path, admin_key=ADMIN_KEY) as cluster,
        cluster.client("ops") as ops,
        console(cluster.address) as url,
        open_visitor(url) as visitor,
    ):
        emails = ops.queue("emails", int)
        for id in "ab":
            await emails.put_if_absent(id, 1)
        await emails.work_due(fail)
        await ops.put("_queue/emails/parked/job/c", "damaged")
        for name in ("a/b", ("山田\u3000太郎", 7)):
            await ops.queue(name, int).put(1)

        await visitor.sign_in(ADMIN)
        await visitor.open("/queues")
        assert visitor.texts("tbody a") == ['("山田\u3000太郎", 7)', "1", "0", "a/b", "1", "0"]
        assert (await visitor.follow("[rel=next]")).texts("tbody a") == ["emails", "0", "more than 2"]
        assert not visitor.page.select("[rel=next]")
        assert (await visitor.follow("tbody a")).texts("tbody th") == ["a", "b"]
        assert visitor.texts("tbody td")[0] == f"{SCRIPT} bounced"
        assert "unreadable" in (await visitor.follow("[rel=next]")).text()

        secret = await ops.access_add("app", read=["_queue/a", "_queue/emails/job/"])
        await visitor.sign_in(f"app:{secret}")
        assert (await visitor.open("/queues")).texts("tbody th") == ["a/b"]
        assert (await visitor.open("/dead-letters?prefix=_queue/emails/")).response.status == 403
