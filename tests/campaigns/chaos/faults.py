"""The faults that a campaign injects. To add one, subclass `Fault` and list it in `schedule.ROUND`."""

from __future__ import annotations

import asyncio
import signal
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from random import Random
from typing import ClassVar

from bench.rig.cluster import run_command, until
from bench.rig.patience import PATIENCE_S
from kvstore import OutcomeUnknown
from tests.campaigns.chaos.cluster import ProxiedCluster
from tests.campaigns.chaos.features.observer import latest_revision
from tests.campaigns.chaos.features.restores import Restores
from tests.campaigns.chaos.load import Load
from tests.campaigns.chaos.proxy import CLIENTS, DROP, HOLD, Rule
from tests.campaigns.runner import checking
from tests.cluster.programs.hanging_disk import IN_THREAD, ON_LOOP, Disk
from tests.support.damage import TableDamage, clear_alarm, flip_flushed_entry

# With a few megabytes of data, a learner catches up in a second or two. The rest is margin for a busy machine.
JOIN_TIMEOUT_S = 30.0
COMMAND_TIMEOUT_S = 20
# Short enough that scrubs overlap every kind of fault (the default is a day), without keeping the nodes busy hashing.
SCRUB_INTERVAL_S = 15.0
# The leader reports a stalled follower after 5 s, and an election may be needed first.
STALL_ALARM_TIMEOUT_S = 15.0


class Fault(ABC):
    kind: ClassVar[str]
    timeout_s: ClassVar[float] = 120.0
    """A fault that takes longer than this has hung. Even joins and rolling restarts need far less."""

    def __init__(self, cluster: ProxiedCluster, load: Load, leader: str, rng: Random, now: Callable[[], float]) -> None:
        self.cluster = cluster
        self.load = load
        self.network = cluster.network
        self.leader = leader
        self.rng = rng
        self.now = now
        self.note = ""
        self.struck_at = 0.0
        self.expected_exits: set[str] = set()
        self.expected_alarms: set[str] = set()
        """Alarms that are allowed only during this fault."""

    @property
    def nodes(self) -> list[str]:
        return sorted(self.cluster.nodes)

    @property
    def followers(self) -> list[str]:
        return [name for name in self.nodes if name != self.leader]

    def others(self, excluded: str) -> list[str]:
        return [name for name in self.nodes if name != excluded]

    def record_start(self, note: str) -> None:
        """Record the fault's start time and note. Call this immediately before the fault takes effect."""
        self.note = note
        self.struck_at = self.now()

    @abstractmethod
    async def inject(self) -> None: ...

    @abstractmethod
    async def heal(self) -> None: ...


# --- processes --------------------------------------------------------------------------------------------------------


class _Kill(Fault):
    def victims(self) -> list[str]:
        raise NotImplementedError

    async def inject(self) -> None:
        self.killed_nodes = self.victims()
        self.record_start(" ".join(self.killed_nodes))
        for name in self.killed_nodes:
            self.cluster.nodes[name].signal(signal.SIGKILL)
        for name in self.killed_nodes:
            self.cluster.nodes[name].reap()

    async def heal(self) -> None:
        for name in self.killed_nodes:
            self.cluster.start(name)


class KillLeader(_Kill):
    kind = "kill the leader"

    def victims(self) -> list[str]:
        return [self.leader]


class KillFollower(_Kill):
    kind = "kill a follower"

    def victims(self) -> list[str]:
        return [self.rng.choice(self.followers)]


class KillMajority(_Kill):
    kind = "kill the leader and a follower"

    def victims(self) -> list[str]:
        return [self.leader, self.rng.choice(self.followers)]


class KillAll(_Kill):
    kind = "kill all at once"

    def victims(self) -> list[str]:
        return self.nodes


class _Pause(Fault):
    def victims(self) -> list[str]:
        raise NotImplementedError

    async def inject(self) -> None:
        self.paused_nodes = self.victims()
        self.record_start(" ".join(self.paused_nodes))
        for name in self.paused_nodes:
            self.cluster.pause(name)

    async def heal(self) -> None:
        for name in self.paused_nodes:
            self.cluster.resume(name)


