"""Tests for the bounds, pagination and key syntax of `kvstore range` and related commands, on an embedded store."""

from __future__ import annotations

import asyncio
import json
import shlex
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

import kvstore
from kvstore import Client, Position, key_bytes, show_key
from kvstore.cli.data import txn_text
from kvstore.cli.main import run
from kvstore.cli.shared.options import Connection
from kvstore.cli.shared.text import as_json, format_key, to_key
from kvstore.protocol import model
from kvstore.protocol.text import escape_controls

KEYS = ["a/1", "a/2 'b' c", "a/3", "a/4"]
Command = Callable[..., tuple[str, str]]

TEXTS = st.text("ab1 ,()\"'\\\n\0é\u202e")
PARTS = st.lists(TEXTS | st.binary() | st.integers() | st.uuids(), min_size=1, max_size=3)
POSITIONS = st.lists(st.builds(Position, st.integers(0, 2**62), st.integers(0, 9999)), max_size=1)
RAW_KEYS = (TEXTS | st.binary() | st.builds(lambda parts, last: (*parts, *last), PARTS, POSITIONS)).map(key_bytes)
LOOK_ALIKES = RAW_KEYS.map(lambda key: show_key(key).encode())


@pytest.fixture
def kv(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Iterator[Command]:
    """Yield a function that runs a command and returns its stdout and stderr."""
    with asyncio.Runner() as runner:
        store = runner.run(open_store(tmp_path))
        monkeypatch.setattr(Connection, "call", lambda _self, use: runner.run(use(store)))

        def run_command(*arguments: str) -> tuple[str, str]:
            assert run(list(arguments)) == 0
            return capfd.readouterr()

        for key in KEYS:
            run_command("put", key, "-h")
        yield run_command
        runner.run(store.close())


async def open_store(path: Path) -> Client:
    return await kvstore.open_embedded(path / "data", timeout_s=30.0)


def test_key_and_end_have_the_same_meaning_as_in_other_commands(kv: Command) -> None:
    def list_keys(*arguments: str) -> list[str]:
        return kv("range", "--keys-only", *arguments)[0].splitlines()

    assert list_keys() == KEYS
    assert list_keys("a/3") == ["a/3"], "KEY without END should select a single key"
    assert list_keys("a/3", "") == ["a/3", "a/4"]
    assert list_keys("a/1", "a/3") == ["a/1", "a/2 'b' c"]
    assert list_keys("a/", "--prefix", "--reverse") == KEYS[::-1]
    assert kv("range", "--count-only") == ("4\n", "")
    assert json.loads(kv("range", "a/1", "-o", "json")[0])["records"][0]["value"] == "-h"


@pytest.mark.parametrize("order", [(), ("--reverse",)])
def test_each_page_prints_the_options_for_the_next(kv: Command, order: tuple[str, ...]) -> None:
    expected = KEYS[::-1] if order else KEYS
    for bounds in (("a/", "--prefix"), ("a/1", "a/5"), ()):
        keys: list[str] = []
        next_options = ""
        while len(keys) < len(KEYS):
            out, err = kv("range", "--keys-only", "--limit", "2", *order, *bounds, *shlex.split(next_options))
            keys += out.splitlines()
            next_options = err.partition("For the next page, add: ")[2]
            assert bool(next_options) == (len(keys) < len(KEYS))
            kv("put", f"a/0{len(keys)}", "a key that was not there when the first page was read")
        assert keys == expected
        kv("del", "a/0", "--prefix")
        assert kv("range", "--keys-only", *order, *bounds, "--after", expected[-1])[0] == ""


def test_after_option_requires_a_range(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["range", "a", "--after", "a"]) == 2
    assert "pass END or --prefix" in " ".join(capsys.readouterr().err.split())


def test_tuple_keys_use_python_syntax(kv: Command, tmp_path: Path) -> None:
    kv("put", "('order',10)", "b", "--ttl", "600")
    (tmp_path / "txn").write_text('{"success": [{"put": {"key": ["order", 9], "value": "a", "ttl": 600}}]}')
    kv("txn", str(tmp_path / "txn"))
    listing = ("range", '("order",)', "--prefix", "--keys-only", "--limit", "1")
    out, err = kv(*listing)
    assert out == '("order", 9)\n'
    assert kv(*listing, *shlex.split(err.partition("add: ")[2]))[0] == '("order", 10)\n'
    record = json.loads(kv("get", out.strip(), "-o", "json")[0])
    assert (record["key"], record["key_encoding"], record["value"]) == ('("order", 9)', "tuple", "a")
    assert record["lease"]
    assert run(["get", "(order, 9)"]) == 2


def test_uuid_keys_use_python_syntax(kv: Command, tmp_path: Path) -> None:
    id = "f81d4fae-7dec-11d0-a765-00a0c91e6bf6"
    put = {"key": [{"uuid": id}, {"base64": "eA=="}], "value": "a"}
    (tmp_path / "txn").write_text(json.dumps({"success": [{"put": put}]}))
    kv("txn", str(tmp_path / "txn"))
    assert kv("range", f"(UUID('{id}'),)", "--prefix", "--keys-only")[0] == f'(UUID("{id}"), b"x")\n'
    (tmp_path / "txn").write_text('{"success": [{"delete": {"start": [{}]}}]}')
    assert run(["txn", str(tmp_path / "txn")]) == 2


def test_reverse_range_after_empty_key_is_empty(kv: Command) -> None:
    kv("put", "a", "1")
    assert kv("range", "", "--prefix", "--keys-only", "--reverse", "--after", "")[0] == ""


def test_del_removes_a_range_only_if_its_end_is_named(kv: Command, capfd: pytest.CaptureFixture[str]) -> None:
    assert run(["del", "a/1", "a/3"]) == 2
    advice = [line.strip() for line in capfd.readouterr().err.splitlines()]
    assert {"kvstore del a/1", "kvstore del a/3", "kvstore del a/1 --end a/3"} <= set(advice)
    for arguments in (["a/1", ""], ["a/1", "a/3", "--paged"], ["a/1", "a/3", "a/4"], ["a/", "--prefix", "--end", "b"]):
        assert run(["del", *arguments]) == 2
    assert kv("range", "--keys-only")[0].splitlines() == KEYS
    kv("del", "a/1", "--end", "a/3")
    kv("del", "a/4", "--end", 'b""', "--paged")
    assert kv("range", "--keys-only")[0] == "a/3\n"


def test_empty_variable_does_not_widen_a_deletion(kv: Command, capfd: pytest.CaptureFixture[str]) -> None:
    for options in (["--prefix"], ["--prefix", "--paged"], ["--prefix", "--encoding", "hex"]):
        assert run(["del", "", *options]) == 2
        assert """kvstore del 'b""' --prefix""" in capfd.readouterr().err
    for start, end in (("", "a/3"), ("a/3", ""), ("", ""), ("a/3", "()")):
        assert run(["del", start, "--end", end]) == 2
    assert kv("range", "--keys-only")[0].splitlines() == KEYS
    kv("del", "a/3", "--end", 'b""')
    assert kv("del", 'b""', "--prefix")[0].startswith("deleted 2,")


@given(RAW_KEYS.filter(bool) | LOOK_ALIKES)
@example(key_bytes(("acct", 1)))
@example(b'("acct", 1)')
@example(b'b"a"')
@example(b"a\0")
@example(b"\xff")
def test_every_printed_form_of_a_key_is_read_back(key: bytes) -> None:
    for encoding in ("utf8", "hex", "base64"):
        for text in (
            escape_controls(format_key(key, encoding)),
            as_json(model.Record(key, b"", 1, 1, 1), encoding)["key"],
            as_json(model.AccessKey("shop", 1, (key,), (), False), encoding)["read"][0],
        ):
            assert "\0" not in text, "an argument cannot contain a NUL"
            assert to_key(text, encoding) == key
            document = {
                "compare": [{"key": text, "end": text, "target": "count", "relation": "==", "operand": 0}],
                "success": [{"put": {"key": text, "value": ""}}, {"append": {"prefix": text, "value": ""}}],
                "failure": [{"txn": {"success": [{"delete": {"start": text, "end": text}}]}}],
            }
            assert txn_text.parse(json.dumps(document).encode(), encoding) == model.Txn(
                (model.Compare(key, model.Target.COUNT, model.Relation.EQUAL, 0, key),),
                (model.Put(key, b""), model.Append(key, b"")),
                (model.Txn(success=(model.Delete(key, end=key),)),),
            )


@pytest.mark.parametrize("encoding", ["utf8", "hex"])
def test_listed_keys_address_their_own_records(kv: Command, tmp_path: Path, encoding: str) -> None:
    def query(*arguments: str) -> Any:
        return json.loads(kv(*arguments, "--encoding", encoding, "-o", "json")[0])

    kv("del", "a/", "--prefix")
    for key in (("acct", 1), '("acct", 1)', b"\xff", "/w=="):
        kv("put", show_key(key_bytes(key)), show_key(key_bytes(key)))
    records = query("range")["records"]
    assert [query("get", record["key"]) for record in records] == records
    conditions = [{"key": r["key"], "target": "value", "relation": "==", "operand": r["value"]} for r in records]
    deletions = [{"delete": {"start": record["key"]}} for record in records]
    (tmp_path / "txn").write_text(json.dumps({"compare": conditions, "success": deletions}))
    assert [part["delete"]["deleted"] for part in query("txn", str(tmp_path / "txn"))["txn"]["results"]] == [1] * 4


def test_txn_file_may_have_a_byte_order_mark(kv: Command, tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    text = '{"success": [{"put": {"key": "é", "value": "ü"}}]}'
    (tmp_path / "txn").write_text(text, encoding="utf-8-sig")
    kv("txn", str(tmp_path / "txn"))
    assert kv("get", "é")[0] == "ü"
    (tmp_path / "txn").write_text(text, encoding="utf-16")
    assert run(["txn", str(tmp_path / "txn")]) == 2
    assert "save it as UTF-8" in capfd.readouterr().err
