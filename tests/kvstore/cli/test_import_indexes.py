"""Tests for `kvstore export` and `kvstore import` of collections with indexes."""

from __future__ import annotations

import json
import random
from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass
from datetime import date
from pathlib import Path

import pytest

import kvstore
from bench.rig.patience import PATIENCE_S
from kvstore import Client, Index, NotUnique, Unique
from kvstore.cli.main import run
from kvstore.protocol import model
from tests.kvstore.cli.commands import Shell
from tests.kvstore.server.single_node import running_cluster


@dataclass
class User:
    email: str | None
    login: str | None = None
    joined: date = date(2027, 1, 1)
    note: str = ""


INDEXES = {"email": Unique("email"), "login": Unique("login"), "joined": Index("joined", "note")}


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
def shell(address: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Shell:
    return Shell(monkeypatch, capsys, address)


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "users.jsonl"


def save(file: Path, users: Iterable[tuple[int, dict[str, object]]]) -> str:
    file.write_text("".join(json.dumps({"key": f'("users", {key})', "value": user}) + "\n" for key, user in users))
    return str(file)


def save_emails(file: Path, emails: dict[int, str | None]) -> str:
    return save(file, ((key, {"email": email}) for key, email in emails.items()))


async def store(kv: Client, emails: dict[int, str | None], note: str = "") -> None:
    users = kv.collection("users", User, indexes=INDEXES)
    await users.build_indexes()
    await users.put_many({key: User(email, note=note) for key, email in emails.items()})


async def stored(kv: Client) -> dict[int, str | None]:
    return {item.key: item.value.email async for item in kv.collection("users", User).scan()}


def numbered(count: int) -> dict[int, str | None]:
    return {number: f"{number}@example.com" for number in range(count)}


# --- moved values -----------------------------------------------------------------------------------------------------

MOVES = {
    "to an earlier batch": lambda emails: {600: emails[1199], 1199: "new"},
    "swap": lambda emails: {600: emails[1199], 1199: emails[600]},
    "chain": lambda emails: {key: emails.get(key + 1, "new") for key in emails},
    "cycle": lambda emails: {key: emails[(key + 1) % len(emails)] for key in emails},
    "shuffle": lambda emails: dict(enumerate(random.Random(1).sample(list(emails.values()), len(emails)))),
}


@pytest.mark.parametrize("move", MOVES)
async def test_unique_values_move(kv: Client, shell: Shell, file: Path, move: str) -> None:
    emails = numbered(1200)
    await store(kv, emails)
    emails |= MOVES[move](emails)
    assert await shell("import", save_emails(file, emails), "--replace") == "records: 1,200 imported\n"
    assert await stored(kv) == emails


@pytest.mark.parametrize("limit", ["REQUEST_BYTES_MAX", "TXN_OPERATIONS_MAX", "REPLACED_BYTES_MAX"])
async def test_too_many_moves_change_nothing(
    kv: Client, shell: Shell, file: Path, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    emails = numbered(200)
    await store(kv, emails, note="n" * 600)
    monkeypatch.setattr(model, limit, 100 if limit == "TXN_OPERATIONS_MAX" else 5000)
    error = await shell("import", save_emails(file, {-1: "unrelated", **MOVES["chain"](emails)}), "--replace", code=1)
    assert "unique values move between 200 records" in error
    assert await stored(kv) == emails


async def test_incomplete_unique_index_stops_only_a_replacement(kv: Client, shell: Shell, file: Path) -> None:
    await kv.collection("users", User).put_many({key: User(str(key % 600)) for key in range(601)})
    with pytest.raises(NotUnique):
        await kv.collection("users", User, indexes={"email": Unique("email")}).build_indexes()
    assert "[index_missing]" in await shell("import", save_emails(file, {700: "new"}), "--replace", code=1)
    assert await shell("import", str(file)) == "records: 1 imported\n"


# --- duplicates -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("options", [(), ("--replace",), ("--skip-existing",)])
@pytest.mark.parametrize(
    ("email", "other"), [("taken", 'the stored record ("users", -1)'), ("3@example.com", '("users", 3) on line 4')]
)
async def test_duplicate_is_named_before_any_write(
    kv: Client, shell: Shell, file: Path, email: str, other: str, options: tuple[str, ...]
) -> None:
    await store(kv, {-1: "taken"})
    error = await shell("import", save_emails(file, {**numbered(600), 600: email}), *options, code=1)
    assert (
        f"""[not_unique]: line 601: ("users", 600) has the same value in the unique index 'email' as {other}""" in error
    )
    assert await stored(kv) == {-1: "taken"}

    counts = json.loads(await shell("import", str(file), *options, "--skip-duplicates", "-o", "json"))
    assert counts == {"imported": 600, "identical": 0, "kept": 0, "expired": 0, "duplicate": 1}
    assert await stored(kv) == {-1: "taken", **numbered(600)}


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ({3: "a", 1: "a"}, {1: "a", 2: "b"}),
        ({3: "a", 1: "b"}, {1: "a", 2: "b"}),
        ({1: "b", 3: "a"}, {1: "a", 2: "b"}),
        ({3: "a", 4: "a", 1: "c"}, {1: "c", 2: "b", 3: "a"}),
        ({3: None, 4: None}, {1: "a", 2: "b", 3: None, 4: None}),
    ],
    ids=["holder keeps it", "holder is skipped later", "holder is skipped first", "first line wins", "nulls"],
)
async def test_skipping_keeps_stored_values(kv: Client, shell: Shell, file: Path, lines: dict, expected: dict) -> None:
    await store(kv, {1: "a", 2: "b"})
    summary = await shell("import", save_emails(file, lines), "--replace", "--skip-duplicates")
    assert await stored(kv) == expected
    assert summary.startswith(f"records: {len(lines.items() & expected.items())} imported")


