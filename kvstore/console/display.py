"""Formatting of numbers, values and plots. Only `isolate` returns HTML; templates escape the other results."""

from __future__ import annotations

import codecs
import math
import re
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import groupby
from typing import Any, Final, NamedTuple
from urllib.parse import unquote, urlencode

import msgspec
from markupsafe import Markup

from kvstore.console.monitor import SAMPLE_WINDOW_S, ClusterView
from kvstore.protocol.indexes import is_nested_deeper
from kvstore.protocol.keys import QUEUES_PREFIX, parse_key, show_key
from kvstore.protocol.text import escape_controls

PREVIEW_CHARS: Final = 160  # about one table row
DISPLAY_BYTES_MAX: Final = 64 * 1024  # per value; larger ones can be downloaded
_HEX_BYTES_MAX: Final = 4 * 1024  # 256 lines
_JSON_DEPTH_MAX: Final = 32  # indentation then adds at most about 4 MiB
_TIME_MAX_S: Final = 253_402_300_799  # the end of the year 9999
_RIGHT_TO_LEFT: Final = r"\u0590-\u08ff\ufb1d-\ufdff\ufe70-\ufefc\U00010800-\U00010fff\U0001e800-\U0001efff"
# A phrase includes its numbers and punctuation, but not the quotes and slashes that separate the parts of a key.
_RIGHT_TO_LEFT_PHRASE: Final = re.compile(
    rf"""([{_RIGHT_TO_LEFT}](?:(?:[^"'/\nA-Za-z]|(?<=\d)/(?=\d))*[{_RIGHT_TO_LEFT}\d.!?])?)"""
)
_PLACEHOLDER: Final = "–"


class FormattedValue(NamedTuple):
    """The first `size_bytes` of a value, formatted for display. `kind` is `JSON`, `Text` or `Bytes`."""

    kind: str
    text: str
    size_bytes: int


def format_value(value: bytes) -> FormattedValue:
    """Format the start of a value as indented JSON, text or a hex dump."""
    text = _decode_prefix(value, DISPLAY_BYTES_MAX)
    if text is None:
        rows = ((offset, value[offset : offset + 16]) for offset in range(0, min(len(value), _HEX_BYTES_MAX), 16))
        lines = (
            f"{offset:04x}  {row.hex(' '):47}  {''.join(chr(byte) if 32 <= byte < 127 else '.' for byte in row)}"
            for offset, row in rows
        )
        return FormattedValue("Bytes", "\n".join(lines), min(len(value), _HEX_BYTES_MAX))
    kind = "JSON" if _is_json(value) else "Text"
    if kind == "JSON" and len(value) <= DISPLAY_BYTES_MAX and not is_nested_deeper(value, _JSON_DEPTH_MAX):
        text = msgspec.json.format(text)
    return FormattedValue(kind, escape_controls(text, keep="\n\t"), min(len(value), DISPLAY_BYTES_MAX))


def _is_json(value: bytes) -> bool:
    """Return whether the whole value is a JSON object or array."""
    try:
        msgspec.json.decode(value.decode(), type=msgspec.Raw)
    except (ValueError, RecursionError):
        return False
    return value.lstrip().startswith((b"[", b"{"))


def preview(value: bytes) -> str:
    """Format the start of a value as a single line."""
    text = _decode_prefix(value, 8 * PREVIEW_CHARS)  # more than is shown, because escaping depends on what follows
    line = repr(value[:PREVIEW_CHARS]) if text is None else escape_controls(text)
    return line[:PREVIEW_CHARS] + "…" if len(line) > PREVIEW_CHARS else line


def _decode_prefix(value: bytes, bytes_max: int) -> str | None:
    """Decode the start of a value as UTF-8, or return None if it is binary."""
    try:
        text = codecs.getincrementaldecoder("utf-8")().decode(value[:bytes_max], final=len(value) <= bytes_max)
    except UnicodeDecodeError:
        return None
    return None if "\0" in text else text


