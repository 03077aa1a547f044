"""A simulated computer: its disk, its clocks, and the process running on it.

A `Machine` outlives its processes. A `Process` is one run of the real `ServerNode`, whose callbacks go through
`Process.enter` one at a time and are dropped when it dies. The process

- dies when the disk raises `Stopped` in the middle of a file operation;
- does not run while the machine is blocked by a pause, a slow sync or a slow apply;
- is checked after each callback.

The machine's monotonic clock drifts slightly, and its wall clock may jump.
"""

from __future__ import annotations

import asyncio
import errno
import math
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from kvstore.protocol.errors import KvError, StartupError
from kvstore.protocol.model import Member
from kvstore.raft.log.storage_failure import DiskUnresponsive, StateDamaged
from kvstore.raft.membership.bootstrap import bootstrap_hash
from kvstore.raft.snapshot.repair import REPAIRS_MAX
from kvstore.server.assembly import build_node
from kvstore.server.node import ServerNode
from kvstore.server.options import ServerOptions
from kvstore.system.env import Environment
from tests.campaigns.simulation.checks import alarms
from tests.campaigns.simulation.cluster.loop import VirtualLoop
from tests.campaigns.simulation.cluster.storage import FileStorage
from tests.campaigns.simulation.report.outcome import Violation
from tests.support.fakes.files import DeferredWork, FaultyFile, FaultyFiles, Stopped, keep_random
from tests.support.fakes.network import run

if TYPE_CHECKING:
    from tests.campaigns.simulation.cluster.world import World

T = TypeVar("T")

# 25 times the 0.02 % by which real clocks drift.
DRIFT_MAX = 0.005
# Range of the round-trip latency to a worker thread, as measured with a busy event loop.
THREAD_LATENCY_MIN_S = 0.0002
THREAD_LATENCY_MAX_S = 0.010
DATA_DIR = "/data"
STATE_DIR = f"{DATA_DIR}/state"
# Error codes with which a node may stop, or fail to start, while its disk is failing or full.
DISK_FAILURE_CODES = frozenset({"storage_failed", "startup_failed"})
# Probability of a spontaneous flush after a batch, as in RocksDB. Low, but enough to occur in every run.
AUTO_FLUSH_PROBABILITY = 0.005


def client_address(number: int) -> str:
    return f"127.0.0.{number}:7420"


class Stall(NamedTuple):
    """Until `until_s`, each sync under `path` takes `sync_s`. If that is infinite, syncs hang until `until_s`."""

    until_s: float = 0.0
    sync_s: float = 0.0
    path: str = DATA_DIR
    kind: str = ""  # the fault that caused the stall


class MachineClock:
    """A machine's monotonic and wall clocks. Monotonic time also advances while a callback blocks."""

    def __init__(self, machine: Machine, rate: float) -> None:
        self._machine = machine
        self._time = machine.world.time
        self._rate = rate
        self._jump_ms = 0
        self._wrong_until_s = -math.inf
        self._stall_readings = 0
        self._stall_probability = self._stall_s = 0.0
        self._has_stalled = False

    def set_stalls(self, readings: int, probability: float, seconds: float) -> None:
        """Freeze the process for `seconds`, with the given probability, at each of the next `readings` clock reads."""
        self._stall_readings = readings
        self._stall_probability = probability
        self._stall_s = seconds
        self._has_stalled = False

    @property
    def is_stalling(self) -> bool:
        return self._stall_readings > 0

    def monotonic(self) -> float:
        machine = self._machine
        if self._stall_readings:
            self._stall_readings -= 1
            if machine.rng.random() < self._stall_probability:
                machine.block(self._stall_s)
                if not self._has_stalled:
                    self._has_stalled = True
                    machine.world.nemesis.on_stall()
        now_s = self._time.now_s
        if machine.ready_at_s > now_s:
            now_s = machine.ready_at_s
        return (now_s + machine.thread_lag_s) * self._rate

    @property
    def jump_ms(self) -> int:
        """How far the wall clock is ahead."""
        return self._jump_ms

    @jump_ms.setter
    def jump_ms(self, jump_ms: int) -> None:
        if jump_ms or self._jump_ms:
            self._wrong_until_s = math.inf if jump_ms else self._time.now_s
        self._jump_ms = jump_ms

    def was_wrong(self, within_s: float) -> bool:
        return self._wrong_until_s > self._time.now_s - within_s

    def wall_ms(self) -> int:
        return self._time.wall_ms() + self._jump_ms

    def cpu_wait_s(self) -> float:
        return 0.0

    def to_virtual_s(self, delay_s: float) -> float:
        return delay_s / self._rate


