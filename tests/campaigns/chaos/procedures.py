"""The runbooks of docs/operate, carried out with the real commands. The campaign runs each one as a fault."""

from __future__ import annotations

import asyncio
import json
from abc import abstractmethod
from collections.abc import Sequence
from typing import ClassVar

from bench.rig import patience
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from tests.campaigns.chaos.changing_cluster import NODES_MAX, ChangingCluster
from tests.campaigns.chaos.faults import MembershipFault
from tests.campaigns.chaos.features.own_addresses import OwnAddresses
from tests.campaigns.chaos.load import FEATURE_STEP_INTERVAL_S
from tests.campaigns.runner import checking, run_concurrently
from tests.cluster.histories import Floor

NAME_REUSED = "a node joins under the name of a former sole voter"
JOIN_RESUMED = "a join is interrupted and resumed"
LOG_REPLAYED = "a recovery replays the log"
_NAMES = [f"n{number}" for number in range(1, NODES_MAX + 1)]
_INTERRUPT_PROBABILITY = 0.25
# An append carries at most 2 MiB, so a joining node spends several appends in the configuration of a sole voter. Larger
# clusters write less, because the log keeps 64 MiB, and joining nodes get a snapshot once its start is gone.
_SOLE_VOTER_BULK_BYTES = 8 * 1024 * 1024
_BULK_BYTES = 2 * 1024 * 1024
_BULK_VALUE_BYTES = 128 * 1024


