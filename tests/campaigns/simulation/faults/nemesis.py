"""Fault injection for a simulated run.

Each fault in `FAULTS` is a method of `Nemesis`. A run picks a random subset of them and a rate, because varied runs
find more bugs than runs that all do everything. Faults may overlap, with two restrictions: only a minority of the disks
may be permanently lost, and the operator performs one operation at a time.

To add a fault, write the method, add it to `FAULTS`, and describe it in `docs/develop/simulation.md`.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable, Collection
from random import Random
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import msgspec
from msgspec import Raw

from kvstore.protocol import codec, versions
from kvstore.protocol.errors import KvError
from kvstore.protocol.model import Member, Range, RangeResult
from kvstore.raft.log import record_format
from kvstore.raft.model.fsm import EntryKind
from kvstore.raft.wire import messages
from tests.campaigns.simulation.checks import progress
from tests.campaigns.simulation.cluster.machine import DATA_DIR, STATE_DIR, Machine, Stall
from tests.campaigns.simulation.faults import lost_tails
from tests.campaigns.simulation.faults.intruders import Intruders

if TYPE_CHECKING:
    from kvstore.client.transport.frames import ClientProtocol
    from tests.campaigns.simulation.checks.disk_log import DurableLog
    from tests.campaigns.simulation.cluster.world import World

# Fault -> relative weight.
FAULTS: dict[str, float] = {
    "delay": 2,
    "slow link": 1,
    "reset": 2,
    "isolate": 2,
    "partition": 2,
    "one way": 2,
    "duplicate": 1,
    "client cut": 1,
    "client crash": 1,
    "kill": 3,
    "power loss": 3,
    "power loss of all": 1,
    "stop in a file operation": 3,
    "ambush": 3,
    "restart": 1,
    "pause": 2,
    "slow disk": 2,
    "stalled disk": 1,
    "stalled leader": 2,
    "lost minority": 2,
    "slow disks everywhere": 0.5,
    "corrupt last batch": 1,
    "disk rollback": 1,
    "truncated segment": 0.5,
    "lost segment": 0.5,
    "failing sync": 1,
    "full disk": 1,
    "flipped byte": 1,
    "bit rot": 2,
    "log rot": 2,
    "slow apply": 1,
    "clock jump": 1,
    "compaction": 1,
    "graceful transfer": 2,
    "join and leave": 2,
    "replace": 1,
    "empty disks": 1,
    "intruder": 2,
    "echo": 1,
    "late request": 2,
    "stall": 2,
    "stop in its start": 1,
    "stop in an install": 1,
    "stop behind a rename": 1,
    "loss behind a removal": 1,
    "loss in a membership change": 1,
    "flip in a snapshot": 1,
    "hasty removal": 1,
    "rivals": 1,
    "needless snapshot": 1,
    "lonely leader": 4,
    "burst of reads": 2,
    "deposed and back": 5,
    "mute successor": 1,
    "junk message": 1,
    "cut in a revision": 2,
}
# At least four kinds of fault must occur in each run (`campaign.py`). More are enabled, because some wait for an event
# that may never happen.
KINDS_MIN = 8
# Faults that are counted when they take effect, even though their method returns True.
DEFERRED_COUNT_FAULTS = frozenset({"stall", "hasty removal"})
# Faults that need a second node.
MULTI_NODE_FAULTS = frozenset({"delay", "slow link", "reset", "duplicate", "one way", "graceful transfer", "replace"})
# Faults become this many times rarer once a run exceeds its planned duration.
OVERTIME_BACKOFF = 4.0
# The `ambush` fault strikes when a node logs an event that contains one of these strings.
AMBUSH_EVENTS = (
    "became leader",
    "became leader",
    "became follower",
    "membership change",
    "installing a snapshot",
    "resetting the log",
    "caught up",
)
# Messages saved per link for the `duplicate` fault.
SAVED_MESSAGES_MAX = 12
# A disk stays full until a write fails, or for at most `DISK_FULL_MAX_S`. Freed space is periodically refilled.
DISK_FULL_MAX_S = 15.0
REFILL_INTERVAL_S = 0.5
# Range of disk stall durations. It straddles the 10 s after which a node gives up on its disk.
DISK_STALL_RANGE_S = (2.0, 14.0)
# A gradual stall starts with slow syncs, so that the node moves them to a thread and its loop keeps running.
ONSET_SYNC_S = 0.1
ONSET_DURATION_S = 1.0
# How long a fault must last for the liveness check to detect that writes are failing.
OUTAGE_DURATION_S = progress.WRITE_TIMEOUT_S + 2 * ONSET_DURATION_S
# Probability of a quiet period after a lost log tail. Without one, the next election would mask a stuck follower.
QUIET_PROBABILITY = 0.3
# Seconds of latency that a growing delay gains per second. Heartbeats still arrive within an election timeout.
DELAY_GROWTH = 2.0


SAVED_REQUESTS_MAX = 16
# Long enough for an election or two, with enough jitter to reorder messages across links.
ECHO_DURATION_S = 3.0
ECHO_JITTER_S = 0.3
# Just long enough for the other nodes to elect a new leader.
LEADER_PARTITION_S = 1.3
# A sync slow enough to be moved to a thread, and how long disks stay slow after the partition heals.
SLOW_SYNC_S = 0.2
SLOW_AFTER_HEAL_S = 2.0
# A sync that outlasts several round trips, but does not cost a leader its leadership.
CHANGE_SYNC_S = 0.03
# Interval and limit for attempts to transfer leadership back to a deposed leader.
REINSTATE_INTERVAL_S = 0.03
REINSTATE_ATTEMPTS_MAX = 120
# Size and duration of a burst of reads. The clients keep writing throughout.
BURST_READS = 600
BURST_DURATION_S = 1.0
# How long `deposed and back` pauses the follower that was partitioned with the leader, while it replays old messages.
COMPANION_PAUSE_S = 0.5
# Recent messages saved per node.
RECENT_MESSAGES_MAX = 40
# Number of junk messages, and the period over which they are mixed with real traffic.
JUNK_MESSAGE_COUNT = 12
JUNK_DURATION_S = 0.5
# Upper bounds on the file operations before an injected crash. An install takes 8, and a restart about 20.
INSTALL_OPERATIONS = 10
START_OPERATIONS = 40
# The same bound for a repair, which receives a snapshot's files and then quarantines the damaged ones.
REPAIR_OPERATIONS = 30
# The same bounds for swapping in a replacement state, and for rewriting a damaged log.
SWAP_OPERATIONS = 20
REWRITE_OPERATIONS = 14
# Maximum delay of a power loss after a restart, and after the removal of a segment.
POWER_LOSS_AFTER_BOOT_S = 1.0
POWER_LOSS_AFTER_REMOVAL_S = 0.01
# Clock reads that the `stall` fault affects (a few busy seconds' worth), and each stall's probability and length. A
# stall exceeds the 0.1 s that the engine spends on commands in one tick.
STALL_CLOCK_READS = 400
STALL_PROBABILITY = 0.02
STALL_DURATION_S = 0.15
# Enough attempts to hit a suitable byte, even if only record headers qualify.
FLIP_ATTEMPTS = 64
# Streams to interrupt per fault, because partial revisions are rare.
STREAM_CUTS = 3
# Undecodable frames: invalid or truncated msgpack, non-arrays, unknown or engine-internal types, wrong field counts or
# types, and out-of-range indexes or terms.
MALFORMED_FRAMES: tuple[bytes, ...] = (
    b"\xc1",
    b"\xdc",
    b"\x91" * 3000,
    messages.encode(messages.AppendEntries(1, 1, 1, 1, ((1, b"\x01"),)))[:-1],
    *(
        msgspec.msgpack.encode(value)
        for value in (
            None,
            {"type": "apply_command", "command": b"\x00"},
            {"type": "append_entries", "transmission": "start", "data": b""},
            [],
            [0, 1],
            [99, 1, 1, 1],
            ["apply_command", b"\x00"],
            [b"apply_command_response", 1, None, 0],
            [1, 1, 1, 1, 1, "entries"],
            [1, 1, 1, 1, 1, [[1, 7]]],
            [1, "2", 1, 1, 1, []],
            [1, 1, 1, 1],
            [2, 1, 1, True, "more"],
            [2, 1, -1, True],
            [2, 1, 1 << 63, True],
            [2, 1 << 63, 1, True],
            [3, 1.5, 1, 1, False],
            [4, None],
            [7, [1]],
            [8, True],
            [10, 1],
        )
    ),
)


def _is_in_header(content: bytes, offset: int) -> bool:
    return record_format._MAGIC in content[max(0, offset + 1 - record_format.RECORD_HEADER_BYTES) : offset]


def _rejection_term(body: bytes) -> int:
    """Return the term of an append rejection, or 0 for any other message."""
    try:
        message = messages.decode(body)
    except messages.MalformedMessage:
        return 0
    return message.term if isinstance(message, messages.AppendReply) and not message.success else 0


class _Message(NamedTuple):
    """A peer's message, saved for a later redelivery."""

    sender: str
    node_id: str
    body: bytes


