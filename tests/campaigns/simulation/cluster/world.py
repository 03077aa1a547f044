"""One simulated run: its machines, network, clients and faults.

The entry point is `run(options)`, which

1. starts the cluster, waits for a leader and sets up the workloads;
2. runs the clients for `options.duration_s` while `faults/nemesis.py` injects faults, requiring progress whenever a
   majority is healthy (`checks/progress.py`);
3. heals all faults, replaces broken machines, and requires progress within a deadline;
4. checks the clients' histories, and that all replicas are identical.

A run is single-threaded, uses virtual time and is determined by its seed. Each component has its own random generator,
and these are seeded in a fixed order. Most runs lower the product's limits, so that segment rotations, flushes,
compactions and snapshots occur within seconds.
"""

from __future__ import annotations

import asyncio
import time as real_time
import traceback
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from random import Random
from types import ModuleType
from typing import Any, NoReturn

from kvstore.client.client import Client
from kvstore.client.coordination import watch as client_watch
from kvstore.client.transport.url import Credentials
from kvstore.protocol import model
from kvstore.protocol.errors import KvError
from kvstore.protocol.model import Member
from kvstore.raft import engine, flush
from kvstore.raft import storage as raft_storage
from kvstore.raft.health import preflight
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
from kvstore.state import applier, feed, replay_cost, sessions
from kvstore.state.indexes import steps as index_steps
from tests.campaigns.simulation.checks.final_transfer import check_final_transfer
from tests.campaigns.simulation.checks.progress import ProgressCheck
from tests.campaigns.simulation.checks.rules import Checks
from tests.campaigns.simulation.cluster.clients import CALL_TIMEOUT_S, Operator, SimulatedConnector, Worker
from tests.campaigns.simulation.cluster.loop import VirtualLoop
from tests.campaigns.simulation.cluster.machine import Machine, client_address
from tests.campaigns.simulation.faults.aims import AIMS
from tests.campaigns.simulation.faults.lifecycle import NUMBERS, Lifecycle
from tests.campaigns.simulation.faults.nemesis import Nemesis
from tests.campaigns.simulation.report.outcome import Counts, Options, Outcome, Violation
from tests.campaigns.simulation.report.story import Story
from tests.campaigns.simulation.report.violations import violation_report
from tests.support.checkers.history import History
from tests.support.checkers.history import Outcome as Answered
from tests.support.checkers.verdict import CheckBudgetExceeded, Inconsistent
from tests.support.fakes.network import FakeNetwork, VirtualTime
from tests.support.workloads import Workload, all_workloads, redis_workloads
from tests.support.workloads.indexes import IndexWorkload

WORKERS = 5
# Additional Redis clients, each with its own gateway. They run operations concurrently, but wait longer in between.
REDIS_WORKERS = 2
REDIS_STEP_DELAY_S = 0.8
# Probability that a sandbox stalls after a script. If it were higher, the clients would mostly be waiting.
REDIS_STALL_PROBABILITY = 0.1
# The two clients of the indexed collection wait longer too, which keeps their share of a run's CPU time small.
INDEX_STEP_DELAY_S = 1.0
# Scale of a worker's random delay between operations. The resulting load is cheap, but enough to cause races.
STEP_DELAY_S = 0.25
# Approximate step rate when faults delay half of the operations. Used only to size the workloads.
STEPS_PER_S = 20
# A run is extended, to at most five times its duration, until it has this many operations per planned second.
OPERATIONS_PER_S = 8.5
EXTENSION_FACTOR_MAX = 5
# The deadlines below are a few times the worst of a hundred runs: 0.9 s to elect the first leader, 2 s to elect
# another, 4 s for the replicas to converge, and 7 s to replace lost nodes.
FIRST_ELECTION_TIMEOUT_S = 5.0
# An initial member that dies during the bootstrap restarts within 7.5 s, and its peers redial at least every 2 s.
BOOTSTRAP_TIMEOUT_S = 12.0
PROGRESS_TIMEOUT_S = 10.0
REPAIR_TIMEOUT_S = 30.0
# Several scrubs in each run, and at least two within `REPAIR_TIMEOUT_S`. No run can use the production interval of a
# day, because latent damage must be found and repaired before the run ends.
SCRUB_INTERVALS_S = (3.0, 10.0)
# Frequent enough to sample even the shortest election a few times.
SAMPLE_INTERVAL_S = 0.1
# Enough for setup, load, repair and the final reads. Exceeding it indicates a bug in the simulation.
RUN_TIMEOUT_S = 600.0
# Ordinary and lifecycle seeds that are multiples of this keep every production limit. It is coprime to the periods
# of the cluster's size, the Redis clients and the lifecycle, so all combinations occur.
PRODUCTION_LIMITS_EVERY = 7


