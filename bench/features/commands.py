"""The workloads of the command line, and adapters for `kvstore`, for `etcdctl` with `etcdutl`, and for `sqlite3`."""

from __future__ import annotations

import asyncio
import json
import shutil
import sys
from pathlib import Path

from bench.common.cluster import MeasuredCluster
from bench.common.processes import require, run_tool
from bench.common.results import BenchError
from bench.features.store import Records, Setup
from bench.features.timing import Timer, expect
from bench.features.workloads import LOADED, loaded_records
from bench.peers.etcd import Etcd
from bench.rig.cluster import until

_TIMEOUT_S = 300.0  # the slowest command normally takes seconds
_ETCD_OWN_KEYS_MAX = 20  # its snapshots count members and other bookkeeping as keys


class Commands:
    """An adapter, which implements the methods that its rows need. `get` and `put` are alike in both tools."""

    def __init__(self, setup: Setup, directory: Path, program: str) -> None:
        self.setup = setup
        self.directory = directory
        self._program = program

    def run(self, *arguments: object) -> str:
        return run_tool([self._program, *map(str, arguments)], timeout_s=_TIMEOUT_S)

    def ask(self, *arguments: object) -> str:
        return self.run(*arguments, "--endpoints", self.setup.address)

    def back_up(self, file: Path) -> None:
        raise NotImplementedError

    def check_backup(self, file: Path) -> int:
        """Return the number of records."""
        raise NotImplementedError

    def restore(self, file: Path, target: Path) -> None:
        raise NotImplementedError

    def count_restored(self, target: Path) -> int:
        raise NotImplementedError

    def wait_until_joinable(self) -> None:
        """Wait until the cluster accepts a new member."""

    def join(self) -> None:
        """Start a fourth node, and wait until it is a voter and has applied all data."""
        raise NotImplementedError

    def encode(self, records: Records) -> bytes:
        """Return a file for `import_file`."""
        raise NotImplementedError

    def import_file(self, file: Path, store: Path) -> None:
        raise NotImplementedError

    def export(self, store: Path, file: Path) -> None:
        """Write a line with the `key` and `value` of each record, as JSON."""
        raise NotImplementedError


class OurCommands(Commands):
    def __init__(self, setup: Setup, directory: Path, cluster: MeasuredCluster | None) -> None:
        super().__init__(setup, directory, str(Path(sys.executable).with_name("kvstore")))
        self._cluster = cluster

    def back_up(self, file: Path) -> None:
        self.ask("backup", file)

    def check_backup(self, file: Path) -> int:
        return int(json.loads(self.run("backup", "--check", file, "--output=json"))["records"])

    def restore(self, file: Path, target: Path) -> None:
        self._restored = json.loads(self.run("restore", file, "--data-dir", target, "--output=json"))

    def count_restored(self, target: Path) -> int:
        return int(self._restored["records"])

    def join(self) -> None:
        assert self._cluster is not None
        asyncio.run(self._join(self._cluster))

    async def _join(self, cluster: MeasuredCluster) -> None:
        async def has_joined() -> bool:
            node.check()
            status = await cluster.status(node.name)
            if status is None or status.revision != revision:
                return False
            return any(member.name == node.name and member.voter for member in status.members)

        node = cluster.join("n4")
        async with cluster.client() as kv:
            revision = (await kv.page(limit=1)).revision
        await until(has_joined, _TIMEOUT_S, "the new node to become a voter")

    def encode(self, records: Records) -> bytes:
        return b"".join(b'{"key":"%s","value":"%s"}\n' % record for record in records)

    def import_file(self, file: Path, store: Path) -> None:
        self.run("import", file, "--data-dir", store)

    def export(self, store: Path, file: Path) -> None:
        self.run("export", "", file, "--data-dir", store, "--force")


class EtcdCommands(Commands):
    def __init__(self, setup: Setup, directory: Path, etcd: Etcd) -> None:
        super().__init__(setup, directory, require("etcd", "etcdctl"))
        self._etcd = etcd

    def back_up(self, file: Path) -> None:
        self.ask("snapshot", "save", file)

    def check_backup(self, file: Path) -> int:
        return int(json.loads(self._snapshot("status", file, "--write-out=json"))["totalKey"])

    def restore(self, file: Path, target: Path) -> None:
        self._snapshot("restore", file, "--data-dir", target)

    def count_restored(self, target: Path) -> int:
        return self.check_backup(target / "member/snap/db")

    def wait_until_joinable(self) -> None:
        self._etcd.wait_until_joinable()

    def join(self) -> None:
        self._etcd.join()

    def _snapshot(self, *arguments: object) -> str:
        return run_tool([require("etcd 3.5", "etcdutl"), "snapshot", *map(str, arguments)], timeout_s=_TIMEOUT_S)