class PauseLeader(_Pause):
    kind = "pause the leader"

    def victims(self) -> list[str]:
        return [self.leader]


class PauseFollower(_Pause):
    kind = "pause a follower"

    def victims(self) -> list[str]:
        return [self.rng.choice(self.followers)]


class PauseAll(_Pause):
    kind = "pause all"

    def victims(self) -> list[str]:
        return self.nodes


class RollingRestart(Fault):
    kind = "rolling restart"

    async def inject(self) -> None:
        order = [*self.followers, self.leader]
        self.record_start(" ".join(order))
        for name in order:
            self.expected_exits = {name}
            await self.cluster.terminate(name)
            self.cluster.start(name)
            await self.cluster.wait_until_healthy()
            self.expected_exits = set()

    async def heal(self) -> None:
        """Do nothing, because all nodes are already running."""


class TransferLeadership(Fault):
    kind = "transfer leadership"

    async def inject(self) -> None:
        target = self.rng.choice(self.followers)
        self.record_start(f"{self.leader} to {target}")
        async with self.cluster.client(COMMAND_TIMEOUT_S) as kv:
            try:
                await kv.transfer_leader(target)
            except OutcomeUnknown:  # the client disconnects from a former leader that is slow to respond
                if await self.cluster.leader() != target:
                    raise

    async def heal(self) -> None:
        """Do nothing, because the transfer is permanent."""


# --- network ----------------------------------------------------------------------------------------------------------


class _NetworkFault(Fault):
    async def heal(self) -> None:
        await self.network.heal()


class _Isolate(_NetworkFault):
    """Partitions one node from its peers in both directions. Clients can still reach every node."""

    rule: ClassVar[Rule]

    def victim(self) -> str:
        return self.leader

    async def inject(self) -> None:
        victim = self.victim()
        self.record_start(victim)
        await self.network.cut(self.rule, [victim], self.others(victim))


class IsolateLeader(_Isolate):
    kind = "isolate the leader"
    rule = HOLD


class IsolateLeaderLossy(_Isolate):
    kind = "isolate the leader, connections die"
    rule = DROP


class IsolateFollower(_Isolate):
    kind = "isolate a follower"
    rule = HOLD

    def victim(self) -> str:
        return self.rng.choice(self.followers)


class IsolateAll(_NetworkFault):
    kind = "no node reaches another"

    async def inject(self) -> None:
        self.record_start("all")
        await self.network.cut(self.rng.choice((HOLD, DROP)), self.nodes, self.nodes)


class BlockLeaderOutbound(_NetworkFault):
    kind = "one-way: the leader is not heard"

    async def inject(self) -> None:
        self.record_start(self.leader)
        await self.network.cut_one_way(HOLD, [self.leader], self.followers)


class BlockLeaderInbound(_NetworkFault):
    kind = "one-way: the leader hears nothing"

    async def inject(self) -> None:
        self.record_start(self.leader)
        await self.network.cut_one_way(HOLD, self.followers, [self.leader])


class FollowerOneWay(_NetworkFault):
    kind = "one-way: a follower is not heard, or hears nothing"

    async def inject(self) -> None:
        victim = self.rng.choice(self.followers)
        if self.rng.random() < 0.5:
            self.record_start(f"{victim} outbound")
            await self.network.cut_one_way(HOLD, [victim], self.others(victim))
        else:
            self.record_start(f"{victim} inbound")
            await self.network.cut_one_way(HOLD, self.others(victim), [victim])


class HalfOpen(_NetworkFault):
    """The leader's peer connections stay open but deliver nothing. New connections work."""

    kind = "half-open connections of the leader"

    async def inject(self) -> None:
        self.record_start(self.leader)
        await self.network.blackhole([self.leader], self.followers)


class PartialPartition(_NetworkFault):
    """The leader and one follower cannot reach each other. The other follower reaches both."""

    kind = "leader and a follower parted, the third sees both"

    async def inject(self) -> None:
        victim = self.rng.choice(self.followers)
        self.record_start(f"{self.leader} | {victim}")
        await self.network.cut(HOLD, [self.leader], [victim])


