"""CLI tests that need no cluster: argument parsing, encodings, JSON transactions, errors and exit codes."""

from __future__ import annotations

import asyncio
import json
import os
import signal
from pathlib import Path
from typing import cast

import click
import msgspec
import pytest

import kvstore
from bench.rig.patience import PATIENCE_S
from kvstore.cli import cluster, main
from kvstore.cli.data import locks, txn_text
from kvstore.cli.data.records import put
from kvstore.cli.main import exit_code, run
from kvstore.cli.nodes.commands import check_addresses, parse_peers
from kvstore.cli.shared.options import Connection
from kvstore.cli.shared.text import as_json, to_bytes, to_text
from kvstore.client.client import Client
from kvstore.protocol import model
from kvstore.protocol.errors import (
    CODES,
    InternalError,
    KvError,
    OutcomeUnknown,
    Refused,
    StartupError,
    Unavailable,
    error_for,
)
from kvstore.server.options import ServerOptions


def test_peers_parse_with_optional_client_address() -> None:
    assert parse_peers("n1=127.0.0.1:1/127.0.0.1:2, n2=[::1]:3") == (
        model.Member("n1", "127.0.0.1:1", "127.0.0.1:2", "", True),
        model.Member("n2", "[::1]:3", "", "", True),
    )


@pytest.mark.parametrize(
    "text",
    [
        "", "n1", "n1=", "n1=host", "n1=h:1/h", "a b=h:1", "n1=h:1,n1=h:2", "n1=h:99999", "=h:1", "n1=h:0",
        "n1=0.0.0.0:1", "n1=h:1/[::]:2", "n1=::1:1", "n1=h:1/h:1", "n1=h:1/h:2,n2=h:2/h:3",
    ],
)  # fmt: skip
def test_invalid_peers_are_rejected(text: str) -> None:
    with pytest.raises(click.BadParameter):
        parse_peers(text)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        (("--listen", "0.0.0.0:1", "--client-listen", "127.0.0.1:2"), "--listen (used because --advertise is not set)"),
        (("--listen", "[::]:1", "--client-listen", "127.0.0.1:2"), "is a wildcard address"),
        (("--listen", "127.0.0.1:1", "--client-listen", "127.0.0.1:0"), "--client-advertise is not set"),
        (("--listen", "[::1:1", "--client-listen", "127.0.0.1:2"), "other machines cannot connect to '[::1:1'"),
        (
            ("--listen", "127.0.0.1:1", "--client-listen", "127.0.0.1:2", "--advertise", "nonsense"),
            "--advertise: other machines cannot connect to 'nonsense'",
        ),
    ],
)
@pytest.mark.parametrize("command", ["serve", "join"])
def test_node_with_unreachable_address_does_not_start(
    command: str, options: tuple[str, ...], text: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run([command, "--name", "n4", "--data-dir", str(tmp_path / "d"), "--insecure", *options]) == 2
    assert text in " ".join(capsys.readouterr().err.split())
    assert not (tmp_path / "d").exists()


def test_advertised_address_may_differ_from_listen_address() -> None:
    check_addresses(
        ServerOptions(
            name="n4",
            data_dir="d4",
            peer_listen="0.0.0.0:7411",
            peer_advertise="10.0.0.4:7411",
            client_listen="[::]:7421",
            client_advertise="kv-4.example.org:7421",
        )
    )


def test_bytes_round_trip_through_each_encoding() -> None:
    for encoding in ("utf8", "hex", "base64"):
        for data in (b"", b"plain", "grüße".encode()):
            text, actual_encoding = to_text(data, encoding)
            assert actual_encoding == encoding
            assert to_bytes(text, actual_encoding) == data
    assert to_text(b"\xff\xfe", "utf8") == ("//4=", "base64")
    assert to_bytes("\udcff", "utf8") == b"\xff", "raw bytes from the shell must be preserved"
    for text, encoding in (("xyz", "hex"), ("?", "base64")):
        with pytest.raises(click.BadParameter):
            to_bytes(text, encoding)


def test_record_json_includes_key_and_value_encodings() -> None:
    document = as_json(model.Record(b"k", b"\xff", 1, 2, 3))
    assert (document["key"], document["key_encoding"]) == ("k", "utf8")
    assert (document["value"], document["value_encoding"]) == ("/w==", "base64")


def test_transaction_is_parsed_from_json() -> None:
    txn = txn_text.parse(
        b"""{
          "compare": [{"key": "a", "target": "version", "relation": "==", "operand": 0},
                      {"key": "b", "target": "value", "relation": "!=", "operand": {"base64": "/w=="}},
                      {"key": "p", "end": "q", "target": "count", "relation": "<", "operand": 10}],
          "success": [{"put": {"key": "a", "value": {"base64": "AAE="}, "prev": true}},
                      {"add": {"key": "n", "delta": -1, "min": 0}},
                      {"delete": {"start": "x", "end": {"base64": ""}}},
                      {"txn": {"success": [{"range": {"start": "a", "limit": 5}}]}}],
          "failure": [{"range": {"start": "a", "end": "b", "reverse": true}}]
        }"""
    )
    assert txn == model.Txn(
        (
            model.Compare(b"a", model.Target.VERSION, model.Relation.EQUAL, 0),
            model.Compare(b"b", model.Target.VALUE, model.Relation.NOT_EQUAL, b"\xff"),
            model.Compare(b"p", model.Target.COUNT, model.Relation.LESS, 10, b"q"),
        ),
        (
            model.Put(b"a", b"\x00\x01", prev=True),
            model.Add(b"n", -1, min=0),
            model.Delete(b"x", end=b""),
            model.Txn(success=(model.Range(b"a", limit=5),)),
        ),
        (model.Range(b"a", b"b", reverse=True),),
    )


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (b"", "not a valid transaction"),
        (b"[]", "object"),
        (b'{"success": [{}]}', "got nothing"),
        (b'{"success": [{"put": {"key": "a"}}]}', "$.success[0].put"),
        (b'{"success": [{"put": {"key": "a", "value": 7}}]}', "$.success[0].put.value"),
        (b'{"success": [{"pot": {}}]}', "pot"),
        (b'{"success": [{"add": {"key": "a", "delta": 1}, "range": {"start": "b"}}]}', "range and add"),
        (b'{"compare": [{"key": "a", "target": "size", "relation": "==", "operand": 1}]}', "unknown target 'size'"),
        (b'{"compare": [{"key": "a", "target": "value", "relation": "=", "operand": "1"}]}', "unknown relation '='"),
        (b'{"success": [{"put": {"key": {"base64": "?"}, "value": ""}}]}', "is not base64"),
        (b'{"success": [' + b'{"txn": {"success": [' * 5000 + b"]}}" * 5000 + b"]}", "not a valid transaction"),
    ],
)
def test_invalid_transaction_error_locates_the_problem(text: bytes, expected: str) -> None:
    with pytest.raises(click.UsageError) as caught:
        txn_text.parse(text)
    assert expected in caught.value.message


