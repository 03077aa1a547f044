"""Exports, through which a backup reads a point-in-time view of all records, page by page.

A client may request a page again if the response was lost. An export closes after its last page, after `IDLE_TIMEOUT_S`
of inactivity, or when a snapshot replaces the node's state. Requests for further pages then fail with `export_ended`,
and the client starts a new export.
"""

from __future__ import annotations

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
IDLE_TIMEOUT_S = 30.0
# The default page size. Reading a page blocks the event loop for a few milliseconds.
PAGE_RECORDS = 1_000


class _ExportCursor(Struct):
    export: Export
    used_at: float
    share_owner: int
    page: int = -1  # the most recent page, whose encoded result is in `response`
    response: bytes = b""


class Exports:
    def __init__(self, env: Environment, machine: Machine) -> None:
        self._env = env
        self._machine = machine
        self._cursors: dict[int, _ExportCursor] = {}
        self._countdown = Countdown(env.scheduler.call_later)

    def read(self, request: model.Export, share_owner: int = ADMINS) -> bytes:
        """Return the encoded result of a request. Raises `Unavailable(overloaded)`, or OSError if the disk fails."""
        export_id = request.export
        now = self._env.clock.monotonic()
        if not export_id:
            closed_ids = [old_id for old_id, old in self._cursors.items() if not old.export.is_open]
            usage = Usage()
            for other in self._cursors.values():
                usage.add(other.share_owner, int(other.export.is_open))
            if not usage.allows(EXPORTS_MAX, share_owner):
                raise Unavailable(
                    f"{usage.total} backups are already in progress on this node; try again", code="overloaded"
                )
            for old_id in closed_ids[:-EXPORTS_MAX]:
                del self._cursors[old_id]
            # Ids are random so that a client cannot accidentally continue an export from before a restart.
            export_id = self._env.rng.getrandbits(62) + 1
            self._cursors[export_id] = _ExportCursor(self._machine.state.start_export(), now, share_owner)
            if not self._countdown.is_pending:
                self._countdown.start(IDLE_TIMEOUT_S / 2, self._close_idle)
        cursor = self._cursors.get(export_id)
        has_page = cursor is not None and (
            request.page == cursor.page or (request.page == cursor.page + 1 and cursor.export.is_open)
        )
        if cursor is None or not has_page:
            message = "this node no longer has that page of the export: start a new export"
            return codec.encode_result(model.ErrorResult("export_ended", message))
        cursor.used_at = now
        if request.page != cursor.page:
            export = cursor.export
            records, has_more = export.page(request.limit or PAGE_RECORDS)
            cursor.response = codec.encode_result(
                model.ExportPage(export.revision, export_id, export.size_bytes, records, has_more, export.checksum)
            )
            cursor.page = request.page
            if not has_more:
                export.close()
        return cursor.response

    def stop(self) -> None:
        self._countdown.stop()
        for cursor in self._cursors.values():
            cursor.export.close()
        self._cursors.clear()

    def _close_idle(self) -> None:
        cutoff = self._env.clock.monotonic() - IDLE_TIMEOUT_S
        for export_id, cursor in list(self._cursors.items()):
            if cursor.used_at <= cutoff:
                cursor.export.close()
                del self._cursors[export_id]
        if self._cursors:
            self._countdown.start(IDLE_TIMEOUT_S / 2, self._close_idle)