class Delay(_NetworkFault):
    kind = "delay on all links"

    async def inject(self) -> None:
        delay_s = self.rng.uniform(0.01, 0.06)
        self.record_start(f"{1000 * delay_s:.0f} ms ± 50%")
        await self.network.cut(Rule(delay_s=delay_s, jitter_s=delay_s / 2), self.nodes, self.nodes)


class SlowLeader(_NetworkFault):
    kind = "slow links from the leader"

    async def inject(self) -> None:
        bytes_per_s = self.rng.uniform(50_000, 300_000)
        self.record_start(f"{bytes_per_s / 1000:.0f} kB/s")
        await self.network.cut_one_way(Rule(bytes_per_s=bytes_per_s, delay_s=0.005), [self.leader], self.followers)


class _RepeatingFault(_NetworkFault):
    async def inject(self) -> None:
        self._stopping = asyncio.Event()
        self.record_start(self.leader)
        self._task = asyncio.create_task(self._repeat())

    async def _repeat(self) -> None:
        while not self._stopping.is_set():
            await self.step()

    async def step(self) -> None:
        raise NotImplementedError

    async def heal(self) -> None:
        self._stopping.set()
        await self._task
        await super().heal()


class Flapping(_RepeatingFault):
    kind = "flapping link between leader and a follower"

    async def step(self) -> None:
        victim = self.followers[0]
        await self.network.cut(self.rng.choice((HOLD, DROP)), [self.leader], [victim])
        await asyncio.sleep(self.rng.uniform(0.05, 0.6))
        await self.network.heal_link([self.leader], [victim])
        await asyncio.sleep(self.rng.uniform(0.05, 0.4))


class ResetClients(_RepeatingFault):
    kind = "connections of clients reset, again and again"

    async def step(self) -> None:
        await self.network.reset([CLIENTS], self.nodes)
        await asyncio.sleep(self.rng.uniform(0.05, 0.4))


class IsolateLeaderFromClients(_NetworkFault):
    """Clients cannot reach the leader, but its peers can, so it remains leader."""

    kind = "no client reaches the leader"

    async def inject(self) -> None:
        self.record_start(self.leader)
        await self.network.cut(HOLD, [CLIENTS], [self.leader])


# --- disks ------------------------------------------------------------------------------------------------------------


class _FullDisk(Fault):
    """The node's files cannot grow. Once space is freed, the node must recover on its own."""

    def victim(self) -> str:
        raise NotImplementedError

    async def inject(self) -> None:
        self.name = self.victim()
        self.record_start(self.name)
        self.cluster.fill_disk(self.name)

    async def heal(self) -> None:
        self.cluster.free_disk(self.name)


class LeaderDiskFull(_FullDisk):
    kind = "the leader's disk is full"

    def victim(self) -> str:
        return self.leader


class FollowerDiskFull(_FullDisk):
    kind = "a follower's disk is full"

    def victim(self) -> str:
        return self.rng.choice(self.followers)


class DiskFault(Fault):
    """One node's disk hangs or is damaged. Writes must resume promptly on the other nodes."""

    def victim(self) -> str:
        return self.leader


class _HungDisk(DiskFault):
    """Every sync on the node blocks. An alarm must report the node, and clear once the disk recovers."""

    hang_mode: ClassVar[str] = ON_LOOP
    """What the hang blocks: the event loop or, if earlier syncs were slow, a worker thread (so heartbeats continue)."""

    async def inject(self) -> None:
        self.name = self.victim()
        self.disk = Disk(self.cluster.nodes[self.name].data_dir)
        await self._wait_for_alarm(active=False)
        self.record_start(self.name)
        self.note += f", {await self.disk.hang(self.hang_mode)}"

    async def heal(self) -> None:
        await self._wait_for_alarm(active=True)
        self.disk.recover()
        await self._wait_for_alarm(active=False)

    async def _wait_for_alarm(self, *, active: bool) -> None:
        async def is_as_expected() -> bool:
            return await self.cluster.is_reported_as_stalled(self.name) == active

        with checking("a hung disk raises an alarm"):
            await until(
                is_as_expected,
                STALL_ALARM_TIMEOUT_S,
                f"{'an' if active else 'no'} alarm to be active for {self.name}",
                0.1,
            )