def test_transaction_result_is_formatted_as_text_and_json() -> None:
    record = model.Record(b"k", b"v", 1, 1, 1)
    result = model.TxnResult(
        7,
        True,
        (
            model.PutResult(7, record),
            model.AddResult(7, -3),
            model.DeleteResult(7, 2),
            model.RangeResult(7, (record,), 1),
            model.TxnResult(7, False, ()),
        ),
    )
    assert txn_text.result_lines(result, "utf8") == [
        "  put: done",
        "  add: now -3",
        "  delete: 2",
        "  range: 1",
        "    k = v",
        "  txn: condition failed",
    ]
    document = txn_text.result_json(result, "utf8")["txn"]
    assert [next(iter(part)) for part in document["results"]] == ["put", "add", "delete", "range", "txn"]
    assert document["results"][0]["put"]["prev"]["value"] == "v"


def test_exit_code_follows_the_error_class() -> None:
    exit_codes = {Refused: 1, Unavailable: 3, OutcomeUnknown: 4, StartupError: 5, InternalError: 70}
    for code in CODES:
        error = error_for(code, "message")
        assert [exit_code(error)] == [
            expected for error_class, expected in exit_codes.items() if isinstance(error, error_class)
        ]


def test_error_is_printed_with_its_code_and_a_hint(capsys: pytest.CaptureFixture[str]) -> None:
    main.show_error(Refused("stock/1 would be -1", code="out_of_range", operation=(2, 0)))
    main.show_error(OutcomeUnknown("no answer"))
    lines = capsys.readouterr().err.splitlines()
    assert lines[0] == "error [out_of_range] (operation 2.0): stock/1 would be -1"
    assert lines[1:] == [
        "error [outcome_unknown]: no answer",
        "The change may have taken effect. Check before you retry.",
    ]


