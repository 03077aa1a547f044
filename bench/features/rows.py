"""The rows of the table."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from enum import StrEnum
from functools import partial
from typing import Any, NamedTuple

from bench.features import commands, workloads
from bench.features.store import Group


class Interface(StrEnum):
    ASYNCIO = "asyncio"
    BLOCKING = "blocking"
    EMBEDDED_ASYNCIO = "embedded asyncio"
    EMBEDDED_BLOCKING = "embedded blocking"
    COMMAND = "command"
    EMBEDDED_COMMAND = "embedded command"


class Peer(StrEnum):
    ETCD = "etcd"
    SQLITE = "SQLite"
    POSTGRES = "PostgreSQL"


class Row(NamedTuple):
    group: Group
    interface: Interface
    feature: str
    workload: Callable[[Any], Any]  # a function of `commands`, or a coroutine function of `workloads`

    @property
    def name(self) -> str:
        return f"{self.interface}: {self.feature}"

    @property
    def peer(self) -> Peer:
        if self.group is Group.QUEUE:
            return Peer.POSTGRES
        return Peer.SQLITE if self.interface.startswith("embedded") else Peer.ETCD


_ASYNCIO = (Interface.ASYNCIO,)
_COMMAND = (Interface.COMMAND,)
_EMBEDDED_COMMAND = (Interface.EMBEDDED_COMMAND,)
_CLIENTS = (Interface.ASYNCIO, Interface.BLOCKING)
_EMBEDDED = (Interface.EMBEDDED_ASYNCIO, Interface.EMBEDDED_BLOCKING)
_LIBRARIES = _CLIENTS + _EMBEDDED
# For calls so large that the interface adds nothing. python-etcd3 is slow on large messages, which would flatter us.
_ONE_OF_EACH = (Interface.ASYNCIO, Interface.EMBEDDED_BLOCKING)


def _rows() -> Iterator[Row]:
    """Yield the rows in running order: within a group, reads come before writes."""
    features: dict[Group, list[tuple[str, tuple[Interface, ...], Callable[[Any], Any]]]] = {
        Group.SMALL: [
            ("get", _LIBRARIES, workloads.get),
            ("get_many of 1,000", _LIBRARIES, workloads.get_many),
            ("put", _LIBRARIES, workloads.put),
            ("put with a ttl", _CLIENTS, workloads.put_with_ttl),
            ("read, modify and write", _LIBRARIES, workloads.increment),
            ("read, modify and write, 16 callers", _CLIENTS, partial(workloads.increment, callers=16)),
            ("watch latency, idle", _CLIENTS, partial(workloads.watch, is_idle=True)),
            ("watch latency, back to back", _CLIENTS, partial(workloads.watch, is_idle=False)),
            ("free lock", _CLIENTS, workloads.free_lock),
            ("lock hand-over, 1 waiter", _CLIENTS, partial(workloads.hand_over, waiters=1)),
            ("lock hand-over, 50 waiters", _CLIENTS, partial(workloads.hand_over, waiters=50)),
            ("--help", _COMMAND, commands.show_help),
            ("get", _COMMAND, commands.get),
            ("put", _COMMAND, commands.put),
        ],
        Group.QUEUE: [
            ("job latency", _ASYNCIO, workloads.job_latency),
            ("drain 2,000 jobs", _ASYNCIO, workloads.drain),
            ("enqueue a job", _ASYNCIO, workloads.enqueue),
        ],
        Group.REOPENED: [("reopen, put and close", _EMBEDDED, workloads.reopen)],
        Group.LARGE_VALUES: [
            ("get of 100 KB", _LIBRARIES, partial(workloads.get, value_bytes=100_000)),
            ("get of 1 MiB", _ONE_OF_EACH, partial(workloads.get, value_bytes=1 << 20)),
            ("put of 100 KB", _LIBRARIES, partial(workloads.put, value_bytes=100_000)),
            ("put of 1 MiB", _ONE_OF_EACH, partial(workloads.put, value_bytes=1 << 20)),
        ],
        Group.BULK: [
            ("delete_prefix of 20,000", _ONE_OF_EACH, workloads.delete_prefix),
            ("put_many of 20,000", _ONE_OF_EACH, workloads.put_many),
            ("transaction of 1,000 puts", _LIBRARIES, workloads.transaction),
            ("import of 20,000", _EMBEDDED_COMMAND, commands.import_records),
            ("export of 20,000", _EMBEDDED_COMMAND, commands.export_records),
        ],
        Group.MANY_RECORDS: [
            ("count of 200,000", _ONE_OF_EACH, workloads.count),
            ("scan of 200,000", _ASYNCIO + _EMBEDDED, workloads.scan),
            ("reverse scan of 200,000", _ONE_OF_EACH, partial(workloads.scan, reverse=True)),
            ("page of 50", _LIBRARIES, workloads.page),
            ("last page of 50", _EMBEDDED, workloads.last_page),
            ("get among 200,000", _EMBEDDED, workloads.get),
        ],
        Group.INDEXED: [
            ("index lookup", _EMBEDDED, workloads.look_up),
            ("index page of 50", _EMBEDDED, workloads.index_page),
            ("insert with two indexes", _EMBEDDED, workloads.insert),
        ],
        Group.MEGABYTES: [
            ("backup of 200 MB", _COMMAND, commands.back_up),
            ("check a backup of 200 MB", _COMMAND, commands.check_backup),
            ("restore of 200 MB", _COMMAND, commands.restore),
            ("join with 200 MB", _COMMAND, commands.join),
        ],
    }
    for group, entries in features.items():
        for feature, interfaces, workload in entries:
            yield from (Row(group, interface, feature, workload) for interface in interfaces)


ROWS = {row.name: row for row in _rows()}
