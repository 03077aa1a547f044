"""Structured logs on standard output: JSON lines, or columns for people if it is a terminal.

The access log does not use structlog, because it has a line for each request. With structlog, a line costs 9 µs and a
system call. Encoded by msgspec and written in batches, it costs 2 µs. A process that is killed may lose the lines of
its last tenth of a second.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import sys
import time
from typing import Any, BinaryIO, Final, cast

import msgspec
import structlog
from aiohttp.http import HttpProcessingError
from msgspec import Struct

from services.shared.store.ids import now_ms, timestamp
from services.shared.telemetry.tracing import start_recording, traceparent

_FLUSH_AFTER_S: Final = 0.1
_LINES_MAX: Final = 256  # some 64 KiB: what a pipe takes at once


class LossyStream:
    """A stream that ignores errors. If the disk is full or the reader of the pipe is gone, the line is lost, but the
    request does not fail."""

    def __init__(self, stream: BinaryIO) -> None:
        self._stream = stream

    def write(self, data: bytes) -> None:
        with contextlib.suppress(OSError):
            self._stream.write(data)

    def flush(self) -> None:
        with contextlib.suppress(OSError):
            self._stream.flush()


def configure_logs(service: str) -> None:
    """Set up the logs, and the spans if there is an OTLP address. Call it once, before the first line. `service` is in
    every line. Raises `kvstore.StartupError`."""
    shared: list[Any] = [
        structlog.contextvars.merge_contextvars,
        with_trace,
        structlog.processors.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
    ]
    if sys.stdout.isatty():
        # Plain tracebacks, because the richer ones show local variables, and so also passwords and tokens.
        console = structlog.dev.ConsoleRenderer(exception_formatter=structlog.dev.plain_traceback)
        structlog.configure(processors=[*shared, console])
    else:
        structlog.configure(
            processors=[*shared, structlog.processors.format_exc_info, _encode],
            logger_factory=structlog.BytesLoggerFactory(cast(BinaryIO, LossyStream(sys.stdout.buffer))),
            cache_logger_on_first_use=True,
        )
    structlog.contextvars.bind_contextvars(service=service)
    root = logging.getLogger()
    root.handlers = [_FromLogging()]
    root.setLevel(logging.WARNING)
    start_recording(service)


class _FromLogging(logging.Handler):
    """Sends the lines of libraries to structlog. A client that does not speak HTTP is not our error, so it gives one
    short line."""

    def emit(self, record: logging.LogRecord) -> None:
        error = record.exc_info[1] if record.exc_info else None
        log = structlog.get_logger(record.name)
        if isinstance(error, HttpProcessingError):
            log.info("not http", detail=record.getMessage(), error=str(error)[:200])
        else:
            log.log(record.levelno, record.getMessage(), exc_info=error)


def with_trace(logger: Any, method: str, event: structlog.typing.EventDict) -> structlog.typing.EventDict:
    """Add the trace to a line. This is a structlog processor."""
    trace = traceparent()
    if trace:
        event.setdefault("traceparent", trace)
    return event


def _encode(logger: Any, method: str, event: structlog.typing.EventDict) -> bytes:
    return msgspec.json.encode(event, enc_hook=repr)


class AccessLine(Struct, frozen=True, gc=False):
    """The access log's line for one request, with the same fields as other lines."""

    method: str
    path: str
    status: int
    duration_ms: float
    request_id: str
    user: int | None
    service: str
    timestamp: str
    traceparent: str
    event: str = "request"
    level: str = "info"


class AccessLog:
    """Writes a line for each request. Use it from one event loop only."""

    def __init__(self, service: str, stream: BinaryIO | None = None) -> None:
        """If `stream` is None, the log goes to standard output."""
        self._service = service
        self._stream = LossyStream(sys.stdout.buffer if stream is None else stream)
        self._for_people = stream is None and sys.stdout.isatty()
        self._encode = msgspec.json.Encoder().encode
        self._lines: list[bytes] = []
        self._timer: asyncio.TimerHandle | None = None

    def add(
        self, method: str, path: str, status: int, started_s: float, request_id: str, user: int | None, trace: str
    ) -> None:
        """Add a request that ends now. `started_s` is the value of `time.perf_counter()` when it began."""
        duration_ms = round((time.perf_counter() - started_s) * 1000, 2)
        now = timestamp(now_ms())
        line = AccessLine(method, path, status, duration_ms, request_id, user, self._service, now, trace)
        if self._for_people:
            shown = path if path.isprintable() else ascii(path)  # a stranger must not be able to control the terminal
            self._lines.append(f"{line.timestamp} {status} {method} {shown} {duration_ms} ms {request_id}".encode())
        else:
            self._lines.append(self._encode(line))
        if len(self._lines) >= _LINES_MAX:
            self.flush()
        elif self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(_FLUSH_AFTER_S, self.flush)

    def flush(self) -> None:
        """Write all waiting lines. Call it at the end."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._lines:
            self._lines.append(b"")
            data = b"\n".join(self._lines)
            self._lines = []
            self._stream.write(data)
            self._stream.flush()