def test_unexpected_exception_exits_70_with_traceback(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def crash(**_: object) -> None:
        raise ZeroDivisionError

    monkeypatch.setattr(main.cli, "main", crash)
    assert run([]) == 70
    assert "ZeroDivisionError" in capsys.readouterr().err


@pytest.mark.parametrize("error", [KeyboardInterrupt(), click.Abort()])
def test_interrupt_exits_130(monkeypatch: pytest.MonkeyPatch, error: BaseException) -> None:
    def interrupt(**_: object) -> None:
        raise error

    monkeypatch.setattr(main.cli, "main", interrupt)
    assert run([]) == 130


def test_every_command_has_help(capsys: pytest.CaptureFixture[str]) -> None:
    def check_help(command: click.Command, path: tuple[str, ...]) -> None:
        assert run([*path, "--help"]) == 0
        assert command.help, path
        if isinstance(command, click.Group):
            context = click.Context(command)
            for name in command.list_commands(context):
                subcommand = command.get_command(context, name)
                assert subcommand is not None
                check_help(subcommand, (*path, name))

    check_help(main.cli, ())
    assert "Exit codes" in capsys.readouterr().out


def parse_key_value(command: click.Command, *args: str) -> tuple[object, object]:
    context = command.make_context("x", list(args))
    return context.params["key"], context.params["value"]


@pytest.mark.parametrize("value", ["-h", "-o", "-ojson", "-x", "-5", "--", "-_-", "--value", "---", "-hello there"])
def test_value_may_start_with_a_dash(value: str) -> None:
    """Regression test: `put x -h` used to print the help and exit 0 without storing anything."""
    assert parse_key_value(put, "k", value) == ("k", value)
    if value != "--":
        assert parse_key_value(put, "-o", "json", "k", value, "-o", "json", "--timeout=3") == ("k", value)
    assert parse_key_value(put, "--timeout", "3", "--", "-key", value) == ("-key", value)


def test_mistyped_option_is_rejected(capsys: pytest.CaptureFixture[str]) -> None:
    for args in (["--ouput", "-5", "v"], ["-x", "k", "v"], ["k", "v", "--encodng=hex"], ["k", "v", "-x"], ["-h"]):
        assert run(["put", *args]) == 2, args
        assert "No such option" in capsys.readouterr().err
    for command in ("get", "del", "range", "watch"):
        assert run([command, "-5", "--endpoints", "127.0.0.1:1", "--timeout", "0.1"]) == 3
        assert run([command, "k", "-h"]) == 2
    assert run(["add", "k", "-1", "--endpoints", "127.0.0.1:1", "--timeout", "0.1"]) == 3


@pytest.mark.parametrize("command", [["put", "k"], ["get", "k"], ["del", "k"], ["add", "k", "1"], ["lock", "job"]])
def test_help_flag_that_could_be_data_is_a_usage_error(command: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert run([*command, "--help"]) == 2
    assert "nothing was done" in " ".join(capsys.readouterr().err.split())


@pytest.mark.parametrize("value", ["--timeout", "--output", "--lease"])
def test_value_that_looks_like_an_option_suggests_double_dash(value: str, capsys: pytest.CaptureFixture[str]) -> None:
    """Regression test: the message used to be "'--' is not a valid float range"."""
    assert run(["put", "k", value]) == 2
    error = " ".join(capsys.readouterr().err.split())
    assert f"Option {value} requires a value; to pass it literally, put --" in error


def test_lock_reports_that_it_requires_unix(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.delattr(signal, "SIGHUP")
    assert run(["lock", "--endpoints", "127.0.0.1:1", "job", "true"]) == 5
    assert "Linux or macOS" in capsys.readouterr().err


def test_lock_passes_trailing_options_to_its_command() -> None:
    for separator in ([], ["--"]):
        context = locks.lock.make_context(
            "lock", ["--ttl", "5", "job", "--wait", "0", *separator, "run", "--wait", "9", "-h"]
        )
        assert context.params["command"] == ("run", "--wait", "9", "-h")
        assert (context.params["ttl"], context.params["wait"]) == (5.0, 0.0)


@pytest.mark.parametrize(
    ("code", "hint"),
    [("lock_held", "--wait SECONDS"), ("lock_lost", "Check what it did"), ("no_leader", "increase --timeout")],
)
def test_hint_matches_the_error_code(capsys: pytest.CaptureFixture[str], code: str, hint: str) -> None:
    main.show_error(Unavailable("no", code=code))
    stderr = capsys.readouterr().err
    assert hint in stderr
    assert ("--timeout" in stderr) == (code == "no_leader"), "only the no_leader hint should suggest --timeout"


def test_version_is_printed(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["--version"]) == 0
    assert capsys.readouterr() == (f"kvstore {kvstore.__version__}\n", "")


def test_status_flags_wrong_node_at_a_member_address() -> None:
    node = model.Member("p4", "h:1", "h:2", "1", True)
    row = cluster._status_row(node, Refused("another node, n1, answers at h:2", code="wrong_node"), {})
    assert row == ("p4", "h:2", "another node", "", "", "", "", "", "", "another node, n1, answers at h:2")
    assert cluster._status_row(node, Unavailable("gone", code="timeout"), {})[2::7] == ("unreachable", "timeout")


class FakeClusterClient:
    """A client for a cluster of n1 (the leader), n2 and n3, with scripted responses to `member_remove`."""

    def __init__(self, *responses: KvError | None) -> None:
        self.responses = list(responses)
        self.members = tuple(model.Member(name, f"{name}:1", "", "", True) for name in ("n1", "n2", "n3"))
        self.leader = "n1"
        self.calls: list[str] = []

    async def status(self) -> model.NodeStatus:
        return model.NodeStatus("n2", "c", "follower", self.leader, "", 1, 1, 1, 1, 1, 1, self.members, ())

    async def member_remove(self, name: str, *, force: bool) -> tuple[model.Member, ...]:
        self.calls.append(f"remove {name}")
        response = self.responses.pop(0)
        if response is not None:
            raise response
        return tuple(member for member in self.members if member.name != name)

    async def transfer_leader(self) -> None:
        self.calls.append("transfer")
        self.leader = "n2"


async def test_leadership_is_transferred_only_if_removal_can_succeed() -> None:
    rejecting_client = FakeClusterClient(Refused("two would be left", code="would_lose_quorum"))
    with pytest.raises(Refused):
        await cluster.remove_member(cast(Client, rejecting_client), "n1", 5.0)
    assert rejecting_client.calls == ["remove n1"]
    client = FakeClusterClient(Refused("it leads", code="cannot_remove_leader"), None)
    assert len(await cluster.remove_member(cast(Client, client), "n1", 5.0)) == 2
    assert client.calls == ["remove n1", "transfer", "remove n1"]


async def test_removal_with_unknown_outcome_is_not_reported_unavailable() -> None:
    """`Unavailable` would imply that nothing changed."""

    class DisconnectingClient(FakeClusterClient):
        async def status(self) -> model.NodeStatus:
            if self.calls:
                raise Unavailable("no node answers")
            return await super().status()

    with pytest.raises(OutcomeUnknown):
        await cluster.remove_member(cast(Client, DisconnectingClient(OutcomeUnknown("no answer"))), "n1", 5.0)


def test_status_json_contains_every_node_field(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    nodes = tuple(model.Member(name, f"{name}:1", f"{name}:2", name, True) for name in ("n1", "n2"))
    peer = model.PeerStatus("n2", True, 7)
    status = model.NodeStatus(
        "n1", "c", "leader", "n1", "n1:2", 1, 2, 3, 4, 5, 6, nodes, (peer,),
        storage_error="its disk", version="1.0", digest="ab", alarms=("quota", "b"), size_bytes=9, cluster_version=2,
    )  # fmt: skip
    statuses = [(nodes[0], status), (nodes[1], Unavailable("no answer", code="timeout"))]
    monkeypatch.setattr(Connection, "call", lambda _self, _use: (statuses, ""))
    assert run(["status", "-o", "json"]) == 0
    first, second = json.loads(capsys.readouterr().out)
    assert first["status"] == {
        **{name: getattr(status, name) for name in status.__struct_fields__},
        "members": [msgspec.structs.asdict(node) for node in nodes],
        "peers": [msgspec.structs.asdict(peer)],
        "alarms": ["quota", "b"],
        "ancestors": [],
    }
    assert first["member"] == msgspec.structs.asdict(nodes[0])
    assert (second["status"], second["error"]) == (None, {"code": "timeout", "message": "no answer"})
    assert run(["status"]) == 0
    assert "its disk" in capsys.readouterr().out


class ReadableClient:
    async def get(self, _key: bytes, timeout: float | None) -> None:
        return None


async def test_cluster_that_cannot_write_is_reported_as_unavailable() -> None:
    def node(name: str, **overrides: object) -> tuple[model.Member, model.NodeStatus]:
        status = model.NodeStatus(name, "c", "follower", "n1", "", 1, 1, 1, 1, 1, 1, (), ())
        return model.Member(name, "h:1", "h:2", "", True), msgspec.structs.replace(status, **overrides)

    async def reason(*nodes: tuple[model.Member, model.NodeStatus]) -> str:
        return await cluster._unavailable_reason(cast(Client, ReadableClient()), list(nodes))

    full_disk = {"storage_error": "no space left on device"}
    assert await reason(node("n1"), node("n2"), node("n3", **full_disk)) == ""
    assert "the disk has failed on n2, n3" in await reason(node("n1"), node("n2", **full_disk), node("n3", **full_disk))
    assert await reason(node("n1", alarms=("backup_late", "backup_failed")), node("n2"), node("n3")) == ""
    assert "alarm: quota" in await reason(node("n1", alarms=("quota",)), node("n2"), node("n3"))


NOT_UTF_8 = "\udcff"


@pytest.mark.parametrize(
    "arguments",
    [
        ["lock", "", "--", "true"],
        ["lock", "a\0b", "--", "true"],
        ["lock", "a", "--ttl", "nan", "--", "true"],
        ["lock", "a", "--wait", "nan", "--", "true"],
        ["lock", "a"],
        ["lease", "grant", "nan"],
        ["lease", "grant", "5", "--timeout", "nan"],
        ["leave", NOT_UTF_8],
        ["member", "remove", NOT_UTF_8],
        ["member", "promote", NOT_UTF_8],
        ["transfer-leader", NOT_UTF_8],
        ["serve", "--name", "n1", "--data-dir", "d", "--history-age", "nan"],
        ["dev", "--data-dir", "d", "--restart-after", "nan"],
    ],
)
def test_invalid_arguments_are_usage_errors(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert run(arguments) == 2
    assert "Usage:" in capsys.readouterr().err


async def test_lock_kills_command_after_grace_period(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locks, "_GRACE_PERIOD_S", 0.2)
    command = ("sh", "-c", f"trap '' TERM; echo $$ > '{tmp_path}/pid'; exec sleep 30")
    for is_lost in (True, False):
        lost, forwarder = asyncio.Event(), locks._SignalForwarder()
        forwarder.waiting_task = None
        task = asyncio.ensure_future(locks._run(command, dict(os.environ), lost, forwarder))
        async with asyncio.timeout(PATIENCE_S):
            while not (tmp_path / "pid").exists() or not (tmp_path / "pid").read_text().endswith("\n"):
                await asyncio.sleep(0.01)
            if is_lost:
                lost.set()
                with pytest.raises(Unavailable, match="the lock was lost"):
                    await task
            else:
                os.kill(os.getpid(), signal.SIGTERM)
                assert await task == 128 + signal.SIGKILL
        with pytest.raises(ProcessLookupError):
            os.kill(int((tmp_path / "pid").read_text()), 0)
        (tmp_path / "pid").unlink()
    for signum in (signal.SIGTERM, signal.SIGHUP):
        asyncio.get_running_loop().remove_signal_handler(signum)


def test_unreachable_cluster_exits_3(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["get", "k", "--endpoints", "127.0.0.1:1", "--timeout", "0.2"]) == 3
    stderr = capsys.readouterr().err
    assert "[timeout]" in stderr
    assert "kvstore status" in stderr


def test_bare_kverror_exits_70() -> None:
    assert exit_code(KvError("x")) == 70


def test_duplicate_compare_field_is_rejected() -> None:
    with pytest.raises(click.UsageError, match="duplicate field"):
        txn_text.parse(b'{"compare": [], "success": [], "compare": []}')
