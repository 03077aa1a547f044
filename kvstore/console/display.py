"""Formatting of numbers, values and plots. The results are unescaped, so templates must escape them."""

from __future__ import annotations

import codecs
import math
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import groupby
from typing import Any, Final, NamedTuple
from urllib.parse import urlencode

import msgspec

from kvstore.console.monitor import SAMPLE_WINDOW_S, ClusterView
from kvstore.protocol.keys import show_key

PREVIEW_BYTES: Final = 160  # about one table row
DISPLAY_BYTES_MAX: Final = 64 * 1024  # per value; larger ones can be downloaded
_HEX_BYTES_MAX: Final = 4 * 1024  # 256 lines
_JSON_GROWTH_MAX: Final = 4 * 1024 * 1024  # limits the worst-case indentation of deeply nested JSON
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
    depth_max = text.count("[") + text.count("{")
    if len(value) <= DISPLAY_BYTES_MAX and text.startswith(("[", "{")) and depth_max * len(text) < _JSON_GROWTH_MAX:
        with suppress(msgspec.DecodeError, RecursionError):  # fall back to plain text
            return FormattedValue("JSON", printable(msgspec.json.format(text), keep="\n"), len(value))
    return FormattedValue("Text", printable(text, keep="\n\t"), min(len(value), DISPLAY_BYTES_MAX))


def preview(value: bytes) -> str:
    """Format the start of a value as a single line."""
    text = _decode_prefix(value, PREVIEW_BYTES)
    line = repr(value[:PREVIEW_BYTES]) if text is None else printable(text)
    return line + "…" if len(value) > PREVIEW_BYTES else line


def _decode_prefix(value: bytes, bytes_max: int) -> str | None:
    """Decode the start of a value as UTF-8, or return None if it is binary."""
    try:
        text = codecs.getincrementaldecoder("utf-8")().decode(value[:bytes_max], final=len(value) <= bytes_max)
    except UnicodeDecodeError:
        return None
    return None if "\0" in text else text


def printable(text: str, keep: str = "") -> str:
    """Escape non-printable characters, such as bidirectional overrides, except for those in `keep`."""
    return "".join(char if char.isprintable() or char in keep else ascii(char)[1:-1] for char in text)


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
    **{func.__name__: func for func in (preview, printable, number, size, duration, show_key)},
}