class _Handle:
    """A scheduled callback. It can be cancelled until it runs, even while the machine is blocked."""

    __slots__ = ("args", "callback", "timer")

    def __init__(self, callback: Callable[..., object], args: tuple[Any, ...]) -> None:
        self.callback: Callable[..., object] | None = callback
        self.args = args
        self.timer: Any = None

    def cancel(self) -> None:
        self.callback = None
        if self.timer is not None:
            self.timer.cancel()


class _ProcessLoop(VirtualLoop):
    """An event loop that kills its process when a task raises `Stopped`."""

    machine: Machine

    def create_task(self, coro: Coroutine[Any, Any, T], **options: Any) -> asyncio.Task[T]:
        task = super().create_task(coro, **options)
        task.add_done_callback(self._on_task_done)
        self.machine.tasks[task] = None
        return task

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        del self.machine.tasks[task]
        if not task.cancelled() and isinstance(task.exception(), Stopped):
            self.machine.crash_in_file_operation()


class Process:
    """One run of a node, with its scheduler, its loop and its environment."""

    def __init__(self, machine: Machine, files: FaultyFiles) -> None:
        self.machine = machine
        self.is_alive = True
        self._time = machine.world.time
        self._clock = machine.clock
        self.loop = _ProcessLoop(self.call_later, machine.clock.monotonic, self._on_loop_error)
        self.loop.machine = machine
        self.env = Environment(machine.clock, machine.rng, self, machine.world.network.host(machine.name), files)

    def call_soon(self, callback: Callable[..., object], *args: Any) -> _Handle:
        lag_s = self.machine.ready_at_s - self._time.now_s
        return self._call_later(lag_s if lag_s > 0.0 else 0.0, callback, args)

    def call_later(self, delay_s: float, callback: Callable[..., object], *args: Any) -> _Handle:
        lag_s = self.machine.ready_at_s - self._time.now_s
        return self._call_later((lag_s if lag_s > 0.0 else 0.0) + self._clock.to_virtual_s(delay_s), callback, args)

    def _call_later(self, delay_s: float, callback: Callable[..., object], args: tuple[Any, ...]) -> _Handle:
        handle = _Handle(callback, args)
        handle.timer = self._time.call_later(delay_s, self._dispatch, handle)
        return handle

    def _dispatch(self, handle: _Handle) -> None:
        machine = self.machine
        callback = handle.callback
        if callback is None or not self.is_alive:
            return
        if machine.ready_at_s > self._time.now_s:
            handle.timer = self._time.call_at(machine.ready_at_s, self._dispatch, handle)
        else:
            self.enter(callback, *handle.args)

    def run_in_thread(self, work: Callable[[], Any], done: Callable[[Any, BaseException | None], None]) -> None:
        """Simulate a worker thread.

        `work` runs immediately, so that a sync covers only earlier writes. Its effects become durable, and `done` is
        called, after a simulated delay.
        """
        machine = self.machine
        result: Any = None
        error: BaseException | None = None
        token = machine.files.begin_deferred()
        machine.in_thread = True
        try:
            result = work()
        except Exception as exception:
            error = exception
        finally:
            machine.in_thread = False
            duration_s, machine.thread_lag_s = machine.thread_lag_s, 0.0
            machine.files.end_deferred(token)

        def complete() -> None:
            machine.files.commit(token)
            done(result, error)

        rng = machine.rng
        duration_s += THREAD_LATENCY_MIN_S + (THREAD_LATENCY_MAX_S - THREAD_LATENCY_MIN_S) * rng.random() ** 4
        self._time.call_later(duration_s, self.run, complete)

    def run(self, callback: Callable[..., object], *args: Any) -> None:
        """Run a callback of this process as soon as its machine is not blocked."""
        self._dispatch(_Handle(callback, args))

    def enter(self, callback: Callable[..., object], *args: Any) -> None:
        machine = self.machine
        if not self.is_alive:
            return
        outer_loop = asyncio._get_running_loop()
        asyncio._set_running_loop(self.loop)
        try:
            callback(*args)
        except Stopped:
            machine.crash_in_file_operation()
            return
        except Violation:
            raise
        except Exception as error:
            machine.world.fail("no exception", f"a callback of {machine.name} raised {error!r}", error)
        finally:
            asyncio._set_running_loop(outer_loop)
        if self.is_alive:
            machine.world.checks.observe(machine)

    def _on_loop_error(self, context: dict[str, Any]) -> None:
        if self.is_alive:
            error = context.get("exception")
            if isinstance(error, Stopped):
                self.machine.crash_in_file_operation()
                return
            self.machine.world.fail("no exception", f"in a task of {self.machine.name}: {context}", error)


