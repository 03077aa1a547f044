"""The exports of this node. A backup reads all records of one moment through an export, page by page.

If the response with a page is lost, the client asks for that page again. An export is closed with its last page, after
`IDLE_S` without a request, and when a snapshot replaces the state of this node. If the client then asks for another
page, it gets `export_ended` and begins a new export.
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

# Exports at one time. Each may keep 100 MiB of memory, and as much disk space as the store had when it began.
EXPORTS_MAX = 4
# Longer than a client needs to write a page to its disk, and to connect again.
IDLE_S = 30.0
# The size of a page, unless the client chooses one. For the few milliseconds of a page, the node does nothing else.
PAGE_RECORDS = 1_000


class _UnderWay(Struct):
    export: Export
    used_at: float
    caller: int
    page: int = -1  # the number of the last page; `response` is its encoded result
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
            # The name is random, so a client cannot continue an export from before a restart by accident.
            name = self._env.rng.getrandbits(62) + 1
            self._under_way[name] = _UnderWay(self._machine().begin_export(), now, caller)
            if not self._countdown.runs:
                self._countdown.start(IDLE_S / 2, self._look)
        found = self._under_way.get(name)
        has_page = found is not None and (
            request.page == found.page or (request.page == found.page + 1 and found.export.is_open)
        )
        if found is None or not has_page:
            why = "this node no longer has that page of the export: begin another export"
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
        """Close the exports that nobody has asked for lately."""
        idle_since = self._env.clock.monotonic() - IDLE_S
        for name, found in list(self._under_way.items()):
            if found.used_at <= idle_since:
                found.export.close()
                del self._under_way[name]
        if self._under_way:
            self._countdown.start(IDLE_S / 2, self._look)