class _StubConnection:
    """A stub connection for a replayed request. A `Write` that turns out to be read-only needs one."""

    congested = False

    def __init__(self, credential_id: int) -> None:
        self.credential_id = credential_id


class _InterruptibleReceivers:
    """Wraps a client's receivers, and drops every frame that arrives after the stream has been cut."""

    def __init__(self, receivers: Any, try_cut: Callable[[], bool]) -> None:
        self._receivers = receivers
        self._try_cut = try_cut
        self._is_cut = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._receivers, name)

    def deliver(self, frame: codec.ServerFrame) -> bool:
        if self._is_cut:
            return True
        is_known: bool = self._receivers.deliver(frame)
        self._is_cut = isinstance(frame, codec.WatchEvents) and frame.more and self._try_cut()
        return is_known


IDENTITY_RULE = "one identity"
# A bootstrap takes a few round trips.
BOOTSTRAP_DURATION_S = 0.1
_POLL_INTERVAL_S = 0.05


class Nemesis:
    """Injects faults until the run's fault phase ends, then heals everything except permanently lost disks."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.rng = rng = Random(world.rng.getrandbits(64))
        excluded = set(world.options.without)
        if world.lifecycle is not None:
            excluded.add("join and leave")  # the lifecycle does that instead
        elif world.options.nodes == 1:
            excluded |= MULTI_NODE_FAULTS
        kinds = [kind for kind in FAULTS if kind not in excluded]
        self.kinds = sorted(rng.sample(kinds, rng.randint(min(KINDS_MIN, len(kinds)), len(kinds))))
        self._mean_interval_s = world.aim.interval_s or rng.choice([0.5, 1.0, 2.0])
        self._methods: dict[str, Callable[[], object]] = {
            kind: getattr(self, "_" + kind.replace(" ", "_")) for kind in FAULTS
        }
        self._weights = [world.aim.weights.get(kind, FAULTS[kind]) for kind in self.kinds]
        self._intruders = Intruders(world, rng)
        self._task: asyncio.Task[None] | None = None
        self._saved_messages: dict[tuple[str, str], list[_Message]] = {}
        self._crash_causes: dict[str, str] = {}  # machine -> fault that will crash it in a file operation
        self._armed_faults: set[tuple[Machine, str]] = set()  # faults waiting for a machine to trigger them
        self._echo_until_s = 0.0
        self._saved_requests: list[tuple[codec.Write, Any]] = []  # (request, connection)
        self._pending_flips = 0
        self._pending_power_losses: set[str] = set()  # machines that will lose power soon after restarting
        self._startup_crashes: dict[str, int] = {}  # machine -> file operations before its next startup crashes
        self._fake_learner_count = 0
        self._highest_read_revision = 0  # among burst reads
        self._recent_messages: dict[str, deque[_Message]] = {}
        self._quiet_until_s = 0.0  # no new fault starts before this time
        self._unbootable_machines: set[Machine] = set()
        self._pending_cuts = 0  # streams still to be cut partway through a revision

    def start(self) -> None:
        self.world.story.log("faults", "enabled faults", kinds=", ".join(self.kinds))
        self._task = self.world.spawn(self._run())

    async def stop(self) -> None:
        assert self._task is not None
        await asyncio.wait((self._task,))
        self._task.result()
        world = self.world
        self._pending_flips = self._pending_cuts = 0
        self._armed_faults.clear()
        world.clear_ambushes()
        world.network.heal()
        for machine in world.machines.values():
            if machine.empty_disk_node is not None:
                machine.switch_off()
            machine.files.sync_duration_s = None
            machine.files.fail_sync(0)
            machine.files.stop_after = None
            machine.files.on_renamed = machine.files.on_removed = None
            machine.files.capacity_bytes = None
            machine.apply_delay_s = 0.0
            machine.clock.jump_ms = 0
            machine.clock.set_stalls(0, 0.0, 0.0)
        # A hung sync's completion is already scheduled, so stalls have to be waited out.
        await asyncio.sleep(max(machine.stall.until_s for machine in world.machines.values()) - world.time.now_s)

    async def _run(self) -> None:
        world = self.world
        rng = self.rng
        while True:
            # A run is extended when its clients were starved, so back off.
            is_overtime = world.time.now_s > world.options.duration_s
            await asyncio.sleep(
                rng.expovariate(1.0 / self._mean_interval_s) * (OVERTIME_BACKOFF if is_overtime else 1.0)
            )
            if world.is_over:
                return
            if world.time.now_s < self._quiet_until_s:
                continue
            kind = rng.choices(self.kinds, self._weights)[0]
            if kind in MULTI_NODE_FAULTS and len(world.machines) == 1:
                continue
            if self._methods[kind]() is not False and kind not in DEFERRED_COUNT_FAULTS:
                self._count_fault(kind)

    def _count_fault(self, kind: str) -> None:
        """Count a fault. A deferred fault's method returns False, and calls this when it takes effect."""
        self.world.counts.faults[kind] += 1

    def on_triggered(self, machine: Machine, kind: str) -> None:
        """Handle a machine running into an armed fault. Only the first occurrence counts."""
        if (machine, kind) not in self._armed_faults:
            return
        self._armed_faults.discard((machine, kind))
        self._count_fault(kind)
        if kind == "full disk":
            self._log("out of space", name=machine.name)
            self.world.call_later(self._random_duration_s(), self._free_space, machine)
        elif kind == "failing sync" and self.rng.random() < 0.3:  # otherwise the node reopens its files by itself
            self._restart_if_failed(machine)

    # --- helpers ------------------------------------------------------------------------------------------------------

    def _log(self, event: str, **fields: Any) -> None:
        self.world.story.log("faults", event, **fields)

    def _running_machines(self) -> list[Machine]:
        return [machine for machine in self.world.machines.values() if machine.is_up]

    def _pick_victim(self) -> Machine | None:
        """Return a running machine, biased towards the leader, or None if all are down."""
        leader = self.world.leader()
        if leader is not None and self.rng.random() < 0.4:
            return leader
        running = self._running_machines()
        return self.rng.choice(running) if running else None

    def _pick_pair(self) -> tuple[str, str]:
        first, second = self.rng.sample(list(self.world.machines), 2)
        return first, second

    def _random_duration_s(self) -> float:
        """Return a random duration, from 10 ms to long enough that a node needs a snapshot."""
        return self.rng.choice([0.02, 0.2, 1.0, 2.0, 5.0]) * (0.5 + self.rng.random())

    def _boot_later(self, machine: Machine, delay_s: float) -> None:
        self.world.call_later(delay_s, self._boot, machine)

    def _boot(self, machine: Machine) -> None:
        is_present = self.world.machines.get(machine.name) is machine
        if not is_present or machine.process is not None or machine.broken_reason or machine.boot():
            return
        self.on_boot_failed(machine)

    def on_boot_failed(self, machine: Machine) -> None:
        if machine.broken_reason:
            self.world.call_later(self._random_duration_s(), self._request_replacement, machine)
        else:
            self._boot_later(machine, self._random_duration_s())  # it crashed or its disk failed during startup

    def _can_lose_disk(self, victim: Machine) -> bool:
        """Return whether the cluster can survive losing `victim`'s disk.

        A majority must remain intact in the latest committed configuration, and in every other one that a node uses or
        would use after a restart. The members' node ids, which are recorded soon after the first election, must also be
        known, or a wiped disk could not be detected.
        """
        world = self.world
        committed = world.checks.ledger.configuration
        if committed is None or world.operator.is_busy:
            return False
        in_use = [machine.node.raft.members for machine in world.machines.values() if machine.node is not None]
        on_disks = [configuration.members for configuration in world.checks.uncommitted_configurations()]
        return all(self._has_quorum_without(victim, members) for members in (committed.members, *in_use, *on_disks))

    def _can_remove(self, member: Machine) -> bool:
        """Return whether a removal is either safe or one that the leader must reject.

        The leader counts on every node that responds, and cannot know that its disk has undetected damage.
        """
        has_hidden_damage = any(
            not (machine.is_intact or machine.broken_reason or machine.is_removed)
            for machine in self.world.machines.values()
        )
        return not has_hidden_damage or self._can_lose_disk(member)

    def _has_quorum_without(self, victim: Machine, members: Collection[Member]) -> bool:
        world = self.world
        voters = [member for member in members if member.voter]
        survivors = [
            member
            for member in voters
            if (machine := world.machines.get(member.name)) is not None
            and machine.is_intact
            and not (machine is victim or machine.is_removed)
            and member.node_id == world.checks.newest_id(member.name) != ""
        ]
        return 2 * len(survivors) > len(voters)

    # --- the network --------------------------------------------------------------------------------------------------

    def _delay(self) -> None:
        if self.world.aim.delay_grows:
            self._lag_follower()
            return
        source, target = self._pick_pair()
        latency_s, jitter_s = self.rng.choice([(0.005, 0.02), (0.05, 0.1), (0.2, 0.4)])
        self._degrade_link(source, target, latency_s=latency_s, jitter_s=jitter_s)

    def _lag_follower(self) -> None:
        """Delay the leader's messages to the follower with the most watches, so gradually that it stays connected."""
        world = self.world
        leader = world.leader()
        watch_counts = {
            name: machine.node.components.watches.count
            for name, machine in world.machines.items()
            if machine.node is not None and machine is not leader
        }
        if leader is None or not any(watch_counts.values()) or not self._start_quiet_period(math.inf):
            return
        follower = max(watch_counts, key=watch_counts.__getitem__)
        self._log("growing delay", source=leader.name, target=follower)

        def grow(latency_s: float) -> None:
            if world.is_over:
                world.network.clear_link(leader.name, follower)
                world.network.break_streams(leader.name, follower)  # drop the backlog
            else:
                world.network.set_link(leader.name, follower, latency_s=latency_s)
                world.call_later(_POLL_INTERVAL_S, grow, latency_s + DELAY_GROWTH * _POLL_INTERVAL_S)

        grow(0.0)

    def _slow_link(self) -> None:
        source, target = self._pick_pair()
        self._degrade_link(source, target, bytes_per_s=self.rng.choice([2_000, 20_000]))

    def _degrade_link(self, source: str, target: str, **settings: float) -> None:
        self._log("link", source=source, target=target, **settings)
        self.world.network.set_link(source, target, **settings)
        self.world.call_later(self._random_duration_s(), self.world.network.clear_link, source, target)

    def _reset(self) -> None:
        source, target = self._pick_pair()
        self._log("reset", source=source, target=target)
        self.world.network.break_streams(source, target)

    def _isolate(self) -> bool:
        victim = self._pick_victim()
        if victim is None:
            return False
        self._cut([(victim.name, other) for other in self._hosts() if other != victim.name])
        return True

    def _partition(self) -> None:
        hosts = self._hosts()
        side = set(self.rng.sample(hosts, self.rng.randint(1, len(hosts) - 1)))
        self._cut([(source, target) for source in hosts for target in hosts if source in side and target not in side])

    def _one_way(self) -> bool:
        victim = self._pick_victim()
        if victim is None:
            return False
        others = [name for name in self.world.machines if name != victim.name]
        chosen = self.rng.sample(others, self.rng.randint(1, len(others)))
        pairs = [(victim.name, other) if self.rng.random() < 0.5 else (other, victim.name) for other in chosen]
        self._cut(pairs, one_way=True)
        return True

    def _client_cut(self) -> None:
        """Partition a client from some nodes, or drop only its responses so that outcomes are unknown."""
        client = self.rng.choice(self.world.workers).host
        names = list(self.world.machines)
        if self.rng.random() < 0.4:
            self._cut([(name, client) for name in names], one_way=True, duration_s=3.0 + 4.0 * self.rng.random())
            return
        chosen = self.rng.sample(names, self.rng.randint(1, len(names)))
        self._cut([(client, name) for name in chosen], one_way=self.rng.random() < 0.3)

    def _hosts(self) -> list[str]:
        return [*self.world.machines, *(worker.host for worker in self.world.workers)]

    def _cut(self, pairs: list[tuple[str, str]], one_way: bool = False, duration_s: float | None = None) -> None:
        network = self.world.network
        peer_links = [
            f"{source}{'>' if one_way else '-'}{target}" for source, target in pairs if source[0] == target[0] == "n"
        ]
        self._log("cut", links=" ".join(peer_links) or pairs[0][0])
        for source, target in pairs:
            network.cut(source, target, one_way=one_way)

        def heal() -> None:
            self._log("healed", links=" ".join(peer_links) or pairs[0][0])
            for source, target in pairs:
                network.uncut(source, target, one_way=one_way)

        self.world.call_later(self._random_duration_s() if duration_s is None else duration_s, heal)

    # --- duplicate messages -------------------------------------------------------------------------------------------

    def _duplicate(self) -> None:
        source, target = self._pick_pair()
        self._log("connection reset with redelivery", source=source, target=target)
        self.world.network.break_streams(source, target)
        for sender, receiver in ((source, target), (target, source)):
            for message in self._saved_messages.get((sender, receiver), []):
                if self.rng.random() < 0.5:
                    self.world.call_later(2.0 * self.rng.random() ** 3, self._redeliver, message, receiver)

    def _message(self, sender: str, body: bytes) -> _Message:
        return _Message(sender, self.world.checks.newest_id(sender), body)

    def _redeliver(self, message: _Message, receiver: str) -> None:
        sender, node_id, body = message
        if node_id != self.world.checks.newest_id(sender):
            return  # a connection belongs to one node id, so it cannot deliver the messages of a predecessor
        machine = self.world.machines.get(receiver)
        if machine is not None and machine.process is not None and machine.node is not None:
            if sender in self.world.machines and (term := _rejection_term(body)):
                # Real connections never repeat a rejection, so the leader may mistake it for lost entries.
                self.world.machines[sender].terms_with_losses.add(term)
            machine.process.run(machine.node.raft.received, sender, body)

    def on_boot(self, machine: Machine) -> None:
        """Install the hooks that this run's faults need on a node that has just started."""
        if machine in self._unbootable_machines:
            self.world.fail("starts again", f"{machine.name} started with a truncated or missing segment")
        node = machine.node
        if node is not None:
            self._prepare_targeted_faults(machine)
            self._intruders.on_boot(machine)
        if "duplicate" not in self.kinds or node is None:
            return
        raft = node.raft
        receiver = machine.name
        received = raft.received

        def received_hook(sender: str, body: bytes) -> None:
            saved = self._saved_messages.setdefault((sender, receiver), [])
            saved.append(self._message(sender, body))
            if len(saved) > SAVED_MESSAGES_MAX:
                # Evict at random, so that some very old messages survive.
                del saved[self.rng.randrange(SAVED_MESSAGES_MAX)]
            received(sender, body)

        raft.received = received_hook

    # --- processes ----------------------------------------------------------------------------------------------------

    def _kill(self) -> bool:
        victim = self._pick_victim()
        if victim is None:
            return False
        victim.kill()
        self._boot_later(victim, self._random_duration_s())
        return True

    def _power_loss(self) -> bool:
        victim = self._pick_victim()
        if victim is None:
            return False
        victim.lose_power()
        self._boot_later(victim, self._random_duration_s())
        return True

    def _power_loss_of_all(self) -> None:
        clocks_ahead = self.rng.random() < 0.4
        self._log("power loss of all", clocks_ahead=clocks_ahead)
        for machine in self._running_machines():
            machine.lose_power()
            if clocks_ahead:  # as with a failing clock battery
                machine.clock.jump_ms += int(1000 * 10 ** (4 * self.rng.random()))
            self._boot_later(machine, self.rng.random())

    def _stop_in_a_file_operation(self) -> bool:
        victim = self._pick_victim()
        if victim is None:
            return False
        self._arm_crash(victim, self.rng.choice([1, 3, 10, 40]), "stop in a file operation")
        return False

    def _arm_crash(self, victim: Machine, operations_max: int, kind: str) -> None:
        operations = self.rng.randrange(operations_max)
        self._crash_causes[victim.name] = kind
        victim.stops_by_power_loss = self.rng.random() < 0.6
        self._log("will crash during a file operation", name=victim.name, operations=operations)
        victim.files.stop_after = victim.files.operation_count + operations

    def on_file_operation_crash(self, machine: Machine) -> None:
        kind = self._crash_causes.pop(machine.name, "")
        if kind:
            self._count_fault(kind)
        if not self.world.is_over:
            self._boot_later(machine, self._random_duration_s())

    def _ambush(self) -> bool:
        """Inject a fault at, or just after, a randomly chosen log event."""
        event = self.rng.choice(AMBUSH_EVENTS)
        action = self.rng.choice(["lose power", "kill", "stop", "isolate", "pause"])
        delay_s = self.rng.choice([0.0, 0.001, 0.005, 0.03, 0.1]) * self.rng.random()

        def on_event(machine: Machine) -> None:
            self.world.call_later(delay_s, self._run_ambush, machine, action)

        self._log("ambush set", trigger=event, action=action)
        self.world.ambush(event, on_event)
        return False

    def _run_ambush(self, machine: Machine, action: str) -> None:
        if not machine.is_up or self.world.is_over:
            return
        self._log("ambush triggered", name=machine.name, action=action)
        self._count_fault("ambush")
        if action == "stop":
            self._arm_crash(machine, 8, "")
        elif action == "isolate":
            self._cut([(machine.name, other) for other in self._hosts() if other != machine.name])
        elif action == "pause":
            machine.block(self._random_duration_s())
        else:
            machine.lose_power() if action == "lose power" else machine.kill()
            self._boot_later(machine, self._random_duration_s())

    def _restart(self) -> bool:
        victim = self._pick_victim()
        if victim is None or victim.process is None:
            return False
        self._log("restart", name=victim.name)
        self.world.spawn(self._stop_and_boot(victim))
        return True

    async def _stop_and_boot(self, victim: Machine) -> None:
        await victim.stop()
        await asyncio.sleep(self._random_duration_s())
        self._boot(victim)

    def _pause(self) -> bool:
        victim = self._pick_victim()
        if victim is None:
            return False
        seconds = self._random_duration_s()
        self._log("pause", name=victim.name, seconds=f"{seconds:.3f}")
        victim.block(seconds)
        return True

    def _client_crash(self) -> None:
        self.rng.choice(self.world.workers).crash()

    # --- disks --------------------------------------------------------------------------------------------------------

    def _slow_disk(self) -> bool:
        victim = self._pick_victim()
        if victim is None:
            return False
        mean_s = self.rng.choice([0.002, 0.02, 0.2])
        self._log("slow disk", name=victim.name, mean_s=mean_s)
        rng = self.rng

        def sync_duration_s() -> float:
            self.on_triggered(victim, "slow disk")
            return min(3.0 * mean_s, rng.expovariate(1.0 / mean_s))

        def heal() -> None:
            victim.files.sync_duration_s = None
            self._armed_faults.discard((victim, "slow disk"))

        self._armed_faults.add((victim, "slow disk"))
        victim.files.sync_duration_s = sync_duration_s
        self.world.call_later(self._random_duration_s(), heal)
        return False

    def _stalled_disk(self) -> bool:
        """Make one node's syncs hang or take seconds, sometimes only in its state directory."""
        victim = self._pick_victim()
        if victim is not None:
            path = self.rng.choice([DATA_DIR, DATA_DIR, STATE_DIR])
            duration_s = self.rng.uniform(*DISK_STALL_RANGE_S)
            is_gradual = self.rng.random() < 0.5
            self._stall_disk(victim, "stalled disk", duration_s, self._stalled_sync_s(), path, is_gradual=is_gradual)
        return False

    def _stalled_leader(self) -> bool:
        def inject(leader: Machine) -> None:
            duration_s = self.rng.uniform(OUTAGE_DURATION_S, DISK_STALL_RANGE_S[1])
            self._stall_disk(leader, "stalled leader", duration_s, self._stalled_sync_s(), is_gradual=True)

        self._test_failover(inject)
        return False

    def _lost_minority(self) -> bool:
        """Crash, pause or partition the largest possible minority, including the leader."""

        def inject(leader: Machine) -> None:
            others = [machine for machine in self._running_machines() if machine is not leader]
            for victim in (leader, *self.rng.sample(others, max(0, len(others) // 2 - 1))):
                action = self.rng.choice(["lose power", "pause", "isolate", "mute", "deaf"])
                self._log("temporary outage", name=victim.name, action=action)
                links = [(victim.name, other) for other in self.world.machines if other != victim.name]
                if action == "lose power":
                    victim.lose_power()
                    self._boot_later(victim, OUTAGE_DURATION_S)
                elif action == "pause":
                    victim.block(OUTAGE_DURATION_S)
                elif links:
                    links = [(target, source) for source, target in links] if action == "deaf" else links
                    self._cut(links, one_way=action != "isolate", duration_s=OUTAGE_DURATION_S)
            self._count_fault("lost minority")

        self._test_failover(inject)
        return False

    def _test_failover(self, inject: Callable[[Machine], None]) -> None:
        """Let the cluster recover, then call `inject` on its leader.

        No other fault starts for a further `OUTAGE_DURATION_S`, so the remaining nodes form a healthy majority that
        must take over in time.
        """
        world = self.world
        recovery_s = progress.HEALTHY_PERIOD_S - progress.WRITE_TIMEOUT_S

        def inject_on_leader() -> None:
            if (leader := world.leader()) is not None:
                inject(leader)

        if world.time.now_s + recovery_s + OUTAGE_DURATION_S < world.options.duration_s and self._start_quiet_period(
            recovery_s + OUTAGE_DURATION_S
        ):
            world.call_later(recovery_s, inject_on_leader)

    def _start_quiet_period(self, duration_s: float) -> bool:
        """Suspend new faults for `duration_s`, so that the liveness checks can reach a verdict.

        Return False if the run has already had a quiet period. Only one is allowed, because it takes about a fifth of a
        standard run.
        """
        if self._quiet_until_s:
            return False
        self._quiet_until_s = self.world.time.now_s + duration_s
        return True

    def _slow_disks_everywhere(self) -> bool:
        duration_s = self.rng.uniform(*DISK_STALL_RANGE_S)
        sync_s = self.rng.choice([0.3, 1.2, 4.0])
        for machine in self.world.machines.values():
            self._stall_disk(machine, "slow disks everywhere", duration_s, sync_s, is_gradual=self.rng.random() < 0.5)
        return False

    def _stalled_sync_s(self) -> float:
        return self.rng.choice([math.inf, math.inf, 4.0, 1.5])

    def _stall_disk(
        self, victim: Machine, kind: str, duration_s: float, sync_s: float, path: str = DATA_DIR, *, is_gradual: bool
    ) -> None:
        world = self.world
        if world.is_over or victim.stall.until_s > world.time.now_s:
            return
        stall = Stall(world.time.now_s + duration_s, sync_s, path, kind)
        self._log(
            "disk stalled", name=victim.name, for_s=f"{duration_s:.1f}", sync_s=sync_s, path=path, gradual=is_gradual
        )
        self._armed_faults.add((victim, kind))
        victim.stall = stall._replace(sync_s=ONSET_SYNC_S)
        world.call_later(ONSET_DURATION_S if is_gradual else 0.0, setattr, victim, "stall", stall)

    def _slow_apply(self) -> bool:
        victim = self._pick_victim()
        if victim is None:
            return False
        victim.apply_delay_s = self.rng.choice([0.005, 0.03, 0.1])
        self._log("slow apply", name=victim.name, seconds=victim.apply_delay_s)

        def heal() -> None:
            victim.apply_delay_s = 0.0
            self._armed_faults.discard((victim, "slow apply"))

        self._armed_faults.add((victim, "slow apply"))
        self.world.call_later(self._random_duration_s(), heal)
        return False

    def _failing_sync(self) -> bool:
        victim = self._pick_victim()
        if victim is None:
            return False
        self._log("next sync will fail", name=victim.name)
        self._armed_faults.add((victim, "failing sync"))
        victim.files.fail_sync()
        return False

    def _full_disk(self) -> bool:
        """Keep the disk full until a write fails. Then free the space, and sometimes restart the node."""
        victim = self._pick_victim()
        if victim is None or victim.files.capacity_bytes is not None:
            return False
        free_bytes = self.rng.choice([0, 200, 5_000, 40_000])
        self._log("limiting disk space", name=victim.name, free_bytes=free_bytes)
        self._armed_faults.add((victim, "full disk"))
        self._fill(victim, free_bytes, self.world.time.now_s + DISK_FULL_MAX_S)
        return False

    def _fill(self, victim: Machine, free_bytes: int, until_s: float) -> None:
        if (victim, "full disk") not in self._armed_faults:
            return
        if self.world.time.now_s > until_s or victim.broken_reason:
            self._armed_faults.discard((victim, "full disk"))
            self._free_space(victim)
            return
        files = victim.files  # a wiped machine has new files
        capacity_bytes = files.used_bytes + free_bytes
        if files.capacity_bytes is None or files.capacity_bytes > capacity_bytes:
            files.capacity_bytes = capacity_bytes
        self.world.call_later(REFILL_INTERVAL_S, self._fill, victim, free_bytes, until_s)

    def _free_space(self, machine: Machine) -> None:
        machine.files.capacity_bytes = None
        if self.rng.random() < 0.3:
            self._restart_if_failed(machine)

    def _restart_if_failed(self, machine: Machine) -> None:
        """Restart the node after a delay if it is still failing, as an operator would."""

        def restart() -> None:
            node = machine.node
            if node is not None and node.raft.failure is not None:
                machine.switch_off()
            self._boot(machine)

        self.world.call_later(self._random_duration_s(), restart)

    def _flipped_byte(self) -> bool:
        """Flip a bit in a stopped node's synced file. If it needs the file, it must repair it or refuse to start."""
        victim = self._pick_victim()
        if victim is None or not self._can_lose_disk(victim):
            return False
        victim.kill()
        location = self._flip_random_bit(victim)
        self._log("bit flipped", name=victim.name, location=location or "nowhere")
        if location.startswith(f"{STATE_DIR}/"):
            self._expect_repair(victim)
        elif location:
            victim.is_irreparable = True
            victim.expected_failures |= {"wal_damaged", "state_damaged", "data_format_newer"}
        self._boot_later(victim, self._random_duration_s())
        return bool(location)

    def _bit_rot(self) -> bool:
        """Flip a bit in a running node's state, to be found by a read, a snapshot or a scrub."""
        victim = self._pick_victim()
        if victim is None or "down" in victim.faults() or not victim.is_intact or not self._can_lose_disk(victim):
            return False
        location = victim.storage.corrupt(self.rng, self.rng.choice([0.0, 0.0, 0.01, 0.3]))
        if location:
            self._log("bit flipped on a running node", name=victim.name, location=location)
            self._expect_repair(victim)
        return bool(location)

    def _expect_repair(self, victim: Machine) -> None:
        """Mark the state as damaged. Usually delete earlier quarantined files, and sometimes interrupt the repair."""
        victim.mark_state_damaged()
        if self.rng.random() < 0.8:
            victim.files.remove_durably(victim.quarantine_dirs())
        if self.rng.random() < 0.3:
            self.world.ambush("repairing", lambda machine: self._arm_crash(machine, REPAIR_OPERATIONS, ""))
        if self.rng.random() < 0.5:
            self.world.ambush("replacing the state", lambda machine: self._arm_crash(machine, SWAP_OPERATIONS, ""))

    def _log_rot(self) -> bool:
        """Flip a bit in a synced entry of a running node, which must then rewrite or compact its log.

        If the node restarts first, it may refuse to start, unless the bit is in the payload of a flushed entry.
        """
        victim = self._pick_victim()
        rng = self.rng
        if victim is None or "down" in victim.faults() or not victim.is_intact:
            return False
        monitor = self.world.checks.monitors[victim.name]
        if not monitor.alive or len(monitor.entries) < 2:
            return False
        slot = rng.randrange(1, len(monitor.entries))  # the first entry may be a placeholder
        payload, index, _ = monitor.entries[slot]
        payload_offset = rng.randrange(-record_format.RECORD_HEADER_BYTES, len(payload))
        is_redundant = payload_offset >= 0 and index <= monitor.flushed_index
        location = monitor.disk.locate(
            monitor.wal._positions[slot] + record_format.RECORD_HEADER_BYTES + payload_offset
        )
        if location is None or not (is_redundant or self._can_lose_disk(victim)):
            return False
        (path, offset), bit = location, rng.randrange(8)
        before = victim.files.read(path)
        victim.files.flip(path, offset, bit)
        if victim.files.read(path) == before:  # the next sync would overwrite this sector
            victim.files.flip(path, offset, bit)
            return False
        victim.damaged_segment = path
        victim.is_damage_redundant = is_redundant
        self._log("bit flipped in the log", name=victim.name, path=path, index=index, redundant=is_redundant)
        if rng.random() < 0.5:
            self.world.ambush("rewriting", lambda machine: self._arm_crash(machine, REWRITE_OPERATIONS, ""))
        if is_redundant and rng.random() < 0.5:
            self._lose_power(victim)
        return True

    def _corrupt_last_batch(self) -> bool:
        """Flip a bit in a node's last synced entries, which it will truncate as a torn write."""
        victim = self._pick_victim()
        if victim is None or (log := self._crash_for_tail_loss(victim)) is None:
            return False
        path, offsets = log.trailing_entries_range()
        if not offsets:
            return False
        victim.files.flip(path, self.rng.choice(offsets), self.rng.randrange(8))
        self._record_tail_loss(log, "last batch corrupted")
        return True

    def _disk_rollback(self) -> bool:
        """Copy a running node's disk, and restore the copy a little later."""
        victim = self._pick_victim()
        if victim is None or not victim.is_intact:
            return False
        process = victim.process
        copy = victim.files.copy()
        was_sole_voter = lost_tails.may_be_sole_voter(self.world, victim.name)

        def roll_back() -> None:
            if (
                victim.process is not process
                or self.world.is_over
                or (log := self._crash_for_tail_loss(victim)) is None
            ):
                return
            if not was_sole_voter and lost_tails.has_same_vote(log, copy):
                victim.files.roll_back(copy)
                self._record_tail_loss(log, "disk rolled back")
                self._count_fault("disk rollback")

        self.world.call_later(self._random_duration_s(), roll_back)
        return False

    def _record_tail_loss(self, log: DurableLog, event: str) -> None:
        log.record_loss()
        self.world.machines[log.name].terms_with_losses.add(log.term)
        self._log(event, name=log.name, last=log.last)
        if self.world.leader() is not None and self.rng.random() < QUIET_PROBABILITY:
            self._start_quiet_period(progress.CATCH_UP_TIMEOUT_S + 3.0)  # most crashed nodes are back within 3 s

    def _crash_for_tail_loss(self, victim: Machine) -> DurableLog | None:
        """Crash a node and schedule its restart. Return its log if the cluster can afford to lose the tail."""
        if not victim.is_up or not victim.is_intact:
            return None
        log = self._crash_and_read_log(victim)
        return log if lost_tails.is_replicated_elsewhere(self.world, log) else None

    def _crash_and_read_log(self, victim: Machine) -> DurableLog:
        victim.kill()
        victim.files.crash()
        self._boot_later(victim, self._random_duration_s())
        log = self.world.checks.monitors[victim.name].disk
        log.reload()
        return log

    def _truncated_segment(self) -> bool:
        """Truncate the last log segment, within or after its records. The node must refuse to start."""
        victim = self._pick_victim()
        if victim is None or not victim.is_intact or not self._can_lose_disk(victim):
            return False
        path, offsets = self._crash_and_read_log(victim).trailing_entries_range()
        size_bytes = self.rng.randrange(min(offsets.stop + offsets.stop // 4, victim.files.size(path)))
        self._log("segment truncated", name=victim.name, path=path, size_bytes=size_bytes)
        victim.files.truncate_durably(path, size_bytes)
        self._expect_startup_failure(victim)
        return True

    def _lost_segment(self) -> bool:
        """Delete the newest segment once the mark that announces it is durable. The node must refuse to start."""
        victim = self._pick_victim()
        if victim is None or not victim.is_intact or not self._can_lose_disk(victim):
            return False
        log = self.world.checks.monitors[victim.name].disk
        files = victim.files
        paths = [f"{log.directory}/{name}" for name in sorted(files.list_dir(log.directory)) if name.endswith(".wal")]
        start = record_format.decode_segment_header(files.read(paths[-1]))[0].start_position
        seed = record_format.checksum_seed(log.node_id)
        kind = record_format.RecordKind.MARK
        mark = record_format.encode_record_header(seed, kind, start, start, record_format.CONTINUED, 0, b"")
        if len(paths) < 2 or paths[-1] not in files._durable or mark not in files.read(paths[-2]):
            return False
        victim.kill()
        self._log("segment deleted", name=victim.name, path=paths[-1])
        files._durable[paths[-2]].mark_synced()
        files.crash()
        files.remove_durably(paths[-1:])
        self._expect_startup_failure(victim)
        self._boot_later(victim, self._random_duration_s())
        return True

    def _expect_startup_failure(self, victim: Machine) -> None:
        victim.is_irreparable = True
        victim.expected_failures.add("wal_damaged")
        self._unbootable_machines.add(victim)

    def _flip_random_bit(self, victim: Machine) -> str:
        """Flip a bit and return its location, or "" if no suitable one was found.

        The log's last batch is avoided, because damage there is truncated as a torn write (docs/develop/simulation.md).
        """
        for _ in range(FLIP_ATTEMPTS):
            location = victim.files.flip_random_bit(self.rng, self.rng.choice(["/data/wal", "/data"]))
            if location is None:
                break
            path, offset, bit = location
            is_eligible = not self.world.aim.flips_headers or _is_in_header(victim.files.read(path), offset)
            if is_eligible and not self.world.checks.is_in_last_batch(victim, path, offset):
                return f"{path}:{offset}.{bit}"
            victim.files.flip(path, offset, bit)
        return ""

    def _clock_jump(self) -> None:
        machine = self.rng.choice(list(self.world.machines.values()))
        machine.clock.jump_ms += self.rng.choice([-1, 1]) * int(1000 * 10 ** (4 * self.rng.random()))
        self._log("clock jumps", name=machine.name, ahead_ms=machine.clock.jump_ms)

    def _compaction(self) -> bool:
        """Compact the history up to, or slightly before, the latest revision that the operator has seen."""
        operator = self.world.operator
        if operator.client.revision == 0:
            return False
        revision = max(1, operator.client.revision - self.rng.randrange(20))
        self._log("compaction", revision=revision)
        self.world.spawn(self._compact(revision))
        return False

    async def _compact(self, revision: int) -> None:
        try:
            await self.world.operator.client.compact(revision)
        except KvError as error:  # already compacted, or no node responded
            self.world.story.log("operator", "rejected", code=error.code)
        else:
            self._count_fault("compaction")

    def on_stall(self) -> None:
        self._count_fault("stall")

    # --- the cluster --------------------------------------------------------------------------------------------------

    def _intruder(self) -> bool:
        victim = self._pick_victim()
        if victim is None or victim.process is None:
            return False
        self._log("intruders", name=victim.name)
        victim.process.run(self._intruders.attack, victim)
        return True

    def _graceful_transfer(self) -> bool:
        running = self._running_machines()
        if self.world.operator.is_busy or not running:
            return False
        self.world.operator.start("graceful transfer", self.rng.choice(["", self.rng.choice(running).name]))
        return True

    def _join_and_leave(self) -> bool:
        """Add or remove a member, staying at most one above the initial size."""
        world = self.world
        if world.operator.is_busy:
            return False
        members = [machine for machine in world.machines.values() if not machine.is_removed]
        if len(members) > world.options.nodes:
            if not self.remove_member(self.rng.choice(members)):
                return False
        else:
            world.operator.start("join", world.add_machine().name)
        for machine in list(world.machines.values()):
            if machine.is_removed and machine not in members:
                world.retire(machine.name)
        return True

    def remove_member(self, member: Machine) -> bool:
        """Have the operator, who must be idle, remove a member. Return False if that would be unsafe."""
        if not self._can_remove(member):
            return False
        self.world.operator.start("leave", member.name)
        return True

    def _loss_in_a_membership_change(self) -> bool:
        """Slow the leader's syncs, so that they run in a thread, and cut its power if it changes the members then."""
        world = self.world
        leader = world.leader()
        if leader is None or leader.files.sync_duration_s is not None:
            return False
        self._log("slow syncs before a membership change", name=leader.name)
        files = leader.files

        def sync_duration_s() -> float:
            return CHANGE_SYNC_S

        def heal() -> None:
            if files.sync_duration_s is sync_duration_s:
                files.sync_duration_s = None

        def on_change(machine: Machine) -> None:
            if machine.files.sync_duration_s is sync_duration_s:
                self._count_fault("loss in a membership change")
                world.call_later(CHANGE_SYNC_S * self.rng.random(), self._lose_power, machine)

        files.sync_duration_s = sync_duration_s
        world.call_later(2 * ONSET_DURATION_S, heal)
        world.ambush("membership change", on_change)
        return False

    async def before_membership_change(self) -> None:
        """Sometimes prepare a fault for a change that follows immediately, which a random time would rarely hit."""
        is_enabled = "loss in a membership change" not in self.world.options.without
        if is_enabled and self.world.time.now_s >= self._quiet_until_s and self.rng.random() < 0.25:
            self._loss_in_a_membership_change()
            await asyncio.sleep(ONSET_DURATION_S)

    def _replace(self) -> bool:
        """Wipe a disk. The node may restart empty under its old name before the operator replaces it."""
        victim = self._pick_victim()
        if victim is None or not self._can_lose_disk(victim):
            return False
        self._log("disk lost", name=victim.name)
        victim.kill()
        victim.wipe()
        if self.rng.random() < 0.5:
            victim.expected_failures.add("node_identity_changed")
            victim.boot()
        self.world.call_later(self._random_duration_s(), self._request_replacement, victim)
        return True

    def _request_replacement(self, victim: Machine) -> None:
        world = self.world
        if world.is_over or world.machines.get(victim.name) is not victim:
            return
        if world.operator.is_busy:
            world.call_later(1.0, self._request_replacement, victim)
        else:
            world.operator.start("replace", victim.name)

    # --- targeted faults ----------------------------------------------------------------------------------------------
    # Some rules in docs/develop/raft.md matter only in a narrow window, such as startup, a snapshot install or the gap
    # between two clock reads. Random faults would rarely hit those windows, so the following ones target them.

    def _prepare_targeted_faults(self, machine: Machine) -> None:
        if machine.name in self._pending_power_losses:
            self._pending_power_losses.discard(machine.name)
            self.world.call_later(POWER_LOSS_AFTER_BOOT_S * self.rng.random(), self._lose_power, machine)
        if "echo" in self.kinds or "deposed and back" in self.kinds:
            self._hook_messages(machine)
        if {"late request", "deposed and back", "lonely leader"} & set(self.kinds):
            self._hook_requests(machine)
        if "flip in a snapshot" in self.kinds:
            self._hook_snapshots(machine)

    # --- replayed messages and requests -------------------------------------------------------------------------------

    def _echo(self) -> None:
        """Temporarily add jitter and duplicates to all peer links, and isolate the leader to force an election."""
        world = self.world
        until_s = self.world.time.now_s + ECHO_DURATION_S
        self._echo_until_s = until_s
        self._log("duplicating messages", until_s=f"{until_s:.2f}")
        names = list(world.machines)
        for source in names:
            for target in names:
                if source != target:
                    world.network.set_link(source, target, jitter_s=ECHO_JITTER_S)
                    world.call_later(ECHO_DURATION_S, world.network.clear_link, source, target)
        leader = world.leader()
        if leader is not None:
            self._partition_leader(leader, ECHO_DURATION_S, 0)

    def _hook_messages(self, machine: Machine) -> None:
        assert machine.node is not None
        raft: Any = machine.node.raft
        received = raft.received
        world = self.world
        name = machine.name
        recent = self._recent_messages[name] = deque(maxlen=RECENT_MESSAGES_MAX)

        def received_hook(sender: str, body: bytes) -> None:
            received(sender, body)
            message = self._message(sender, body)
            recent.append(message)
            if world.time.now_s < self._echo_until_s and self.rng.random() < 0.5:
                world.call_later(0.003 * self.rng.random(), self._redeliver, message, name)

        raft.received = received_hook

    def _late_request(self) -> bool:
        """Resend to the leader an old write that may have reached the log, and ignore the response.

        Definitively rejected requests are never resent, because their clients rely on them having no effect.
        """
        leader = self.world.leader()
        if leader is None or leader.process is None or leader.node is None or not self._saved_requests:
            return False
        frame, sender = self.rng.choice(self._saved_requests)
        self._log("replaying a request", name=leader.name, session=frame.session, seq=frame.seq)
        leader.process.run(leader.node.handle, frame, lambda _response: None, sender)
        return True

    def _hook_requests(self, machine: Machine) -> None:
        assert machine.node is not None
        listener: Any = machine.node.listener
        if listener is None:
            return
        handle = listener.handle
        saved = self._saved_requests

        def handle_hook(frame: codec.ClientFrame, reply: Callable[[codec.ServerFrame], None], *rest: Any) -> None:
            def on_response(response: codec.ServerFrame) -> None:
                reply(response)
                if isinstance(response, codec.Answer) or getattr(response, "code", "") == "outcome_unknown":
                    saved.append((write, _StubConnection(credential_id)))
                    if len(saved) > SAVED_REQUESTS_MAX:
                        del saved[self.rng.randrange(SAVED_REQUESTS_MAX)]

            if type(frame) is codec.Write and frame.session:
                write, credential_id = frame, rest[0].credential_id
                handle(frame, on_response, *rest)
            else:
                handle(frame, reply, *rest)

        listener.handle = handle_hook

    # --- a deposed leader ---------------------------------------------------------------------------------------------

    def _lonely_leader(self) -> bool:
        """Partition the leader from all peers, or all but one, while clients can still send it requests."""
        leader = self.world.leader()
        if leader is None:
            return False
        self._partition_leader(leader, self._random_duration_s(), self.rng.choice([0, 1, 1]))
        return True

    def _partition_leader(self, leader: Machine, duration_s: float, companion_count: int) -> list[str]:
        """Partition the leader and `companion_count` followers from the other nodes. Return the followers' names."""
        world = self.world
        others = [name for name in world.machines if name != leader.name]
        companions = self.rng.sample(others, companion_count if len(others) > 2 else 0)
        minority = [leader.name, *companions]
        pairs = [(name, other) for name in minority for other in others if other not in companions]
        self._log("leader partitioned", name=leader.name, companions=companions)
        for name, other in pairs:
            world.network.cut(name, other)

        isolated = [world.machines[name] for name in minority]
        has_slow_disks = self.rng.random() < 0.5
        should_restart = not has_slow_disks and self.rng.random() < 0.7
        if self.rng.random() < 0.5 and leader.process is not None and leader.node is not None:
            # Add a learner that has no machine. The change cannot be committed during the partition.
            self._fake_learner_count += 1
            fake_learner = Member(
                f"ghost{self._fake_learner_count}",
                "127.0.1.9:7410",
                "127.0.1.9:7420",
                f"{self._fake_learner_count}",
                voter=False,
            )
            leader.process.run(leader.node.raft.changes.add_learner, fake_learner, lambda _error: None)
        if self.rng.random() < 0.5:
            self._propose_many(leader, 1)
        for machine in isolated if has_slow_disks else []:
            machine.files.sync_duration_s = lambda: SLOW_SYNC_S * self.rng.random()

        def heal() -> None:
            self._log("leader reconnected", name=leader.name)
            for name, other in pairs:
                world.network.uncut(name, other)
                world.network.break_streams(name, other)  # otherwise they would take seconds to redial
            for machine in isolated if should_restart else []:
                # A restart makes the node forget its commit index.
                if machine.is_up and not world.is_over:
                    machine.kill()
                    world.call_later(0.05, self._boot, machine)

        def heal_disks() -> None:
            for machine in isolated:
                machine.files.sync_duration_s = None

        if self.rng.random() < 0.5:
            # Change leaders again on the majority side, so that the logs diverge further back.
            world.call_later((0.3 + 0.6 * self.rng.random()) * duration_s, self._transfer_among_others, leader)
        world.call_later(duration_s, heal)
        if has_slow_disks:
            world.call_later(duration_s + SLOW_AFTER_HEAL_S, heal_disks)
        return companions

    def _transfer_among_others(self, old_leader: Machine) -> None:
        leader = self.world.leader()
        if leader is not None and leader is not old_leader and leader.process is not None and leader.node is not None:
            leader.process.run(leader.node.raft.transfer, "", lambda _error: None)

    def _propose_many(self, leader: Machine, times: int) -> None:
        """Propose earlier requests again, one per entry, to exceed the batcher's limit on entries in flight."""
        process = leader.process
        node = leader.node
        if process is None or node is None:
            return
        raft: Any = node.raft
        for frame, sender in self._saved_requests * times:
            item = codec.RawAuthenticatedItem(
                frame.session, frame.seq, frame.acked_below, frame.request, sender.credential_id
            )
            entry = codec.encode_batch(0, [item], versions.VERSION)  # does not change log time
            self.world.call_later(
                0.3 * self.rng.random(), process.run, raft.propose, entry, lambda _result, _error: None
            )

    def _deposed_and_back(self) -> bool:
        """Depose a leader with many uncommitted entries, then reinstate it and replay the messages it had received.

        The leader is partitioned together with one follower, which is paused during the replay.
        """
        world = self.world
        leader = self.world.leader()
        if leader is None or leader.process is None or leader.node is None or len(world.machines) < 4:
            return False
        companions = self._partition_leader(leader, LEADER_PARTITION_S, 1)
        self._propose_many(leader, 4)
        name = leader.name
        old_messages: list[_Message] = []

        def collect() -> None:
            old_messages.extend(self._recent_messages.get(name, ()))

        def reinstate(attempts_left: int) -> None:
            successor = world.leader()
            if successor is leader or attempts_left == 0 or world.is_over:
                return
            raft: Any = successor.node.raft if successor is not None and successor.node is not None else None
            if successor is not None and successor.process is not None and raft is not None and name in raft.alive():
                successor.process.run(raft.transfer, name, lambda _error: None)
            world.call_later(REINSTATE_INTERVAL_S, reinstate, attempts_left - 1)

        def replay(machine: Machine) -> None:
            if machine is leader:
                for companion in companions:
                    if companion in world.machines:
                        world.machines[companion].block(COMPANION_PAUSE_S)
                for message in old_messages:
                    world.call_later(COMPANION_PAUSE_S * self.rng.random(), self._redeliver, message, name)

        world.call_later(LEADER_PARTITION_S * 0.9, collect)
        world.call_later(LEADER_PARTITION_S + REINSTATE_INTERVAL_S, reinstate, REINSTATE_ATTEMPTS_MAX)
        world.call_later(LEADER_PARTITION_S, world.ambush, "became leader", replay)
        self._log("deposing and reinstating the leader", name=name)
        return True

    def _mute_successor(self) -> bool:
        """Transfer leadership to a node whose outgoing messages are lost, so that only its term increases."""
        world = self.world
        leader = self.world.leader()
        others = [machine for machine in world.machines.values() if machine.is_up and machine is not leader]
        if leader is None or leader.process is None or leader.node is None or not others:
            return False
        name = self.rng.choice(others).name
        names = [other for other in world.machines if other != name]
        self._log("transfer to a muted node", name=leader.name, to=name)
        for other in names:
            world.network.cut(name, other, one_way=True)
        raft: Any = leader.node.raft
        leader.process.run(raft.transfer, name, lambda _error: None)

        def heal() -> None:
            for other in names:
                world.network.uncut(name, other, one_way=True)
                world.network.break_streams(name, other)  # drop its messages instead of delaying them

        world.call_later(0.5 + self.rng.random(), heal)
        return True

    # --- malformed messages -------------------------------------------------------------------------------------------

    def _junk_message(self) -> bool:
        """Send undecodable messages and invalid appends, often from the leader. They must have no effect.

        Acknowledgements, votes and terms are not forged, because nodes trust any plausible message from a peer.
        """
        world = self.world
        sender = self._pick_victim()
        others = [machine for machine in world.machines.values() if machine.is_up and machine is not sender]
        if sender is None or not others:
            return False
        receiver = self.rng.choice(others)
        self._log("junk", sender=sender.name, to=receiver.name, messages=JUNK_MESSAGE_COUNT)
        for _ in range(JUNK_MESSAGE_COUNT):
            world.call_later(JUNK_DURATION_S * self.rng.random(), self._send_junk, sender, receiver)
        return True

    def _send_junk(self, sender: Machine, receiver: Machine) -> None:
        if sender.process is None or sender.node is None or receiver.node is None or self.world.is_over:
            return
        sender_raft = cast("Any", sender.node.raft)
        receiver_raft = cast("Any", receiver.node.raft)
        if self.rng.random() < 0.5:
            body = self.rng.choice(MALFORMED_FRAMES)
        else:
            wal = receiver_raft.storage.wal
            body = messages.encode(
                self._invalid_append(max(sender_raft._driver.engine.term, 1), wal.last_index, wal.last_term)
            )
        # Bypass the hook on `transport.send`, or the checks would treat the junk as the node's own message.
        transport = sender_raft.peers.transport
        sender.process.run(type(transport).send, transport, receiver.name, body)

    def _invalid_append(self, term: int, last_index: int, last_term: int) -> messages.AppendEntries:
        """Return an append that continues the receiver's log, but contains an invalid entry."""
        rng = self.rng
        valid_entry = (term, bytes([EntryKind.NOOP]))
        entries = rng.choice(
            [
                [(term, b"")],
                *([(term, bytes([kind]) + b"junk")] for kind in (0, 2, 3, 255)),
                [valid_entry, (term, b"\x00command")],
                [(term, bytes([EntryKind.MEMBERS]) + b"\xc1")],
                [(term + 1, valid_entry[1])],  # term higher than the leader's
                [valid_entry, (max(term - 1, 0), valid_entry[1])],  # term lower than the previous entry's
            ]
        )
        return messages.AppendEntries(term, last_index + rng.randrange(3), last_index, last_term, tuple(entries))

    # --- watches ------------------------------------------------------------------------------------------------------

    def _cut_in_a_revision(self) -> bool:
        """Disconnect the next few clients that receive part of a watched revision."""
        self._pending_cuts += STREAM_CUTS
        return False

    def on_client_connected(self, host: str, protocol: ClientProtocol) -> None:
        if "cut in a revision" not in self.kinds:
            return
        receivers: Any = protocol._receivers
        protocol._receivers = cast("Any", _InterruptibleReceivers(receivers, lambda: self._try_cut(host, protocol)))

    def _try_cut(self, host: str, protocol: ClientProtocol) -> bool:
        if not self._pending_cuts or self.world.is_over:
            return False
        self._pending_cuts -= 1
        self._log("cut in a revision", client=host)
        self._count_fault("cut in a revision")
        protocol.close("cut in a revision")
        return True

    # --- read bursts --------------------------------------------------------------------------------------------------

    def _burst_of_reads(self) -> None:
        """Send a burst of linearizable reads to random nodes, and check that revisions never go backwards."""
        self._log("burst of reads")
        for _ in range(BURST_READS):
            self.world.call_later(BURST_DURATION_S * self.rng.random(), self._read_from_random_node)

    def _read_from_random_node(self) -> None:
        world = self.world
        running = [
            machine for machine in world.machines.values() if machine.process is not None and machine.node is not None
        ]
        if not running:
            return
        machine = self.rng.choice(running)
        min_revision = self._highest_read_revision
        assert machine.process is not None
        assert machine.node is not None

        def on_response(response: codec.ServerFrame) -> None:
            result = codec.decode_result(response.result) if isinstance(response, codec.Answer) else None
            if isinstance(result, RangeResult):
                if result.revision < min_revision:
                    message = f"a read at {machine.name} returned revision {result.revision} after an earlier one saw"
                    world.fail("linearizable reads", f"{message} {min_revision}")
                self._highest_read_revision = max(self._highest_read_revision, result.revision)

        frame = codec.Read(0, codec.ReadLevel.LINEARIZABLE, 0, Raw(codec.encode_request(Range(b"probe"))))
        machine.process.run(machine.node.handle, frame, on_response)

    # --- interrupted operations ---------------------------------------------------------------------------------------

    def _stall(self) -> bool:
        """Occasionally freeze a process between two clock reads within one callback."""
        victim = self._pick_victim()
        if victim is None:
            return False
        victim.clock.set_stalls(STALL_CLOCK_READS, STALL_PROBABILITY, STALL_DURATION_S)
        self._log("intermittent stalls", name=victim.name, readings=STALL_CLOCK_READS)
        return True

    def _stop_in_its_start(self) -> bool:
        victim = self._pick_victim()
        if victim is None:
            return False
        self._startup_crashes[victim.name] = self.rng.randrange(START_OPERATIONS)
        if self.rng.random() < 0.5:
            victim.lose_power()
        else:
            victim.kill()
        self.world.call_later(self._random_duration_s(), self._boot, victim)
        return False

    def before_boot(self, machine: Machine) -> None:
        """Arm a crash during the startup that is about to happen, if one is due."""
        operations = self._startup_crashes.pop(machine.name, None)
        if operations is None and "stop in its start" in self.kinds and not machine.files.exists("/data/META"):
            operations = self.rng.randrange(START_OPERATIONS)  # the first start of a new machine
        if operations is None or self.world.is_over or self._task is None:
            return
        machine.stops_by_power_loss = self.rng.random() < 0.6
        self._crash_causes[machine.name] = "stop in its start"
        self._log("will crash during startup", name=machine.name, operations=operations)
        machine.files.stop_after = machine.files.operation_count + operations

    def _stop_in_an_install(self) -> bool:
        self._log("ambush set", trigger="installing a snapshot", action="crash")
        kind = "stop in an install"
        self.world.ambush("installing a snapshot", lambda machine: self._arm_crash(machine, INSTALL_OPERATIONS, kind))
        return False

    def _stop_behind_a_rename(self) -> bool:
        """Crash a process between a rename and the directory sync, then cut the power soon after it restarts.

        The restarted process sees the new name, which the power loss may still undo.
        """

        def arm(machine: Machine) -> None:
            def on_renamed(path: str) -> None:
                machine.files.on_renamed = None
                if self.world.is_over:
                    return
                self._log("crashing after a rename", name=machine.name, path=path)
                self._count_fault("stop behind a rename")
                machine.stops_by_power_loss = False
                machine.files.stop_after = machine.files.operation_count
                self._pending_power_losses.add(machine.name)

            machine.files.on_renamed = on_renamed

        if self.rng.random() < 0.3:
            victim = self._pick_victim()
            if victim is None:
                return False
            arm(victim)
        else:
            self.world.ambush("installing a snapshot", arm)
        return False

    def _loss_behind_a_removal(self) -> bool:
        victim = self._pick_victim()
        if victim is None:
            return False

        def on_removed(path: str) -> None:
            if path.endswith(".wal") and not self.world.is_over:
                victim.files.on_removed = None
                self._count_fault("loss behind a removal")
                self.world.call_later(POWER_LOSS_AFTER_REMOVAL_S * self.rng.random(), self._lose_power, victim)

        victim.files.on_removed = on_removed
        return False

    def _lose_power(self, machine: Machine) -> None:
        if machine.is_up and not self.world.is_over:
            machine.lose_power()
            self.world.call_later(self._random_duration_s(), self._boot, machine)

    def _flip_in_a_snapshot(self) -> bool:
        """Flip a bit in the next snapshot that a node receives, before the node reads it back."""
        self._pending_flips += 1
        return False

    def _hook_snapshots(self, machine: Machine) -> None:
        assert machine.node is not None
        receiver: Any = machine.node.raft.snapshots.receiver  # type: ignore[attr-defined]
        verify = receiver._verify

        def verify_hook(transfer: Any) -> list[int]:
            if self._pending_flips:
                self._pending_flips -= 1
                self._corrupt_received_snapshot(machine, transfer)
                self._count_fault("flip in a snapshot")
            damaged: list[int] = verify(transfer)
            return damaged

        receiver._verify = verify_hook

    def _corrupt_received_snapshot(self, machine: Machine, transfer: Any) -> None:
        sizes = [info.size_bytes for info in transfer.offer.files]
        number = self.rng.choices(range(len(sizes)), sizes)[0]
        path = f"{transfer.path}/{transfer.offer.files[number].name}"
        offset = self.rng.randrange(sizes[number])
        self._log("bit flipped in a received snapshot", name=machine.name, path=path, offset=offset)
        file = machine.files.open(path)
        (byte,) = file.read_at(offset, 1)
        file.write_at(offset, [bytes([byte ^ 1 << self.rng.randrange(8)])])
        file.close()

    # --- operator mistakes --------------------------------------------------------------------------------------------

    def _hasty_removal(self) -> bool:
        """Wipe a disk, then try to remove a live member before the wiped node is replaced."""
        world = self.world
        victim = self._pick_victim()
        if victim is None or not self._can_lose_disk(victim):
            return False
        self._log("disk lost", name=victim.name)
        victim.kill()
        victim.wipe()
        victim.expected_failures.add("node_identity_changed")
        if self.rng.random() < 0.5:
            victim.boot()
        # The leader needs an election timeout to detect the loss, and cannot guard against an earlier removal.
        world.call_later(1.5, self._remove_live_member)
        world.call_later(3.5 + self._random_duration_s(), self._request_replacement, victim)
        return True

    def _remove_live_member(self) -> None:
        world = self.world
        operator = self.world.operator
        machines = list(self.world.machines.values())
        live = [machine for machine in machines if machine.is_up and not machine.is_removed]
        if not live or operator.is_busy or world.is_over:
            return
        removed = [machine for machine in machines if machine.is_removed]
        if not self.remove_member(self.rng.choice(live)):
            return

        def poll() -> None:
            if operator.is_busy:
                world.call_later(0.1, poll)
            elif any(machine.is_removed and machine not in removed for machine in machines):
                self._count_fault("hasty removal")

        poll()

    def _rivals(self) -> bool:
        """Concurrently add two learners that have no machine, then remove them."""
        if self.world.operator.client.revision == 0:
            return False
        self._fake_learner_count += 2
        names = [f"ghost{self._fake_learner_count - 1}", f"ghost{self._fake_learner_count}"]
        self._log("concurrent membership changes", names=names)
        self.world.spawn(self._add_and_remove_learners(names))
        return True

    async def _add_and_remove_learners(self, names: list[str]) -> None:
        client = self.world.operator.client
        world = self.world
        await asyncio.gather(
            *(
                client.member_add(name, f"127.0.1.{number}:7410", f"127.0.1.{number}:7420", name, world.cluster_id)
                for number, name in enumerate(names, 1)
            ),
            return_exceptions=True,
        )
        for name in names:
            try:
                await client.member_remove(name)
            except KvError as error:
                world.story.log("operator", "failed to remove a fake learner", name=name, code=error.code)

    def _needless_snapshot(self) -> bool:
        leader = self.world.leader()
        if leader is None or leader.process is None or leader.node is None:
            return False
        raft: Any = leader.node.raft
        others = [member.name for member in raft.members if member.name != leader.name]
        if not others:
            return False
        peer = self.rng.choice(others)
        self._log("forcing a snapshot", name=leader.name, peer=peer)

        def force_snapshot() -> None:
            if raft.is_leader:
                raft._driver.replicas.schedule_snapshot(peer)
                raft._wake()

        leader.process.run(force_snapshot)
        return True

    # --- cluster identity: interrupted bootstraps and empty disks -----------------------------------------------------
    # A machine with an empty disk starts its node with the usual command line. The run could not continue if a majority
    # lost their data, so the real disks return one by one, like volumes that had failed to mount. Nodes with the real
    # data then meet nodes that are empty or have formed a new cluster.

    def disrupt_bootstrap(self) -> None:
        """In about half of the runs, crash an initial member during the bootstrap."""
        machine = self.rng.choice(list(self.world.machines.values()))
        if self.rng.random() < 0.25:
            self.world.call_later(BOOTSTRAP_DURATION_S * self.rng.random() ** 2, self._kill_initial_member, machine)
        elif self.rng.random() < 0.33 and not machine.is_up:
            machine.stops_by_power_loss = self.rng.random() < 0.6
            machine.files.stop_after = machine.files.operation_count + self.rng.randrange(3)  # while it writes META

    def _kill_initial_member(self, machine: Machine) -> None:
        machine.lose_power()
        self._boot_later(machine, 0.3 * self.rng.random())

    def _empty_disks(self) -> bool:
        world = self.world
        machines = [machine for machine in world.machines.values() if not machine.broken_reason]
        if world.operator.is_busy or not machines or any(machine.empty_disk_node for machine in machines):
            return False
        victims = self.rng.sample(machines, self.rng.randint(1, len(machines)))
        self._log("restarting with empty disks", names=" ".join(machine.name for machine in victims))
        for machine in victims:
            machine.kill()
        for machine in victims:
            if machine.is_initial_member:  # a node that joined later cannot start on an empty disk
                machine.boot_with_empty_disk()
            world.call_later(0.3 + self._random_duration_s(), self.restore_disk, machine)
        initial_members = {
            member.name for machine in victims if machine.is_initial_member for member in machine.members
        }
        self._check_empty_nodes(
            victims, initial_members <= {machine.name for machine in victims if machine.is_initial_member}
        )
        return True

    def restore_disk(self, machine: Machine) -> None:
        if machine.empty_disk_node is not None:
            self._log("original disk restored", name=machine.name)
            machine.switch_off()
        self._boot_later(machine, 0.0)

    def _check_empty_nodes(self, victims: list[Machine], are_all_empty: bool) -> None:
        world = self.world
        nodes = {machine.name: machine.empty_disk_node for machine in victims if machine.empty_disk_node is not None}
        for name, node in nodes.items():
            if node.options.cluster_id == world.cluster_id:
                world.fail(IDENTITY_RULE, f"{name} has an empty disk, but adopted the original cluster's id")
            if node.options.cluster_id and not are_all_empty:
                world.fail(
                    IDENTITY_RULE, f"{name} bootstrapped a new cluster, although not all initial members were empty"
                )
            for other in world.machines.values():
                raft: Any = other.node and other.node.raft
                if raft is not None and raft.peers.transport.connected(name) and node.options.cluster_id:
                    peer = raft.peers.transport._links[name].connection.peer_identity
                    if peer.cluster_id != world.cluster_id:
                        world.fail(
                            IDENTITY_RULE, f"{other.name} is connected to {name}, which belongs to another cluster"
                        )
        if nodes:
            world.call_later(_POLL_INTERVAL_S, self._check_empty_nodes, victims, are_all_empty)
