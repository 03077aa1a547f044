"""Strict serializability checker for transactions that read and append to lists.

The approach is Elle's (Kingsbury and Alvaro, "Elle: Inferring Isolation Anomalies from Experimental Observations",
2020). Elements are unique, so reading a list reveals which transactions wrote to its key and in what order. This yields
dependency edges that any serial order must respect:

- ww: A wrote the element before B's;
- wr: A wrote the last element that B read;
- rw: A read the list without B's element;
- real time: A returned before B was called. Routing these through a helper node per return takes O(n) edges, not n².

A cycle is a violation, and is named after its anomaly: G0 (only ww edges), G1c (ww and wr), G-single (one rw edge) or
G2 (several rw edges, as in write skew). The suffix `-realtime` means that it includes a real-time edge.

Simpler violations, such as lost, duplicated or partially visible appends, are detected before the graph is built.

A transaction with an unknown outcome counts as committed if one of its elements was observed, and is otherwise ignored.
For short lists, a valid history is checked in roughly linear time.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from msgspec import Struct

from tests.support.checkers.graph import Graph
from tests.support.checkers.history import NEVER, Entry, format_entries
from tests.support.checkers.verdict import Inconsistent

LIST_TAIL_LENGTH = 12


class Append(Struct, frozen=True, gc=False):
    key: str
    element: int

    def __str__(self) -> str:
        return f"{self.key} += {self.element}"


class Read(Struct, frozen=True, gc=False):
    key: str

    def __str__(self) -> str:
        return f"read {self.key}"


class Steps(Struct, frozen=True):
    """A transaction's appends and reads, in order. Elements are unique across the history."""

    steps: tuple[Append | Read, ...]

    def __str__(self) -> str:
        return "{" + "; ".join(map(str, self.steps)) + "}"


class Lists(Struct, frozen=True):
    """The result of `Steps`: one list per read, None per append."""

    lists: tuple[tuple[int, ...] | None, ...]

    def __str__(self) -> str:
        return "; ".join("…" if seen is None else _format_list(seen) for seen in self.lists)


def _format_list(seen: tuple[int, ...]) -> str:
    skipped = f"{len(seen) - LIST_TAIL_LENGTH} more, then " if len(seen) > LIST_TAIL_LENGTH else ""
    return f"[{skipped}{' '.join(map(str, seen[-LIST_TAIL_LENGTH:]))}]"


class _Writer(NamedTuple):
    entry: Entry
    key: str
    is_last: bool  # whether this is the transaction's last append to the key
    previous: int | None  # the transaction's previous append to the key


def check_append(entries: Sequence[Entry]) -> None:
    """Check a history of list transactions.

    Raise `Inconsistent` with the rule `unwritten_element`, `failed_append_seen`, `duplicate_append`,
    `intermediate_read`, `own_writes`, `incompatible_orders`, `lost_append` or `cycle`.
    """
    writers = _index_writers(entries)
    reads: dict[str, list[tuple[Entry, tuple[int, ...]]]] = {}
    for entry in entries:
        if entry.is_ok:
            for key, seen in _external_reads(entry):
                reads.setdefault(key, []).append((entry, seen))
    orders: dict[str, tuple[int, ...]] = {}
    for key, key_reads in reads.items():
        longest_entry, longest = max(key_reads, key=lambda read: len(read[1]))
        _check_elements(key, longest_entry, longest, writers)
        for entry, seen in key_reads:
            if seen != longest[: len(seen)]:
                _check_elements(key, entry, seen, writers)
                raise Inconsistent(
                    "incompatible_orders", _describe_divergence(key, (longest_entry, longest), (entry, seen))
                )
            _check_atomic(key, entry, seen, writers)
        orders[key] = longest
    _check_none_lost(entries, reads)
    _check_cycles(entries, writers, reads, orders)


