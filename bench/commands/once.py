"""`python -m bench once`: what a `once` key adds to the first attempt of the order in `examples/service.py`."""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import tempfile
from collections import defaultdict
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from uuid import uuid4

from rich.console import Console

import kvstore
from bench.commands.compare import format_spread
from bench.common import markdown
from bench.common.arguments import between
from bench.common.machine import precise_cpu_seconds
from bench.rig.cluster import Cluster

_PRODUCTS = 100
_USERS = 1000


@dataclass
class User:
    name: str
    email: str


@dataclass
class Order:
    user: str
    product: str
    quantity: int


class _Shop:
    def __init__(self, kv: kvstore.Client) -> None:
        self.kv = kv
        self.users = kv.collection("users", User, indexes={"email": kvstore.Unique("email")})
        self.user_ids = [uuid4().hex for _ in range(_USERS)]
        self.orders = kv.collection("orders", Order, indexes={"user": kvstore.Index("user")})
        self.stock = kv.collection("stock", int)
        self.request_count = 0

    def count_request(self, _: object) -> AbstractContextManager[None]:
        self.request_count += 1
        return nullcontext()

    async def place(self, txn: kvstore.Transaction, order: Order) -> str:
        await self.users.within(txn).get(order.user)
        order_id = uuid4().hex
        self.stock.within(txn).add(order.product, -order.quantity, min=0)
        self.orders.within(txn).put(order_id, order)
        return order_id

    async def buy(self, count: int, uses_once: bool) -> None:
        for number in range(count):
            order = Order(random.choice(self.user_ids), str(number % _PRODUCTS), 1)
            key = (order.user, uuid4().hex)
            await self.kv.run_transaction(self.place, order, once=key if uses_once else None)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    parser.description = "Place orders on three nodes with and without a once key, in alternating rounds."
    add("--callers", type=between(1, 1000), default=64, help="concurrent callers (default: %(default)s)")
    add("--orders", type=between(1000, 10**6), default=1000, help="orders per round (default: %(default)s)")
    add("--rounds", type=between(1, 100), default=50, help="rounds of each side (default: %(default)s)")


def run(options: argparse.Namespace, console: Console) -> int:
    with tempfile.TemporaryDirectory(prefix="kvstore-bench-") as directory:
        samples = asyncio.run(_measure(Path(directory), options, console))
    rows = []
    for name, plain in samples[False].items():
        once = samples[True][name]
        ratios = [ours / baseline for ours, baseline in zip(once, plain, strict=True)]
        rows.append((name, *map(format_spread, (once, plain, ratios))))
    console.out(markdown.table(("per order: median (range)", "with once", "without", "ratio"), rows), highlight=False)
    return 0


async def _measure(path: Path, options: argparse.Namespace, console: Console) -> dict[bool, dict[str, list[float]]]:
    samples: dict[bool, dict[str, list[float]]] = {False: defaultdict(list), True: defaultdict(list)}
    async with Cluster(path) as cluster, cluster.client() as kv:
        shop = _Shop(kv)
        await shop.users.put_many((user_id, User("Ada", f"{user_id}@example.com")) for user_id in shop.user_ids)
        await shop.stock.put_many((str(product), 10**9) for product in range(_PRODUCTS))
        await shop.orders.build_indexes()
        await shop.buy(_PRODUCTS, uses_once=True)  # warm up
        for number in range(options.rounds):
            console.out(f"round {number + 1} of {options.rounds}", highlight=False)
            for uses_once in (False, True) if number % 2 else (True, False):
                for name, value in (await _run_round(cluster, shop, options, uses_once)).items():
                    samples[uses_once][name].append(value)
    return samples


async def _run_round(cluster: Cluster, shop: _Shop, options: argparse.Namespace, uses_once: bool) -> dict[str, float]:
    pids = [os.getpid(), *(node.pid for node in cluster.nodes.values())]
    each = options.orders // options.callers
    before = [precise_cpu_seconds(pid) for pid in pids]
    await asyncio.gather(*(shop.buy(each, uses_once) for _ in range(options.callers)))
    used_us = [1e6 * (precise_cpu_seconds(pid) - start) for pid, start in zip(pids, before, strict=True)]
    client_us, *nodes_us = [total / (each * options.callers) for total in used_us]
    shop.request_count = 0
    shop.kv.around_request = shop.count_request  # only now, because tracing takes CPU time
    await shop.buy(_PRODUCTS, uses_once)
    shop.kv.around_request = None
    return {
        "round trips": shop.request_count / _PRODUCTS,
        "CPU µs, client": client_us,
        "CPU µs, nodes": sum(nodes_us),
        "CPU µs, all": client_us + sum(nodes_us),
    }
