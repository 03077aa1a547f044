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
_BAR_SHARE: Final = 0.7  # bar width as a fraction of its slot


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
    points: Sequence[tuple[float, float | None]], begin: float, end: float, marks: Iterable[float] = (), top: float = 0
) -> Plot:
    """Return a line chart of the points between `start` and `end`. A value of None leaves a gap."""

    def x_of(moment: float) -> int:
        return round((moment - begin) / (end - begin) * WIDTH)

    shown = [(moment, value) for moment, value in points if begin <= moment <= end]
    top = top or round_up(max((value or 0 for _, value in shown), default=0))
    line = area = ""
    for is_gap, run in groupby(shown, key=lambda point: point[1] is None):
        if not is_gap:
            places = [(x_of(moment), _y_of(value or 0, top)) for moment, value in run]
            path = "L".join(f"{x} {y:g}" for x, y in places)
            line += f"M{path}h0"
            area += f"M{places[0][0]} {HEIGHT}L{path}V{HEIGHT}Z"
    return Plot(top, line, area, tuple(x_of(moment) for moment in marks if begin <= moment <= end))


def bars(values: Sequence[int]) -> Plot:
    """Return a bar chart. `values` must not be empty."""
    top, place = round_up(max(values)), WIDTH / len(values)
    width = place * _BAR_SHARE
    area = "".join(
        f"M{(number + 0.5) * place - width / 2:.0f} {HEIGHT}V{_y_of(value, top):g}h{width:.0f}V{HEIGHT}Z"
        for number, value in enumerate(values)
        if value > 0
    )
    return Plot(top, "", area)


def round_up(value: float) -> float:
    """Round up to an axis maximum whose half is an integer: 2, 4, 6, 10, 20, 40 and so on."""
    power = 10 ** math.floor(math.log10(max(value, 1)))
    return float(next(step * power for step in (1, 2, 4, 6, 10) if step * power >= max(value, 2)))


def _y_of(value: float, top: float) -> float:
    return round(HEIGHT - value / top * HEIGHT, 1)