def _index_writers(entries: Sequence[Entry]) -> dict[int, _Writer]:
    writers: dict[int, _Writer] = {}
    for entry in entries:
        last: dict[str, int] = {}
        for step in entry.operation.steps:
            if isinstance(step, Append):
                assert step.element not in writers, "appended elements must be unique"
                previous = last.get(step.key)
                writers[step.element] = _Writer(entry, step.key, True, previous)
                if previous is not None:
                    writers[previous] = writers[previous]._replace(is_last=False)
                last[step.key] = step.element
    return writers


def _external_reads(entry: Entry) -> list[tuple[str, tuple[int, ...]]]:
    """Return (key, elements) for each key that the transaction read, after verifying and stripping its own appends."""
    base: dict[str, tuple[int, ...]] = {}
    appended_by_key: dict[str, list[int]] = {}
    for step, seen in zip(entry.operation.steps, entry.result.lists, strict=True):
        appended = appended_by_key.setdefault(step.key, [])
        if isinstance(step, Append):
            appended.append(step.element)
            continue
        external = seen[: len(seen) - len(appended)]
        if seen[len(external) :] != tuple(appended) or base.setdefault(step.key, external) != external:
            raise Inconsistent(
                "own_writes",
                f"a read of {step.key} contradicts earlier steps of its transaction:\n{format_entries([entry])}",
            )
    return list(base.items())


def _describe_divergence(key: str, first: tuple[Entry, tuple[int, ...]], second: tuple[Entry, tuple[int, ...]]) -> str:
    index = next(index for index, pair in enumerate(zip(first[1], second[1], strict=False)) if pair[0] != pair[1])
    return (
        f"two reads of {key} diverge after {index} elements, continuing with {first[1][index]} and "
        f"{second[1][index]}:\n{format_entries([first[0], second[0]])}"
    )


def _check_elements(key: str, entry: Entry, seen: tuple[int, ...], writers: dict[int, _Writer]) -> None:
    checked: set[int] = set()
    for element in seen:
        writer = writers.get(element)
        if writer is None or writer.key != key:
            raise Inconsistent(
                "unwritten_element", f"{element} was never appended to {key}:\n{format_entries([entry])}"
            )
        if element in checked:
            raise Inconsistent(
                "duplicate_append", f"{element} appears twice in {key}:\n{format_entries([writer.entry, entry])}"
            )
        if writer.entry.is_failed:
            raise Inconsistent(
                "failed_append_seen",
                f"{element} appears in {key} although its append failed:\n{format_entries([writer.entry, entry])}",
            )
        if writer.entry.called > entry.returned:
            raise Inconsistent(
                "unwritten_element",
                f"{element} was read before it was appended:\n{format_entries([entry, writer.entry])}",
            )
        checked.add(element)


def _check_atomic(key: str, entry: Entry, seen: tuple[int, ...], writers: dict[int, _Writer]) -> None:
    """Check that a read saw each transaction's appends to `key` either contiguously or not at all."""
    if not seen:
        return
    last = writers[seen[-1]]
    if last.entry is entry or last.entry.called > entry.returned:
        raise Inconsistent(
            "unwritten_element", f"{seen[-1]} was read before it was appended:\n{format_entries([entry, last.entry])}"
        )
    is_torn = not last.is_last
    for index, element in enumerate(seen):
        previous = writers[element].previous
        is_torn = is_torn or (previous is not None and (index == 0 or seen[index - 1] != previous))
    if is_torn:
        raise Inconsistent(
            "intermediate_read",
            f"{key} was read in the middle of a transaction:\n{format_entries([last.entry, entry])}",
        )


def _check_none_lost(entries: Sequence[Entry], reads: dict[str, list[tuple[Entry, tuple[int, ...]]]]) -> None:
    """Check that no acknowledged append is missing. The cycle check would catch this too, but less clearly."""
    latest = {key: max(key_reads, key=lambda read: read[0].called) for key, key_reads in reads.items()}
    for entry in entries:
        if not entry.is_ok:
            continue
        for step in entry.operation.steps:
            if isinstance(step, Append) and step.key in latest:
                reader, seen = latest[step.key]
                if entry.returned < reader.called and step.element not in seen:
                    raise Inconsistent(
                        "lost_append",
                        f"{step.element} was acknowledged, but is missing from {step.key} "
                        f"later:\n{format_entries([entry, reader])}",
                    )


