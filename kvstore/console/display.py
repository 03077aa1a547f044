"""Numbers, values and plots as people read them. All functions return plain text, which the templates escape."""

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

from kvstore.console.monitor import SAMPLES_FOR_S, ClusterView
from kvstore.protocol.keys import show_key

PREVIEW_BYTES: Final = 160  # about a line of a table
SHOWN_BYTES_MAX: Final = 64 * 1024  # of one value. Nobody reads more in a page, and the whole value can be downloaded
_HEX_BYTES_MAX: Final = 4 * 1024  # 256 lines
_JSON_GROWTH_MAX: Final = 4 * 1024 * 1024  # bytes of indentation, at the worst. Deep nesting needs a lot of it
_NOTHING: Final = "–"


class Shown(NamedTuple):
    """A value for a page. `kind` is `JSON`, `Text` or `Bytes`. `size_bytes` of the value are in `text`."""

    kind: str
    text: str
    size_bytes: int


def shown(value: bytes) -> Shown:
    """Return the beginning of a value: as indented JSON, as text, or in hex."""
    text = _text(value, SHOWN_BYTES_MAX)
    if text is None:
        rows = ((at, value[at : at + 16]) for at in range(0, min(len(value), _HEX_BYTES_MAX), 16))
        lines = (
            f"{at:04x}  {row.hex(' '):47}  {''.join(chr(byte) if 32 <= byte < 127 else '.' for byte in row)}"
            for at, row in rows
        )
        return Shown("Bytes", "\n".join(lines), min(len(value), _HEX_BYTES_MAX))
    depth_max = text.count("[") + text.count("{")
    if len(value) <= SHOWN_BYTES_MAX and text.startswith(("[", "{")) and depth_max * len(text) < _JSON_GROWTH_MAX:
        with suppress(msgspec.DecodeError, RecursionError):  # then it is only text
            return Shown("JSON", printable(msgspec.json.format(text), keep="\n"), len(value))
    return Shown("Text", printable(text, keep="\n\t"), min(len(value), SHOWN_BYTES_MAX))


def preview(value: bytes) -> str:
    """Return the beginning of a value, as one line."""
    text = _text(value, PREVIEW_BYTES)
    line = repr(value[:PREVIEW_BYTES]) if text is None else printable(text)
    return line + "…" if len(value) > PREVIEW_BYTES else line


def _text(value: bytes, bytes_max: int) -> str | None:
    """Return the beginning of a value if that is text, otherwise None."""
    try:
        text = codecs.getincrementaldecoder("utf-8")().decode(value[:bytes_max], final=len(value) <= bytes_max)
    except UnicodeDecodeError:
        return None
    return None if "\0" in text else text


def printable(text: str, keep: str = "") -> str:
    """Return the text with escapes for all characters that cannot be seen, such as those that turn its direction."""
    return "".join(one if one.isprintable() or one in keep else ascii(one)[1:-1] for one in text)


def number(value: float | None, digits: int = 0) -> str:
    return _NOTHING if value is None else f"{value:,.{digits}f}"


def size(size_bytes: float | None) -> str:
    if size_bytes is None:
        return _NOTHING
    power = min((max(int(size_bytes), 1).bit_length() - 1) // 10, 4)
    return f"{size_bytes / 1024**power:,.{min(power, 1)}f} {('B', 'KiB', 'MiB', 'GiB', 'TiB')[power]}"


def duration(seconds: float | None) -> str:
    if seconds is None:
        return _NOTHING
    for unit, unit_s in (("days", 86_400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * unit_s:
            return f"{seconds // unit_s:,.0f} {unit}"
    return f"{seconds:.0f} s"


def moment(at_s: float) -> str:
    """Return a time in UTC, as the logs of the nodes have it."""
    return time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(at_s))


def link(path: str, **parameters: bytes | int | None) -> str:
    """Return the address of a page. Parameters that are empty are left out. Bytes are keys."""
    given = {name: show_key(one) if isinstance(one, bytes) else int(one) for name, one in parameters.items() if one}
    return f"{path}?{urlencode(given)}" if given else path


class Plot(NamedTuple):
    """Paths of SVG, 1000 wide and 100 high. `top` is the value at the upper edge."""

    top: float
    line: str
    area: str
    marks: str


def plot_of(cluster: ClusterView, statistic: str) -> Plot:
    """Return the plot of a field of the samples. A missing value leaves a gap, and a lost leader a mark."""

    def x_of(at_s: float) -> int:
        return round(1000 - (cluster.samples[-1].at_s - at_s) / SAMPLES_FOR_S * 1000)

    points = [(x, getattr(one, statistic)) for one in cluster.samples if (x := x_of(one.at_s)) >= 0]
    top = _round_up([value or 0 for _, value in points])
    line = area = ""
    for is_gap, run in groupby(points, key=lambda point: point[1] is None):
        if not is_gap:
            places = list(run)
            path = "L".join(f"{x} {100 - value / top * 100:.1f}" for x, value in places)
            line += f"M{path}h0"
            area += f"M{places[0][0]} 100L{path}V100Z"
    return Plot(top, line, area, "".join(f"M{x} 0V100" for one in cluster.elections if (x := x_of(one.lost_s)) >= 0))


def _round_up(values: Sequence[float]) -> float:
    """Return a round number above the values, whose half is a whole number: 2, 4, 6, 10, 20, 40."""
    most = max([2, *values])
    power = 10 ** math.floor(math.log10(most))
    return float(next(step * power for step in (1, 2, 4, 6, 10) if step * power >= most))


FILTERS: Final[dict[str, Callable[..., Any]]] = {
    one.__name__: one for one in (shown, preview, printable, number, size, duration, moment, show_key)
}
