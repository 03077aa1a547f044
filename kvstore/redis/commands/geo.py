"""Geospatial commands. A location is a sorted set member whose score is its geohash."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import islice, takewhile
from typing import NamedTuple

from msgspec import Struct

from kvstore.redis.arguments.registry import TWO, Args, Keys, command, counted
from kvstore.redis.commands.sorted_sets import zadd
from kvstore.redis.protocol.errors import CommandError, syntax_error
from kvstore.redis.protocol.numbers import FixedPoint, integer
from kvstore.redis.protocol.reply import NO_LIST, Reply
from kvstore.redis.storage.database import Database, Key, Kind
from kvstore.redis.storage.scores import SCORE, pack, read_score, scan, score_of, store, unpack
from kvstore.work import paced

_UNITS_M = {b"M": 1.0, b"KM": 1000.0, b"FT": 0.3048, b"MI": 1609.34}
_DETAILS = (b"WITHDIST", b"WITHHASH", b"WITHCOORD")
# Search options, and the number of values that each takes.
_OPTIONS = {**dict.fromkeys((*_DETAILS, b"ANY", b"ASC", b"DESC"), 0), b"COUNT": 1}
_RADIUS_OPTIONS = {**_OPTIONS, b"STORE": 1, b"STOREDIST": 1}
_SEARCH_OPTIONS = {**_OPTIONS, b"FROMMEMBER": 1, b"FROMLONLAT": 2, b"BYRADIUS": 2, b"BYBOX": 3}
_EXCLUDING = ({b"FROMMEMBER", b"FROMLONLAT"}, {b"BYRADIUS", b"BYBOX"})
# The cost of seeking to the start of a geohash range (`View.spend`).
_STEPS_PER_RANGE = 5


# --- coordinates, in degrees ---
# A geohash interleaves the bits of longitude and latitude, so each map cell is a contiguous range of geohashes.
#
# The trigonometric functions in `math` may round differently across machines, which would make replicas diverge. This
# module evaluates series instead, using only arithmetic and square roots, which round identically everywhere.

LONGITUDE_MAX = 180.0
LATITUDE_MAX = 85.05112878  # the edge of a square Mercator map
_RADIUS_M = 6372797.560856  # as in Redis
_RADIANS = math.pi / 180
_BITS = 26  # per coordinate, so that a geohash fits exactly in a double
# Each cell costs a seek, but fewer, larger cells would include more points outside the search area.
_CELLS_MAX = 16
_LETTERS = b"0123456789bcdefghjkmnpqrstuvwxyz"
# Taylor coefficients, highest order first. Further terms are below double precision.
_SINE = [(-1) ** n / math.factorial(2 * n + 1) for n in range(11, 0, -1)]
_ARCSINE = [math.comb(2 * n, n) / (4**n * (2 * n + 1)) for n in range(24, 0, -1)]


class Point(NamedTuple):
    longitude: float
    latitude: float


# --- distances --------------------------------------------------------------------------------------------------------


def distance_m(one: Point, other: Point) -> float:
    """Return the great-circle distance between two points, using the haversine formula."""
    north = _sin((other.latitude * _RADIANS - one.latitude * _RADIANS) / 2)
    east = _sin((other.longitude * _RADIANS - one.longitude * _RADIANS) / 2)
    square = north * north + _narrowing(one.latitude) * _narrowing(other.latitude) * east * east
    return 2 * _RADIUS_M * _asin(math.sqrt(square))


def _narrowing(latitude: float) -> float:
    """Return the length of a circle of latitude, as a fraction of the equator."""
    return _sin((90 - abs(latitude)) * _RADIANS)


def _sin(radians: float) -> float:
    """Return the absolute sine of an angle between -pi and pi."""
    return _series(_SINE, min(abs(radians), math.pi - abs(radians)))


def _asin(sine: float) -> float:
    """Return the arcsine of a non-negative value, in radians. Values above 1 are clamped."""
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
    """Return the integer geohash of a point, which identifies a cell at most 60 cm wide."""
    return _interleaved(_index(point.longitude, LONGITUDE_MAX), _index(point.latitude, latitude_max))


def point_of(number: int) -> Point:
    """Return the centre of the cell with this geohash."""
    bits = f"{number % (1 << 64):064b}"
    return Point(_middle(int(bits[::2], 2), LONGITUDE_MAX), _middle(int(bits[1::2], 2), LATITUDE_MAX))


def geohash_text(point: Point) -> bytes:
    """Return the standard 11-character geohash, which covers latitudes up to 90. As in Redis, it always ends in 0."""
    number = geohash(point, 90)
    return bytes([_LETTERS[number >> shift & 31] for shift in range(2 * _BITS - 5, 0, -5)]) + b"0"


def ranges_around(centre: Point, east_m: float, north_m: float) -> list[tuple[int, int]]:
    """Return sorted geohash ranges `[start, end)` that cover a box, and may extend beyond it.

    The box reaches `east_m` to the east and west of `centre`, and `north_m` to the north and south.
    """
    high = north_m / _RADIUS_M / _RADIANS
    south, north = max(-LATITUDE_MAX, centre.latitude - high), min(LATITUDE_MAX, centre.latitude + high)
    wide = 2 * _asin(_sin(min(math.pi, east_m / _RADIUS_M) / 2) / _narrowing(max(-south, north))) / _RADIANS
    west, east = centre.longitude - wide, centre.longitude + wide
    # An area that crosses the date line has two parts.
    parts = [(max(-LONGITUDE_MAX, west + intent), min(LONGITUDE_MAX, east + intent)) for intent in (-360, 0, 360)]
    columns = [(_index(left, LONGITUDE_MAX), _index(right, LONGITUDE_MAX)) for left, right in parts if left <= right]
    bottom, top = _index(south, LATITUDE_MAX), _index(north, LATITUDE_MAX)
    for shift in range(_BITS + 1):
        rows = range(bottom >> shift, (top >> shift) + 1)
        runs = [range(left >> shift, (right >> shift) + 1) for left, right in columns]
        if len(rows) * sum(map(len, runs)) <= _CELLS_MAX:
            break
    cells = {_interleaved(column, row) for run in runs for column in run for row in rows}
    ends = {cell + 1 for cell in cells}
    borders = [cell << 2 * shift for cell in sorted(cells ^ ends)]  # merges adjacent cells into one range
    return list(zip(borders[::2], borders[1::2], strict=True))


def _index(angle: float, angle_max: float) -> int:
    return int((angle + angle_max) / (2 * angle_max) * (1 << _BITS))


def _middle(index: int, angle_max: float) -> float:
    size = 2 * angle_max / (1 << _BITS)
    return min(angle_max, ((index * size - angle_max) + ((index + 1) * size - angle_max)) / 2)


def _interleaved(column: int, row: int) -> int:
    return int(f"{column:b}", 4) << 1 | int(f"{row:b}", 4)  # in base 4, each digit takes two bits


# --- arguments --------------------------------------------------------------------------------------------------------


def _read_point(args: Args) -> Point:
    longitude, latitude = map(read_score, args)
    if abs(longitude) > LONGITUDE_MAX or abs(latitude) > LATITUDE_MAX:
        raise CommandError(f"ERR invalid longitude,latitude pair {longitude:f},{latitude:f}")
    return Point(longitude, latitude)


def _read_unit_m(text: bytes) -> float:
    if text.upper() not in _UNITS_M:
        raise CommandError("ERR unsupported unit provided. please use M, KM, FT, MI")
    return _UNITS_M[text.upper()]


def _point_of(key: Key | None, member: bytes) -> Point | None:
    score = score_of(key, member)
    return None if score is None else point_of(int(score) if math.isfinite(score) else 0)


# --- individual locations ---------------------------------------------------------------------------------------------


@command("GEOADD", -5, writes=True)
def geoadd(db: Database, args: Args) -> Reply:
    options = list(takewhile({b"NX", b"XX", b"CH"}.__contains__, map(bytes.upper, args[1:])))
    places = args[1 + len(options) :]
    if len(places) % 3 or (b"NX" in options and b"XX" in options):
        raise syntax_error()
    scored: list[bytes] = []
    for at in db.shared.view.work.each(range(0, len(places), 3), 5):
        scored += (b"%d" % geohash(_read_point(places[at : at + 2])), places[at + 2])
    return zadd(db, counted([args[0], *options, *scored], db.shared.view.work))


def _points(db: Database, args: Args) -> list[Point | None]:
    """Return the coordinates of the members `args[1:]` of the key `args[0]`."""
    key = db.find(args[0], Kind.SORTED_SET)
    db.shared.view.spend(len(args) - 1)
    return [_point_of(key, member) for member in paced(args[1:], 3)]


@command("GEOPOS", -2)
def geopos(db: Database, args: Args) -> Reply:
    return [NO_LIST if point is None else list(map(FixedPoint, point)) for point in paced(_points(db, args), 1)]


@command("GEOHASH", -2)
def geohash_command(db: Database, args: Args) -> Reply:
    return [None if point is None else geohash_text(point) for point in paced(_points(db, args), 5)]


@command("GEODIST", -4)
def geodist(db: Database, args: Args) -> Reply:
    if len(args) > 4:
        raise syntax_error()
    unit_m = _read_unit_m(args[3]) if len(args) == 4 else 1.0
    one, other = _points(db, args[:3])
    return None if one is None or other is None else b"%.4f" % (distance_m(one, other) / unit_m)


# --- searches ---------------------------------------------------------------------------------------------------------


class _Found(NamedTuple):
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

    def take(self, option: bytes, values: Args) -> None:
        """Parse and apply one option. Raises `CommandError`."""
        self.options.add(option)
        if any(pair <= self.options for pair in _EXCLUDING):
            raise syntax_error()
        if option == b"FROMLONLAT":
            self.centre = _read_point(values)
        elif option == b"FROMMEMBER" and self.key is not None:
            if (centre := _point_of(self.key, values[0])) is None:
                raise CommandError("ERR could not decode requested zset member")
            self.centre = centre
        elif option == b"BYRADIUS":
            radius = read_score(values[0], "ERR need numeric radius")
            self._reach(radius, radius, values[1], "radius")
        elif option == b"BYBOX":
            width, height = map(read_score, values, ("ERR need numeric width", "ERR need numeric height"))
            self._reach(width / 2, height / 2, values[2], "height or width")
        elif option == b"COUNT":
            self.count = integer(values[0])
            if self.count <= 0:
                raise CommandError("ERR COUNT must be > 0")
        elif option in (b"ASC", b"DESC"):
            self.order = option
        elif option in (b"STORE", b"STOREDIST"):
            self.target = values[0] if values else self.target
            self.stores_distances = option == b"STOREDIST"

    def _reach(self, east: float, north: float, unit: bytes, name: str) -> None:
        if east < 0 or north < 0:
            raise CommandError(f"ERR {name} cannot be negative")
        self.unit_m = _read_unit_m(unit)
        self.east_m, self.north_m = east * self.unit_m, north * self.unit_m

    def take_all(self, args: Args, known: dict[bytes, int], name: str) -> None:
        """Parse and apply all options. Raises `CommandError`, using `name` for the command in the message."""
        for option, values in _options(args, known):
            self.take(option, values)
        if self.target is not None and not self.options.isdisjoint(_DETAILS):
            raise CommandError(f"ERR {name} is not compatible with WITHDIST, WITHHASH and WITHCOORD options")

    def run(self, db: Database, event: str) -> Reply:
        """Return the matches or, if there is a target key, store them, emit `event` and return their count."""
        if b"ANY" in self.options and self.count is None:
            raise CommandError("ERR the ANY argument requires COUNT argument")
        found = list(islice(self._inside(db), self.count if b"ANY" in self.options else None))
        if self.order or (self.count and b"ANY" not in self.options):
            found = db.shared.view.work.sorted(found, lambda place: place.distance, self.order == b"DESC")
        found = found[: self.count]
        if self.target is None:
            return [self._shown(place) for place in paced(found, 4)]
        stored = paced(found, 1)
        scored = [(place.member, pack(place.distance if self.stores_distances else place.score)) for place in stored]
        return store(db, self.target, scored, event)

    def _inside(self, db: Database) -> Iterator[_Found]:
        if self.key is None:
            return
        spend, centre, is_box = db.shared.view.spend, self.centre, b"BYBOX" in self.options
        for start, end in ranges_around(centre, self.east_m, self.north_m):
            spend(_STEPS_PER_RANGE)
            for member, packed in scan(self.key, SCORE + pack(start), SCORE + pack(end)):
                spend(1)
                score = unpack(packed)
                point = point_of(int(score))
                away_m = distance_m(centre, point)
                if self._box_holds(point) if is_box else away_m <= self.east_m:
                    yield _Found(member, away_m / self.unit_m, score, point)

    def _box_holds(self, point: Point) -> bool:
        corner = Point(self.centre.longitude, point.latitude)
        return distance_m(self.centre, corner) <= self.north_m and distance_m(corner, point) <= self.east_m

    def _shown(self, place: _Found) -> Reply:
        if self.options.isdisjoint(_DETAILS):
            return place.member
        details = (b"%.4f" % place.distance, int(place.score), list(map(FixedPoint, place.point)))
        return [place.member, *[one for option, one in zip(_DETAILS, details, strict=True) if option in self.options]]


def _options(args: Args, known: dict[bytes, int]) -> Iterator[tuple[bytes, Args]]:
    """Yield each option with its values. Raises `CommandError`."""
    words = iter(args)
    for option in map(bytes.upper, words):
        values = list(islice(words, known.get(option, 0)))
        if len(values) != known.get(option):
            raise syntax_error()
        yield option, values


@command("GEOSEARCH", -7)
def geosearch(db: Database, args: Args) -> Reply:
    return _search(db, args, None, _SEARCH_OPTIONS, "GEOSEARCH")


@command("GEOSEARCHSTORE", -8, TWO, writes=True)
def geosearchstore(db: Database, args: Args) -> Reply:
    return _search(db, args[1:], args[0], {**_SEARCH_OPTIONS, b"STOREDIST": 0}, "GEOSEARCHSTORE")


def _search(db: Database, args: Args, target: bytes | None, known: dict[bytes, int], name: str) -> Reply:
    search = _Search(db.find(args[0], Kind.SORTED_SET), target)
    search.take_all(args[1:], known, name)
    for pair, names in zip(_EXCLUDING, ("FROMMEMBER or FROMLONLAT", "BYRADIUS and BYBOX"), strict=True):
        if search.options.isdisjoint(pair):
            raise CommandError(f"ERR exactly one of {names} can be specified for {name}")
    return search.run(db, "geosearchstore")


# --- the GEORADIUS family, which predates GEOSEARCH -------------------------------------------------------------------


def _target(options_at: int, args: Args) -> Args:
    """Return the STORE or STOREDIST key, if any."""
    try:
        options = list(_options(args[options_at:], _RADIUS_OPTIONS))
    except CommandError:  # the command itself will report the error
        return []
    return [values[0] for option, values in options if option.startswith(b"STORE")][-1:]


@command("GEORADIUS", -6, Keys(1, 1, other=partial(_target, 6)), writes=True)
def georadius(db: Database, args: Args) -> Reply:
    return _radius(db, args, b"FROMLONLAT", _RADIUS_OPTIONS)


@command("GEORADIUS_RO", -6)
def georadius_ro(db: Database, args: Args) -> Reply:
    return _radius(db, args, b"FROMLONLAT", _OPTIONS)


@command("GEORADIUSBYMEMBER", -5, Keys(1, 1, other=partial(_target, 5)), writes=True)
def georadiusbymember(db: Database, args: Args) -> Reply:
    return _radius(db, args, b"FROMMEMBER", _RADIUS_OPTIONS)


@command("GEORADIUSBYMEMBER_RO", -5)
def georadiusbymember_ro(db: Database, args: Args) -> Reply:
    return _radius(db, args, b"FROMMEMBER", _OPTIONS)


def _radius(db: Database, args: Args, origin: bytes, known: dict[bytes, int]) -> Reply:
    search, at = _Search(db.find(args[0], Kind.SORTED_SET)), 1 + _SEARCH_OPTIONS[origin]
    if search.key is not None or origin == b"FROMLONLAT":  # otherwise Redis does not validate the radius
        search.take(origin, args[1:at])
        search.take(b"BYRADIUS", args[at : at + 2])
    search.take_all(args[at + 2 :], known, "STORE option in GEORADIUS")
    return search.run(db, "georadiusstore")
