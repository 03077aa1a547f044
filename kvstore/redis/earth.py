"""Points on the earth: their distances, and their geohashes. Angles are in degrees.

A geohash has the bits of longitude and latitude by turns. So all points in a cell of the map are one range of
geohashes.

`math.sin` and its like may round differently on another machine, and then the replicas would differ. So this module
computes them from series. It uses only arithmetic and square roots, which all machines round alike.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

LONGITUDE_MAX = 180.0
LATITUDE_MAX = 85.05112878  # where a square Mercator map ends
_RADIUS_M = 6372797.560856  # as in Redis
_RADIANS = math.pi / 180
_BITS = 26  # for each of the two angles. A double holds both exactly
# Each cell costs a search in the store. With fewer, larger cells, more points outside the area would be read.
_CELLS_MAX = 16
_LETTERS = b"0123456789bcdefghjkmnpqrstuvwxyz"
# The factors of the Taylor series, the last one first. Further terms would not change a double.
_SINE = [(-1) ** n / math.factorial(2 * n + 1) for n in range(11, 0, -1)]
_ARCSINE = [math.comb(2 * n, n) / (4**n * (2 * n + 1)) for n in range(24, 0, -1)]


class Point(NamedTuple):
    longitude: float
    latitude: float


# --- distances --------------------------------------------------------------------------------------------------------


def distance_m(one: Point, other: Point) -> float:
    """Return the length of the shortest way between two points, by the haversine formula."""
    north = _sin((other.latitude * _RADIANS - one.latitude * _RADIANS) / 2)
    east = _sin((other.longitude * _RADIANS - one.longitude * _RADIANS) / 2)
    square = north * north + _narrowing(one.latitude) * _narrowing(other.latitude) * east * east
    return 2 * _RADIUS_M * _asin(math.sqrt(square))


def _narrowing(latitude: float) -> float:
    """Return the length of a circle of latitude, as a share of the equator."""
    return _sin((90 - abs(latitude)) * _RADIANS)


def _sin(radians: float) -> float:
    """Return the sine of an angle between -pi and pi, without its sign."""
    return _series(_SINE, min(abs(radians), math.pi - abs(radians)))


def _asin(sine: float) -> float:
    """Return the angle in radians for a sine that is not negative. A sine above 1 counts as 1."""
    if sine <= 0.5:
        return _series(_ARCSINE, sine)
    return math.pi / 2 - 2 * _series(_ARCSINE, math.sqrt(max(0, 1 - sine) / 2))


def _series(factors: Sequence[float], x: float) -> float:
    total, square = 0.0, x * x
    for factor in factors:
        total = (total + factor) * square
    return x + x * total


# --- geohashes --------------------------------------------------------------------------------------------------------


def geohash(point: Point, latitude_max: float = LATITUDE_MAX) -> int:
    """Return the number of the smallest cell that holds the point. Such a cell is at most 60 cm wide."""
    return _interleaved(_index(point.longitude, LONGITUDE_MAX), _index(point.latitude, latitude_max))


def point_of(number: int) -> Point:
    """Return the middle of the cell with this geohash."""
    bits = f"{number % (1 << 64):064b}"
    return Point(_middle(int(bits[::2], 2), LONGITUDE_MAX), _middle(int(bits[1::2], 2), LATITUDE_MAX))


def geohash_text(point: Point) -> bytes:
    """Return the standard geohash with 11 letters. Its map reaches to the poles. As in Redis, the last letter is 0."""
    number = geohash(point, 90)
    return bytes([_LETTERS[number >> shift & 31] for shift in range(2 * _BITS - 5, 0, -5)]) + b"0"


def ranges_around(centre: Point, east_m: float, north_m: float) -> list[tuple[int, int]]:
    """Return ranges `[start, end)` of geohashes, in order. They hold all points that are at most `east_m` east or west
    of the centre and `north_m` north or south of it, and some points more."""
    high = north_m / _RADIUS_M / _RADIANS
    south, north = max(-LATITUDE_MAX, centre.latitude - high), min(LATITUDE_MAX, centre.latitude + high)
    wide = 2 * _asin(_sin(min(math.pi, east_m / _RADIUS_M) / 2) / _narrowing(max(-south, north))) / _RADIANS
    west, east = centre.longitude - wide, centre.longitude + wide
    # An area that crosses the date line has two parts.
    parts = [(max(-LONGITUDE_MAX, west + turn), min(LONGITUDE_MAX, east + turn)) for turn in (-360, 0, 360)]
    columns = [(_index(left, LONGITUDE_MAX), _index(right, LONGITUDE_MAX)) for left, right in parts if left <= right]
    bottom, top = _index(south, LATITUDE_MAX), _index(north, LATITUDE_MAX)
    for shift in range(_BITS + 1):
        rows = range(bottom >> shift, (top >> shift) + 1)
        runs = [range(left >> shift, (right >> shift) + 1) for left, right in columns]
        if len(rows) * sum(map(len, runs)) <= _CELLS_MAX:
            break
    cells = {_interleaved(column, row) for run in runs for column in run for row in rows}
    ends = {cell + 1 for cell in cells}
    borders = [cell << 2 * shift for cell in sorted(cells ^ ends)]  # cells that follow each other make one range
    return list(zip(borders[::2], borders[1::2], strict=True))


def _index(angle: float, angle_max: float) -> int:
    return int((angle + angle_max) / (2 * angle_max) * (1 << _BITS))


def _middle(index: int, angle_max: float) -> float:
    size = 2 * angle_max / (1 << _BITS)
    return min(angle_max, ((index * size - angle_max) + ((index + 1) * size - angle_max)) / 2)


def _interleaved(column: int, row: int) -> int:
    return int(f"{column:b}", 4) << 1 | int(f"{row:b}", 4)  # in base 4, each digit takes two bits