async def test_skipped_line_takes_no_value_from_later_ones(kv: Client, shell: Shell, file: Path) -> None:
    await store(kv, {})
    lines = [{"email": "a", "login": "x"}, {"email": "b", "login": "x"}, {"email": "b", "login": "y"}]
    assert (
        await shell("import", save(file, enumerate(lines)), "--skip-duplicates") == "records: 2 imported, 1 duplicate\n"
    )
    assert await stored(kv) == {0: "a", 2: "b"}


async def test_duplicate_that_only_the_store_sees(kv: Client, shell: Shell, file: Path) -> None:
    await store(kv, {-1: "taken"})
    shell.use(await shell("access", "add", "ops", "--admin"))
    shell.use(await shell("access", "add", "loader", "--write", '("users",)'))
    error = await shell("import", save_emails(file, {**numbered(600), 600: "taken"}), "--replace", code=4)
    assert "imported 500 of 601 records." in error
    assert "[not_unique] line 601" in error
    assert "outcome_unknown" not in error
    assert "may have taken effect" not in error
    assert await shell("import", str(file), "--replace", "--skip-duplicates") == "records: 600 imported, 1 duplicate\n"


@pytest.mark.parametrize("value", [{"email": 7}, {}, [1], {"email": "e" * 3000}])
async def test_record_that_fits_no_index_changes_nothing(kv: Client, shell: Shell, file: Path, value: dict) -> None:
    await store(kv, {})
    save(file, [*((key, {"email": None}) for key in range(600)), (600, value)])
    assert "[record_mismatch]: line 601" in await shell("import", str(file), "--skip-duplicates", code=1)
    assert await stored(kv) == {}


async def test_put_many_names_the_duplicate(kv: Client) -> None:
    with pytest.raises(NotUnique) as caught:
        await store(kv, {**numbered(1005), 1005: "3@example.com"})
    assert (caught.value.written, caught.value.uncertain, caught.value.operation) == (1000, 0, (1005,))


# --- the indexes of an export -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("prefix", ["", '("users",)', '("users", 1)'])
async def test_copy_has_the_indexes(kv: Client, shell: Shell, file: Path, tmp_path: Path, prefix: str) -> None:
    await store(kv, {1: "a", 2: "b"})
    await shell("export", prefix, str(file))
    assert all("key" in json.loads(line) for line in file.read_text().splitlines()[1:-1])
    for _ in range(2):
        await shell("import", str(file), "--data-dir", str(tmp_path / "copy"))
    async with kvstore.open_embedded(tmp_path / "copy") as copy:
        copied = {(index.name, index.spec, index.state) for index in await copy.indexes()}
        assert copied == {(index.name, index.spec, index.state) for index in await kv.indexes()}
        with pytest.raises(NotUnique):
            await copy.collection("users", User).put(3, User("a"))


async def test_export_without_indexes_keeps_its_header(kv: Client, shell: Shell) -> None:
    await store(kv, {1: "a"})
    header = json.loads((await shell("export", '("users2",)')).splitlines()[0])
    assert header.keys() == {"kvstore_export", "prefix", "revision"}


async def test_missing_indexes_are_named(
    kv: Client, shell: Shell, file: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    await store(kv, {1: "a"})
    await shell("export", "", str(file))
    with kvstore.open_embedded_sync(tmp_path / "copy") as copy:
        copy.collection("users", User, indexes={"login": Unique("login")}).put(2, User("b"))
    assert run(["import", str(file), "--data-dir", str(tmp_path / "copy")]) == 0
    out, err = capsys.readouterr()
    assert out == "records: 1 imported\n"
    assert [line.split(" is missing")[0] for line in sorted(err.splitlines())] == [
        """the index 'joined' of ("users",)""",
        """the unique index 'email' of ("users",)""",
    ]


async def test_index_with_another_definition_stays(kv: Client, shell: Shell, file: Path) -> None:
    await store(kv, {1: "a", 2: "b"})
    file.write_text((await shell("export", "")).replace('"unique":false', '"unique":true'))
    indexes = await kv.indexes()
    await kv.delete_prefix(("users",))
    assert await shell("import", str(file)) == "records: 2 imported\n"
    assert await kv.indexes() == indexes


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('"email":"b"', '"email":"a"', "[not_unique]: line 3"),
        ('"kind":"date"', '"kind":"float"', "line 1: the kind of an indexed field must be one of text, "),
        ('"name":"joined","fields"', '"name":"a b","fields"', "line 1: 'a b' is not a valid index name"),
        ('"collection":"(\\"users\\",)"', '"collection":"users"', "line 1: an index belongs to a collection"),
        ('"unique":true', '"unique":1', "line 1: Expected `bool`"),
    ],
)
async def test_edited_export_creates_no_index(
    kv: Client, shell: Shell, file: Path, old: str, new: str, message: str
) -> None:
    await store(kv, {1: "a", 2: "b"})
    file.write_text((await shell("export", "")).replace(old, new))
    await kv.delete_prefix(("users",))
    for name in INDEXES:
        await kv.drop_index("users", name)
    assert message in await shell("import", str(file), code=1)
    assert not await kv.indexes()


async def test_skipped_line_does_not_displace_another_in_a_second_index(kv: Client, shell: Shell, file: Path) -> None:
    await store(kv, {0: "ada"})
    user = {"email": "ada", "login": "new"}
    output = await shell("import", save(file, [(3, user), (0, user)]), "--replace", "--skip-duplicates")
    assert "1 imported, 1 duplicate" in output
    assert await kv.collection("users", User).get_many([0, 3]) == [User("ada", "new"), None]
