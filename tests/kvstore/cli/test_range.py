"""Tests for the bounds, pagination and key syntax of `kvstore range`, using an embedded store."""

from __future__ import annotations

import asyncio
import json
import shlex
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import kvstore
from kvstore import Client
from kvstore.cli.main import run
from kvstore.cli.shared.options import Connection

KEYS = ["a/1", "a/2 'b' c", "a/3", "a/4"]
Command = Callable[..., tuple[str, str]]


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
