"""Tests for `kvstore export` and `kvstore import`."""

from __future__ import annotations

import io
import json
import random
import sys
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from uuid import UUID

import pytest

import kvstore
from bench.rig.patience import PATIENCE_S
from kvstore import Client, OutcomeUnknown, Record, Refused, SyncClient
from kvstore.backup.times import format_time, parse_time
from kvstore.cli.data import exporting, importing
from kvstore.cli.data.json_lines import Header, Trailer, encode_line, encode_record, read_entries
from kvstore.cli.main import run
from kvstore.protocol.keys import key_bytes
from kvstore.protocol.model import VALUE_BYTES_MAX
from tests.kvstore.cli.commands import Shell
from tests.kvstore.server.single_node import running_cluster

HEADER = b'{"kvstore_export":1,"prefix":"","revision":1}\n'
RECORD = b'{"key":"a","value":"1"}\n'
TRAILER = b'{"end_of_export":true,"records":1}\n'
Capture = pytest.CaptureFixture[str]


def read(data: bytes) -> list[tuple[bytes, bytes]]:
    return [(entry.key, entry.value) for entry in read_entries(io.BytesIO(data))]


def encode(key: bytes, value: bytes) -> bytes:
    return encode_record(Record(key, value, 1, 1, 1), None)


def save(path: Path, *records: dict[str, object]) -> str:
    path.write_text("".join(json.dumps(record) + "\n" for record in records))
    return str(path)


async def contents(kv: Client) -> dict[bytes, bytes]:
    return {record.key: record.value async for record in kv.scan()}


def before_call(monkeypatch: pytest.MonkeyPatch, owner: object, name: str, number: int, action: Callable) -> None:
    """Run `action` with the same arguments before the `number`th call of a function."""
    original = getattr(owner, name)
    calls = []

    def call(*args: object) -> object:
        calls.append(args)
        if len(calls) == number:
            action(*args)
        return original(*args)

    monkeypatch.setattr(owner, name, call)


@pytest.fixture
async def address(tmp_path: Path) -> AsyncIterator[str]:
    (tmp_path / "node").mkdir()
    async with running_cluster(tmp_path / "node") as cluster:
        yield cluster.address


@pytest.fixture
async def kv(address: str) -> AsyncIterator[Client]:
    async with kvstore.connect(address, timeout_s=PATIENCE_S) as client:
        yield client


@pytest.fixture
def shell(address: str, monkeypatch: pytest.MonkeyPatch, capsys: Capture) -> Shell:
    return Shell(monkeypatch, capsys, address)


# --- the format -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("value", "fields"),
    [
        (b"Ada", b'"Ada"'),
        (b"", b'""'),
        (b"42", b"42"),
        (b"007", b'"007"'),
        (b'{"price": 1.10, "huge":1e999}', b'{"price": 1.10, "huge":1e999}'),
        (b'"quoted"', rb'"\"quoted\""'),
        (b"null", b'"null"'),
        (b"[1]\n", rb'"[1]\n"'),
        (b"[1,\n2]", rb'"[1,\n2]"'),
        ('["\x9b\u2028é"]'.encode(), r'"[\"\u009b\u2028é\"]"'.encode()),
        (b"[" * 101 + b"]" * 101, b'"' + b"[" * 101 + b"]" * 101 + b'"'),
        (b"[" + b"[]," * 101 + b"1]", b"[" + b"[]," * 101 + b"1]"),
        (b"\xff", b'"/w==","value_encoding":"base64"'),
    ],
    ids=lambda value: repr(value[:20]),
)
def test_value_is_readable_and_survives(value: bytes, fields: bytes) -> None:
    assert encode(b"k", value) == b'{"key":"k","value":%b}\n' % fields
    assert read(encode(b"k", value)) == [(b"k", value)]


def test_arbitrary_keys_and_values_survive() -> None:
    rng = random.Random(1)
    pieces = [*(bytes([byte]) for byte in b"\0\1\n\r \"'\\(),:[]{}b1-.e\x7f\xfa\xfb\xff"), "é\u202e".encode(), b"true"]

    def noise() -> bytes:
        return b"".join(rng.choices(pieces, k=rng.randint(1, 5)))

    pairs = [(noise(), noise()) for _ in range(2000)]
    pairs += [(key_bytes((noise(), noise().decode(errors="replace"), -7, UUID(int=1))), b"") for _ in range(500)]
    pairs += [(b"\1" * 4096, b"\1" * VALUE_BYTES_MAX), (b"deep", b"[" * 100_000)]
    assert read(b"".join(encode(*pair) for pair in pairs)) == pairs


