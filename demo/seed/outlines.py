"""Reads the drawings of `shapes.toml`, and turns them into polygons.

    "ball" = "main dot 0 0 30; light line 2 -29,0 29,0"

A drawing has parts, with a semicolon or a line break between them. Later parts cover earlier ones. A part is an ink
(`drawings.py` has their colours), a kind, and numbers. x goes to the right, and y goes down. The place and the size do
not matter, because each drawing is fitted into its image.

| part | draws |
|---|---|
| `box LEFT TOP RIGHT BOTTOM [RADIUS]` | a rectangle, perhaps with round corners |
| `oval LEFT TOP RIGHT BOTTOM` | an ellipse |
| `dot X Y RADIUS` | a disc |
| `ring X Y RADIUS WIDTH` | a circle |
| `line WIDTH PATH` | a line with round ends |
| `fill PATH` | an area |
| `both PATH` | an area, and its mirror image left of x = 0 |

A path is a list of points such as `3,4`. A point with `~` bends the line between its neighbours (a quadratic Bézier
curve). `*3 10 0` at the end of a part draws it three times, each 10 further to the right and 0 further down. `turn 30`
at the beginning of a drawing turns it clockwise by 30 degrees.
"""

from __future__ import annotations

import cmath
import math
import re
from collections.abc import Iterator
from itertools import pairwise
from typing import Final, NamedTuple

_STEPS: Final = 12  # straight units in a curve or a quarter of a circle: enough that they look round
_SOFT_WIDTH: Final = 1.0  # areas get a line of this width around them, which rounds their corners

Points = list[complex]  # the real part is x, and the imaginary part is y


class Polygon(NamedTuple):
    ink: str
    points: Points


def polygons_of(drawing: str) -> list[Polygon]:
    """Return the polygons of a drawing, the lowest first. Raises `ValueError` if it breaks the rules above."""
    polygons: list[Polygon] = []
    turn = 1 + 0j
    for part in filter(str.strip, re.split(r"[;\n]", drawing)):
        figure, _, repeats = part.partition("*")
        ink, kind, *words = figure.split()
        if ink == "turn":
            turn = cmath.rect(1, math.radians(float(kind)))
            continue
        times, right, down = map(float, repeats.split()) if repeats else (1, 0, 0)
        for points in _figure(kind, words):
            shifts = (count * complex(right, down) for count in range(int(times)))
            polygons += [Polygon(ink, [(point + shift) * turn for point in points]) for shift in shifts]
    return polygons


def _figure(kind: str, words: list[str]) -> list[Points]:
    if kind == "line":
        return list(_line(_path(words[1:]), float(words[0])))
    if kind in ("fill", "both"):
        points = _path(words)
        if kind == "both":
            points += [-point.conjugate() for point in reversed(points)]
        return [points, *_line([*points, points[0]], _SOFT_WIDTH)]
    match kind, [float(word) for word in words]:
        case "box", [left, top, right, bottom]:
            return [_box(left, top, right, bottom, 0)]
        case "box", [left, top, right, bottom, radius]:
            return [_box(left, top, right, bottom, radius)]
        case "oval", [left, top, right, bottom]:
            middle, width, height = complex(left + right, top + bottom) / 2, right - left, bottom - top
            return [[middle + complex(one.real * width, one.imag * height) for one in _circle(0, 0.5)]]
        case "dot", [x, y, radius]:
            return [_circle(complex(x, y), radius)]
        case "ring", [x, y, radius, width]:
            return [_circle(complex(x, y), radius + width / 2) + _circle(complex(x, y), radius - width / 2)[::-1]]
    raise ValueError(f"This is not a part of a drawing: {kind} {' '.join(words)}")


def _path(words: list[str]) -> Points:
    given = [complex(*map(float, word.removeprefix("~").split(","))) for word in words]
    points: Points = []
    for at, word in enumerate(words):
        if word.startswith("~"):
            start, bend, end = given[at - 1 : at + 2]
            shares = (step / _STEPS for step in range(1, _STEPS))
            points += [(1 - share) ** 2 * start + 2 * share * (1 - share) * bend + share**2 * end for share in shares]
        else:
            points.append(given[at])
    return points


def _line(points: Points, width: float) -> Iterator[Points]:
    """Yield a polygon with round ends for each straight unit of a line."""
    for start, end in pairwise(points):
        ahead = cmath.phase(end - start)
        half = [cmath.rect(width / 2, ahead + math.pi * (step / _STEPS - 0.5)) for step in range(_STEPS + 1)]
        yield [end + one for one in half] + [start - one for one in half]


def _circle(middle: complex, radius: float) -> Points:
    """Return the points of a circle, clockwise from the right. The last one is the first one again."""
    return [middle + cmath.rect(radius, math.pi / 2 * step / (2 * _STEPS)) for step in range(8 * _STEPS + 1)]


def _box(left: float, top: float, right: float, bottom: float, radius: float) -> Points:
    radius = min(radius, (right - left) / 2, (bottom - top) / 2)
    left, top, right, bottom = left + radius, top + radius, right - radius, bottom - radius
    corners = (complex(right, bottom), complex(left, bottom), complex(left, top), complex(right, top))
    return [
        corner + cmath.rect(radius, math.pi / 2 * (quarter + step / _STEPS))
        for quarter, corner in enumerate(corners)
        for step in range(_STEPS + 1)
    ]