def _check_cycles(
    entries: Sequence[Entry],
    writers: dict[int, _Writer],
    reads: dict[str, list[tuple[Entry, tuple[int, ...]]]],
    orders: dict[str, tuple[int, ...]],
) -> None:
    observed = {id(writers[element].entry) for order in orders.values() for element in order}
    nodes = [entry for entry in entries if entry.is_ok or id(entry) in observed]
    node_by_id = {id(entry): index for index, entry in enumerate(nodes)}
    graph = Graph(len(nodes), len(nodes))
    unobserved_writers: dict[str, list[int]] = {}
    for index, entry in enumerate(nodes):
        for step in entry.operation.steps:
            if isinstance(step, Append) and step.element not in orders.get(step.key, ()):
                unobserved_writers.setdefault(step.key, []).append(index)
    for key, order in orders.items():
        writer_nodes = [node_by_id[id(writers[element].entry)] for element in order]
        # Committed elements that were never observed must follow all observed ones.
        later_writers = unobserved_writers.get(key, ())
        for earlier, later in pairwise(writer_nodes):
            graph.add(earlier, later, f"ww on {key}")
        for target in later_writers:
            if writer_nodes:
                graph.add(writer_nodes[-1], target, f"ww on {key}")
        for entry, seen in reads[key]:
            reader = node_by_id[id(entry)]
            if seen:
                graph.add(writer_nodes[len(seen) - 1], reader, f"wr on {key}")
            if len(seen) < len(order):
                graph.add(reader, writer_nodes[len(seen)], f"rw on {key}")
            else:
                for target in later_writers:
                    graph.add(reader, target, f"rw on {key}")
    _add_real_time_edges(graph, nodes)
    cycle = graph.cycle()
    if cycle:
        raise Inconsistent("cycle", _describe_cycle(cycle, nodes))


def _add_real_time_edges(graph: Graph, nodes: Sequence[Entry]) -> None:
    """Link each return to all later calls through a chain of helper nodes. Returns are tagged `~index`."""
    events = sorted(
        [(entry.called, index) for index, entry in enumerate(nodes)]
        + [(entry.returned, ~index) for index, entry in enumerate(nodes) if entry.returned != NEVER]
    )
    barrier = len(nodes) - 1
    for _, index in events:
        if index >= 0:
            if barrier >= len(nodes):
                graph.add(barrier, index, "real time")
        else:
            if barrier >= len(nodes):
                graph.add(barrier, barrier + 1, "real time")
            barrier += 1
            graph.add(~index, barrier, "real time")


def _describe_cycle(cycle: list[tuple[int, str]], nodes: Sequence[Entry]) -> str:
    steps = [(nodes[index], name) for index, name in cycle if index < len(nodes)]
    names = [name for _, name in steps]
    rw_count = sum(1 for name in names if name.startswith("rw"))
    if rw_count:
        anomaly = "G2" if rw_count > 1 else "G-single"
    else:
        anomaly = "G1c" if any(name.startswith("wr") for name in names) else "G0"
    if "real time" in names:
        anomaly += "-realtime"
    lines = [f"{anomaly}: each of these must come before the next, and the last before the first:"]
    for entry, name in steps:
        lines += [f"  {entry}", f"    {_EDGE_DESCRIPTIONS[name.split()[0]]} ({name})"]
    return "\n".join(lines)


_EDGE_DESCRIPTIONS = {
    "ww": "wrote the element before the next one's",
    "wr": "wrote the last element that the next one read",
    "rw": "read the list before the next one appended to it",
    "real": "returned before the next one was called",
}
