"""Where a lone dash is data, where it is standard input, and where it is rejected."""

from __future__ import annotations

import io
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import kvstore
from bench.rig.patience import PATIENCE_S
from kvstore import SyncClient
from kvstore.cli.main import run
from kvstore.cli.shared.options import Connection


@pytest.fixture
def kv(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SyncClient]:
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"input")))
    with kvstore.open_embedded_sync(tmp_path / "store", timeout_s=PATIENCE_S) as kv:
        thread, client = kv._unwrap()
        monkeypatch.setattr(Connection, "call", lambda _self, use: thread.run(lambda: use(client)))
        yield kv


@pytest.mark.parametrize(
    "arguments", ["-- k -", "k -- -", "-- - -", "--ttl 5 -- -k -", "--encoding hex -- 6b -", "k", "--stdin k v"]
)
def test_ambiguous_put_reads_and_stores_nothing(kv: SyncClient, arguments: str) -> None:
    assert run(["put", *arguments.split()]) == 2
    assert sys.stdin.read() == "input"
    assert list(kv.scan()) == []


@pytest.mark.parametrize(
    ("arguments", "key", "value"),
    [
        ("k -", b"k", b"input"),
        ("k - --ttl 60", b"k", b"input"),
        ("k --stdin", b"k", b"input"),
        ("--stdin -- -", b"-", b"input"),
        ("-- - v", b"-", b"v"),
        ("-- k --", b"k", b"--"),
        ("-- k --stdin", b"k", b"--stdin"),
        ("-- k ", b"k", b""),
    ],
)
def test_put(kv: SyncClient, arguments: str, key: bytes, value: bytes) -> None:
    assert run(["put", *arguments.split(" ")]) == 0
    assert [(record.key, record.value) for record in kv.scan()] == [(key, value)]


@pytest.mark.parametrize("separator", [[], ["--"]])
def test_dash_is_data_in_other_commands(
    kv: SyncClient, capfd: pytest.CaptureFixture[str], tmp_path: Path, separator: list[str]
) -> None:
    def output(command: str, *arguments: str) -> str:
        capfd.readouterr()
        assert run([*command.split(), *separator, *arguments]) == 0
        return capfd.readouterr().out

    assert output("add", "-", "7") == "7\n"
    assert output("get", "-") == "7"
    assert output("range --keys-only", "-") == "-\n"
    assert output("del", "-").startswith("deleted 1")
    file = tmp_path / "txn.json"
    file.write_text('{"success": [{"put": {"key": "-", "value": "-"}}, {"append": {"prefix": "-/", "value": "-"}}]}')
    output("txn", str(file))
    assert [record.value for record in kv.scan()] == [b"-", b"-"]
    kv.queue("-", int).put(1)
    assert output("queue counts", "-").startswith("1 due")
    assert sys.stdin.read() == "input"