class LeaderDiskHangs(_HungDisk):
    kind = "the leader's disk hangs"


class LeaderDiskSlowsAndHangs(_HungDisk):
    kind = "the leader's disk slows down and hangs"
    hang_mode = IN_THREAD


class FollowerDiskHangs(_HungDisk):
    kind = "a follower's disk hangs"

    def victim(self) -> str:
        return self.rng.choice(self.followers)


class FollowerDiskSlowsAndHangs(_HungDisk):
    kind = "a follower's disk slows down and hangs"
    hang_mode = IN_THREAD

    def victim(self) -> str:
        return self.rng.choice(self.followers)


class _BitFlip(DiskFault):
    """Flips a bit in a table file. The node must detect it, raise an alarm and repair itself."""

    timeout_s = 240.0  # allows for several scrubs and the repair

    async def inject(self) -> None:
        self.name = self.victim()
        self.damage = TableDamage(self.cluster, self.name, self.rng, SCRUB_INTERVAL_S)
        self.expected_alarms = {f"state_damaged:{self.name}"}
        self.record_start(self.name)
        await self.damage.flip()

    async def heal(self) -> None:
        with checking("a damaged node repairs itself"):
            await self.damage.wait_for_repair()
        self.note += f", detected after flip {self.damage.flips}"


class LeaderBitFlip(_BitFlip):
    kind = "a bit flips on the leader's disk"


class FollowerBitFlip(_BitFlip):
    kind = "a bit flips on a follower's disk"

    def victim(self) -> str:
        return self.rng.choice(self.followers)


class BitFlipAndRestart(_BitFlip):
    """The restart empties the node's caches, and the node may be unable to open its state."""

    kind = "a bit flips on a disk, and its node restarts"

    def victim(self) -> str:
        return self.rng.choice(self.nodes)

    async def inject(self) -> None:
        await super().inject()
        self.cluster.kill(self.name)
        self.cluster.start(self.name)


class LogBitFlip(DiskFault):
    """Flips a bit in the log. The node must start and rewrite it, and is killed again during or just after that."""

    kind = "a bit flips in a flushed log entry"

    async def inject(self) -> None:
        self.name = self.rng.choice(self.nodes)
        self.expected_alarms = {f"state_damaged:{self.name}"}
        self.record_start(self.name)
        self.cluster.kill(self.name)
        self.index = await asyncio.to_thread(flip_flushed_entry, self.cluster.nodes[self.name].data_dir)
        self.note += f", entry {self.index}" if self.index else ", no suitable entry"
        self.cluster.start(self.name)

    async def heal(self) -> None:
        if not self.index:
            return
        marker = self.cluster.nodes[self.name].data_dir / "state/damaged-files"

        async def is_rewriting() -> bool:
            return marker.exists()

        with checking("a damaged node repairs itself"):
            await until(is_rewriting, PATIENCE_S, f"{self.name} to rewrite its log", 0.002)
            self.cluster.kill(self.name)
            self.cluster.start(self.name)
            await self.cluster.wait_until_healthy()
            await clear_alarm(self.cluster, self.name, marker)


# --- membership -------------------------------------------------------------------------------------------------------


class MembershipFault(Fault):
    async def command(self, *arguments: str) -> None:
        await self.offline_command(
            *arguments, "--endpoints", self.cluster.endpoints, "--timeout", str(COMMAND_TIMEOUT_S)
        )

    async def offline_command(self, *arguments: str) -> str:
        """Run a `kvstore` command, which must succeed, and return its output."""
        code, out, err = await run_command(*arguments)
        assert code == 0, f"kvstore {' '.join(arguments)} failed: {err[-3000:]}"
        return out

    async def remove_running_node(self, name: str) -> None:
        self.expected_exits = {name}
        await self.command("leave", name)
        assert await self.cluster.wait_for_exit(name) == 0, f"{name} did not exit cleanly after leaving"
        self.expected_exits = set()

    async def heal(self) -> None:
        """Do nothing, because the membership change is permanent."""


