"""One simulated cluster, from its first start to its last check: machines, network, clients, faults.

`run(options)` is the only function that the campaign needs. A run

1. starts the cluster, waits for its first leader, and sets the workloads up;
2. lets clients work for `options.duration_s`, while the nemesis (`faults/nemesis.py`) causes faults, and demands
   progress whenever a majority is healthy (`checks/progress.py`);
3. heals everything, replaces broken machines, and demands progress within a bounded time;
4. checks what the clients saw, and that all replicas are the same.

Everything happens in virtual time on one thread and follows from the seed. Each part that needs random numbers has its
own generator, and these are seeded in a fixed order. A run uses small product limits, so that new segments, flushes,
compactions and snapshots happen within seconds.
"""

from __future__ import annotations

import asyncio
import time as real_time
import traceback
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from random import Random
from types import ModuleType
from typing import Any, NoReturn

from kvstore.client.client import Client
from kvstore.client.coordination import watch as client_watch
from kvstore.client.transport.url import Credentials
from kvstore.protocol import model
from kvstore.protocol.errors import KvError
from kvstore.protocol.model import Member
from kvstore.raft import engine, flush, preflight
from kvstore.raft import node as raft_node
from kvstore.raft.log import wal as write_ahead_log
from kvstore.raft.log.storage_failure import StorageFailure
from kvstore.raft.log.wal import Wal
from kvstore.raft.model.members import Configuration
from kvstore.raft.snapshot import repair
from kvstore.redis.gateway.scripts import mirror
from kvstore.redis.storage import counts as redis_counts
from kvstore.redis.storage import elements as redis_elements
from kvstore.redis.storage import table as redis_table
from kvstore.server.reads import watch as watch_hub
from kvstore.server.writes import batcher
from kvstore.state import feed, sessions
from kvstore.state import machine as state_machine
from tests.campaigns.simulation.checks.final_transfer import check_final_transfer
from tests.campaigns.simulation.checks.progress import Progress
from tests.campaigns.simulation.checks.rules import Checks
from tests.campaigns.simulation.cluster.clients import CALL_TIMEOUT_S, Operator, SimulatedConnector, Worker
from tests.campaigns.simulation.cluster.loop import VirtualLoop
from tests.campaigns.simulation.cluster.machine import Machine
from tests.campaigns.simulation.faults.aims import AIMS
from tests.campaigns.simulation.faults.nemesis import Nemesis
from tests.campaigns.simulation.report.autopsy import autopsy_of
from tests.campaigns.simulation.report.outcome import Counts, Options, Outcome, Violation
from tests.campaigns.simulation.report.story import Story
from tests.support.checkers.history import History
from tests.support.checkers.history import Outcome as Answered
from tests.support.checkers.verdict import CheckBudgetExceeded, Inconsistent
from tests.support.fakes.network import FakeNetwork, VirtualTime
from tests.support.workloads import Workload, all_workloads, redis_workloads

WORKERS = 5
# Programs beside them that use Redis's protocol, each with a gateway of its own. They do several things at a time, but
# pause for longer.
REDIS_WORKERS = 2
REDIS_PAUSE_S = 0.8
# The share of script runs after which a sandbox stands still. With more, the programs would mostly wait.
REDIS_STALL_SHARE = 0.1
# Mean pause of a worker between two operations. All workers together make ten a second: enough for races, and cheap.
PAUSE_S = 0.25
# Rough number of steps per second when faults hold up half of the operations. Only used to size the workloads.
STEPS_PER_S = 20
# A run of 60 s has at least 510 operations. If there are fewer, the run goes on, for up to five times as long.
OPERATIONS_PER_S = 8.5
LONGER_MAX = 5
# Time limits after everything is healed: a few times the slowest of a hundred runs (0.9 s to the first leader, 2 s to
# another one, 4 s until all replicas are equal, 7 s until lost nodes are replaced).
FIRST_LEADER_S = 5.0
# An initial member that dies during the bootstrap is back within 7.5 s. The others dial it at least every two seconds.
BOOTSTRAPPED_S = 12.0
PROGRESS_S = 10.0
REPAIR_S = 30.0
# Several scrubs in each run, and at least two within `REPAIR_S`.
SCRUB_INTERVALS_S = (3.0, 10.0)
# Often enough to see each of the shortest elections a few times.
SAMPLE_EVERY_S = 0.1
# A longer run is a bug of the simulation. This is enough for setup, duration, repair and the last reads.
ENDS_WITHIN_S = 600.0