def has_redis(seed: int) -> bool:
    """Return whether a run includes Redis clients. Two of every four seeds do, one for each cluster size."""
    return seed % 4 in (3, 0)


def has_indexes(seed: int) -> bool:
    """Return whether an ordinary run has indexes. Two of every eight seeds cover a store that never had any."""
    return seed % 8 not in (1, 2)


def run(options: Options, print_line: Callable[[str], None] | None = None) -> Outcome:
    """Run one seed. Violations are reported in the outcome, so an exception indicates a bug in the simulation."""
    started_at = real_time.perf_counter()
    if options.mutant:
        from tests.campaigns.simulation.faults.mutants import MUTANTS

        mutation: Any = MUTANTS[options.mutant].applied()
    else:
        mutation = nullcontext()
    rng = Random(f"{options.seed}/{options.nodes}")
    with mutation, _limits(options, Random(rng.getrandbits(64))):
        world = World(options, rng, print_line)
        outer_loop = asyncio._get_running_loop()
        asyncio._set_running_loop(world.loop)
        try:
            violation = world.run()
        finally:
            asyncio._set_running_loop(outer_loop)
    outcome = Outcome(options=options, counts=world.counts, at_s=world.time.now_s, story_digest=world.story.digest())
    outcome.real_s = real_time.perf_counter() - started_at
    if violation is not None:
        outcome.rule, outcome.violation = violation.rule, violation.message
        outcome.story = violation_report(world, violation)
    return outcome


def _limits(options: Options, rng: Random) -> AbstractContextManager[None]:
    """Return a context in which the product has this run's limits."""
    aim = AIMS[options.aim]
    if options.aim in ("", "lifecycle") and options.seed % PRODUCTION_LIMITS_EVERY == 0:
        return nullcontext()
    if aim.has_lifecycle(options.seed) and rng.random() < 0.6:
        # With the production tail, joining nodes replay the whole log instead of receiving a snapshot.
        return _small_limits(rng, {"LOG_TAIL_BYTES": flush.LOG_TAIL_BYTES, **aim.limits})
    return _small_limits(rng, aim.limits)


