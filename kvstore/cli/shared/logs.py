"""Structured logging to standard error."""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, TextIO, cast

from kvstore.system.env import Log

if TYPE_CHECKING:
    import structlog

FORMATS = ("auto", "json", "console")
LEVELS = ("debug", "info", "warning", "error")


class LossyStream:
    """A stream that ignores write errors, so that logging to a full disk or a broken pipe cannot crash a node."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write(self, text: str) -> None:
        with suppress(OSError):
            self._stream.write(text)

    def flush(self) -> None:
        with suppress(OSError):
            self._stream.flush()


def server_log(node: str, log_format: str, level: str) -> Log:
    """Return a logger that adds the node's name to each line. `auto` means `console` on a terminal, else `json`."""
    with _without_rich():
        import structlog  # slow to import, and most commands do not need it

    is_terminal = sys.stderr.isatty()
    renderer: structlog.typing.Processor
    if log_format == "json" or (log_format == "auto" and not is_terminal):
        renderer = structlog.processors.JSONRenderer()
    else:
        renderer = structlog.dev.ConsoleRenderer(colors=is_terminal, pad_event_to=24)
    log: Log = structlog.wrap_logger(
        structlog.PrintLogger(cast(TextIO, LossyStream(sys.stderr))),
        processors=[
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            structlog.processors.format_exc_info,
            renderer,
        ],
        wrapper_class=structlog.make_filtering_bound_logger(getattr(logging, level.upper())),
        cache_logger_on_first_use=True,
        node=node,
    )
    return log


@contextmanager
def _without_rich() -> Iterator[None]:
    """Stop structlog from importing rich, which we do not use and which would add 20% to a node's startup time."""
    is_hidden = sys.modules.setdefault("rich", None) is None  # type: ignore[arg-type]
    try:
        yield
    finally:
        if is_hidden:
            del sys.modules["rich"]
