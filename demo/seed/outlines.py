"""Parses the drawings in `shapes.toml` into polygons.

    "ball" = "main dot 0 0 30; light line 2 -29,0 29,0"

A drawing is a list of parts, separated by semicolons or newlines and painted in order. Each part consists of an ink
(see `drawings.py`), a shape and its arguments. x increases to the right and y downwards. Origin and scale are
arbitrary, because each drawing is fitted to its image.

| part | draws |
|---|---|
| `box LEFT TOP RIGHT BOTTOM [RADIUS]` | a rectangle, optionally with rounded corners |
| `oval LEFT TOP RIGHT BOTTOM` | an ellipse |
| `dot X Y RADIUS` | a disc |
| `ring X Y RADIUS WIDTH` | a circle |
| `line WIDTH PATH` | a line with round caps |
| `fill PATH` | a filled area |
| `both PATH` | a filled area, mirrored about x = 0 |

A path is a list of points such as `3,4`. A `~` prefix marks the control point of a quadratic Bézier curve. Ending a
part with `*3 10 0` draws it three times, offset by (10, 0) each time. Starting a drawing with `turn 30` rotates it 30
degrees clockwise.
"""

from __future__ import annotations

import cmath
import math
import re
from collections.abc import Iterator
from itertools import pairwise
from typing import Final, NamedTuple

_CURVE_SEGMENTS: Final = 12  # segments per curve or corner, enough to look smooth
_STROKE_WIDTH: Final = 1.0  # filled areas are stroked to round their corners

Points = list[complex]  # the real part is x, and the imaginary part is y


class Polygon(NamedTuple):
    ink: str
    points: Points


def parse_drawing(drawing: str) -> list[Polygon]:
    """Return a drawing's polygons in painting order."""
    polygons: list[Polygon] = []
    rotation = 1 + 0j
    for part in filter(str.strip, re.split(r"[;\n]", drawing)):
        figure, _, repeats = part.partition("*")
        ink, kind, *args = figure.split()
        if ink == "turn":
            rotation = cmath.rect(1, math.radians(float(kind)))
            continue
        times, dx, dy = map(float, repeats.split()) if repeats else (1, 0, 0)
        for points in _parse_shape(kind, args):
            shifts = (count * complex(dx, dy) for count in range(int(times)))
            polygons += [Polygon(ink, [(point + shift) * rotation for point in points]) for shift in shifts]
    return polygons


def _parse_shape(kind: str, args: list[str]) -> list[Points]:
    if kind == "line":
        return list(_line(_parse_path(args[1:]), float(args[0])))
    if kind in ("fill", "both"):
        points = _parse_path(args)
        if kind == "both":
            points += [-point.conjugate() for point in reversed(points)]
        return [points, *_line([*points, points[0]], _STROKE_WIDTH)]
    match kind, [float(arg) for arg in args]:
        case "box", [left, top, right, bottom]:
            return [_box(left, top, right, bottom, 0)]
        case "box", [left, top, right, bottom, radius]:
            return [_box(left, top, right, bottom, radius)]
        case "oval", [left, top, right, bottom]:
            centre = complex(left + right, top + bottom) / 2
            width = right - left
            height = bottom - top
            return [[centre + complex(point.real * width, point.imag * height) for point in _circle(0, 0.5)]]
        case "dot", [x, y, radius]:
            return [_circle(complex(x, y), radius)]
        case "ring", [x, y, radius, width]:
            return [_circle(complex(x, y), radius + width / 2) + _circle(complex(x, y), radius - width / 2)[::-1]]
    raise ValueError(f"Invalid drawing part: {kind} {' '.join(args)}")


def _parse_path(args: list[str]) -> Points:
    vertices = [complex(*map(float, arg.removeprefix("~").split(","))) for arg in args]
    points: Points = []
    for index, arg in enumerate(args):
        if arg.startswith("~"):
            start, control, end = vertices[index - 1 : index + 2]
            fractions = (step / _CURVE_SEGMENTS for step in range(1, _CURVE_SEGMENTS))
            points += [(1 - t) ** 2 * start + 2 * t * (1 - t) * control + t**2 * end for t in fractions]
        else:
            points.append(vertices[index])
    return points


def _line(points: Points, width: float) -> Iterator[Points]:
    """Yield a round-capped polygon for each segment of a line."""
    for start, end in pairwise(points):
        angle = cmath.phase(end - start)
        cap = [
            cmath.rect(width / 2, angle + math.pi * (step / _CURVE_SEGMENTS - 0.5))
            for step in range(_CURVE_SEGMENTS + 1)
        ]
        yield [end + offset for offset in cap] + [start - offset for offset in cap]


def _circle(centre: complex, radius: float) -> Points:
    """Return a closed circle, clockwise from its rightmost point."""
    return [
        centre + cmath.rect(radius, math.pi / 2 * step / (2 * _CURVE_SEGMENTS))
        for step in range(8 * _CURVE_SEGMENTS + 1)
    ]


def _box(left: float, top: float, right: float, bottom: float, radius: float) -> Points:
    radius = min(radius, (right - left) / 2, (bottom - top) / 2)
    left = left + radius
    top = top + radius
    right = right - radius
    bottom = bottom - radius
    corners = (complex(right, bottom), complex(left, bottom), complex(left, top), complex(right, top))
    return [
        corner + cmath.rect(radius, math.pi / 2 * (quarter + step / _CURVE_SEGMENTS))
        for quarter, corner in enumerate(corners)
        for step in range(_CURVE_SEGMENTS + 1)
    ]