@contextmanager
def _small_limits(rng: Random, overrides: Mapping[str, int]) -> Iterator[None]:
    """Patch the product's limits to small random values so that runs reach them. `overrides` pins limits by name."""
    segment_bytes = overrides.get("SEGMENT_BYTES", rng.choice([16, 32, 64]) * 1024)

    class SmallWal(Wal):
        @classmethod
        def open(cls, *args: Any, **kwargs: Any) -> Wal:
            return super().open(*args, segment_bytes=segment_bytes, **kwargs)

    ttl_ms = rng.choice([1_500, 5_000, 60_000])
    append_bytes = overrides.get("APPEND_BYTES_MAX", rng.choice([4, 4, 64, 2048]) * 1024)
    values: list[tuple[ModuleType, str, object]] = [
        (sessions, "TTL_MS", ttl_ms),
        (applier, "TTL_MS", ttl_ms),
        (engine, "APPEND_BYTES_MAX", append_bytes),
        # An entry and its header must fit in an append, or the engine would split it.
        (batcher, "ENTRY_BYTES_MAX", min(batcher.ENTRY_BYTES_MAX, append_bytes - 64)),
        (raft_storage, "Wal", SmallWal),
        (preflight, "Wal", SmallWal),
        (repair, "Wal", SmallWal),
        (write_ahead_log, "SEGMENT_BYTES", segment_bytes),
        (write_ahead_log, "MEMORY_BYTES_MAX", segment_bytes // 8),
        (write_ahead_log, "ENTRY_OVERHEAD_BYTES", 0),  # it would leave hardly any entries in these short tails
        (write_ahead_log, "_ZERO_AHEAD_BYTES", segment_bytes // 4),
        (write_ahead_log, "DROP_BATCH_MAX", rng.choice([8, 8192])),
        (flush, "LOG_TAIL_BYTES", rng.choice([1, 4, 16]) * 1024),
        (replay_cost, "FLUSH_REQUESTS", rng.choice([10, 40, 120, 2000])),
        (batcher, "ENTRY_OPERATIONS_MAX", rng.choice([4, 512, 512])),
        # Tiny frames and windows, so that watches fall behind.
        (watch_hub, "FRAME_BYTES", rng.choice([40, 200, 65536])),
        (watch_hub, "SLICE_CHANGES", rng.choice([1, 10, 512])),
        (feed, "_RECENT_BATCHES_MAX", rng.choice([1, 8])),
        (model, "WATCH_WINDOW_BYTES_MIN", 1),
        (client_watch, "WINDOW_BYTES", rng.choice([100, 2000, 1024 * 1024])),
        # Snapshot sessions often, so that a restart can happen partway through.
        (sessions, "_DIRTY_ENTRIES_MAX", rng.choice([3, 30, 4096])),
        (sessions, "_SNAPSHOTS_PER_ENTRY_MAX", rng.choice([1, 64])),
        (sessions, "_TRIM_INTERVAL_ENTRIES", rng.choice([4, 64])),
        # Store the members of even small Redis collections in separate records.
        (redis_table, "SMALL_MEMBERS_MAX", rng.choice([2, 4, 20])),
        # Give their count indexes several levels.
        (redis_counts, "BUCKET_SIZE", 1),
        (redis_counts, "CHILDREN_MAX", 3),
        (redis_elements, "UNINDEXED_LENGTH_MAX", 4),
        # Make gateways assume sooner that keys are absent without reading them, so that the commit has to catch wrong
        # guesses.
        (mirror, "_TRUST_THRESHOLD", rng.choice([0, 1])),
        # Let gateways send a script's writes instead of its commands even if TTLs are short, and tolerate long commit
        # delays.
        (mirror, "_TTL_MS_MIN", 0),
        (mirror, "_COMMIT_DELAY_MS_MAX", 5_000),
        # Build and drop even small indexes in several steps, so that writes and faults occur in between.
        (index_steps, "STEP_RECORDS", rng.choice([2, 5, 512])),
    ]
    assert overrides.keys() <= {name for _, name, _ in values}, overrides
    originals = [(module, name, getattr(module, name)) for module, name, _ in values]
    try:
        for module, name, value in values:
            setattr(module, name, overrides.get(name, value))
        yield
    finally:
        for module, name, value in originals:
            setattr(module, name, value)


class World:
    def __init__(self, options: Options, rng: Random, print_line: Callable[[str], None] | None = None) -> None:
        self.options = options
        self.aim = AIMS[options.aim]
        self.rng = rng
        self.time = VirtualTime()
        self.network = FakeNetwork(self.time, rng=Random(rng.getrandbits(64)))
        self.network.enter = self._enter
        self.network.ready_at = self._ready_at
        self.loop = VirtualLoop(self.time.call_later, lambda: self.time.now_s, self._on_loop_error)
        self.story = Story(lambda: self.time.now_s, print_line)
        self.counts = Counts(runs=1)
        self.first_violation: Violation | None = None
        self.cluster_id = ""  # empty until the cluster is bootstrapped
        # Some runs use a long timeout, so that a session can expire while its client is still retrying.
        self.call_timeout_s = rng.choice([CALL_TIMEOUT_S, 4.0 * CALL_TIMEOUT_S])
        self.scrub_interval_s = rng.choice(SCRUB_INTERVALS_S)
        self.is_over = False  # tells the clients and the nemesis to stop
        # Election counts at the start and end of fault injection. Only the elections in between are reported.
        self._elections_at_start = 0
        self._elections_at_end: int | None = None
        self.machines: dict[str, Machine] = {}
        self.retired: list[Machine] = []
        self._machine_count = 0
        self._ambushes: dict[int, tuple[str, Callable[[Machine], None]]] = {}
        self._ambush_count = 0
        self.checks = Checks(self)
        self._progress = ProgressCheck(self)
        self.history = History(lambda: self.time.now_s)
        self.workloads: list[Workload] = []
        self.workers: list[Worker] = []
        self.lifecycle: Lifecycle | None = None
        self.initial_members = tuple(self.add_machine().endpoint for _ in range(options.nodes))
        if self.aim.has_lifecycle(options.seed):
            self.lifecycle = Lifecycle(self, Random(rng.getrandbits(64)))
            self.counts.lifecycles = 1
        self.nemesis = Nemesis(self)
        self.operator: Operator

    # --- the run ------------------------------------------------------------------------------------------------------

    def run(self) -> Violation | None:
        main = self.loop.create_task(self._main())
        try:
            self.time.run_until(lambda: main.done() or self.first_violation is not None, within_s=RUN_TIMEOUT_S)
            if self.first_violation is None:
                main.result()
        except Violation as violation:
            self.first_violation = self.first_violation or violation
        finally:
            self._abandon(main)
        elections = self.counts.elections if self._elections_at_end is None else self._elections_at_end
        self.counts.elections = elections - self._elections_at_start
        history = self.history
        self.counts.client_operations = len(history.entries)
        self.counts.acknowledged = history.count(Answered.OK)
        self.counts.unknown = history.count(Answered.UNKNOWN, Answered.OPEN)
        self.counts.virtual_s = self.time.now_s
        self.counts.node_s = self.time.now_s * self.options.nodes
        return self.first_violation

    def _abandon(self, main: asyncio.Task[None]) -> None:
        """Abandon all running tasks, suppressing asyncio's warnings about them."""
        for machine in (*self.machines.values(), *self.retired):
            machine.abandon()
        for task in asyncio.all_tasks(self.loop):
            task._log_destroy_pending = False  # type: ignore[attr-defined]
        if main.done() and not main.cancelled():
            main.exception()

    async def _main(self) -> None:
        for machine in self.machines.values():
            machine.is_initial_member = True
            machine.boot(self.initial_members)
        await asyncio.sleep(0.0)  # let each initial member create its log
        self.nemesis.disrupt_bootstrap()
        await self.wait(
            lambda: all(machine.is_up for machine in self.machines.values()),
            BOOTSTRAP_TIMEOUT_S,
            "the cluster to bootstrap",
        )
        for machine in self.machines.values():
            machine.files.stop_after = None
        await self.wait(lambda: self.leader() is not None, FIRST_ELECTION_TIMEOUT_S, "the first leader")
        self.operator = Operator(self)
        workloads = all_workloads(
            self.history,
            Random(self.rng.getrandbits(64)),
            int(self.options.duration_s * STEPS_PER_S),
            timeout_s=self.call_timeout_s,
            connect=lambda credentials: self.client(SimulatedConnector(self, "keyed"), credentials),
        )
        self.workloads = selected = self._select_workloads(workloads)
        for workload in selected:
            await workload.set_up(self.operator.client)
        if selected:
            self.workers = [
                Worker(self, number, selected, STEP_DELAY_S, is_balanced=number == 1)
                for number in range(1, WORKERS + 1)
            ]
        if IndexWorkload.name in self.aim.workloads:
            await self._start_indexes(STEP_DELAY_S / 2)
        elif len(selected) < len(self.aim.workloads) if self.aim.workloads else has_redis(self.options.seed):
            await self._start_redis()
        if self.options.aim in ("", "lifecycle") and has_indexes(self.options.seed):
            await self._start_indexes(INDEX_STEP_DELAY_S)
        min_operations = len(self.history.entries) + self.options.duration_s * OPERATIONS_PER_S
        self._elections_at_start = self.counts.elections
        self.nemesis.start()
        if self.lifecycle is not None:
            self.spawn(self.lifecycle.run())
        self._progress.start()
        self._sample()
        await asyncio.sleep(self.options.duration_s)
        # If faults starved the clients, extend the run until they have started enough operations.
        while (
            len(self.history.entries) < min_operations
            and self.time.now_s < EXTENSION_FACTOR_MAX * self.options.duration_s
        ):
            await asyncio.sleep(1.0)
        self.is_over = True
        self.story.log("world", "healing all faults")
        await self.nemesis.stop()
        self._elections_at_end = self.counts.elections
        await self._settle()
        for worker in self.workers:
            await worker.wait_closed()
        for workload in self.workloads:
            await workload.finish(self.operator.client)
        await self.operator.client.close()
        await asyncio.sleep(0.0)  # let the callbacks of the closed client's calls run
        await self._wait_for_convergence()
        self.checks.at_end()
        for workload in self.workloads:
            try:
                workload.check()
            except Inconsistent as inconsistency:
                self.fail(inconsistency.rule, inconsistency.message)
            except CheckBudgetExceeded as undecided:
                self.fail("undecided", f"{workload.name}: {undecided}")

    async def _start_redis(self) -> None:
        workloads = redis_workloads(
            self.history, Random(self.rng.getrandbits(64)), stall_probability=REDIS_STALL_PROBABILITY
        )
        for workload in workloads:
            await workload.set_up(self.operator.client)
        self.workloads = [*self.workloads, *workloads]
        # If the aim excludes all native workloads, the Redis workers generate the full load.
        count, delay_s = (REDIS_WORKERS, REDIS_STEP_DELAY_S) if self.workers else (WORKERS, STEP_DELAY_S)
        selected = self._select_workloads(workloads)
        for number in range(1, count + 1):
            self.workers.append(Worker(self, WORKERS + number, selected, delay_s, is_balanced=number == count))

    async def _start_indexes(self, delay_s: float) -> None:
        workload = IndexWorkload(self.history)
        await workload.set_up(self.operator.client)
        self.workloads = [*self.workloads, workload]
        for role in (workload, workload.plain_writer):
            self.workers.append(Worker(self, len(self.workers) + 1, [role], delay_s, is_balanced=False))

    def _select_workloads(self, workloads: list[Workload]) -> list[Workload]:
        return [workload for workload in workloads if workload.name in self.aim.workloads or not self.aim.workloads]

    def _sample(self) -> None:
        if not self.is_over:
            self.counts.faulty_s += SAMPLE_INTERVAL_S
            self.counts.led_s += SAMPLE_INTERVAL_S if self.leader() is not None else 0.0
            self._progress.sample(SAMPLE_INTERVAL_S)
            self.call_later(SAMPLE_INTERVAL_S, self._sample)

    async def _settle(self) -> None:
        """Restart all members, replace lost nodes, and check that the cluster makes progress."""
        started_at = self.time.now_s
        await self.wait(lambda: not self.operator.is_busy, REPAIR_TIMEOUT_S, "the operator to finish")
        removed = [machine for machine in self.machines.values() if machine.is_removed]
        self._revive_all()
        broken = [machine for machine in self.machines.values() if machine.broken_reason]
        self.story.log("world", "repair", broken=[machine.name for machine in broken])
        if len(broken) < len(self.machines):
            await self.wait(self._revive_and_find_leader, PROGRESS_TIMEOUT_S, "a leader after healing")
            # A wiped node has a new id that was never a member, so it is not notified.
            to_notify = [machine for machine in removed if not machine.broken_reason]
            await self.wait(
                lambda: not any(map(_is_unaware_of_removal, to_notify)),
                PROGRESS_TIMEOUT_S,
                f"{' '.join(machine.name for machine in to_notify)} to learn of their removal",
            )
        for machine in removed:
            self.retire(machine.name)
        damaged = " ".join(machine.name for machine in self.machines.values() if machine.needs_repair)
        repair_started_at = self.time.now_s
        await self.wait(self._is_all_damage_repaired, REPAIR_TIMEOUT_S, f"{damaged} to repair their damaged files")
        started_at += self.time.now_s - repair_started_at
        while True:
            if self.time.now_s > started_at + REPAIR_TIMEOUT_S:
                self.fail("liveness", f"the cluster has not fully recovered {REPAIR_TIMEOUT_S:.0f} s after healing")
            next_repair = await self._next_repair()
            if next_repair is None:
                break
            self.operator.start(*next_repair)
            await self.wait(lambda: not self.operator.is_busy, REPAIR_TIMEOUT_S, "the operator to finish")
            self._revive_all()
        try:
            await self.operator.client.put(b"probe", b"%f" % self.time.now_s, timeout=PROGRESS_TIMEOUT_S)
        except KvError as error:
            self.fail("liveness", f"no write succeeded within {PROGRESS_TIMEOUT_S:.0f} s after healing: {error!r}")
        await check_final_transfer(self, Random(self.rng.getrandbits(64)))

    async def _next_repair(self) -> tuple[str, str] | None:
        """Return the next repair as (operation, name), or None if the voters match the existing machines."""
        try:
            status = await self.operator.client.status(timeout=PROGRESS_TIMEOUT_S)
        except KvError as error:
            self.fail("liveness", f"no status response within {PROGRESS_TIMEOUT_S:.0f} s after healing: {error!r}")
        # The status may come from a lagging node, so prefer the leader's member list.
        leader = self.leader()
        member_list = status.members if leader is None or leader.node is None else leader.node.raft.members
        members = {member.name: member for member in member_list}
        for name in members:
            machine = self.machines.get(name)
            if machine is None:
                return "leave", name
            if machine.broken_reason:
                return "replace", name
        for name, machine in list(self.machines.items()):
            member = members.get(name)
            if member is None and machine.broken_reason:
                self.retire(name)
            elif member is None or not member.voter:
                return "join", name
        return None

    def _revive_and_find_leader(self) -> Machine | None:
        self._revive_all()
        return self.leader()

    def _is_all_damage_repaired(self) -> bool:
        """Return whether all damage is repaired. Damaged non-members get no snapshot, so they are marked as broken."""
        self._revive_all()
        for name, machine in self.machines.items():
            if machine.needs_repair and not self.checks.ledger.is_member(name, self.checks.newest_id(name)):
                machine.switch_off()
                machine.broken_reason = "state_damaged"
        return not any(machine.needs_repair for machine in self.machines.values())

    def _revive_all(self) -> None:
        for machine in self.machines.values():
            failure = machine.node.raft.failure if machine.node is not None else None
            # Nodes recover from storage failures without a restart.
            if failure is not None and not isinstance(failure, StorageFailure):
                machine.switch_off()
            if machine.process is None and not machine.broken_reason:
                machine.boot()

    async def _wait_for_convergence(self) -> None:

        def have_converged() -> bool:
            nodes = [machine.node for machine in self.machines.values()]
            applied = {node.machine.applied_index for node in nodes if node is not None}
            last = {node.raft.status().last_index for node in nodes if node is not None}
            return None not in nodes and len(applied) == 1 and applied == last

        await self.wait(have_converged, PROGRESS_TIMEOUT_S, "all replicas to converge")

    # --- used by faults, clients and checks ---------------------------------------------------------------------------

    def fail(self, rule: str, message: str, error: BaseException | None = None) -> NoReturn:
        """Report that a rule was broken. This ends the run, even if product code swallows the exception."""
        if error is not None:
            lines = traceback.format_exception(error)
            message = f"{message}\n{''.join(lines[-6:])}"
        violation = Violation(rule, message)
        if self.first_violation is None:
            self.first_violation = violation
            self.story.log("checks", "VIOLATION", rule=rule)
        raise violation

    def leader(self) -> Machine | None:
        """Return the leader with the highest term, if any."""
        leader: Machine | None = None
        for machine in self.machines.values():
            node = machine.node
            if (
                node is not None
                and node.raft.is_leader
                and (leader is None or leader.node is None or node.raft.term > leader.node.raft.term)
            ):
                leader = machine
        return leader

    def client(self, connector: SimulatedConnector, credentials: Credentials | None = None) -> Client:
        return Client(
            connector.endpoints(),
            timeout_s=self.call_timeout_s,
            cluster_id=self.cluster_id,
            credentials=credentials,
            connector=connector,
            chance=Random(self.rng.getrandbits(64)),
        )

    def client_addresses(self) -> list[str]:
        """Return the addresses for a client's URL. If all current machines may leave, it lists future ones too."""
        numbers = [machine.number for machine in self.machines.values()] if self.lifecycle is None else NUMBERS
        return [client_address(number) for number in numbers]

    def add_machine(self, name: str = "") -> Machine:
        self._machine_count += 1
        default_name, number = f"n{self._machine_count}", self._machine_count
        if self.lifecycle is not None:
            default_name, number = self.lifecycle.free_name_and_number()
        machine = Machine(self, name or default_name, number)
        assert machine.name not in self.machines
        self.machines[machine.name] = machine
        return machine

    def retire(self, name: str) -> None:
        """Permanently switch off a removed member's machine."""
        machine = self.machines.pop(name, None)
        if machine is not None:
            machine.switch_off()
            machine.broken_reason = machine.broken_reason or "retired"
            machine.clock.jump_ms = 0  # its clock no longer matters
            self.retired.append(machine)

    def on_boot(self, machine: Machine) -> None:
        assert machine.node is not None
        self.cluster_id = self.cluster_id or machine.node.options.cluster_id
        if machine.node.options.cluster_id != self.cluster_id:
            self.fail("one identity", f"{machine.name} has a different cluster id from the first initial member")
        self.checks.on_boot(machine)
        self.nemesis.on_boot(machine)

    def spawn(self, coroutine: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Run a background task, and report any exception as a violation."""

        def on_done(task: asyncio.Task[Any]) -> None:
            error = None if task.cancelled() else task.exception()
            if error is not None and not isinstance(error, Violation):
                self.fail("client", f"a background task raised {error!r}", error)

        task = self.loop.create_task(coroutine)
        task.add_done_callback(on_done)
        return task

    def call_later(self, delay_s: float, callback: Callable[..., object], *args: Any) -> None:
        self.time.call_later(delay_s, callback, *args)

    def ambush(self, event: str, action: Callable[[Machine], None]) -> None:
        """Call `action(machine)` once, the next time that a node logs an event containing `event`."""
        self._ambush_count += 1
        self._ambushes[self._ambush_count] = (event, action)

    def clear_ambushes(self) -> None:
        self._ambushes.clear()

    def trigger_ambushes(self, machine: Machine, event: str) -> None:
        for number, (trigger, action) in list(self._ambushes.items()):
            if trigger in event:
                del self._ambushes[number]
                action(machine)

    async def wait(self, condition: Callable[[], object], within_s: float, description: str) -> None:
        """Wait until `condition()` is true, or report a liveness violation after `within_s`."""
        deadline_s = self.time.now_s + within_s
        while not condition():
            if self.time.now_s > deadline_s:
                self.fail(
                    "liveness",
                    f"timed out after {within_s:.0f} virtual seconds waiting for {description}; "
                    f"{self.describe_nodes()}",
                )
            await asyncio.sleep(0.01)

    def describe_nodes(self) -> str:
        lines = []
        for machine in self.machines.values():
            node = machine.node
            if node is None:
                lines.append(f"{machine.name} down {machine.broken_reason}")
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
            callback(*args)  # the host is a client
        elif machine.process is not None:
            machine.process.enter(callback, *args)

    def _ready_at(self, host: str) -> float:
        machine = self.machines.get(host)
        return 0.0 if machine is None else machine.ready_at_s

    def _on_loop_error(self, context: dict[str, Any]) -> None:
        error = context.get("exception")
        if self.first_violation is None and not isinstance(error, Violation):
            self.fail("client", f"in a client's task: {context}", error)


def _is_unaware_of_removal(machine: Machine) -> bool:
    """Return whether a removed node is still running and considers itself a member.

    It does if it is a member in its applied state, or a voter in its log. A learner that has not applied its own
    addition is exempt, because it may still be joining. So is a node whose voters have all left, because nobody remains
    to notify it.
    """
    node = machine.node
    if node is None or node.raft.failure is not None:
        return False
    is_member = machine.world.checks.ledger.is_member
    if not any(member.voter and is_member(member.name, member.node_id) for member in node.raft.members):
        return False
    applied = node.machine.members
    if machine.name not in member_names(node.raft.members):  # the removal is in its log, but may be unapplied
        return bool(applied) and Configuration.decode(applied).has_member(machine.name, node.raft.node_id)
    return any(member.name == machine.name and member.voter for member in node.raft.members) or (
        bool(applied) and Configuration.decode(applied).get(machine.name) is not None
    )


def member_names(members: tuple[Member, ...]) -> list[str]:
    return [member.name for member in members]
