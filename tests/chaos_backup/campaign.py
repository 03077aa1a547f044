"""Three nodes, writers, and an encrypted `kvstore backup --follow`. The leader and the follower are killed in turn.

Meanwhile the cluster is asked for its digest at random revisions. At the end, all processes are killed at one moment,
and the nodes' directories are deleted. Then each of these revisions is restored, and so are some times and the end.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import shutil
import signal
import time
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Annotated, Any, NamedTuple

import msgspec
import pyrage

from kvstore import Add, Client, Delete, KvError, Put
from kvstore.client.backup_directory import DirectoryReader
from kvstore.protocol.backup import PagedHash
from kvstore.protocol.backup_changes import show_time
from kvstore.protocol.model import Block, RunCommands, key_after
from kvstore.redis.database import REDIS_ROOT
from tests.campaign import Campaign, Promise, option
from tests.cluster.harness import COMMAND, ClusterProcesses, NodeProcess, run_command, until
from tests.patience import PATIENCE_S

_KEYS = 20_000
# The follower rounds times, and takes a small change of the lag of log time for none.
_TIME_SLACK_S = 1.0


class Options(msgspec.Struct, frozen=True):
    kills: Annotated[int, option("how often the leader is killed, and how often the follower")] = 10
    pause: Annotated[float, option("the seconds between two kills, on average")] = 4.0
    restores: Annotated[int, option("at how many random revisions a restore is compared")] = 20
    times: Annotated[int, option("at how many random times a restore is compared")] = 5
    writers: Annotated[int, option("how many requests are under way")] = 32
    loss: Annotated[float, option("the seconds of acknowledged writes that may be missing at the end")] = 2.0
    seed: Annotated[int, option("chooses requests and moments")] = 1


class Written(NamedTuple):
    """An acknowledged write. The times are seconds since 1970."""

    revision: int
    sent: float
    acknowledged: float


class Backups(Campaign[Options]):
    title = "Backups to the second, under load and kills"

    def __init__(self, options: Options, out: Path) -> None:
        super().__init__(options, out)
        self._chance = Random(options.seed)
        self._directory = str(self.path / "backups")
        self._identity = self.path / "age.key"
        self._written: list[Written] = []
        self._digests: dict[int, str] = {}
        self._kills = self._exact = self._timely = 0
        self._lost_s: float | None = None

    def status(self) -> str:
        restores = f"{self._exact + self._timely} of {self.options.restores + self.options.times} restores"
        return f"{len(self._written):,} writes, {self._kills} of {2 * self.options.kills} kills, {restores}"

    def promises(self) -> list[Promise]:
        options, lost_s = self.options, self._lost_s
        return [
            Promise(
                "restores at random revisions have the digest that the cluster had then",
                f"{self._exact} of {options.restores}, after {len(self._written):,} writes and {self._kills} kills",
                self._exact == options.restores,
            ),
            Promise(
                "restores at random times have the writes before, and none of those after",
                f"{self._timely} of {options.times}",
                self._timely == options.times,
            ),
            Promise(
                f"after the loss of all nodes, at most the last {options.loss:g} s are missing",
                "not measured" if lost_s is None else f"{lost_s:.2f} s",
                lost_s is not None and lost_s <= options.loss,
            ),
        ]

    async def play(self) -> None:
        key = pyrage.x25519.Identity.generate()
        self._identity.touch(0o600)
        self._identity.write_text(f"{key}\n")
        follower = NodeProcess("follower", self.path, 0, 0)
        async with ClusterProcesses(self.path) as cluster, cluster.client() as kv:
            arguments = ["backup", "--follow", self._directory, "--recipient", str(key.to_public())]
            arguments += ["--base-every", "15s", "--endpoints", cluster.endpoints]
            writers = [asyncio.create_task(self._write(kv)) for _ in range(self.options.writers)]
            try:
                follower.run(COMMAND, arguments, {})
                await self._caught_up(follower)
                began = time.time()
                await self._kill_in_turn(cluster, kv, follower, arguments)
                await self._caught_up(follower)
                ended = time.time()
                await self._caught_up(follower)
                await asyncio.sleep(self._chance.uniform(0.5, 1.5) * self.options.pause)
                assert not any(writer.done() for writer in writers), [w.exception() for w in writers if w.done()]
            finally:
                lost_at = time.time()
                for process in (follower, *cluster.nodes.values()):
                    if process.running:
                        process.signal(signal.SIGKILL)
                for writer in writers:
                    writer.cancel()
                await asyncio.gather(*writers, return_exceptions=True)
                follower.reap()
        for node in cluster.nodes.values():
            shutil.rmtree(node.data_dir)
        self.say("all nodes and the follower are lost")
        await self._check(began, ended, lost_at)

    async def _write(self, kv: Client) -> None:
        chance = self._chance
        while True:
            key, kind, sent = b"key/%05d" % chance.randrange(_KEYS), chance.random(), time.time()
            with suppress(KvError):  # only acknowledged writes count
                if kind < 0.1:
                    revision = (await kv.put(key, b"for a while", ttl=chance.uniform(1, 5))).revision
                elif kind < 0.6:
                    revision = (await kv.put(key, chance.randbytes(100))).revision
                elif kind < 0.9:
                    revision = (await kv.txn(success=[Add(b"ada", 1), Add(b"bob", -1), Delete(key)])).revision
                elif kind < 0.95:
                    lease = (await kv.grant_lease(chance.uniform(1, 5))).lease
                    revision = (await kv.put(key, b"leased", lease=lease)).revision
                elif kind < 0.9995:
                    block = Block(0, 2, ((b"RPUSH", key, b"x"), (b"PEXPIRE", key, b"2000")))
                    await kv.run_commands(RunCommands(REDIS_ROOT, (block,)), writes=True)
                    continue  # its answer may have the revision of another request
                else:
                    await kv.txn(success=[Put(b"many/%04d" % number, chance.randbytes(1000)) for number in range(1000)])
                    await kv.delete_prefix(b"many/")
                    continue
                self._written.append(Written(revision, sent, time.time()))

    async def _caught_up(self, follower: NodeProcess) -> None:
        """Wait until a write is acknowledged, and until the directory can restore this moment."""
        now_ms, count = time.time() * 1000, len(self._written)

        async def has_all() -> bool:
            assert follower.running, follower.log()
            if len(self._written) == count or not Path(self._directory, "MANIFEST").exists():
                return False
            spans = DirectoryReader(self._directory, None).spans
            return (
                bool(spans) and spans[-1].last_ms >= now_ms and spans[-1].last_revision >= self._written[count].revision
            )

        await until(has_all, PATIENCE_S, "the follower has caught up")

    async def _kill_in_turn(
        self, cluster: ClusterProcesses, kv: Client, follower: NodeProcess, arguments: list[str]
    ) -> None:
        options, chance = self.options, self._chance
        first = len(self._written) - 1
        base = DirectoryReader(self._directory, None).spans[0].first_revision
        turns = 2 * options.kills
        for turn, victim in zip(range(1, turns + 1), itertools.cycle(("leader", "follower"))):
            await asyncio.sleep(chance.uniform(0, 1) * options.pause)
            if victim == "leader":
                victim = await cluster.leader()
                cluster.kill(victim)
            else:
                assert follower.running, follower.log()
                follower.signal(signal.SIGKILL)
                follower.reap()
            self._kills += 1
            self.say(f"killed {victim}")
            await asyncio.sleep(chance.uniform(0, 1) * options.pause)
            if victim == "follower":
                follower.run(COMMAND, arguments, {})
            else:
                cluster.start(victim)
            while len(self._digests) < options.restores * turn // turns:
                newest = (await kv.put(b"turn", b"%d" % turn)).revision
                revision = chance.randint(max(base, self._written[first].revision), newest)
                self._digests[revision] = await _digest(kv, revision)
            first = len(self._written) - 1

    async def _check(self, began: float, ended: float, lost_at: float) -> None:
        code, out, err = await run_command("backup", "--check", self._directory, "--identity", str(self._identity))
        assert code == 0, err
        self.say(out.strip())
        newest = (await self._restore())["revision"]
        missing = [written.acknowledged for written in self._written if written.revision > newest]
        self._lost_s = max(0.0, lost_at - min(missing, default=lost_at))
        self.say(f"the newest state lacks {len(missing):,} acknowledged writes")
        for revision, digest in sorted(self._digests.items()):
            restored = await self._restore("--revision", str(revision))
            if (restored["revision"], restored["digest"]) == (revision, digest):
                self._exact += 1
            else:
                self.found("exact restores", f"the cluster had {digest} at revision {revision}, the restore {restored}")
        for _ in range(self.options.times):
            at = self._chance.uniform(began, ended)
            revision = (await self._restore("--at", show_time(int(at * 1000))))["revision"]
            lacks = [w for w in self._written if w.acknowledged < at - _TIME_SLACK_S and w.revision > revision]
            early = [w for w in self._written if w.sent > at + _TIME_SLACK_S and w.revision <= revision]
            if lacks or early:
                self.found("restores at a time", f"at {at}, revision {revision} lacks {lacks[:1]} and has {early[:1]}")
            else:
                self._timely += 1

    async def _restore(self, *moment: str) -> Any:
        data_dir = self.path / "restored"
        code, out, err = await run_command(
            "restore",
            self._directory,
            *moment,
            "--identity",
            str(self._identity),
            "--data-dir",
            str(data_dir),
            "-ojson",
        )
        assert code == 0, err
        shutil.rmtree(data_dir)
        return json.loads(out)


async def _digest(kv: Client, revision: int) -> str:
    """Return the digest that `kvstore verify` would have shown at this revision."""
    hashed, start = PagedHash(), b""
    while True:
        page = await kv.digest(start, b"", revision=revision)
        hashed.add_page(page.digest, page.count)
        if not page.last:
            return hashed.digest().hex()
        start = key_after(page.last)
