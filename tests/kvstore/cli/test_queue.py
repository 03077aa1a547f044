"""Tests for `kvstore queue`, using an embedded store."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

import kvstore
from bench.rig.patience import PATIENCE_S
from kvstore import Key, SyncClient
from kvstore.cli.main import run
from kvstore.cli.shared.options import Connection
from kvstore.unstable import Job, ParkedJob

VALUE = b'{"price": 1.10, "huge": 1e999}'  # would not survive decoding and encoding
Capture = pytest.CaptureFixture[str]


@pytest.fixture
def kv(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SyncClient]:
    with kvstore.open_embedded_sync(tmp_path, timeout_s=PATIENCE_S) as kv:
        thread, client = kv._unwrap()
        monkeypatch.setattr(Connection, "call", lambda _self, use: thread.run(lambda: use(client)))
        yield kv


def add_dead_letter(kv: SyncClient, name: Key, id: str, detail: str = "Broken", failed_ms: int = 1000) -> None:
    letter = ParkedJob(Job("job", id, 1, 1, value=msgspec.Raw(VALUE)), "internal", detail, failed_ms)
    kv.put(kv.queue(name, object)._layout.queue.parked_key("job", id), msgspec.json.encode(letter))


@pytest.mark.parametrize(("name", "text"), [("a/b", "a/b"), (("a", 7), '("a", 7)'), (b"a/", 'b"a/"')])
def test_dead_letter_is_listed_and_retried_unchanged(kv: SyncClient, capfd: Capture, name: Key, text: str) -> None:
    def query(*arguments: str) -> object:
        assert run(["queue", *arguments, "--output", "json"]) == 0
        return json.loads(capfd.readouterr().out)

    add_dead_letter(kv, name, "x")
    assert query("dead-letters", text) == {
        "id": "x",
        "failed_ms": 1000,
        "code": "internal",
        "detail": "Broken",
        "value": VALUE.decode(),
        "value_encoding": "utf8",
    }
    assert query("retry", text, "x") == {"id": "x", "requeued": True}
    assert query("counts", text) == {"due": 1, "delayed": 0, "dead": 0, "failing": 0}
    (job,) = kv.scan(prefix="")
    assert VALUE in job.value


@pytest.mark.parametrize(("command", "due"), [("retry", 1), ("drop", 0)])
def test_missing_id_is_reported_and_skipped(kv: SyncClient, capfd: Capture, command: str, due: int) -> None:
    add_dead_letter(kv, "jobs", "-x")
    assert run(["queue", command, "jobs", "--", "typo", "-x"]) == 6
    assert "typo" in capfd.readouterr().err
    assert kv.queue("jobs", object).counts() == (due, 0, 0)


@pytest.mark.parametrize(
    ("id", "kind", "subject"), [("x", "job", ""), ("", "job", ""), ("x", "job", "y"), ("x/y", "job/x", "y")]
)
def test_misnamed_dead_letter_can_only_be_dropped(kv: SyncClient, id: str, kind: str, subject: str) -> None:
    kv.put(f"_queue/jobs/parked/job/{id}", msgspec.json.encode(ParkedJob(Job(kind, subject, 1, 1), "internal", "", 1)))
    (letter,) = kv.queue("jobs", object).dead_letters()
    assert (letter.id, letter.code) == (id, "unreadable")
    assert run(["queue", "retry", "jobs", id]) == 6
    assert run(["queue", "drop", "jobs", id]) == 0


@pytest.mark.parametrize(("output", "line_count"), [("table", 8), ("json", 2)])
def test_hostile_dead_letters_are_printed_safely(kv: SyncClient, capfd: Capture, output: str, line_count: int) -> None:
    add_dead_letter(kv, "jobs", "\x1b[2J\n", "\u202e\x9b\n", 2**62)
    kv.put("_queue/jobs/parked/job/damaged", b"\xff")
    assert run(["queue", "dead-letters", "jobs", "--output", output]) == 0
    lines = capfd.readouterr().out.splitlines()
    assert len(lines) == line_count
    assert all(line.isprintable() for line in lines)


@pytest.mark.usefixtures("kv")
def test_invalid_name_is_a_usage_error() -> None:
    assert run(["queue", "counts", "()"]) == 2
    assert run(["queue", "counts", "(jobs"]) == 2


def test_failing_job_is_listed_and_counted(kv: SyncClient, capfd: Capture) -> None:
    def query(*arguments: str) -> list[str]:
        assert run(["queue", *arguments, "jobs"]) == 0
        return capfd.readouterr().out.splitlines()

    assert query("jobs") == []
    queue = kv.queue("jobs", object)._layout.queue
    failing = Job("job", "\x1b[2J", 4102444800000, 1, attempt=3, code="internal", detail="Bad\n\u202e")
    kv.txn(success=[queue.write(failing), queue.write(Job("job", "new", 1000, 1))])
    assert query("jobs") == [
        "new",
        "  due       1970-01-01 00:00:01 UTC (unassigned)",
        "  attempts  0 failed",
        r"\x1b[2J",
        "  due       2100-01-01 00:00:00 UTC (delayed)",
        "  attempts  3 failed",
        r"  error     Bad\n\u202e [internal]",
    ]
    line = query("jobs", "--output", "json")[1]
    assert line.isprintable()
    assert json.loads(line) == {
        "id": failing.subject,
        "state": "delayed",
        "due_ms": failing.due_ms,
        "attempt": 3,
        "code": "internal",
        "detail": failing.detail,
    }
    assert query("counts")[0].startswith("1 due, 1 delayed, 0 dead; 1 failing")


@pytest.mark.parametrize("spelling", ["\U0001fa77", r"\U0001fa77"])
def test_dead_letter_is_found_under_each_spelling(kv: SyncClient, spelling: str) -> None:
    add_dead_letter(kv, f'_queue/("room", "{spelling}")/'.encode(), "x")
    assert run(["queue", "retry", '("room", "\U0001fa77")', "x"]) == 0