def has_redis(seed: int) -> bool:
    """Return whether some clients of this run use Redis's protocol. Two seeds of four have them, one with each size of
    cluster."""
    return seed % 4 in (3, 0)


def run(options: Options, print_line: Callable[[str], None] | None = None) -> Outcome:
    """Run one seed. The outcome says what was wrong. An exception is a bug of the simulation itself."""
    began = real_time.perf_counter()
    if options.mutant:
        from tests.campaigns.simulation.faults.mutants import MUTANTS

        patched: Any = MUTANTS[options.mutant].applied()
    else:
        patched = nullcontext()
    chance = Random(f"{options.seed}/{options.nodes}")
    with patched, _small_limits(Random(chance.getrandbits(64)), AIMS[options.aim].limits):
        world = World(options, chance, print_line)
        outer = asyncio._get_running_loop()
        asyncio._set_running_loop(world.loop)
        try:
            found = world.live()
        finally:
            asyncio._set_running_loop(outer)
    outcome = Outcome(options=options, counts=world.counts, at_s=world.time.now_s, story_digest=world.story.digest())
    outcome.real_s = real_time.perf_counter() - began
    if found is not None:
        outcome.rule, outcome.violation = found.rule, found.message
        outcome.story = autopsy_of(world, found)
    return outcome