def test_every_truncation_is_rejected() -> None:
    data = encode_line(Header(1, "", 1)) + encode(b"a", b"1") + encode(b"b", b"2") + encode_line(Trailer(True, 2))
    assert read(data) == [(b"a", b"1"), (b"b", b"2")]
    for size in range(len(data) - 1):
        with pytest.raises(Refused):
            read(data[:size])


def test_saved_and_concatenated_files_are_read() -> None:
    saved = b"\xef\xbb\xbf" + (HEADER + b"\n  " + RECORD + TRAILER + b"\n").replace(b"\n", b"\r\n")
    assert read(saved + saved + RECORD.strip()) == [(b"a", b"1")] * 3


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"[\n" + RECORD + b"]", "line 1: this is a JSON array"),
        (b"kvstore backup 5\n\xff", "kvstore restore"),
        (RECORD.decode().encode("utf-16"), "save it as UTF-8"),
        (b'\n{"key":"a","value":["\xe9"]}', "line 2: .* UTF-8"),
        (HEADER + RECORD + HEADER + RECORD + TRAILER, "line 3: .* previous one is truncated"),
        (HEADER + TRAILER, "had 1 records, but the file has 0"),
        (HEADER.replace(b":1,", b":2,"), "kvstore_export"),
        (b'{"key":"a","value":"1","ttl":5}', "unknown field `ttl`"),
        (b'{"key":"a","value":null}', "value is null"),
        (b'{"key":"","value":""}', "must not be empty"),
        (b'{"key":"(a","value":""}', "is not a key"),
        (b'{"key":"a","value":"*","value_encoding":"base64"}', "base64"),
        (b'{"key":"a","value":"","expires":"2030-01-31T13:00"}', "no time zone"),
        (b'{"key":"a","value":"%b"}' % (b"x" * (VALUE_BYTES_MAX + 1)), "over the limit"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_bad_input_is_explained(data: bytes, message: str) -> None:
    with pytest.raises(Refused, match=message):
        read(data)


# --- the commands -----------------------------------------------------------------------------------------------------


async def test_records_move_from_a_cluster_to_an_embedded_store(kv: Client, shell: Shell, tmp_path: Path) -> None:
    started_s = time.time()
    await kv.put(("user", 1), b"\xff")
    await kv.put(("user", 2), "ttl", ttl=3600)
    await kv.put(("user", 3), "lease", lease=(await kv.grant_lease(7200)).lease)
    expected = await contents(kv)
    await kv.put("other", "")
    file = tmp_path / "users.jsonl"
    await shell("export", '("user",)', str(file))
    assert file.stat().st_mode & 0o077 == 0
    assert "already exists" in await shell("export", "", str(file), code=2)

    data_dir = str(tmp_path / "embedded")
    assert "no store" in await shell("export", "", "--data-dir", data_dir, code=2)
    assert not Path(data_dir).exists()
    assert await shell("import", str(file), "--data-dir", data_dir) == "records: 3 imported\n"
    await shell("export", "", str(file), "--force", "--data-dir", data_dir)
    assert dict(read(file.read_bytes())) == expected
    _, permanent, *expiring, _ = map(json.loads, file.read_text().splitlines())
    assert "expires" not in permanent
    slack_s = time.time() - started_s + 20  # each store rounds deadlines up
    for line, ttl_s in zip(expiring, (3600, 7200), strict=True):
        assert -1 < parse_time(line["expires"]).timestamp() - started_s - ttl_s < slack_s


async def test_existing_records_change_only_on_request(kv: Client, shell: Shell, tmp_path: Path) -> None:
    await kv.put("same", "1")
    await kv.put("different", "old")
    file = save(
        tmp_path / "file",
        {"key": "new", "value": 1},
        {"key": "same", "value": 1},
        {"key": "different", "value": "new"},
        {"key": "expired", "value": 1, "expires": "2020-01-01T00:00:00Z"},
    )
    assert "[record_exists]: line 3" in await shell("import", file, code=1)
    assert await contents(kv) == {b"same": b"1", b"different": b"old"}
    counts = json.loads(await shell("import", file, "--skip-existing", "-o", "json"))
    assert counts == {"imported": 1, "identical": 1, "kept": 1, "expired": 1}
    assert await contents(kv) == {b"same": b"1", b"different": b"old", b"new": b"1"}
    assert await shell("import", file, "--replace") == "records: 3 imported, 1 expired\n"
    assert await contents(kv) == {b"same": b"1", b"different": b"new", b"new": b"1"}

    save(tmp_path / "file", {"key": "same", "value": 1, "expires": format_time(round(time.time() + 3600) * 1000)})
    assert "[record_exists]" in await shell("import", file, code=1)


@pytest.mark.parametrize(
    ("last", "message"),
    [
        ({"key": 'b"0"', "value": ""}, "line 601: the key 0 is also on line 1"),
        ({"key": "x", "value": "", "expires": "9999-01-01T00:00:00Z"}, "line 601: a record must expire within ten"),
    ],
)
def test_bad_last_line_changes_nothing(tmp_path: Path, capsys: Capture, last: dict, message: str) -> None:
    file = save(tmp_path / "file", *({"key": str(number), "value": ""} for number in range(600)), last)
    assert run(["import", file, "--data-dir", str(tmp_path / "store")]) == 1
    assert message in capsys.readouterr().err
    assert not (tmp_path / "store").exists()


@pytest.mark.parametrize(("error", "code"), [(OutcomeUnknown("lost"), 4), (KeyboardInterrupt(), 130)])
async def test_interrupted_import_resumes(
    kv: Client, shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: BaseException, code: int
) -> None:
    def fail(*_: object) -> None:
        raise error

    monkeypatch.setattr(importing, "BATCH_RECORDS_MAX", 4)
    before_call(monkeypatch, SyncClient, "txn", 2, fail)
    file = save(tmp_path / "file", *({"key": key, "value": key} for key in "abcde"))
    assert "imported 2 of 5 records, and either all or none of the next 2" in await shell("import", file, code=code)
    assert await shell("import", file) == "records: 3 imported, 2 identical\n"
    assert await contents(kv) == {key.encode(): key.encode() for key in "abcde"}


async def test_concurrent_write_is_not_overwritten(
    kv: Client, shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before_call(monkeypatch, SyncClient, "txn", 1, lambda client, *_: client.put("a", "theirs"))
    assert "another client" in await shell("import", save(tmp_path / "file", {"key": "a", "value": "ours"}), code=1)
    assert await contents(kv) == {b"a": b"theirs"}


async def test_export_reads_one_revision_or_leaves_no_file(
    kv: Client, shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lease = (await kv.grant_lease(3600)).lease
    await kv.put("a", "old", lease=lease)
    before_call(monkeypatch, exporting, "_write_records", 1, lambda client, *_: client.revoke_lease(lease))
    (entry,) = read_entries(io.BytesIO((await shell("export", "")).encode()))
    assert entry.value == b"old"
    assert entry.expires_ms <= time.time() * 1000

    def compact(client: SyncClient, *_: object) -> None:
        client.compact(client.put("a", "new").revision)

    before_call(monkeypatch, exporting, "_write_records", 1, compact)
    assert "--history-age" in await shell("export", "", str(tmp_path / "file"), code=1)
    assert list(tmp_path.glob("file*")) == []


async def test_broken_pipe_fails_the_export(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    class BrokenPipe(io.BytesIO):
        def flush(self) -> None:
            raise BrokenPipeError

    monkeypatch.setattr(exporting, "binary_output", BrokenPipe)
    assert "the export failed" in await shell("export", "", code=1)


async def test_narrow_access_key(kv: Client, shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    await kv.put("app/plain", "1")
    await kv.put("app/session", "2", ttl=3600)
    shell.use(await shell("access", "add", "ops", "--admin"))
    shell.use(await shell("access", "add", "app", "--read-write", "app/", "--read", "other/"))
    assert read((await shell("export", "app/plain")).encode()) == [(b"app/plain", b"1")]
    assert "cannot see when" in await shell("export", "app/", code=1)

    monkeypatch.setattr(importing, "BATCH_RECORDS_MAX", 4)
    lines = b"".join(encode(key, b"1") for key in (b"app/plain", b"app/1", b"app/2", b"app/3", b"other/1"))
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(lines)))
    error = await shell("import", "-", code=4)
    assert "imported 2 of 4 records." in error
    assert "[access_denied] line 5 (key: other/1)" in error


def test_appended_keys_need_confirmation_in_a_younger_store(tmp_path: Path, capsys: Capture) -> None:
    file = save(tmp_path / "log.jsonl", {"key": '("log", Position(50, 0))', "value": "1"})
    arguments = ["import", file, "--data-dir", str(tmp_path / "store")]
    assert run(arguments) != 0
    assert "line 1: `append` created this key" in capsys.readouterr().err
    assert run([*arguments, "--no-appends"]) == 0
    assert "1 imported" in capsys.readouterr().out