class SqliteCommands(Commands):
    def __init__(self, setup: Setup, directory: Path) -> None:
        super().__init__(setup, directory, require("SQLite", "sqlite3"))

    def encode(self, records: Records) -> bytes:
        return b"".join(b"%s,%s\n" % record for record in records)

    def import_file(self, file: Path, store: Path) -> None:
        store.mkdir()
        self.run(
            store / "sqlite",
            "PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL",
            "CREATE TABLE records (key TEXT PRIMARY KEY, value TEXT) WITHOUT ROWID",
            f".import --csv '{file}' records",
        )

    def export(self, store: Path, file: Path) -> None:
        self.run(store / "sqlite", f".output '{file}'", "SELECT json_object('key', key, 'value', value) FROM records")


def show_help(commands: Commands) -> float:
    commands.run("--help")  # compiles every command's module
    for _ in (timer := Timer(commands.setup, windows=2)):
        with timer:
            output = commands.run("--help")
        expect("usage" in output.lower(), True)
    return timer.median_s


def get(commands: Commands) -> float:
    key, value = map(bytes.decode, loaded_records(commands.setup.group, commands.setup.sizes)[0])
    for _ in (timer := Timer(commands.setup, windows=3)):
        with timer:
            output = commands.ask("get", key)
        expect(output.split()[-1], value)
    return timer.median_s


def put(commands: Commands) -> float:
    for repetition in (timer := Timer(commands.setup, windows=2)):
        key, value = map(bytes.decode, commands.setup.sizes.records(b"put/%d/" % repetition, 1)[0])
        with timer:
            commands.ask("put", key, value)
    expect(commands.ask("get", key).split()[-1], value)
    return timer.median_s


def back_up(commands: Commands) -> float:
    file = commands.directory / "backup"
    for _ in (timer := Timer(commands.setup)):
        file.unlink(missing_ok=True)
        with timer:
            commands.back_up(file)
    _expect_all_records(commands, commands.check_backup(file))
    return timer.median_s


def check_backup(commands: Commands) -> float:
    file = _backup_file(commands)
    for _ in (timer := Timer(commands.setup)):
        with timer:
            count = commands.check_backup(file)
        _expect_all_records(commands, count)
    return timer.median_s


def restore(commands: Commands) -> float:
    file = _backup_file(commands)
    target = commands.directory / "restored"
    for _ in (timer := Timer(commands.setup)):
        with timer:
            commands.restore(file, target)
        _expect_all_records(commands, commands.count_restored(target))
        shutil.rmtree(target)
    return timer.median_s


def _backup_file(commands: Commands) -> Path:
    file = commands.directory / "backup"
    if not file.exists():
        commands.back_up(file)
    return file


def _expect_all_records(commands: Commands, count: int) -> None:
    expected = len(loaded_records(commands.setup.group, commands.setup.sizes))
    if not expected <= count <= expected + _ETCD_OWN_KEYS_MAX:
        raise BenchError(f"expected {expected:,} records, but got {count:,}")


def join(commands: Commands) -> float:
    commands.wait_until_joinable()
    for _ in (timer := Timer(commands.setup, windows=0)):
        with timer:
            commands.join()
    return timer.median_s


def import_records(commands: Commands) -> float:
    records, file = _import_file(commands)
    store = commands.directory / "imported"
    for _ in (timer := Timer(commands.setup)):
        with timer:
            commands.import_file(file, store)
        commands.export(store, commands.directory / "export")
        _expect_exported(commands.directory / "export", records)
        shutil.rmtree(store)
    return timer.median_s


def export_records(commands: Commands) -> float:
    records, file = _import_file(commands)
    store = commands.directory / "exported"
    commands.import_file(file, store)
    for _ in (timer := Timer(commands.setup)):
        with timer:
            commands.export(store, commands.directory / "export")
    _expect_exported(commands.directory / "export", records)
    return timer.median_s


def _import_file(commands: Commands) -> tuple[Records, Path]:
    sizes = commands.setup.sizes
    records = sizes.records(LOADED, sizes.scaled(20_000))
    file = commands.directory / "import"
    file.write_bytes(commands.encode(records))
    return records, file


def _expect_exported(file: Path, records: Records) -> None:
    # Our export spells a value that is valid JSON, such as 1234e567, as a number.
    lines = [json.loads(line, parse_int=str, parse_float=str) for line in file.read_bytes().splitlines()]
    expect([(line["key"].encode(), line["value"].encode()) for line in lines if "key" in line], records)