class JoinAndLeave(MembershipFault):
    kind = "a node joins, another leaves"

    async def inject(self) -> None:
        new_node = self.cluster.fresh_name()
        old_node = self.rng.choice(self.nodes)
        self.record_start(f"{new_node} joins, {old_node} leaves")
        await self.cluster.join_via_proxy(new_node)
        await self.cluster.wait_until_healthy(JOIN_TIMEOUT_S)
        await self.remove_running_node(old_node)
        self.cluster.forget(old_node)


class ReplaceNode(MembershipFault):
    kind = "a dead node is replaced"

    async def inject(self) -> None:
        old_node = self.rng.choice(self.nodes)
        keeps_name = self.rng.random() < 0.5
        new_node = old_node if keeps_name else self.cluster.fresh_name()
        self.record_start(f"{old_node} dies, {new_node} joins")
        self.cluster.kill(old_node)
        await self.command("member", "remove", old_node)
        if keeps_name:
            self.cluster.wipe(old_node)
        else:
            self.cluster.forget(old_node)
        await self.cluster.join_via_proxy(new_node)
        await self.cluster.wait_until_healthy(JOIN_TIMEOUT_S)


# --- disasters --------------------------------------------------------------------------------------------------------


class Disaster(Fault):
    """A fault that backups protect against. It ends by restoring the latest state."""

    timeout_s = 600.0  # allows for checking all histories, and for several restores

    @property
    def restores(self) -> Restores:
        return next(feature for feature in self.load.features if isinstance(feature, Restores))


class KillAllAndBackup(Disaster):
    """Kills all nodes and the backup follower, and measures how many seconds of writes the backup lost."""

    kind = "kill all at once, also the backup"

    async def inject(self) -> None:
        await self.restores.follower_lock.acquire()
        await self.restores.wait_until_caught_up()
        await asyncio.sleep(self.rng.uniform(2.5, 4.0))  # longer than the recovery point objective
        self.record_start("all")
        self._lost_at = time.time()
        self.restores.follower.kill()
        self.cluster.kill_all()

    async def heal(self) -> None:
        for name in self.nodes:
            self.cluster.start(name)
        await self.restores.measure_data_loss(self._lost_at)
        self.restores.resume_follower()
        self.restores.follower_lock.release()


class _Rollback(Disaster):
    """Rolls all data directories back to an earlier copy, then writes until the old revision is passed.

    A `kvstore watch` is paused throughout, and must exit with an error when it resumes.
    """

    def stop_backup(self) -> None:
        raise NotImplementedError

    async def inject(self) -> None:
        await self.restores.wait_until_caught_up()
        self.record_start("all")
        await self.cluster.copy_disks()

    async def heal(self) -> None:
        restores = self.restores
        watcher = await restores.start_paused_watcher()
        await self.load.stop()
        await self.load.finish()
        async with restores.follower_lock:
            self.stop_backup()
            async with self.cluster.client() as kv:
                old_revision = await latest_revision(kv) + _REVISION_MARGIN
            self.cluster.roll_back_disks()
            await self.cluster.wait_until_healthy()
            await self.load.start()

            async def has_passed_old_revision() -> bool:
                return await latest_revision(restores.kv) > old_revision

            await until(has_passed_old_revision, PATIENCE_S, f"the cluster to pass revision {old_revision}")
            restores.resume_follower()
        await restores.restore_newest_state()
        await restores.check_rollback_is_reported(watcher)


# A few leases may still expire between stopping the load and killing the nodes.
_REVISION_MARGIN = 100


class RollbackWithBackupStopped(_Rollback):
    kind = "disks put back while the backup is stopped"

    def stop_backup(self) -> None:
        follower = self.restores.follower
        if self.rng.random() < 0.5:
            follower.kill()
        else:
            follower.signal(signal.SIGSTOP)


class RollbackWithBackupRunning(_Rollback):
    kind = "disks put back while the backup runs"

    def stop_backup(self) -> None:
        """Leave the follower running, so that it sees the revision go backwards."""