class StoryLog:
    """A node's logger, which adds events to the story, checks them for false alarms and runs `World.ambush` actions."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine

    def info(self, event: str, /, **fields: Any) -> None:
        machine = self._machine
        machine.world.story.log(machine.name, event, **fields)
        alarms.check_event(machine, event, fields)
        machine.world.trigger_ambushes(machine, event)

    warning = error = info


class _NullLog:
    """A logger that discards events, so that they cannot trigger a fault."""

    def info(self, event: str, /, **fields: Any) -> None:
        """Discard the event."""

    warning = error = info


class _Disk(FaultyFiles):
    """A machine's disk. When it raises an injected error, the fault is counted and the node is allowed to fail."""

    machine: Machine

    def open(self, path: str, create: bool = False) -> FaultyFile:
        super().open(path, create)
        return _DiskFile(self, self._inode(path), path)

    def sync_dir(self, path: str) -> None:
        super().sync_dir(path)
        self.machine.wait_for_stalled_disk(path)

    def copy(self) -> FaultyFiles:
        """Return a copy of the durable contents, like a volume snapshot."""
        image = {path: self.durable_read(path, 0, inode.durable_bytes) for path, inode in self._durable.items()}
        copy = FaultyFiles.from_image(image)
        copy._directories |= self._directories
        return copy

    def roll_back(self, copy: FaultyFiles) -> None:
        """Replace all files with those of `copy`, which must not be reused. The machine must be down."""
        self.crash()
        self._names, self._durable, self._directories = copy._names, copy._durable, copy._directories
        self.used_bytes = copy.used_bytes

    def truncate_durably(self, path: str, size_bytes: int) -> None:
        """Truncate a file while the machine is down, bypassing fault injection."""
        inode = self._durable[path]
        self.used_bytes -= inode.size_bytes - size_bytes
        inode.resize(size_bytes)
        inode.mark_synced()

    def remove_durably(self, paths: list[str]) -> None:
        """Remove files or directories as an operator would, bypassing fault injection."""
        prefixes = tuple(f"{path}/" for path in paths)
        self.used_bytes -= sum(
            inode.size_bytes for path, inode in self._names.items() if f"{path}/".startswith(prefixes)
        )
        for names in (self._names, self._durable):
            for path in [path for path in names if f"{path}/".startswith(prefixes)]:
                del names[path]
        self._directories = {path for path in self._directories if not f"{path}/".startswith(prefixes)}

    def take_sync_failure(self) -> bool:
        should_fail = super().take_sync_failure()
        if should_fail:
            self.report_failure("failing sync")
        return should_fail

    def report_failure(self, kind: str) -> None:
        machine = self.machine
        machine.expected_failures |= DISK_FAILURE_CODES
        machine.world.nemesis.on_triggered(machine, kind)


class _DiskFile(FaultyFile):
    _files: _Disk

    def write_at(self, *arguments: Any) -> None:
        try:
            super().write_at(*arguments)
        except OSError as error:
            self._on_error(error)
            raise

    def sync(self) -> None:
        super().sync()
        self._files.machine.wait_for_stalled_disk(self.path)

    def allocate(self, size_bytes: int) -> None:
        try:
            super().allocate(size_bytes)
        except OSError as error:
            self._on_error(error)
            raise

    def _on_error(self, error: OSError) -> None:
        if error.errno == errno.ENOSPC:
            self._files.report_failure("full disk")


