"""Tests for CLI output: escaping of control characters, table layout and raw values."""

from __future__ import annotations

import asyncio
import io
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import click
import msgspec
import pytest

from kvstore.cli import cluster
from kvstore.cli.data.json_lines import encode_record, read_entries
from kvstore.cli.main import COMMANDS, cli, run, show_error
from kvstore.cli.shared.options import Connection
from kvstore.cli.shared.output import echo, print_json, print_table, progress
from kvstore.cli.shared.text import as_json, print_records
from kvstore.protocol import model
from kvstore.protocol.errors import Refused
from kvstore.protocol.keys import key_bytes
from tests.kvstore.protocol.texts import DISGUISED_TEXTS, ORDINARY_TEXTS

RED = "\x1b[31m"
# Escape sequences (one using a C1 character), a window title, bidirectional controls, line separators, DEL and an
# invalid byte.
HOSTILE_TEXT = f"{RED}a\x9b31mb\x1b]0;title\x07\r\n\u202ec\u2028\u2066\x7f\udcff\U000e0041"


def has_control_characters(text: str) -> bool:
    return any(not character.isprintable() and character != "\n" for character in text)


def fake_terminal(monkeypatch: pytest.MonkeyPatch, columns: int = 80) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setattr(shutil, "get_terminal_size", lambda **_: os.terminal_size((columns, 24)))


def test_all_output_functions_escape_control_characters(capsys: pytest.CaptureFixture[str]) -> None:
    raw = HOSTILE_TEXT.encode("utf-8", "surrogateescape")
    echo(HOSTILE_TEXT)
    echo(HOSTILE_TEXT, err=True)
    print_table(("a", "b"), [(HOSTILE_TEXT, HOSTILE_TEXT)])
    print_records([model.Record(raw, raw, 1, 1, 1)], "utf8")
    show_error(Refused(HOSTILE_TEXT))
    assert run(["put", "--" + HOSTILE_TEXT, "v"]) == 2
    assert run(["get", "k", "--endpoints", HOSTILE_TEXT]) == 2
    print_json({HOSTILE_TEXT: HOSTILE_TEXT})
    output = capsys.readouterr()
    assert not has_control_characters(output.out)
    assert not has_control_characters(output.err)
    assert "\\x1b[31m" in output.out
    assert output.out.count("\n") == 1 + 2 + 2 + 3, "a stored line break must not start a new line"


def test_json_output_round_trips(capsys: pytest.CaptureFixture[str]) -> None:
    for text in (HOSTILE_TEXT, "grün", "a\udcff", "\U0001f468\u200d\U0001f469", 'back\\slash "quoted"'):
        print_json({"file": text})
        out = capsys.readouterr().out
        assert json.loads(out) == {"file": text}
        assert out.encode()


@pytest.mark.parametrize("text", ORDINARY_TEXTS)
def test_ordinary_text_is_printed_unchanged(capsys: pytest.CaptureFixture[str], text: str) -> None:
    records = [model.Record(key_bytes(key), text.encode(), 1, 1, 1) for key in (text, (text, 1))]
    print_records(records, "utf8")
    print_json(as_json(tuple(records)))
    show_error(Refused(text))
    output = capsys.readouterr()
    assert (output.out + output.err).count(text) == 9


@pytest.mark.parametrize("text", [*ORDINARY_TEXTS, *DISGUISED_TEXTS])
def test_export_preserves_any_text(text: str) -> None:
    for key, value in ((text, text), ((text,), json.dumps([text], ensure_ascii=False))):
        record = model.Record(key_bytes(key), value.encode(), 1, 1, 1)
        (entry,) = read_entries(io.BytesIO(encode_record(record, None)))
        assert (entry.key, entry.value) == (record.key, record.value)


class _Store:
    """A client for which every key has the same value."""

    def __init__(self, value: bytes) -> None:
        self._record = model.Record(b"k", value, 1, 1, 1)

    async def get(self, _key: bytes, **_: object) -> model.Record:
        return self._record


def test_value_is_raw_when_redirected_and_escaped_on_a_terminal(
    monkeypatch: pytest.MonkeyPatch, capfdbinary: pytest.CaptureFixture[bytes]
) -> None:
    value = f"{RED}one\n\ttwo".encode() + b"\xff\0\r"
    monkeypatch.setattr(Connection, "call", lambda _self, use: asyncio.run(use(_Store(value))))
    assert run(["get", "k"]) == 0
    assert capfdbinary.readouterr().out == value
    assert run(["get", "6b", "--encoding", "hex"]) == 0
    assert capfdbinary.readouterr().out == value.hex().encode() + b"\n"
    fake_terminal(monkeypatch)
    assert run(["get", "k"]) == 0
    assert capfdbinary.readouterr().out == b"\\x1b[31mone\n\ttwo\\xff\\x00\\r\n"
    assert run(["get", "k", "--value-only"]) == 0
    assert capfdbinary.readouterr().out == value


