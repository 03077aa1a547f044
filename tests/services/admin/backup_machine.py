"""A shop directory with a real node and a backup process, but no services."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator, Coroutine, Iterator
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path

import pytest
from click.testing import CliRunner

import kvstore
from bench.rig.cluster import free_base_port
from bench.rig.patience import until
from bench.rig.process import Process, python
from kvstore.backup.directory import Base, DirectoryWriter
from services.admin.own_shop import backup, restore
from services.admin.own_shop.archive import (
    ERASURES,
    MASTER_KEYS,
    Generation,
    Keys,
    ensure_keys,
    is_restorable,
)
from services.admin.own_shop.layout import (
    KEYS_FILE,
    SETTINGS,
)
from services.shared.store.ids import now_ms

FIRST_KEY = "first" * 7
ROTATED_KEY = "rotated" * 5


class Machine:
    """A shop directory with a real node, a backup directory, and the owner's copy of the backup keys."""

    def __init__(self, path: Path) -> None:
        self.path, self.shop_dir, self.disk, self.port = path, path / "shop", path / "disk", free_base_port()
        self.url = f"127.0.0.1:{self.port + 10}"
        for name in MASTER_KEYS:
            self.write(name, f"{FIRST_KEY}\n")
        for name in (ERASURES, "data/token"):
            self.write(name, "first\n")
        self.write(str(SETTINGS), "")
        ensure_keys(self.shop_dir)
        shutil.copy(self.shop_dir / KEYS_FILE, path)
        self.disk.mkdir()
        self.keys = Keys(path / KEYS_FILE)
        self.backup = backup.Backup(self.url, self.shop_dir, self.disk)

    def write(self, name: str, text: str) -> None:
        (self.shop_dir / name).parent.mkdir(parents=True, exist_ok=True)
        (self.shop_dir / name).write_text(text)

    @contextmanager
    def run_node(self) -> Iterator[Process]:
        options = f"--name n1 --data-dir data/n1 --cluster-token first --peers n1=127.0.0.1:{self.port}/{self.url}"
        command = python("kvstore.cli.main", "serve", *options.split())
        with Process(self.path / "node.log", command, directory=self.shop_dir) as node:
            node.wait_for_port(self.port + 10)
            yield node

    @asynccontextmanager
    async def run(self) -> AsyncIterator[kvstore.Client]:
        with self.run_node():
            async with kvstore.connect(self.url) as store, run_in_background(self.backup.run()):
                await store.get("ready")
                self.generation = self.backup.generation((await store.status()).cluster_id)
                yield store

    async def wait_for_backup(self) -> str:
        """Wait until all changes are backed up. Return a timestamp for `--at`."""
        await until(lambda: is_restorable(self.generation))
        second = now_ms() // 1000 + 1
        await until(lambda: Generation.read(self.generation).last_ms > second * 1000)
        return datetime.fromtimestamp(second, UTC).isoformat()

    def restore(self, *extra_args: str, code: int = 0) -> str:
        options = (
            f"--from {self.disk} --keys {self.path / KEYS_FILE} --directory {self.shop_dir} --store-port {self.port}"
        )
        result = CliRunner().invoke(restore.main, [*options.split(), *extra_args], catch_exceptions=False)
        assert result.exit_code == code, result.output
        return result.output


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    for name in MASTER_KEYS:
        monkeypatch.delenv(Path(name).name, raising=False)
    monkeypatch.setenv("KVSTORE_CLUSTER_FILE", "none")
    monkeypatch.setattr(backup, "_POLL_INTERVAL_S", 0.05)
    monkeypatch.setattr(backup, "_RETRY_INTERVAL_S", 0.5)
    monkeypatch.setattr(restore, "_WATCH_DURATION_S", 0)
    return Machine(tmp_path)


@asynccontextmanager
async def run_in_background(coroutine: Coroutine[None, None, None]) -> AsyncIterator[None]:
    task = asyncio.create_task(coroutine)
    try:
        yield
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


def write_manifest(generation: Path, days_ago: float, ancestors: tuple[str, ...] = (), days: float = 0) -> None:
    """Describe backups that end `days_ago`, and cover `days`."""
    time_ms = now_ms() - int(days_ago * 86_400_000)
    with closing(DirectoryWriter(str(generation / "store"), [])) as writer:
        writer.manifest.chains.clear()
        writer.manifest.ancestors = ancestors
        writer.start_chain((1, 0), time_ms, 0)
        writer.chain.bases.append(Base(1, b"", 1, time_ms - int(days * 86_400_000), b""))
        writer.commit()
