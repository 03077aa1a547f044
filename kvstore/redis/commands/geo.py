"""Geospatial commands. A location is a sorted set member whose score is its geohash."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import islice, takewhile
from typing import NamedTuple

from msgspec import Struct

from kvstore.redis.arguments.registry import TWO_KEYS, Args, KeySpec, command, meter_args
from kvstore.redis.commands.sorted_sets import zadd
from kvstore.redis.protocol.errors import CommandError, syntax_error
from kvstore.redis.protocol.numbers import FixedPoint, parse_int
from kvstore.redis.protocol.reply import NULL_ARRAY, Reply
from kvstore.redis.storage.database import Database, Key, Kind
from kvstore.redis.storage.scores import SCORE, get_score, pack, parse_score, scan, store, unpack
from kvstore.work import paced

_METRES_PER_UNIT = {b"M": 1.0, b"KM": 1000.0, b"FT": 0.3048, b"MI": 1609.34}
_DETAIL_OPTIONS = (b"WITHDIST", b"WITHHASH", b"WITHCOORD")
# Search options, and the number of values that each takes.
_OPTIONS = {**dict.fromkeys((*_DETAIL_OPTIONS, b"ANY", b"ASC", b"DESC"), 0), b"COUNT": 1}
_RADIUS_OPTIONS = {**_OPTIONS, b"STORE": 1, b"STOREDIST": 1}
_SEARCH_OPTIONS = {**_OPTIONS, b"FROMMEMBER": 1, b"FROMLONLAT": 2, b"BYRADIUS": 2, b"BYBOX": 3}
_EXCLUSIVE_OPTIONS = ({b"FROMMEMBER", b"FROMLONLAT"}, {b"BYRADIUS", b"BYBOX"})
# The cost of seeking to the start of a geohash range (`View.spend`).
_STEPS_PER_RANGE = 5


# --- coordinates, in degrees ------------------------------------------------------------------------------------------
# A geohash interleaves the bits of longitude and latitude, so each map cell is a contiguous range of geohashes.
#
# The trigonometric functions in `math` may round differently across machines, which would make replicas diverge. This
# module evaluates series instead, using only arithmetic and square roots, which round identically everywhere.

LONGITUDE_MAX = 180.0
LATITUDE_MAX = 85.05112878  # the edge of a square Mercator map
_EARTH_RADIUS_M = 6372797.560856  # as in Redis
_RADIANS_PER_DEGREE = math.pi / 180
_COORDINATE_BITS = 26  # small enough for a geohash to fit exactly in a double
# Each cell costs a seek, but fewer, larger cells would include more points outside the search area.
_CELLS_MAX = 16
_BASE32_ALPHABET = b"0123456789bcdefghjkmnpqrstuvwxyz"
# Taylor coefficients, highest order first. Further terms are below double precision.
_SIN_COEFFICIENTS = [(-1) ** n / math.factorial(2 * n + 1) for n in range(11, 0, -1)]
_ASIN_COEFFICIENTS = [math.comb(2 * n, n) / (4**n * (2 * n + 1)) for n in range(24, 0, -1)]


class Point(NamedTuple):
    longitude: float
    latitude: float


def distance_m(start: Point, end: Point) -> float:
    """Return the great-circle distance between two points, using the haversine formula."""
    north = _abs_sin((end.latitude * _RADIANS_PER_DEGREE - start.latitude * _RADIANS_PER_DEGREE) / 2)
    east = _abs_sin((end.longitude * _RADIANS_PER_DEGREE - start.longitude * _RADIANS_PER_DEGREE) / 2)
    haversine = north * north + _cos_latitude(start.latitude) * _cos_latitude(end.latitude) * east * east
    return 2 * _EARTH_RADIUS_M * _asin(math.sqrt(haversine))


def _cos_latitude(latitude: float) -> float:
    """Return the length of a circle of latitude, as a fraction of the equator."""
    return _abs_sin((90 - abs(latitude)) * _RADIANS_PER_DEGREE)


def _abs_sin(radians: float) -> float:
    """Return the absolute sine of an angle between -pi and pi."""
    return _evaluate_series(_SIN_COEFFICIENTS, min(abs(radians), math.pi - abs(radians)))


def _asin(sine: float) -> float:
    """Return the arcsine of a non-negative value, in radians. Values above 1 are clamped."""
    if sine <= 0.5:
        return _evaluate_series(_ASIN_COEFFICIENTS, sine)
    return math.pi / 2 - 2 * _evaluate_series(_ASIN_COEFFICIENTS, math.sqrt(max(0, 1 - sine) / 2))


def _evaluate_series(coefficients: Sequence[float], x: float) -> float:
    total = 0.0
    square = x * x
    for coefficient in coefficients:
        total = (total + coefficient) * square
    return x + x * total


# --- geohashes --------------------------------------------------------------------------------------------------------


def geohash(point: Point, latitude_max: float = LATITUDE_MAX) -> int:
    """Return the integer geohash of a point, which identifies a cell at most 60 cm wide."""
    return _interleave(_cell_index(point.longitude, LONGITUDE_MAX), _cell_index(point.latitude, latitude_max))


def decode_geohash(number: int) -> Point:
    """Return the centre of the cell with this geohash."""
    bits = f"{number % (1 << 64):064b}"
    return Point(_cell_centre(int(bits[::2], 2), LONGITUDE_MAX), _cell_centre(int(bits[1::2], 2), LATITUDE_MAX))


def format_geohash(point: Point) -> bytes:
    """Return the standard 11-character geohash, which covers latitudes up to 90. As in Redis, it always ends in 0."""
    number = geohash(point, 90)
    return bytes([_BASE32_ALPHABET[number >> shift & 31] for shift in range(2 * _COORDINATE_BITS - 5, 0, -5)]) + b"0"


def ranges_around(centre: Point, east_m: float, north_m: float) -> list[tuple[int, int]]:
    """Return sorted geohash ranges `[start, end)` that cover a box, and may extend beyond it.

    The box reaches `east_m` to the east and west of `centre`, and `north_m` to the north and south.
    """
    half_height = north_m / _EARTH_RADIUS_M / _RADIANS_PER_DEGREE
    south = max(-LATITUDE_MAX, centre.latitude - half_height)
    north = min(LATITUDE_MAX, centre.latitude + half_height)
    half_width = (
        2
        * _asin(_abs_sin(min(math.pi, east_m / _EARTH_RADIUS_M) / 2) / _cos_latitude(max(-south, north)))
        / _RADIANS_PER_DEGREE
    )
    west = centre.longitude - half_width
    east = centre.longitude + half_width
    # An area that crosses the date line has two parts.
    parts = [(max(-LONGITUDE_MAX, west + offset), min(LONGITUDE_MAX, east + offset)) for offset in (-360, 0, 360)]
    columns = [
        (_cell_index(left, LONGITUDE_MAX), _cell_index(right, LONGITUDE_MAX)) for left, right in parts if left <= right
    ]
    bottom = _cell_index(south, LATITUDE_MAX)
    top = _cell_index(north, LATITUDE_MAX)
    for shift in range(_COORDINATE_BITS + 1):
        rows = range(bottom >> shift, (top >> shift) + 1)
        column_ranges = [range(left >> shift, (right >> shift) + 1) for left, right in columns]
        if len(rows) * sum(map(len, column_ranges)) <= _CELLS_MAX:
            break
    cells = {_interleave(column, row) for column_range in column_ranges for column in column_range for row in rows}
    ends = {cell + 1 for cell in cells}
    boundaries = [cell << 2 * shift for cell in sorted(cells ^ ends)]  # merges adjacent cells into one range
    return list(zip(boundaries[::2], boundaries[1::2], strict=True))


def _cell_index(angle: float, angle_max: float) -> int:
    return int((angle + angle_max) / (2 * angle_max) * (1 << _COORDINATE_BITS))


def _cell_centre(index: int, angle_max: float) -> float:
    size = 2 * angle_max / (1 << _COORDINATE_BITS)
    return min(angle_max, ((index * size - angle_max) + ((index + 1) * size - angle_max)) / 2)


def _interleave(column: int, row: int) -> int:
    return int(f"{column:b}", 4) << 1 | int(f"{row:b}", 4)  # in base 4, each digit takes two bits


def _parse_point(args: Args) -> Point:
    longitude, latitude = map(parse_score, args)
    if abs(longitude) > LONGITUDE_MAX or abs(latitude) > LATITUDE_MAX:
        raise CommandError(f"ERR invalid longitude,latitude pair {longitude:f},{latitude:f}")
    return Point(longitude, latitude)


def _parse_unit_m(text: bytes) -> float:
    if text.upper() not in _METRES_PER_UNIT:
        raise CommandError("ERR unsupported unit provided. please use M, KM, FT, MI")
    return _METRES_PER_UNIT[text.upper()]


def _get_point(key: Key | None, member: bytes) -> Point | None:
    score = get_score(key, member)
    return None if score is None else decode_geohash(int(score) if math.isfinite(score) else 0)


# --- individual locations ---------------------------------------------------------------------------------------------


@command("GEOADD", -5, writes=True)
def geoadd(db: Database, args: Args) -> Reply:
    options = list(takewhile({b"NX", b"XX", b"CH"}.__contains__, map(bytes.upper, args[1:])))
    locations = args[1 + len(options) :]
    if len(locations) % 3 or (b"NX" in options and b"XX" in options):
        raise syntax_error()
    zadd_args: list[bytes] = []
    for index in db.shared.view.work.each(range(0, len(locations), 3), 5):
        zadd_args += (b"%d" % geohash(_parse_point(locations[index : index + 2])), locations[index + 2])
    return zadd(db, meter_args([args[0], *options, *zadd_args], db.shared.view.work))


def _get_points(db: Database, args: Args) -> list[Point | None]:
    """Return the coordinates of the members `args[1:]` of the key `args[0]`."""
    key = db.find(args[0], Kind.SORTED_SET)
    db.shared.view.spend(len(args) - 1)
    return [_get_point(key, member) for member in paced(args[1:], 3)]


@command("GEOPOS", -2)
def geopos(db: Database, args: Args) -> Reply:
    return [NULL_ARRAY if point is None else list(map(FixedPoint, point)) for point in paced(_get_points(db, args), 1)]


@command("GEOHASH", -2)
def geohash_command(db: Database, args: Args) -> Reply:
    return [None if point is None else format_geohash(point) for point in paced(_get_points(db, args), 5)]


@command("GEODIST", -4)
def geodist(db: Database, args: Args) -> Reply:
    if len(args) > 4:
        raise syntax_error()
    unit_m = _parse_unit_m(args[3]) if len(args) == 4 else 1.0
    start, end = _get_points(db, args[:3])
    return None if start is None or end is None else b"%.4f" % (distance_m(start, end) / unit_m)


# --- searches ---------------------------------------------------------------------------------------------------------


class _Match(NamedTuple):
    member: bytes
    distance: float  # in the unit of the search
    score: float
    point: Point


class _Search(Struct):
    """A search in a circle or a box, which extends `east_m` and `north_m` from its centre."""

    key: Key | None
    target: bytes | None = None
    options: set[bytes] = set()  # msgspec copies the default for each instance
    centre: Point = Point(0, 0)
    east_m: float = 0
    north_m: float = 0
    unit_m: float = 1
    count: int | None = None
    order: bytes = b""
    stores_distances: bool = False

    def apply_option(self, option: bytes, values: Args) -> None:
        self.options.add(option)
        if any(pair <= self.options for pair in _EXCLUSIVE_OPTIONS):
            raise syntax_error()
        if option == b"FROMLONLAT":
            self.centre = _parse_point(values)
        elif option == b"FROMMEMBER" and self.key is not None:
            if (centre := _get_point(self.key, values[0])) is None:
                raise CommandError("ERR could not decode requested zset member")
            self.centre = centre
        elif option == b"BYRADIUS":
            radius = parse_score(values[0], "ERR need numeric radius")
            self._set_extent(radius, radius, values[1], "radius")
        elif option == b"BYBOX":
            width, height = map(parse_score, values, ("ERR need numeric width", "ERR need numeric height"))
            self._set_extent(width / 2, height / 2, values[2], "height or width")
        elif option == b"COUNT":
            self.count = parse_int(values[0])
            if self.count <= 0:
                raise CommandError("ERR COUNT must be > 0")
        elif option in (b"ASC", b"DESC"):
            self.order = option
        elif option in (b"STORE", b"STOREDIST"):
            self.target = values[0] if values else self.target
            self.stores_distances = option == b"STOREDIST"

    def _set_extent(self, east: float, north: float, unit: bytes, name: str) -> None:
        if east < 0 or north < 0:
            raise CommandError(f"ERR {name} cannot be negative")
        self.unit_m = _parse_unit_m(unit)
        self.east_m, self.north_m = east * self.unit_m, north * self.unit_m

    def apply_options(self, args: Args, allowed: dict[bytes, int], name: str) -> None:
        """Parse and apply all options. Raises `CommandError`, using `name` for the command in the message."""
        for option, values in _split_options(args, allowed):
            self.apply_option(option, values)
        if self.target is not None and not self.options.isdisjoint(_DETAIL_OPTIONS):
            raise CommandError(f"ERR {name} is not compatible with WITHDIST, WITHHASH and WITHCOORD options")

    def run(self, db: Database, event: str) -> Reply:
        """Return the matches or, if there is a target key, store them, emit `event` and return their count."""
        if b"ANY" in self.options and self.count is None:
            raise CommandError("ERR the ANY argument requires COUNT argument")
        matches = list(islice(self._iter_matches(db), self.count if b"ANY" in self.options else None))
        if self.order or (self.count and b"ANY" not in self.options):
            matches = db.shared.view.work.sorted(matches, lambda match: match.distance, self.order == b"DESC")
        matches = matches[: self.count]
        if self.target is None:
            return [self._format_match(match) for match in paced(matches, 4)]
        members = [
            (match.member, pack(match.distance if self.stores_distances else match.score))
            for match in paced(matches, 1)
        ]
        return store(db, self.target, members, event)

    def _iter_matches(self, db: Database) -> Iterator[_Match]:
        if self.key is None:
            return
        spend = db.shared.view.spend
        centre = self.centre
        is_box = b"BYBOX" in self.options
        for start, end in ranges_around(centre, self.east_m, self.north_m):
            spend(_STEPS_PER_RANGE)
            for member, packed in scan(self.key, SCORE + pack(start), SCORE + pack(end)):
                spend(1)
                score = unpack(packed)
                point = decode_geohash(int(score))
                centre_distance_m = distance_m(centre, point)
                if self._box_contains(point) if is_box else centre_distance_m <= self.east_m:
                    yield _Match(member, centre_distance_m / self.unit_m, score, point)

    def _box_contains(self, point: Point) -> bool:
        corner = Point(self.centre.longitude, point.latitude)
        return distance_m(self.centre, corner) <= self.north_m and distance_m(corner, point) <= self.east_m

    def _format_match(self, match: _Match) -> Reply:
        if self.options.isdisjoint(_DETAIL_OPTIONS):
            return match.member
        details = (b"%.4f" % match.distance, int(match.score), list(map(FixedPoint, match.point)))
        return [
            match.member,
            *[detail for option, detail in zip(_DETAIL_OPTIONS, details, strict=True) if option in self.options],
        ]


def _split_options(args: Args, allowed: dict[bytes, int]) -> Iterator[tuple[bytes, Args]]:
    tokens = iter(args)
    for option in map(bytes.upper, tokens):
        values = list(islice(tokens, allowed.get(option, 0)))
        if len(values) != allowed.get(option):
            raise syntax_error()
        yield option, values


@command("GEOSEARCH", -7)
def geosearch(db: Database, args: Args) -> Reply:
    return _search(db, args, None, _SEARCH_OPTIONS, "GEOSEARCH")


@command("GEOSEARCHSTORE", -8, TWO_KEYS, writes=True)
def geosearchstore(db: Database, args: Args) -> Reply:
    return _search(db, args[1:], args[0], {**_SEARCH_OPTIONS, b"STOREDIST": 0}, "GEOSEARCHSTORE")


def _search(db: Database, args: Args, target: bytes | None, allowed: dict[bytes, int], name: str) -> Reply:
    search = _Search(db.find(args[0], Kind.SORTED_SET), target)
    search.apply_options(args[1:], allowed, name)
    for pair, names in zip(_EXCLUSIVE_OPTIONS, ("FROMMEMBER or FROMLONLAT", "BYRADIUS and BYBOX"), strict=True):
        if search.options.isdisjoint(pair):
            raise CommandError(f"ERR exactly one of {names} can be specified for {name}")
    return search.run(db, "geosearchstore")


# --- the GEORADIUS family, which predates GEOSEARCH -------------------------------------------------------------------


def _target_keys(options_start: int, args: Args) -> Args:
    try:
        options = list(_split_options(args[options_start:], _RADIUS_OPTIONS))
    except CommandError:  # the command itself will report the error
        return []
    return [values[0] for option, values in options if option.startswith(b"STORE")][-1:]


@command("GEORADIUS", -6, KeySpec(1, 1, extractor=partial(_target_keys, 6)), writes=True)
def georadius(db: Database, args: Args) -> Reply:
    return _search_radius(db, args, b"FROMLONLAT", _RADIUS_OPTIONS)


@command("GEORADIUS_RO", -6)
def georadius_ro(db: Database, args: Args) -> Reply:
    return _search_radius(db, args, b"FROMLONLAT", _OPTIONS)


@command("GEORADIUSBYMEMBER", -5, KeySpec(1, 1, extractor=partial(_target_keys, 5)), writes=True)
def georadiusbymember(db: Database, args: Args) -> Reply:
    return _search_radius(db, args, b"FROMMEMBER", _RADIUS_OPTIONS)


@command("GEORADIUSBYMEMBER_RO", -5)
def georadiusbymember_ro(db: Database, args: Args) -> Reply:
    return _search_radius(db, args, b"FROMMEMBER", _OPTIONS)


def _search_radius(db: Database, args: Args, origin: bytes, allowed: dict[bytes, int]) -> Reply:
    search = _Search(db.find(args[0], Kind.SORTED_SET))
    radius_pos = 1 + _SEARCH_OPTIONS[origin]
    if search.key is not None or origin == b"FROMLONLAT":  # otherwise Redis does not validate the radius
        search.apply_option(origin, args[1:radius_pos])
        search.apply_option(b"BYRADIUS", args[radius_pos : radius_pos + 2])
    search.apply_options(args[radius_pos + 2 :], allowed, "STORE option in GEORADIUS")
    return search.run(db, "georadiusstore")