class Procedure(MembershipFault):
    timeout_s = 600.0  # allows for checking all histories, and for several commands on a busy machine
    sizes: ClassVar[range] = range(1, NODES_MAX + 1)
    """The numbers of nodes with which the procedure can start."""
    cluster: ChangingCluster

    @staticmethod
    def size_after(size: int) -> int:
        return size

    async def heal(self) -> None:
        await self.cluster.wait_until_healthy()

    async def write_bulk(self) -> None:
        size_bytes = _SOLE_VOTER_BULK_BYTES if len(self.nodes) == 1 else _BULK_BYTES
        async with self.cluster.client() as kv:
            for number in range(size_bytes // _BULK_VALUE_BYTES):
                await kv.put(b"bulk/%d" % number, self.rng.randbytes(_BULK_VALUE_BYTES))

    def choose_name(self, names: Sequence[str]) -> str:
        """Choose one of `names`, preferring that of a former sole voter."""
        return self.rng.choice([name for name in names if name in self.cluster.sole_voters] or names)

    async def stop(self, *names: str) -> None:
        """Stop the nodes one at a time with SIGTERM."""
        for name in names:
            self.expected_exits = {name}
            code = await self.cluster.terminate(name)
            assert code == 0, f"{name} exited with {code} after SIGTERM"
            self.expected_exits = set()

    async def stop_or_kill(self, name: str) -> None:
        if self.rng.random() < 0.5:
            await self.stop(name)
        else:
            self.cluster.kill(name)

    async def leave(self, name: str) -> None:
        """Remove a node, which may die first if the others are a majority."""
        if len(self.nodes) > 2 and self.rng.random() < 0.5:
            self.note += ", dead"
            self.cluster.kill(name)
            await self.command("leave", name)
        else:
            await self.remove_running_node(name)
        self.cluster.discard(name)

    async def join(self, name: str) -> None:
        cluster = self.cluster
        cluster.place(name, self.rng)
        if name in cluster.sole_voters:
            self.note += ", the name of a former sole voter"
            cluster.sole_voters.remove(name)
            cluster.counts[NAME_REUSED] += 1
        if self.rng.random() < _INTERRUPT_PROBABILITY:
            self.note += ", interrupted"
            await self._run_join(name, until_logged=self.rng.choice(("serving", "added as a learner")))
            await self.stop_or_kill(name)
            cluster.counts[JOIN_RESUMED] += 1
        await self._run_join(name, until_logged="joined")

    async def _run_join(self, name: str, *, until_logged: str) -> None:
        node = await self.cluster.join_via_proxy(name)

        async def has_logged() -> bool:
            return node.has_logged(f'"{until_logged}"')

        await until(has_logged, PATIENCE_S, f"{name} to log {until_logged!r}")


class Join(Procedure):
    kind = "a node joins"
    sizes = range(1, NODES_MAX)

    @staticmethod
    def size_after(size: int) -> int:
        return size + 1

    async def inject(self) -> None:
        name = self.choose_name([name for name in _NAMES if name not in self.nodes])
        await self.write_bulk()
        self.record_start(name)
        await self.join(name)


class Leave(Procedure):
    kind = "a node leaves"
    sizes = range(2, NODES_MAX + 1)

    @staticmethod
    def size_after(size: int) -> int:
        return size - 1

    async def inject(self) -> None:
        name = self.rng.choice(self.nodes)
        await self.write_bulk()
        self.record_start(name)
        await self.leave(name)


class Replace(Procedure):
    kind = "a node is replaced under its own name"
    sizes = range(2, NODES_MAX + 1)

    async def inject(self) -> None:
        name = self.choose_name(self.nodes)
        self.record_start(name)
        await self.leave(name)
        await self.write_bulk()
        await self.join(name)


class Restart(Procedure):
    kind = "a node restarts"

    async def inject(self) -> None:
        name = self.rng.choice(self.nodes)
        self.record_start(name)
        await self.stop_or_kill(name)
        self.cluster.serve(name)


class Move(Procedure):
    kind = "a node moves"

    async def inject(self) -> None:
        name = self.rng.choice(self.nodes)
        self.record_start(name)
        await self.stop(name)
        self.cluster.place(name, self.rng)
        self.cluster.serve(name)


class MoveSeveral(Procedure):
    kind = "several nodes move at once"
    sizes = range(2, NODES_MAX + 1)

    async def inject(self) -> None:
        names = self.rng.sample(self.nodes, self.rng.randint(2, len(self.nodes)))
        self.record_start(" ".join(names))
        await self.stop(*names)
        for name in names:
            self.cluster.place(name, self.rng)
        for name in names:
            self.cluster.serve(name, "--peers", self.cluster.peers_of(self.nodes))


class Rebuild(Procedure):
    """Ends the cluster and creates another from its data, which may lack the latest writes.

    The workloads' checks allow no loss, so the load stops first, and all of its writes must survive. Only the writes
    through each node's own address continue until the cluster ends.
    """

    floor: Floor

    @abstractmethod
    async def end_cluster(self) -> None:
        """Stop all nodes, and set `floor` to the writes that must survive."""

    @abstractmethod
    async def create_directories(self) -> None: ...

    @property
    def writer(self) -> OwnAddresses:
        return next(feature for feature in self.load.features if isinstance(feature, OwnAddresses))

    async def inject(self) -> None:
        self.record_start(" ".join(self.nodes))
        await self.load.stop()
        await self.load.finish()
        await run_concurrently(self.end_cluster(), background=[self._keep_writing()])
        await self.create_directories()
        self.cluster.sole_voters = set(self.nodes) if len(self.nodes) == 1 else set()
        for name in self.nodes:
            self.cluster.serve(name)

    async def heal(self) -> None:
        await super().heal()
        await self.command("health")
        with checking("only the documented writes are lost"):
            async with self.cluster.client() as kv:
                await self.load.check_ledger(kv)
                await self.writer.check_survival(kv, self.floor)
        await self.load.start()

    async def _keep_writing(self) -> None:
        while True:
            await self.writer.step()
            await asyncio.sleep(FEATURE_STEP_INTERVAL_S)

    async def take_floor(self) -> None:
        """Wait for another write, so that the cluster is busy, and require the survival of all writes so far."""
        ledger = self.writer.ledger
        acknowledged = ledger.acknowledged
        await patience.until(lambda: ledger.acknowledged > acknowledged)
        self.floor = ledger.floor()


class Restore(Rebuild):
    """Only writes that were acknowledged after the backup started may be lost."""

    kind = "the cluster is restored"

    async def end_cluster(self) -> None:
        self._backup = self.cluster.path / "cluster.backup"
        await self.take_floor()
        await self.command("backup", str(self._backup))
        await self.stop(*self.nodes)

    async def create_directories(self) -> None:
        peers = self.cluster.peers_of(self.nodes)
        for name, node in self.cluster.nodes.items():
            self.cluster.wipe(name)
            await self.offline_command(
                "restore", str(self._backup), "--name", name, "--data-dir", str(node.data_dir), "--peers", peers
            )
        self._backup.unlink()


class Recover(Rebuild):
    """Loses the majority for good, unless there is only one node. Only writes that reached no survivor may be lost."""

    kind = "the cluster is recovered"

    @staticmethod
    def size_after(size: int) -> int:
        return 1

    async def end_cluster(self) -> None:
        self._survivors = self.rng.sample(self.nodes, max(1, len(self.nodes) // 2))
        lost_nodes = [name for name in self.nodes if name not in self._survivors]
        self.note += f", survivors {' '.join(self._survivors)}"
        await self.take_floor()
        await self._wait_for_survivors()
        for name in lost_nodes:
            self.cluster.kill(name)
        await self.stop(*self._survivors)
        if len(lost_nodes) <= len(self._survivors):  # every quorum included a survivor
            self.floor = self.writer.ledger.floor()

    async def _wait_for_survivors(self) -> None:
        """Wait until the survivors have applied every write that has been acknowledged so far."""
        statuses = [await self.cluster.status(name, timeout_s=PATIENCE_S) for name in self.nodes]
        commit_index = max(status.commit_index for status in statuses if status is not None)

        async def have_applied() -> bool:
            statuses = [await self.cluster.status(name) for name in self._survivors]
            return all(status is not None and status.applied_index >= commit_index for status in statuses)

        await until(have_applied, PATIENCE_S, f"the survivors to apply entry {commit_index}")

    async def create_directories(self) -> None:
        log_ends = {name: await self._inspect_log_end(name) for name in self._survivors}
        name = max(log_ends, key=log_ends.__getitem__)
        arguments = ["recover", str(self.cluster.nodes[name].data_dir), "--name", name, "--yes"]
        if self.rng.random() < 0.5:
            self.note += ", with --replay"
            arguments.append("--replay")
            self.cluster.counts[LOG_REPLAYED] += 1
        await self.offline_command(*arguments)
        for other in self.others(name):
            self.cluster.discard(other)

    async def _inspect_log_end(self, name: str) -> tuple[int, int]:
        """Return the term and the index of the last entry in a stopped node's log."""
        report = json.loads(await self.offline_command("inspect", str(self.cluster.nodes[name].data_dir), "-o", "json"))
        return report["log"]["last_term"], report["log"]["last_index"]
