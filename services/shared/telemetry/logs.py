"""Structured logging to standard output: JSON lines, or a human-readable format on a terminal.

The access log bypasses structlog, which costs 9 µs and a system call per line. Batched msgspec encoding costs 2 µs, but
a killed process may lose its last 0.1 s of lines.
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
_LINES_MAX: Final = 256  # about 64 KiB, the capacity of a pipe


class LossyStream:
    """A stream that ignores errors, so that a full disk or broken pipe cannot fail a request."""

    def __init__(self, stream: BinaryIO) -> None:
        self._stream = stream

    def write(self, data: bytes) -> None:
        with contextlib.suppress(OSError):
            self._stream.write(data)

    def flush(self) -> None:
        with contextlib.suppress(OSError):
            self._stream.flush()


def configure_logs(service: str) -> None:
    """Configure logging and, if an OTLP endpoint is set, tracing. Raises `kvstore.StartupError`.

    Call once, before anything is logged.
    """
    common_processors: list[Any] = [
        structlog.contextvars.merge_contextvars,
        add_traceparent,
        structlog.processors.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
    ]
    if sys.stdout.isatty():
        # Rich tracebacks would show local variables, including passwords and tokens.
        console = structlog.dev.ConsoleRenderer(exception_formatter=structlog.dev.plain_traceback)
        structlog.configure(processors=[*common_processors, console])
    else:
        structlog.configure(
            processors=[*common_processors, structlog.processors.format_exc_info, _encode],
            logger_factory=structlog.BytesLoggerFactory(cast(BinaryIO, LossyStream(sys.stdout.buffer))),
            cache_logger_on_first_use=True,
        )
    structlog.contextvars.bind_contextvars(service=service)
    root = logging.getLogger()
    root.handlers = [_StructlogHandler()]
    root.setLevel(logging.WARNING)
    start_recording(service)


class _StructlogHandler(logging.Handler):
    """Forwards standard library logging to structlog. Malformed HTTP is logged briefly, as a client error."""

    def emit(self, record: logging.LogRecord) -> None:
        error = record.exc_info[1] if record.exc_info else None
        log = structlog.get_logger(record.name)
        if isinstance(error, HttpProcessingError):
            log.info("malformed HTTP request", detail=record.getMessage(), error=str(error)[:200])
        else:
            log.log(record.levelno, record.getMessage(), exc_info=error)


def add_traceparent(logger: Any, method: str, event: structlog.typing.EventDict) -> structlog.typing.EventDict:
    trace = traceparent()
    if trace:
        event.setdefault("traceparent", trace)
    return event


def _encode(logger: Any, method: str, event: structlog.typing.EventDict) -> bytes:
    return msgspec.json.encode(event, enc_hook=repr)


class AccessLine(Struct, frozen=True, gc=False):
    """An access log entry, including the fields common to all log lines."""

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
    """A buffered access log. Must be used from a single event loop."""

    def __init__(self, service: str, stream: BinaryIO | None = None) -> None:
        self._service = service
        self._stream = LossyStream(sys.stdout.buffer if stream is None else stream)
        self._is_terminal = stream is None and sys.stdout.isatty()
        self._encode = msgspec.json.Encoder().encode
        self._lines: list[bytes] = []
        self._timer: asyncio.TimerHandle | None = None

    def add(
        self, method: str, path: str, status: int, started_s: float, request_id: str, user: int | None, trace: str
    ) -> None:
        """Log a completed request. `started_s` is its start time by `time.perf_counter()`."""
        duration_ms = round((time.perf_counter() - started_s) * 1000, 2)
        now = timestamp(now_ms())
        line = AccessLine(method, path, status, duration_ms, request_id, user, self._service, now, trace)
        if self._is_terminal:
            safe_path = path if path.isprintable() else ascii(path)  # prevent terminal escape injection
            self._lines.append(f"{line.timestamp} {status} {method} {safe_path} {duration_ms} ms {request_id}".encode())
        else:
            self._lines.append(self._encode(line))
        if len(self._lines) >= _LINES_MAX:
            self.flush()
        elif self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(_FLUSH_AFTER_S, self.flush)

    def flush(self) -> None:
        """Write all buffered lines. Must be called at shutdown."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._lines:
            self._lines.append(b"")
            data = b"\n".join(self._lines)
            self._lines = []
            self._stream.write(data)
            self._stream.flush()