@contextmanager
def _small_limits(chance: Random, fixed: Mapping[str, int]) -> Iterator[None]:
    """Set small product limits for the run, each drawn from a range, so that every limit is reached. The limits that
    are named in `fixed` get the value that they have there."""
    segment_bytes = fixed.get("SEGMENT_BYTES", chance.choice([16, 32, 64]) * 1024)

    class SmallWal(Wal):
        @classmethod
        def open(cls, *args: Any, **kwargs: Any) -> Wal:
            return super().open(*args, segment_bytes=segment_bytes, **kwargs)

    ttl_ms = chance.choice([1_500, 5_000, 60_000])
    values: list[tuple[ModuleType, str, object]] = [
        (sessions, "TTL_MS", ttl_ms),
        (state_machine, "TTL_MS", ttl_ms),
        # Larger than any entry of the workloads, because the engine would split larger ones.
        (engine, "APPEND_BYTES_MAX", chance.choice([4, 4, 64, 2048]) * 1024),
        (raft_node, "Wal", SmallWal),
        (preflight, "Wal", SmallWal),
        (repair, "Wal", SmallWal),
        (write_ahead_log, "SEGMENT_BYTES", segment_bytes),
        (write_ahead_log, "MEMORY_BYTES_MAX", segment_bytes // 8),
        (write_ahead_log, "_ZERO_AHEAD_BYTES", segment_bytes // 4),
        (write_ahead_log, "DROP_BATCH_MAX", chance.choice([8, 8192])),
        (flush, "LOG_TAIL_BYTES", chance.choice([1, 4, 16]) * 1024),
        (state_machine, "FLUSH_REQUESTS", chance.choice([10, 40, 120, 2000])),
        (batcher, "ENTRY_OPERATIONS_MAX", chance.choice([4, 512, 512])),
        # Frames with an event or two, and small windows that are soon used up, so that watches fall behind.
        (watch_hub, "FRAME_BYTES", chance.choice([40, 200, 65536])),
        (watch_hub, "SLICE_CHANGES", chance.choice([1, 10, 512])),
        (feed, "_RECENT_BATCHES_MAX", chance.choice([1, 8])),
        (model, "WATCH_WINDOW_BYTES_MIN", 1),
        (client_watch, "WINDOW_BYTES", chance.choice([100, 2000, 1024 * 1024])),
        # Sessions are written completely again and again, so that a restart can begin in the middle of that.
        (sessions, "_DIRTY_ENTRIES_MAX", chance.choice([3, 30, 4096])),
        (sessions, "_SNAPSHOTS_PER_ENTRY_MAX", chance.choice([1, 64])),
        (sessions, "_TRIM_ENTRIES", chance.choice([4, 64])),
        # Redis keys soon have records for their members.
        (redis_table, "SMALL_MEMBERS_MAX", chance.choice([2, 4, 20])),
        # Their indexes of counts soon have several levels.
        (redis_counts, "BUCKET_NAMES", 1),
        (redis_counts, "CHILDREN_MAX", 3),
        (redis_elements, "UNINDEXED_LENGTH_MAX", 4),
        # Gateways soon leave it to the commit to check what their scripts have guessed.
        (mirror, "_TRUSTED_AFTER", chance.choice([0, 1])),
        # Also short times to live travel as effects. Late effects are refused only if something else is wrong.
        (mirror, "_TTL_MS_MIN", 0),
        (mirror, "_COMMIT_DELAY_MS_MAX", 5_000),
    ]
    assert fixed.keys() <= {name for _, name, _ in values}, fixed
    before = [(module, name, getattr(module, name)) for module, name, _ in values]
    try:
        for module, name, value in values:
            setattr(module, name, fixed.get(name, value))
        yield
    finally:
        for module, name, value in before:
            setattr(module, name, value)


class World:
    """The cluster and everything around it."""

    def __init__(self, options: Options, chance: Random, print_line: Callable[[str], None] | None = None) -> None:
        self.options = options
        self.aim = AIMS[options.aim]
        self.chance = chance
        self.time = VirtualTime()
        self.network = FakeNetwork(self.time, chance=Random(chance.getrandbits(64)))
        self.network.enter = self._enter
        self.network.ready_at = self._ready_at
        self.loop = VirtualLoop(self.time.call_later, lambda: self.time.now_s, self._loop_failed)
        self.story = Story(lambda: self.time.now_s, print_line)
        self.counts = Counts(runs=1)
        self.found: Violation | None = None
        self.cluster_id = ""  # until the cluster is bootstrapped
        # Some runs have patient clients: their session may expire while they still retry a call.
        self.call_timeout_s = chance.choice([CALL_TIMEOUT_S, 4.0 * CALL_TIMEOUT_S])
        self.scrub_interval_s = chance.choice(SCRUB_INTERVALS_S)
        self.is_over = False  # clients and faults stop
        # Numbers of elections when the nemesis began and when it ended. The first election and those of the last check
        # are not counted as caused by faults.
        self._elections_before = 0
        self._elections_until: int | None = None
        self.machines: dict[str, Machine] = {}
        self.retired: list[Machine] = []
        self._machine_count = 0
        self._ambushes: dict[int, tuple[str, Callable[[Machine], None]]] = {}
        self._ambush_count = 0
        self.checks = Checks(self)
        self._progress = Progress(self)
        self.history = History(lambda: self.time.now_s)
        self.workloads: list[Workload] = []
        self.workers: list[Worker] = []
        for _ in range(options.nodes):
            self.add_machine()
        self.nemesis = Nemesis(self)
        self.operator: Operator

    # --- the run ------------------------------------------------------------------------------------------------------

    def live(self) -> Violation | None:
        main = self.loop.create_task(self._main())
        try:
            self.time.run_until(lambda: main.done() or self.found is not None, within_s=ENDS_WITHIN_S)
            if self.found is None:
                main.result()
        except Violation as violation:
            self.found = self.found or violation
        finally:
            self._abandon(main)
        until = self.counts.elections if self._elections_until is None else self._elections_until
        self.counts.elections = until - self._elections_before
        history = self.history
        self.counts.client_operations = len(history.entries)
        self.counts.acknowledged = history.count(Answered.OK)
        self.counts.unknown = history.count(Answered.UNKNOWN, Answered.OPEN)
        self.counts.virtual_s = self.time.now_s
        self.counts.node_s = self.time.now_s * self.options.nodes
        return self.found

    def _abandon(self, main: asyncio.Task[None]) -> None:
        """Stop everything that is still running, without messages about the abandoned tasks."""
        for machine in (*self.machines.values(), *self.retired):
            machine.abandon()
        for task in asyncio.all_tasks(self.loop):
            task._log_destroy_pending = False  # type: ignore[attr-defined]
        if main.done() and not main.cancelled():
            main.exception()

    async def _main(self) -> None:
        initial = tuple(machine.endpoint for machine in self.machines.values())
        for machine in self.machines.values():
            machine.is_initial_member = True
            machine.boot(initial)
        await asyncio.sleep(0.0)  # each initial member makes its log, and waits
        self.nemesis.disturb_bootstrap()
        await self.wait(
            lambda: all(one.is_up for one in self.machines.values()),
            BOOTSTRAPPED_S,
            "all initial members have a cluster",
        )
        for machine in self.machines.values():
            machine.files.stop_after = None
        await self.wait(lambda: self.leader() is not None, FIRST_LEADER_S, "a first leader")
        self.operator = Operator(self)
        workloads = all_workloads(
            self.history,
            Random(self.chance.getrandbits(64)),
            int(self.options.duration_s * STEPS_PER_S),
            timeout_s=self.call_timeout_s,
            connect=lambda credentials: self.client(SimulatedConnector(self, "keyed"), credentials),
        )
        self.workloads = used = self._aimed_at(workloads)
        for workload in used:
            await workload.set_up(self.operator.client)
        if used:
            self.workers = [
                Worker(self, number, used, PAUSE_S, is_balanced=number == 1) for number in range(1, WORKERS + 1)
            ]
        if len(used) < len(self.aim.workloads) if self.aim.workloads else has_redis(self.options.seed):
            await self._begin_redis()
        enough = len(self.history.entries) + self.options.duration_s * OPERATIONS_PER_S
        self._elections_before = self.counts.elections
        self.nemesis.begin()
        self._progress.begin()
        self._sample()
        await asyncio.sleep(self.options.duration_s)
        # If faults left the clients little to do, go on until there are enough operations, within bounds.
        while len(self.history.entries) < enough and self.time.now_s < LONGER_MAX * self.options.duration_s:
            await asyncio.sleep(1.0)
        self.is_over = True
        self.story.tell("world", "everything heals now")
        await self.nemesis.end()
        self._elections_until = self.counts.elections
        await self._settle()
        for worker in self.workers:
            await worker.ended()
        for workload in self.workloads:
            await workload.finish(self.operator.client)
        await self.operator.client.close()
        await asyncio.sleep(0.0)  # let the callbacks of the closed client's calls run
        await self._quiet()
        self.checks.at_end()
        for workload in self.workloads:
            try:
                workload.check()
            except Inconsistent as wrong:
                self.violation(wrong.rule, wrong.message)
            except CheckBudgetExceeded as undecided:
                self.violation("undecided", f"{workload.name}: {undecided}")

    async def _begin_redis(self) -> None:
        """Start the programs that use Redis's protocol."""
        workloads = redis_workloads(self.history, Random(self.chance.getrandbits(64)), stall_share=REDIS_STALL_SHARE)
        for workload in workloads:
            await workload.set_up(self.operator.client)
        self.workloads = [*self.workloads, *workloads]
        # If an aim has left out all other programs, these take their place.
        count, pause_s = (REDIS_WORKERS, REDIS_PAUSE_S) if self.workers else (WORKERS, PAUSE_S)
        used = self._aimed_at(workloads)
        for number in range(1, count + 1):
            self.workers.append(Worker(self, WORKERS + number, used, pause_s, is_balanced=number == count))

    def _aimed_at(self, workloads: list[Workload]) -> list[Workload]:
        return [one for one in workloads if one.name in self.aim.workloads or not self.aim.workloads]

    def _sample(self) -> None:
        if not self.is_over:
            self.counts.faulty_s += SAMPLE_EVERY_S
            self.counts.led_s += SAMPLE_EVERY_S if self.leader() is not None else 0.0
            self._progress.sample(SAMPLE_EVERY_S)
            self.later(SAMPLE_EVERY_S, self._sample)

    async def _settle(self) -> None:
        """Bring every member back, replace lost nodes, and demand progress."""
        began_s = self.time.now_s
        await self.wait(lambda: not self.operator.is_busy, REPAIR_S, "the operator ends")
        removed = [machine for machine in self.machines.values() if machine.is_removed]
        self._revive_all()
        broken = [machine for machine in self.machines.values() if machine.is_broken]
        self.story.tell("world", "repair", broken=[machine.name for machine in broken])
        if len(broken) < len(self.machines):
            await self.wait(self._revived_leader, PROGRESS_S, "a leader once everything is healed")
            # Only nodes that kept their disk: an emptied one has a new id, and that was never a member.
            told = [machine for machine in removed if not machine.is_broken]
            await self.wait(
                lambda: not any(map(_has_not_heard_of_its_removal, told)),
                PROGRESS_S,
                f"{' '.join(machine.name for machine in told)} hear that they were removed",
            )
        for machine in removed:
            self.retire(machine.name)
        damaged = " ".join(machine.name for machine in self.machines.values() if machine.awaits_repair)
        repair_began_s = self.time.now_s
        await self.wait(self._are_repaired, REPAIR_S, f"{damaged} find and repair the damage in their files")
        began_s += self.time.now_s - repair_began_s
        while True:
            if self.time.now_s > began_s + REPAIR_S:
                self.violation("liveness", f"the cluster is not whole {REPAIR_S:.0f} s after everything was healed")
            todo = await self._next_repair()
            if todo is None:
                break
            self.operator.begin(*todo)
            await self.wait(lambda: not self.operator.is_busy, REPAIR_S, "the operator ends")
            self._revive_all()
        try:
            await self.operator.client.put(b"probe", b"%f" % self.time.now_s, timeout=PROGRESS_S)
        except KvError as error:
            self.violation("liveness", f"no write within {PROGRESS_S:.0f} s though everything is healed: {error!r}")
        await check_final_transfer(self, Random(self.chance.getrandbits(64)))

    async def _next_repair(self) -> tuple[str, str] | None:
        """Return the next repair as (operation, name), or None if the members are exactly the present machines."""
        try:
            status = await self.operator.client.status(timeout=PROGRESS_S)
        except KvError as error:
            self.violation("liveness", f"no status within {PROGRESS_S:.0f} s though everything is healed: {error!r}")
        # A node that lags may respond, and not know the newest members yet.
        leader = self.leader()
        known = status.members if leader is None or leader.node is None else leader.node.raft.members
        members = {member.name: member for member in known}
        for name in members:
            machine = self.machines.get(name)
            if machine is None:
                return "leave", name
            if machine.is_broken:
                return "replace", name
        for name, machine in list(self.machines.items()):
            member = members.get(name)
            if member is None and machine.is_broken:
                self.retire(name)
            elif member is None or not member.voter:
                return "join", name
        return None

    def _revived_leader(self) -> Machine | None:
        """Return the leader, if there is one. Restart nodes whose disk failed only now."""
        self._revive_all()
        return self.leader()

    def _are_repaired(self) -> bool:
        """Return whether no member has a damaged state. Nobody sends a snapshot to other nodes, so they are lost."""
        self._revive_all()
        for name, machine in self.machines.items():
            if machine.awaits_repair and not self.checks.ledger.is_member(name, self.checks.newest_id(name)):
                machine.switch_off()
                machine.is_broken = "state_damaged"
        return not any(machine.awaits_repair for machine in self.machines.values())

    def _revive_all(self) -> None:
        for machine in self.machines.values():
            failure = machine.node.raft.failure if machine.node is not None else None
            # After any storage failure, a node comes back by itself.
            if failure is not None and not isinstance(failure, StorageFailure):
                machine.switch_off()
            if machine.process is None and not machine.is_broken:
                machine.boot()

    async def _quiet(self) -> None:
        """Wait until all members have applied the same entries."""

        def same() -> bool:
            nodes = [machine.node for machine in self.machines.values()]
            applied = {node.machine.applied_index for node in nodes if node is not None}
            last = {node.raft.status().last_index for node in nodes if node is not None}
            return None not in nodes and len(applied) == 1 and applied == last

        await self.wait(same, PROGRESS_S, "all replicas hold the same")

    # --- for faults, clients, checks ----------------------------------------------------------------------------------

    def violation(self, rule: str, message: str, error: BaseException | None = None) -> NoReturn:
        """Report that a rule was broken. This ends the run, even if product code swallows the exception."""
        if error is not None:
            lines = traceback.format_exception(error)
            message = f"{message}\n{''.join(lines[-6:])}"
        violation = Violation(rule, message)
        if self.found is None:
            self.found = violation
            self.story.tell("checks", "VIOLATION", rule=rule)
        raise violation

    def leader(self) -> Machine | None:
        """Return the machine that leads in the highest term, if there is one."""
        best: Machine | None = None
        for machine in self.machines.values():
            node = machine.node
            if (
                node is not None
                and node.raft.is_leader
                and (best is None or best.node is None or node.raft.term > best.node.raft.term)
            ):
                best = machine
        return best

    def client(self, connector: SimulatedConnector, credentials: Credentials | None = None) -> Client:
        return Client(
            connector.endpoints(),
            timeout_s=self.call_timeout_s,
            cluster_id=self.cluster_id,
            credentials=credentials,
            connector=connector,
            chance=Random(self.chance.getrandbits(64)),
        )

    def add_machine(self, name: str = "") -> Machine:
        self._machine_count += 1
        machine = Machine(self, name or f"n{self._machine_count}", self._machine_count)
        assert machine.name not in self.machines
        self.machines[machine.name] = machine
        return machine

    def retire(self, name: str) -> None:
        """The member was removed: switch its machine off for good."""
        machine = self.machines.pop(name, None)
        if machine is not None:
            machine.switch_off()
            machine.is_broken = machine.is_broken or "retired"
            machine.clock.jump_ms = 0  # nobody reads it any more
            self.retired.append(machine)

    def booted(self, machine: Machine) -> None:
        assert machine.node is not None
        self.cluster_id = self.cluster_id or machine.node.options.cluster_id
        if machine.node.options.cluster_id != self.cluster_id:
            self.violation("one identity", f"{machine.name} has another cluster id than the first initial member")
        self.checks.booted(machine)
        self.nemesis.booted(machine)

    def spawn(self, coroutine: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Run a task that nobody waits for. If it raises, that is a violation."""

        def ended(task: asyncio.Task[Any]) -> None:
            error = None if task.cancelled() else task.exception()
            if error is not None and not isinstance(error, Violation):
                self.violation("client", f"a task of the operator or of a fault raised {error!r}", error)

        task = self.loop.create_task(coroutine)
        task.add_done_callback(ended)
        return task

    def later(self, delay_s: float, callback: Callable[..., object], *args: Any) -> None:
        self.time.call_later(delay_s, callback, *args)

    def ambush(self, event: str, action: Callable[[Machine], None]) -> None:
        """Wait until a node logs an event that contains `event`. Then call `action(its machine)` once."""
        self._ambush_count += 1
        self._ambushes[self._ambush_count] = (event, action)

    def clear_ambushes(self) -> None:
        self._ambushes.clear()

    def heard(self, machine: Machine, event: str) -> None:
        for number, (awaited, action) in list(self._ambushes.items()):
            if awaited in event:
                del self._ambushes[number]
                action(machine)

    async def wait(self, condition: Callable[[], object], within_s: float, what: str) -> None:
        """Let time pass until the condition holds. If it does not hold in time, that is a violation."""
        until_s = self.time.now_s + within_s
        while not condition():
            if self.time.now_s > until_s:
                self.violation("liveness", f"{what}: not within {within_s:.0f} virtual seconds; {self.states()}")
            await asyncio.sleep(0.01)

    def states(self) -> str:
        """Describe all nodes in one line."""
        lines = []
        for machine in self.machines.values():
            node = machine.node
            if node is None:
                lines.append(f"{machine.name} down {machine.is_broken}")
            else:
                status = node.raft.status()
                lines.append(
                    f"{machine.name} {status.role} term={status.term} commit={status.commit_index} "
                    f"applied={status.applied_index} last={status.last_index} {status.storage_error}"
                )
        return "; ".join(lines)

    # --- hooks --------------------------------------------------------------------------------------------------------

    def _enter(self, host: str, callback: Callable[..., object], *args: Any) -> None:
        machine = self.machines.get(host)
        if machine is None:
            callback(*args)  # a callback of a client
        elif machine.process is not None:
            machine.process.enter(callback, *args)

    def _ready_at(self, host: str) -> float:
        machine = self.machines.get(host)
        return 0.0 if machine is None else machine.ready_at_s

    def _loop_failed(self, context: dict[str, Any]) -> None:
        error = context.get("exception")
        if self.found is None and not isinstance(error, Violation):
            self.violation("client", f"in a client's task: {context}", error)


def _has_not_heard_of_its_removal(machine: Machine) -> bool:
    """Return whether this node runs, was removed, and cannot know it. It was a member in the state that it has applied,
    or a voter by its log. A learner that has not applied its own joining does not count, as it may still be joining."""
    node = machine.node
    if node is None or node.raft.failure is not None:
        return False
    applied = node.machine.members
    if machine.name not in member_names(node.raft.members):  # its log has the removal, but not that it is committed
        return bool(applied) and Configuration.decode(applied).has_member(machine.name, node.raft.node_id)
    return any(member.name == machine.name and member.voter for member in node.raft.members) or (
        bool(applied) and Configuration.decode(applied).get(machine.name) is not None
    )


def member_names(members: tuple[Member, ...]) -> list[str]:
    return [member.name for member in members]