def test_table_never_wraps_an_address(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    status = model.NodeStatus("n1", "c", "follower", "n2", "", 12, 123456, 123456, 4, 5, 123456, (), ())
    error = "the log's disk failed (28, no space left on device)"
    members = [model.Member(name, "h:1", f"{host}:7421", "a", True) for name, host in (("n1", "127.0.0.1"), ("n2", ""))]
    long_address_members = [msgspec.structs.replace(members[0], client_address="kv-1.shop.internal.example.org:7421")]
    fake_terminal(monkeypatch, 80)
    for nodes in (members, long_address_members):
        responses = (status, msgspec.structs.replace(status, storage_error=error))
        rows = [cluster._status_row(node, response, {}) for node, response in zip(nodes, responses, strict=False)]
        print_table(cluster.STATUS_COLUMNS, rows)
        out = capsys.readouterr().out
        assert all(node.client_address in out for node in nodes)
        assert max(len(line) for line in out.splitlines() if error not in line) <= 80
    assert "address   kv-1.shop.internal.example.org:7421\n" in out, "a wide row should be printed one cell per line"


def test_status_of_healthy_cluster_fits_80_columns(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    row = ("n1", "127.0.0.1:7421", "follower", "n2", "2", "99", "99", "52", "off", "")
    fake_terminal(monkeypatch, 80)
    print_table(cluster.STATUS_COLUMNS, [row])
    assert capsys.readouterr().out.splitlines() == [
        "node  address         role      leader  term  commit  applied  revision  tls",
        "n1    127.0.0.1:7421  follower  n2      2     99      99       52        off",
    ]


def test_columns_align_with_wide_and_combining_characters(capsys: pytest.CaptureFixture[str]) -> None:
    print_table(("key", "value"), [("店", "x"), ("e\u0301", "x"), ("葛\U000e0100", "x"), ("four", "x")])
    assert capsys.readouterr().out == "key   value\n店    x\ne\u0301     x\n葛\U000e0100    x\nfour  x\n"


def test_no_color_variable_disables_colour(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    monkeypatch.delenv("NO_COLOR", raising=False)
    show_error(Refused("no"))
    assert "\x1b[31m" in capsys.readouterr().err
    monkeypatch.setenv("NO_COLOR", "1")
    show_error(Refused("no"))
    assert capsys.readouterr().err == "error [invalid_request]: no\n"


def test_progress_is_shown_only_on_a_terminal(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def capture_progress() -> str:
        with progress("records") as report:
            report(1000, 2000)
        return capsys.readouterr().err

    assert capture_progress() == ""
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    assert "records: 1,000 of 2,000" in capture_progress()


@pytest.mark.parametrize(("target", "code", "message"), [("/dev/full", 7, "No space left"), (None, 0, "")])
def test_unwritable_stdout_exits_without_traceback(target: str | None, code: int, message: str) -> None:
    """A broken pipe, as in `kvstore … | head`, exits quietly, whereas a full disk is an error."""
    command = [sys.executable, "-m", "kvstore.cli.main", "--version"]
    reader, writer = os.pipe()
    os.close(reader)
    with open(target or os.devnull, "wb") as file:
        result = subprocess.run(command, stdout=file if target else writer, stderr=subprocess.PIPE, text=True)
    os.close(writer)
    assert result.returncode == code
    assert message in result.stderr
    assert "Traceback" not in result.stderr
    assert "Exception" not in result.stderr


def test_only_the_output_module_prints_directly() -> None:
    for path in Path(cluster.__file__).parent.rglob("*.py"):
        if path.name != "output.py":
            assert not re.search(r"click\.echo|\bprint\(|stdout\.(write|buffer)", path.read_text()), path.name


def test_help_lists_each_command_under_its_own_name_and_summary() -> None:
    context = click.Context(cli)
    loaded = click.Group(commands=[cli.get_command(context, name) for name in COMMANDS])
    expected, actual = context.make_formatter(), context.make_formatter()
    loaded.format_commands(context, expected)
    cli.format_commands(context, actual)
    assert actual.getvalue() == expected.getvalue()