class _Storage(FileStorage):
    """Storage with injectable latency and corruption. Like RocksDB, it may flush spontaneously after any batch."""

    machine: Machine
    damage_probability = 0.0  # probability that a read hits a damaged block
    _last_flush: DeferredWork | None = None

    def get(self, key: bytes, /) -> bytes | None:
        if self.damage_probability and self.machine.rng.random() < self.damage_probability:
            self.verify()
        return super().get(key)

    def flush(self) -> None:
        """Flush, first completing any flush in another thread (such as a scrub's), because RocksDB serialises them."""
        files = self._files
        previous_flush = self._last_flush
        if previous_flush is not None and previous_flush is not files._work:
            files.commit(previous_flush)
        self._last_flush = files._work
        super().flush()

    def corrupt(self, rng: Random, damage_probability: float) -> str:
        """Flip a random bit and return its location, or undo the flip and return "" if it missed the live files."""
        location = self._files.flip_random_bit(rng, f"{self._path}/")
        if location is None:
            return ""
        if not self.damaged_files():
            self._files.flip(*location)
            return ""
        self.damage_probability = damage_probability
        return "{}:{}.{}".format(*location)

    def write(self, batch: Any) -> None:
        super().write(batch)
        machine = self.machine
        if machine.apply_delay_s:
            machine.block(machine.apply_delay_s)
            machine.world.nemesis.on_triggered(machine, "slow apply")
        if machine.rng.random() < AUTO_FLUSH_PROBABILITY and machine.may_flush:
            self.flush()


