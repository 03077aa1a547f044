"""Exports, through which a backup reads a point-in-time view of all records, page by page.

A client may request a page again if the response was lost. An export closes after its last page, after `IDLE_S` of
inactivity, or when a snapshot replaces the node's state. Requests for further pages then fail with `export_ended`, and
the client starts a new export.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec import Struct

from kvstore.protocol import codec, model
from kvstore.protocol.errors import Unavailable
from kvstore.shares import ADMINS, Usage
from kvstore.state.export import Export
from kvstore.state.machine import Machine
from kvstore.system.env import Environment
from kvstore.system.timing.countdown import Countdown

# Each open export may hold 100 MiB of memory, and as much disk space as the store used when it started.
EXPORTS_MAX = 4
# Long enough for a client to write a page to disk and reconnect.
IDLE_S = 30.0
# The default page size. Reading a page blocks the event loop for a few milliseconds.
PAGE_RECORDS = 1_000


class _UnderWay(Struct):
    export: Export
    used_at: float
    caller: int
    page: int = -1  # the most recent page, whose encoded result is in `response`
    response: bytes = b""


class Exports:
    def __init__(self, env: Environment, machine: Callable[[], Machine]) -> None:
        self._env = env
        self._machine = machine
        self._under_way: dict[int, _UnderWay] = {}
        self._countdown = Countdown(env.scheduler.call_later)

    def read(self, request: model.Export, caller: int = ADMINS) -> bytes:
        """Return the encoded result of a request. Raises `Unavailable(overloaded)`, or OSError if the disk fails."""
        name, now = request.export, self._env.clock.monotonic()
        if not name:
            ended = [name for name, found in self._under_way.items() if not found.export.is_open]
            usage = Usage()
            for one in self._under_way.values():
                usage.add(one.caller, int(one.export.is_open))
            if not usage.allows(EXPORTS_MAX, caller):
                raise Unavailable(f"{usage.total} backups are being read from this node; try again", code="overloaded")
            for old in ended[:-EXPORTS_MAX]:
                del self._under_way[old]
            # Ids are random so that a client cannot accidentally continue an export from before a restart.
            name = self._env.rng.getrandbits(62) + 1
            self._under_way[name] = _UnderWay(self._machine().begin_export(), now, caller)
            if not self._countdown.runs:
                self._countdown.start(IDLE_S / 2, self._look)
        found = self._under_way.get(name)
        has_page = found is not None and (
            request.page == found.page or (request.page == found.page + 1 and found.export.is_open)
        )
        if found is None or not has_page:
            why = "this node no longer has that page of the export: start a new export"
            return codec.encode_result(model.ErrorResult("export_ended", why))
        found.used_at = now
        if request.page != found.page:
            export = found.export
            records, more = export.page(request.limit or PAGE_RECORDS)
            found.response = codec.encode_result(
                model.ExportPage(export.revision, name, export.size_bytes, records, more, export.checksum)
            )
            found.page = request.page
            if not more:
                export.close()
        return found.response

    def stop(self) -> None:
        """Close all exports."""
        self._countdown.stop()
        for found in self._under_way.values():
            found.export.close()
        self._under_way.clear()

    def _look(self) -> None:
        idle_since = self._env.clock.monotonic() - IDLE_S
        for name, found in list(self._under_way.items()):
            if found.used_at <= idle_since:
                found.export.close()
                del self._under_way[name]
        if self._under_way:
            self._countdown.start(IDLE_S / 2, self._look)
