"""Formats the report of a violation."""

from __future__ import annotations

import re
import shlex
import zlib
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from msgspec import Struct

from tests.campaigns.simulation.faults.aims import AIMS
from tests.campaigns.simulation.report.outcome import Options, Violation
from tests.campaigns.simulation.report.story import Event, Story, merge_events

if TYPE_CHECKING:
    from tests.campaigns.simulation.cluster.machine import Machine
    from tests.campaigns.simulation.cluster.world import World

# Recent events shown for each source. The nemesis and the operator count as nodes.
EVENTS_PER_NODE = 10
EVENTS_PER_CLIENT = 3
EVENTS_MAX = 70
# Log entries shown around the index of interest.
ENTRIES_BEFORE = 2
ENTRIES_AFTER = 5


class NodeState(Struct, frozen=True, kw_only=True):
    """A node's state. `log` contains (index, term, payload checksum) for each entry."""

    name: str
    role: str = "down"
    term: int = 0
    leader: str = ""
    commit: int = 0
    applied: int = 0
    durable: int = 0
    members: str = ""
    failure: str = ""
    log: tuple[tuple[int, int, int], ...] = ()

    def line(self) -> str:
        if self.role == "down":
            return f"{self.name:<4} down  {self.failure}".rstrip()
        span = f"{self.log[0][0]}..{self.log[-1][0]}" if self.log else "empty"
        text = (
            f"{self.name:<4} {self.role:<9} term {self.term:<4} log {span:<10} durable {self.durable:<5} "
            f"commit {self.commit:<5} applied {self.applied:<5} leader {self.leader or '-':<3} members {self.members}"
        )
        return f"{text}  FAILED: {self.failure}" if self.failure else text


def capture_state(machine: Machine) -> NodeState:
    node = machine.node
    if node is None:
        return NodeState(name=machine.name, failure=machine.broken_reason)
    raft = node.raft
    status = raft.status()
    wal = raft.storage.wal  # type: ignore[attr-defined]  # the interface does not expose the log
    try:
        entries = wal.load_payloads(wal.entries)
    except OSError:  # the disk is failing, so show only the entries in memory
        entries = [entry for entry in wal.entries if isinstance(entry[0], bytes)]
    return NodeState(
        name=machine.name,
        role=status.role,
        term=status.term,
        leader=raft.leader,
        commit=status.commit_index,
        applied=status.applied_index,
        durable=status.durable_index,
        members=" ".join(member.name + ("" if member.voter else "?") for member in raft.members),
        failure=status.storage_error,
        log=tuple((index, term, zlib.crc32(payload)) for payload, index, term in entries),
    )


def format_report(
    options: Options,
    rule: str,
    message: str,
    at_s: float,
    story: Story,
    states: Sequence[NodeState],
    active_faults: Sequence[str],
) -> str:
    return "\n".join(
        (
            f"VIOLATION of “{rule}” at {at_s:.4f} virtual seconds, seed {options.seed}, {options.nodes} nodes",
            *_indent(message.splitlines() or [""]),
            f"replay it: {replay_command(options)}",
            "",
            "nodes  (? marks a learner)",
            *_indent(state.line() for state in states),
            "",
            *_log_table(states, message),
            "",
            f"active faults: {'; '.join(active_faults) or 'none'}",
            "",
            f"most recent events ({story.count:,} in total)",
            *_indent(event.line() for event in _last_events(story, [state.name for state in states])),
        )
    )


def violation_report(world: World, violation: Violation) -> str:
    states = [capture_state(machine) for machine in world.machines.values()]
    now_s = world.time.now_s
    return format_report(
        world.options, violation.rule, violation.message, now_s, world.story, states, active_faults(world)
    )


