from __future__ import annotations

import math
from itertools import islice
from pathlib import Path
from random import Random

import pytest

from kvstore.redis.commands.geo import Point, distance_m, geohash, ranges_around
from tests.kvstore.redis.differential import random_commands, store_pair
from tests.kvstore.redis.real_server import needs_redis

TEMPLATES = (
    "GEOADD key flag flag point member", "GEOPOS key member member", "GEOHASH key member", "DEL b", "SETNX b 1",
    "GEODIST key member member", "GEODIST key member member unit", "GEORADIUS key point size unit option option",
    "GEORADIUS_RO key point size unit option", "GEORADIUSBYMEMBER key member size unit option option",
    "GEORADIUSBYMEMBER_RO key member size unit option", "GEOSEARCH key from by option option",
    "GEOSEARCHSTORE b key from by option",
)  # fmt: skip
WORDS = {
    "key": "a|a|a|b",
    "flag": "|||nx|XX|CH",
    "member": "m1|m2|m3|m4|m5",
    "point": "13.4 52.5|179.9 -16.5|-179.9 -16.4|0 0|-70.7 -33.4|15.6 78.2|181 0|0 86|x 0",
    "size": "0|50|700|3000|3000|50000|-1|x",
    "unit": "km|km|KM|m|mi|ft|x",
    "from": "FROMMEMBER member|FROMLONLAT point",
    "by": "BYRADIUS size unit|BYBOX size size unit",
    "option": "||WITHDIST|withcoord|WITHHASH|DESC|COUNT 200|COUNT 0|COUNT 200 ANY|ANY|STORE b|from|by",
}


def random_point(rng: Random) -> Point:
    return Point(rng.uniform(-180, 180), rng.uniform(-85.05, 85.05))


@needs_redis
def test_random_commands_match_redis(tmp_path: Path) -> None:
    rng = Random(1)
    with store_pair(tmp_path) as stores:
        for number in range(150):
            stores.run(*(b"GEOADD a %r %r p%d" % (*random_point(rng), number)).split())
        for order in (b"", b"ASC", b"DESC"):
            stores.run(*(b"GEOSEARCH a FROMMEMBER p1 BYRADIUS 9000 km COUNT 9 WITHDIST " + order).split())
        for args in islice(random_commands(rng, TEMPLATES, WORDS), 2_000):
            stores.run(*args, in_any_order=True)
            stores.compare([b"b"])


def test_search_ranges_cover_every_point_within_the_radius() -> None:
    rng = Random(1)
    for _ in range(3_000):
        centre, step, scale = random_point(rng), random_point(rng), rng.choice((1, 0.1, 0.001, 1e-7))
        latitude = max(-85.05, min(85.05, centre.latitude + step.latitude * scale))
        point = Point((centre.longitude + step.longitude * scale + 180) % 360 - 180, latitude)
        radius_m = distance_m(centre, point)
        assert any(start <= geohash(point) < end for start, end in ranges_around(centre, radius_m, radius_m))


def test_distance_agrees_with_the_math_module() -> None:
    def to_unit_vector(point: Point) -> tuple[float, ...]:
        east, north = map(math.radians, point)
        return math.cos(north) * math.cos(east), math.cos(north) * math.sin(east), math.sin(north)

    rng = Random(1)
    for _ in range(1_000):
        start, end = random_point(rng), random_point(rng)
        expected_m = 2 * 6372797.560856 * math.asin(math.dist(to_unit_vector(start), to_unit_vector(end)) / 2)
        assert distance_m(start, end) == pytest.approx(expected_m, abs=1e-6)