def isolate(text: str) -> Markup:
    """Return text as HTML in which right-to-left phrases cannot reorder their surroundings, such as a tuple's parts."""
    pieces = enumerate(_RIGHT_TO_LEFT_PHRASE.split(text))
    return Markup().join(Markup("<bdi>{}</bdi>").format(piece) if index % 2 else piece for index, piece in pieces)


def printable(text: str) -> Markup:
    return isolate(escape_controls(text))


def queue_name(prefix: bytes) -> str:
    """Return the name of the queue that has this prefix."""
    spelling = prefix.removeprefix(QUEUES_PREFIX).removesuffix(b"/").decode(errors="backslashreplace")
    if spelling.startswith("("):
        with suppress(ValueError):  # any client with write access can invent a prefix
            return show_key(parse_key(unquote(spelling)))
    return unquote(spelling)


def number(value: float | None, digits: int = 0) -> str:
    return _PLACEHOLDER if value is None else f"{value:,.{digits}f}"


def size(size_bytes: float | None) -> str:
    if size_bytes is None:
        return _PLACEHOLDER
    power = min((max(int(size_bytes), 1).bit_length() - 1) // 10, 4)
    return f"{size_bytes / 1024**power:,.{min(power, 1)}f} {('B', 'KiB', 'MiB', 'GiB', 'TiB')[power]}"


def duration(seconds: float | None) -> str:
    if seconds is None:
        return _PLACEHOLDER
    for unit, unit_s in (("days", 86_400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * unit_s:
            return f"{seconds // unit_s:,.0f} {unit}"
    return f"{seconds:.0f} s"


def timestamp(at_s: float) -> str:
    """Format a Unix time in UTC, to match the node logs."""
    if not 0 < at_s <= _TIME_MAX_S:  # from a damaged dead letter
        return _PLACEHOLDER
    return time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(at_s))


def link(path: str, **parameters: bytes | str | int | None) -> str:
    """Build a page URL, omitting empty parameters and formatting bytes as keys."""
    query = {
        name: show_key(value) if isinstance(value, bytes) else value if isinstance(value, str) else int(value)
        for name, value in parameters.items()
        if value
    }
    return f"{path}?{urlencode(query)}" if query else path


class Plot(NamedTuple):
    """SVG paths for a 1000 by 100 view box. `top` is the maximum of the y axis."""

    top: float
    line: str
    area: str
    marks: str


def build_plot(cluster: ClusterView, statistic: str) -> Plot:
    """Plot one field of the samples, leaving gaps for missing values and marking each loss of a leader."""

    def to_x(at_s: float) -> int:
        return round(1000 - (cluster.samples[-1].at_s - at_s) / SAMPLE_WINDOW_S * 1000)

    points = [(x, getattr(sample, statistic)) for sample in cluster.samples if (x := to_x(sample.at_s)) >= 0]
    top = _round_up([value or 0 for _, value in points])
    line = area = ""
    for is_gap, run in groupby(points, key=lambda point: point[1] is None):
        if not is_gap:
            segment = list(run)
            path = "L".join(f"{x} {100 - value / top * 100:.1f}" for x, value in segment)
            line += f"M{path}h0"
            area += f"M{segment[0][0]} 100L{path}V100Z"
    return Plot(
        top, line, area, "".join(f"M{x} 0V100" for election in cluster.elections if (x := to_x(election.lost_s)) >= 0)
    )


def _round_up(values: Sequence[float]) -> float:
    """Round the largest value up to 2, 4, 6, 10, 20, 40, …, so that the axis midpoint is an integer."""
    largest = max([2, *values])
    power = 10 ** math.floor(math.log10(largest))
    return float(next(step * power for step in (1, 2, 4, 6, 10) if step * power >= largest))


FILTERS: Final[dict[str, Callable[..., Any]]] = {
    "shown": format_value,
    "moment": timestamp,
    **{func.__name__: func for func in (preview, isolate, printable, queue_name, number, size, duration, show_key)},
}