def active_faults(world: World) -> list[str]:
    faults = []
    hosts = [*world.machines, *(worker.host for worker in world.workers)]
    for index, host in enumerate(hosts):
        for peer in hosts[index + 1 :]:
            outbound, inbound = world.network.is_cut(host, peer), world.network.is_cut(peer, host)
            if outbound or inbound:
                faults.append(f"{host}{'-' if outbound and inbound else '>' if outbound else '<'}{peer} cut")
    for machine in world.machines.values():
        name = machine.name
        files = machine.files
        if machine.ready_at_s > world.time.now_s:
            faults.append(f"{name} is paused until {machine.ready_at_s:.4f}")
        if files.sync_duration_s is not None:
            faults.append(f"{name} syncs slowly")
        if files.capacity_bytes is not None:
            faults.append(f"{name} has {files.capacity_bytes - files.used_bytes} bytes of disk left")
        if machine.apply_delay_s:
            faults.append(f"{name} applies slowly")
        if machine.clock.jump_ms:
            faults.append(f"{name}'s wall clock is off by {machine.clock.jump_ms / 1000:+.1f} s")
        if machine.broken_reason:
            faults.append(f"{name} is broken ({machine.broken_reason})")
    return faults


def replay_command(options: Options) -> str:
    """Return the command that replays a run, omitting default settings other than the cluster size."""
    defaults = Options(seed=options.seed, nodes=options.nodes)
    if options == defaults:
        return f"make sim SEED={options.seed} NODES={options.nodes}"
    words = [f"python -m tests.campaigns.simulation --seed {options.seed} --nodes {options.nodes}"]
    aim = AIMS[options.aim]
    if options.duration_s != aim.duration_s:
        words.append(f"--duration {options.duration_s:g}")
    if options.mutant:
        words.append(f"--mutant {options.mutant}")
    if options.aim != _default_aim(options.mutant):
        words.append(f"--aim {shlex.quote(options.aim)}")
    if options.without != aim.without:
        words.append(f"--without {shlex.quote(','.join(options.without))}")
    return " ".join(words)


def _default_aim(mutant: str) -> str:
    """Return the aim that the command line uses for `mutant` by default."""
    from tests.campaigns.simulation.faults.mutants import MUTANTS  # lazy, as it loads the whole product

    return MUTANTS[mutant].aim if mutant in MUTANTS else ""


def _log_table(states: Sequence[NodeState], message: str) -> list[str]:
    """Return the most useful part of the logs as a table: one row per index, and an entry as term.checksum."""
    logs = {state.name: {index: (term, crc) for index, term, crc in state.log} for state in states if state.log}
    if not logs:
        return ["no running node has a log"]
    indexes = sorted({index for log in logs.values() for index in log})
    differing = [index for index in indexes if len({log[index] for log in logs.values() if index in log}) > 1]
    if differing:
        title = f"the logs first differ at entry {differing[0]}  (term.checksum of each entry)"
        focus = indexes.index(differing[0])
    elif (match := re.search(r"\bentry (\d+)", message)) and int(match[1]) in indexes:
        title = f"the logs agree where they overlap; around entry {match[1]}  (term.checksum of each entry)"
        focus = indexes.index(int(match[1]))
    else:
        title = "the logs agree where they overlap; last entries  (term.checksum of each entry)"
        focus = len(indexes) - ENTRIES_AFTER
    window = indexes[max(0, focus - ENTRIES_BEFORE) : max(0, focus) + ENTRIES_AFTER]
    rows = [f"{'':>8}" + "".join(f"  {name:<13}" for name in logs)]
    for index in window:
        cells = [f"{log[index][0]}.{log[index][1]:08x}" if index in log else "-" for log in logs.values()]
        mark = "  <- differ" if index in differing else ""
        rows.append(f"{index:>8}" + "".join(f"  {cell:<13}" for cell in cells) + mark)
    return [title, *(row.rstrip() for row in _indent(rows))]


def _last_events(story: Story, nodes: Sequence[str]) -> list[Event]:
    events: list[list[Event]] = []
    for source in story.sources:
        is_client = source not in nodes and source[:1] == "c" and source[1:2].isdigit()
        events.append(story.last(source, EVENTS_PER_CLIENT if is_client else EVENTS_PER_NODE))
    return merge_events(events)[-EVENTS_MAX:]


def _indent(lines: Iterable[str]) -> list[str]:
    return [f"  {line}" for line in lines]