class Machine:
    """A simulated computer. `node` is None while its node is down."""

    def __init__(self, world: World, name: str, number: int) -> None:
        self.world = world
        self.name = name
        self.number = number  # the last part of its IP address
        self.rng = Random(world.rng.getrandbits(64))
        self.files = self._new_disk(Random(world.rng.getrandbits(64)))
        self.peer_address = f"127.0.0.{number}:7410"
        self.client_address = client_address(number)
        self.ready_at_s = 0.0
        self.in_thread = False
        self.thread_lag_s = 0.0
        self.apply_delay_s = 0.0
        self.stall = Stall()
        self.clock = MachineClock(self, 1.0 + DRIFT_MAX * (2.0 * self.rng.random() - 1.0))
        self.process: Process | None = None
        self.node: ServerNode | None = None
        # Whether the node starts as with `serve --peers`, even on an empty disk.
        self.is_initial_member = False
        # The node that runs while the real disk is unavailable (see `nemesis.py`). It is not monitored.
        self.empty_disk_node: ServerNode | None = None
        # Unfinished tasks of all past and present processes. Garbage-collecting one would run a dead process's code.
        self.tasks: dict[asyncio.Task[Any], None] = {}
        self.storage: _Storage  # the one most recently opened for writing
        # Error codes with which the node may legitimately fail. Faults add them when they take effect.
        self.expected_failures: set[str] = set()
        # Why the disk is permanently lost, or "". A broken machine must be replaced.
        self.broken_reason = ""
        # Whether the disk has damage, possibly undetected, that the node cannot repair.
        self.is_irreparable = False
        # Whether a fault has damaged the state since the node last opened it. The node must repair it.
        self.has_damaged_state = False
        # The segment last damaged by `log rot`, and whether the state makes the damaged bytes redundant.
        self.damaged_segment = ""
        self.is_damage_redundant = False
        # Terms in which a leader may legitimately find that this node has lost entries.
        self.terms_with_losses: set[int] = set()
        # Whether the node was removed from the cluster. It may keep running for a while.
        self.is_removed = False
        self.stops_by_power_loss = False
        self.members: tuple[Member, ...] = ()

    @property
    def is_up(self) -> bool:
        return self.node is not None

    @property
    def is_intact(self) -> bool:
        return not (self.broken_reason or self.is_irreparable or self.has_damaged_state or self.has_damaged_log)

    @property
    def has_damaged_log(self) -> bool:
        """Whether the damaged segment still exists, or could return after a power loss."""
        return self.damaged_segment in self.files._durable

    def explains_damage(self, report: str) -> bool:
        """Return whether a fault explains a report of damage outside the state."""
        return self.is_irreparable or bool(self.damaged_segment and self.damaged_segment in report)

    @property
    def needs_repair(self) -> bool:
        """Whether the log or state is still damaged. Compaction or an ordinary snapshot may also clear the damage."""
        if not self.broken_reason and self.has_damaged_log and self.files.exists(self.damaged_segment):
            return True
        if self.broken_reason or not self.has_damaged_state:
            return False
        return self.node is None or self.node.raft.failure is not None or bool(self.storage.damaged_files())

    @property
    def endpoint(self) -> Member:
        return Member(self.name, self.peer_address, self.client_address, "", voter=True)

    @property
    def may_flush(self) -> bool:
        """Whether the node is up and no flush or snapshot is using its state machine."""
        if self.node is None:
            return False
        raft: Any = self.node.raft
        return not raft.storage.flusher.running and not raft.snapshots.is_using_machine

    def block(self, seconds: float) -> None:
        """Block the machine for `seconds`, or only the worker thread if called from one."""
        if self.in_thread:
            self.thread_lag_s += seconds
        else:
            self.ready_at_s = max(self.ready_at_s, self.world.time.now_s) + seconds

    def wait_for_stalled_disk(self, path: str) -> None:
        stall = self.stall
        remaining_s = stall.until_s - max(self.world.time.now_s, self.ready_at_s) - self.thread_lag_s
        if remaining_s > 0.0 and path.startswith(stall.path):
            self.block(min(stall.sync_s, remaining_s))
            self.expected_failures.add(DiskUnresponsive.__name__)  # a blocked loop also delays the end of a log sync
            self.world.nemesis.on_triggered(self, stall.kind)

    def mark_state_damaged(self) -> None:
        self.has_damaged_state = True
        self.expected_failures.add(StateDamaged.__name__)

    def quarantine_dirs(self) -> list[str]:
        """Return the directories to which repairs have moved damaged files."""
        return [f"{STATE_DIR}/{name}" for name in self.files.list_dir(STATE_DIR) if name.startswith("damaged-")]

    def faults(self) -> set[str]:
        if self.node is None or self.node.raft.failure is not None or self.broken_reason:
            return {"down"}
        now_s = self.world.time.now_s
        is_stalled = self.stall.until_s > now_s
        active = {
            "stalled disk": is_stalled,
            "slow disk": self.files.sync_duration_s is not None,
            "full disk": self.files.capacity_bytes is not None,
            "slow apply": self.apply_delay_s > 0.0,
            "stall": self.clock.is_stalling,
            "pause": self.ready_at_s > now_s and not is_stalled,
        }
        return {fault for fault, is_active in active.items() if is_active}

    def boot(self, members: tuple[Member, ...] | None = None) -> bool:
        """Start the node, optionally with a new list of initial `members`. Return False if it fails or dies.

        A node that must wait for a bootstrap or a repair starts in the background, and is not up until that completes.
        """
        assert self.process is None
        if members is not None:
            self.members = members
        world = self.world
        process, options = self._new_process(self.files)
        world.nemesis.before_boot(self)
        node = build_node(options, process.env, StoryLog(self), self._open_storage)
        self._hook_recovery(node)
        if self.has_damaged_state or (self.is_initial_member and not self.files.exists(f"{DATA_DIR}/META")):
            self._start_in_task(process, node, partial(self._on_started, node))
            return True
        outer_loop = asyncio._get_running_loop()
        asyncio._set_running_loop(process.loop)
        try:
            run(node.start())
        except Stopped:
            self.crash_in_file_operation()
            return False
        except StartupError as error:
            self._on_startup_error(error)
            return False
        except Exception as error:
            if not isinstance(error, Violation):
                world.fail("no exception", f"{self.name} raised {error!r} during startup", error)
            raise
        finally:
            asyncio._set_running_loop(outer_loop)
        self._on_started(node)
        return True

    def _on_startup_error(self, error: StartupError) -> None:
        """Terminate a process that cannot open its data, and report a violation unless a fault explains it."""
        world = self.world
        world.story.log(self.name, "refused to start", code=error.code, message=error.message)
        is_allowed_by_code = {
            "state_damaged": sum(directory[-1].isdigit() for directory in self.quarantine_dirs()) >= REPAIRS_MAX,
            "removed_from_cluster": world.checks.newest_id(self.name) in world.checks.ledger.removed,
        }
        is_log_lost = self.has_damaged_log and (self.has_damaged_state or not self.is_damage_redundant)
        is_expected = error.code in self.expected_failures or (error.code == "wal_damaged" and is_log_lost)
        if not is_expected and not (self.has_damaged_state and is_allowed_by_code.get(error.code)):
            world.fail("starts again", f"{self.name} refuses to start: {error} [{error.code}]", error)
        self._end_process(silently=False)
        self.files.kill()
        if error.code != "startup_failed":  # `startup_failed` is a transient disk error
            self.broken_reason = self.broken_reason or error.code

    def boot_with_empty_disk(self) -> None:
        """Start the node on a temporary empty disk, leaving the real one untouched for the next `boot`."""
        files = FaultyFiles(Random(self.rng.getrandbits(64)))
        process, options = self._new_process(files)
        self.empty_disk_node = build_node(options, process.env, _NullLog(), partial(FileStorage, files))
        self._start_in_task(process, self.empty_disk_node, lambda: None)

    def _new_process(self, files: FaultyFiles) -> tuple[Process, ServerOptions]:
        world = self.world
        world.network.revive(self.name)
        self.ready_at_s = world.time.now_s
        self.process = Process(self, files)
        members = self.members
        if world.lifecycle is not None and not self.is_initial_member and files.exists(f"{DATA_DIR}/META"):
            members = world.lifecycle.members_for_restart(self)
        return self.process, ServerOptions(
            name=self.name,
            data_dir=DATA_DIR,
            founding_id=bootstrap_hash([member.name for member in self.members], "simulated")
            if self.is_initial_member
            else "",
            cluster_id="" if self.is_initial_member else world.cluster_id,
            members=members,
            peer_listen=self.peer_address,
            client_listen=self.client_address,
            scrub_interval_s=world.scrub_interval_s,
        )

    def _start_in_task(self, process: Process, node: ServerNode, on_started: Callable[[], None]) -> None:
        """Start a node that may have to wait for its peers, to bootstrap the cluster or to repair its state."""

        async def start() -> None:
            try:
                await node.start()
            except Exception as error:
                if not process.is_alive:  # closed by `abandon`, so its cleanup failed for lack of a loop
                    return
                if isinstance(error, StartupError) and self.has_damaged_state and self.empty_disk_node is None:
                    self._on_startup_error(error)
                    self.world.nemesis.on_boot_failed(self)
                else:
                    rule = "starts again" if isinstance(error, StartupError) else "no exception"
                    self.world.fail(rule, f"{self.name} raised {error!r} during startup", error)
            else:
                on_started()

        process.enter(process.loop.create_task, start())

    def abandon(self) -> None:
        """Close pending tasks at the end of a run, so that they are not finalised during the next one."""
        if self.process is not None:
            self.process.is_alive = False
        for task in self.tasks:
            task._log_destroy_pending = False  # type: ignore[attr-defined]
            with suppress(RuntimeError):  # raised if the coroutine awaits during cleanup
                task.get_coro().close()

    def _on_started(self, node: ServerNode) -> None:
        self.node = node
        self._mark_up("up")

    def _hook_recovery(self, node: ServerNode) -> None:
        """Detect when the node reopens its log and state, which the checks treat as a restart."""
        open_raft = node._open_raft

        def open_raft_hook(*arguments: Any) -> Any:
            if self.node is node:
                self.world.checks.on_crash(self)
            return open_raft(*arguments)

        def on_recovered() -> None:
            self.world.counts.recoveries += 1
            self._mark_up("recovered")

        def on_fatal(error: KvError) -> None:
            if error is node._reopen_error:
                self.world.call_later(0.0, on_reopen_failed, error)
            elif isinstance(error, StateDamaged) and error.replacement:
                self.world.counts.online_repairs += 1
                self.world.trigger_ambushes(self, "replacing the state")

        def on_reopen_failed(error: KvError) -> None:
            if self.node is not node:
                return
            if not isinstance(error, StartupError):
                self.world.fail("no exception", f"{self.name} could not reopen its data: {error}", error)
            self._on_startup_error(error)
            self.world.nemesis.on_boot_failed(self)

        node._open_raft = open_raft_hook
        node.on_recovered = on_recovered
        node.on_fatal = on_fatal

    def _mark_up(self, event: str) -> None:
        assert self.node is not None
        if self.files.capacity_bytes is None and not self.files.pending_sync_failures:
            self.expected_failures -= DISK_FAILURE_CODES
        self.expected_failures -= {DiskUnresponsive.__name__, StateDamaged.__name__}
        self.has_damaged_state = False  # the storage reads all its files when it is opened
        self.world.story.log(self.name, event, term=self.node.raft.term, applied=self.node.machine.applied_index)
        self.world.on_boot(self)

    def _open_storage(self, path: str, read_only: bool = False) -> Any:
        storage = _Storage(self.files, path, read_only)
        storage.machine = self
        if not read_only:
            self.storage = storage
        return storage

    def wipe(self) -> None:
        assert self.process is None
        self.files = self._new_disk(Random(self.rng.getrandbits(64)))
        self.broken_reason = "wiped"
        self.has_damaged_state = False
        self.is_initial_member = False  # it starts with the cluster id, so only its node id differs
        self.members = tuple(member for member in self.members if member.name != self.name)  # as `join` passes them

    def _new_disk(self, rng: Random) -> _Disk:
        disk = _Disk(rng)
        disk.machine = self
        disk.on_slow = self.block
        return disk

    def kill(self) -> None:
        """Kill the process as with SIGKILL. Unsynced writes survive."""
        self._crash("killed", power_loss=False)

    def switch_off(self) -> None:
        """Kill the process on the operator's behalf, without counting it as a crash."""
        if self.process is not None:
            self.world.story.log(self.name, "switched off")
            self._end_process(silently=False)
            self.files.kill()

    def lose_power(self) -> None:
        """Cut the power. Each unsynced sector is kept, lost or torn."""
        self._crash("power lost", power_loss=True)

    def crash_in_file_operation(self) -> None:
        self._crash("stopped inside a file operation", power_loss=self.stops_by_power_loss)
        self.world.nemesis.on_file_operation_crash(self)

    def _crash(self, event: str, *, power_loss: bool) -> None:
        if self.process is None:
            return
        self.world.story.log(self.name, event)
        self.world.counts.crashes += 1
        self._end_process(silently=power_loss)
        if power_loss:
            self.files.crash(keep_random(self.files.rng))
        else:
            self.files.kill()

    async def stop(self) -> None:
        """Stop the node gracefully, as with SIGTERM."""
        node = self.node
        process = self.process
        assert node is not None
        assert process is not None
        stopped: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def on_done(task: asyncio.Task[None]) -> None:
            error = task.exception()
            if error is not None and not isinstance(error, Stopped):
                self.world.fail("no exception", f"{self.name} raised {error!r} during shutdown", error)
            if not stopped.done():
                stopped.set_result(None)

        process.run(lambda: process.loop.create_task(node.stop()).add_done_callback(on_done))
        await self.world.wait(
            lambda: stopped.done() or not process.is_alive, within_s=30.0, description=f"{self.name} to stop"
        )
        if process.is_alive:
            self.world.story.log(self.name, "stopped")
            self._end_process(silently=False)
            self.files.kill()

    def _end_process(self, *, silently: bool) -> None:
        process = self.process
        assert process is not None
        if self.node is not None:
            self.world.checks.on_crash(self)
        process.is_alive = False
        self.process = self.node = self.empty_disk_node = None
        self.world.network.kill(self.name, silently=silently)
        self.ready_at_s = 0.0
        self.thread_lag_s = 0.0
        self.in_thread = False
