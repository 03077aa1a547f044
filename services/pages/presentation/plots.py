"""Chart geometry. `templates/parts.html` renders it as SVG, so charts work without JavaScript.

A plot measures 1000 by 100 units and is stretched by the stylesheet. Its labels are HTML to avoid distortion.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from itertools import groupby
from typing import Final

from msgspec import Struct

WIDTH: Final = 1000
HEIGHT: Final = 100
_BAR_WIDTH_FRACTION: Final = 0.7  # bar width as a fraction of its slot


class Plot(Struct, frozen=True):
    """A chart, ready to render.

    `top` is the maximum of the y axis, `line` and `area` are SVG paths, and `marks` are the x coordinates of vertical
    markers.
    """

    top: float
    line: str
    area: str
    marks: tuple[int, ...] = ()


def curve(
    points: Sequence[tuple[float, float | None]], start: float, end: float, marks: Iterable[float] = (), top: float = 0
) -> Plot:
    """Return a line chart of the points between `start` and `end`. A value of None leaves a gap."""

    def to_x(timestamp: float) -> int:
        return round((timestamp - start) / (end - start) * WIDTH)

    visible = [(timestamp, value) for timestamp, value in points if start <= timestamp <= end]
    top = top or round_up(max((value or 0 for _, value in visible), default=0))
    line = area = ""
    for is_gap, run in groupby(visible, key=lambda point: point[1] is None):
        if not is_gap:
            coordinates = [(to_x(timestamp), _to_y(value or 0, top)) for timestamp, value in run]
            path = "L".join(f"{x} {y:g}" for x, y in coordinates)
            line += f"M{path}h0"
            area += f"M{coordinates[0][0]} {HEIGHT}L{path}V{HEIGHT}Z"
    return Plot(top, line, area, tuple(to_x(timestamp) for timestamp in marks if start <= timestamp <= end))


def bars(values: Sequence[int]) -> Plot:
    """Return a bar chart. `values` must not be empty."""
    top = round_up(max(values))
    slot_width = WIDTH / len(values)
    width = slot_width * _BAR_WIDTH_FRACTION
    area = "".join(
        f"M{(index + 0.5) * slot_width - width / 2:.0f} {HEIGHT}V{_to_y(value, top):g}h{width:.0f}V{HEIGHT}Z"
        for index, value in enumerate(values)
        if value > 0
    )
    return Plot(top, "", area)


def round_up(value: float) -> float:
    """Round up to an axis maximum whose half is an integer: 2, 4, 6, 10, 20, 40 and so on."""
    power = 10 ** math.floor(math.log10(max(value, 1)))
    return float(next(step * power for step in (1, 2, 4, 6, 10) if step * power >= max(value, 2)))


def _to_y(value: float, top: float) -> float:
    return round(HEIGHT - value / top * HEIGHT, 1)
