"""Measures shops of several sizes, and prints a table that compares the largest with the smallest.

The shops and results stay in the directory, so that single steps can be repeated on later code. A missing shop is built
first. `restore` needs the file from `backup`. `purchase` comes last, because it adds thousands of open orders.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
import traceback
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from bench.common import markdown
from bench.common.arguments import between
from bench.rig.environment import SECRETS
from tests.campaigns.growth import steps
from tests.campaigns.growth.meter import Meter
from tests.campaigns.growth.shop import TEMPLATE_COUNT, GrowingShop

_SINGLE_SHOP_STEPS: Final = {
    "index": steps.rebuild_index,
    "start-up": steps.start_up,
    "staff": steps.use_staff_pages,
    "join": steps.join,
    "backup": steps.back_up,
    "restore": steps.restore,
    "audit": steps.audit,
    "export": steps.export,
}
_STEPS: Final = ("build", *_SINGLE_SHOP_STEPS, "purchase")


class _Result(Struct, frozen=True):
    figures: dict[str, float] = {}
    has_failed: bool = False


def _read_result(shop: GrowingShop, step: str) -> _Result:
    path = shop.directory / f"{step}.json"
    return msgspec.json.decode(path.read_bytes(), type=_Result) if path.exists() else _Result()


@contextmanager
def _recording(step: str, *shops: GrowingShop) -> Iterator[dict[GrowingShop, Meter]]:
    """Save the figures that the block measures. If it fails, print and record that, so that the run can continue."""
    print(f"{time.strftime('%X')} {step}: {', '.join(shop.directory.name for shop in shops)}", flush=True)
    meters = {shop: Meter(shop) for shop in shops}
    has_failed = False
    try:
        yield meters
    except Exception:
        traceback.print_exc()
        has_failed = True
    for shop, meter in meters.items():
        (shop.directory / f"{step}.json").write_bytes(msgspec.json.encode(_Result(meter.figures, has_failed)))
        print(" ", "; ".join(f"{name} {markdown.number(value)}" for name, value in meter.figures.items()), flush=True)


def _rows(shops: Sequence[GrowingShop]) -> Iterator[list[str]]:
    for step in _STEPS:
        results = [_read_result(shop, step) for shop in shops]
        if any(result.has_failed for result in results):
            yield [step, "", *("FAILED" if result.has_failed else "" for result in results), ""]
        for name in dict.fromkeys(name for result in results for name in result.figures):
            values = [result.figures.get(name) for result in results]
            smallest = values[0]
            largest = values[-1]
            ratio = largest / smallest if largest and smallest else None
            yield [step, name, *map(markdown.number, (*values, ratio))]


def _sizes(text: str) -> list[int]:
    parse = between(2 * TEMPLATE_COUNT, 10**7)
    return sorted(int(parse(size)) for size in text.split(","))


def main() -> int:
    parser = argparse.ArgumentParser("python -m tests.campaigns.growth", description=__doc__)
    parser.add_argument("--directory", type=Path, required=True)
    parser.add_argument("--orders", type=_sizes, default="100000,1000000", help="default: %(default)s")
    parser.add_argument("--steps", nargs="+", choices=_STEPS, default=_STEPS, help="default: all")
    parser.add_argument("--window", type=between(1, 3600), default=10, help="seconds per round of purchases")
    options = parser.parse_args()
    os.environ.update(SECRETS)

    shops = [GrowingShop(options.directory.resolve() / str(size)) for size in options.orders]
    for size, shop in zip(options.orders, shops, strict=True):
        if not shop.node.data_dir.exists():
            with _recording("build", shop) as meters:
                steps.build(shop, meters[shop], size)
        if not _read_result(shop, "build").figures:
            sys.exit(f"The shop in {shop.directory} is incomplete. Delete it to build it again.")
    for step in options.steps:
        if step == "purchase":
            with _recording(step, *shops) as meters:
                steps.purchase(meters, options.window)
        elif step in _SINGLE_SHOP_STEPS:
            for shop in shops:
                with _recording(step, shop) as meters:
                    _SINGLE_SHOP_STEPS[step](shop, meters[shop])
    print(markdown.table(["step", "figure", *(f"{size:,} orders" for size in options.orders), "ratio"], _rows(shops)))
    return int(any(_read_result(shop, step).has_failed for shop in shops for step in options.steps))


if __name__ == "__main__":
    sys.exit(main())
