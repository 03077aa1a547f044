"""Starts three nodes, fills them, starts both services and the pages, and asks for pages as one person does.

Each request waits for the answer to the one before it. Its time counts until the last byte of the page. Each page must
show at least one product or order, so an empty answer cannot pass as a fast one.
"""

from __future__ import annotations

import argparse
import random
import re
import secrets
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, chdir
from functools import partial
from pathlib import Path

import aiohttp
import uvloop
from rich.console import Console

import kvstore
from bench.arguments import between
from bench.bounds import Bound, show
from bench.cluster import Cluster, environment
from bench.large_shop import contents
from bench.large_shop.filling import Filler, Size
from bench.pages import HIDDEN
from bench.processes import Server, free_ports
from bench.results import BenchError, percentile
from bench.websystem import wait_ready
from services.contracts.catalogue.product_lists import Sort
from services.shared.auth.tokens import Role
from services.shared.problems import Problem
from services.users.service import create_staff

_P95_MS_MAX = 100.0
_PROGRESS_S = 5.0
_READY_S = 300.0  # for an order process to read its indexes
_STAFF_EMAIL = "bench@example.com"
_PRODUCT = re.compile(r'href="(/staff)?/products/')
_ORDER = re.compile(r'href="/staff/orders/\d')

Ask = Callable[[], tuple[str, dict[str, str]]]  # returns the path and the parameters of the next request


def add_arguments(parser: argparse.ArgumentParser) -> None:
    for name, default, meaning in (
        ("--variants", 100_000, "of all products together"),
        ("--orders", 200_000, "a tenth of them wait for packing"),
        ("--requests", 200, "for each kind of page"),
    ):
        parser.add_argument(name, type=between(20, 10**7), default=default, help=f"{meaning} (default: %(default)s)")
    parser.add_argument("--products", type=between(1, 10**7), help="(default: three for ten variants)")
    parser.add_argument("--scratch", type=Path, help="directory for the data (default: temporary)")


def run(options: argparse.Namespace, console: Console) -> int:
    """Fill a shop and measure its pages. Return 0 if each p95 is below the bound, otherwise 1. Raises `BenchError`."""
    size = Size(options.products or options.variants * 3 // 10, options.variants, options.orders, options.orders // 10)
    if not size.products <= size.variants <= size.products * contents.VARIANTS_EACH_MAX:
        raise BenchError(f"a product has 1 to {contents.VARIANTS_EACH_MAX} variants: change --products")
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=options.scratch))).resolve()
        stack.enter_context(chdir(directory))  # the services keep their secrets there
        cluster, password = Cluster([]), secrets.token_urlsafe()
        stack.callback(cluster.stop)
        cluster.start(directory)
        endpoints = ",".join(cluster.endpoints)
        try:
            filler = uvloop.run(_fill(endpoints, size, password, console))
            url, bounds = _start_services(endpoints, directory, stack)
            bounds += uvloop.run(_measure(url, password, filler, size, options.requests, console))
        except (kvstore.KvError, Problem, aiohttp.ClientError) as error:
            raise BenchError(repr(error)) from None
    title = f"{size.products:,} products with {size.variants:,} variants, and {size.orders:,} orders"
    return show(bounds, title, console)


class _Progress:
    """Prints a line every few seconds, and one at the end."""

    def __init__(self, what: str, total: int, console: Console) -> None:
        self._what, self._total, self._console = what, total, console
        self._done = 0
        self._began_s = self._said_s = time.monotonic()

    def advance(self, count: int) -> None:
        self._done += count
        if self._done == self._total or time.monotonic() - self._said_s > _PROGRESS_S:
            self._said_s = time.monotonic()
            self._console.print(
                f"{self._what}: {self._done:,} of {self._total:,}, {self._said_s - self._began_s:.0f} s"
            )


async def _fill(endpoints: str, size: Size, password: str, console: Console) -> Filler:
    async with kvstore.connect(endpoints) as store:
        await create_staff(store, _STAFF_EMAIL, password, "Bench", 0, Role.STAFF, replace=False)
        filler = Filler(store, size)
        await filler.products(_Progress("variants", size.variants, console).advance)
        await filler.orders(_Progress("orders", size.orders, console).advance)
        console.print("the index for phone calls ", end="")
        await filler.index_orders(partial(console.print, ".", end=""))
        console.print()
    return filler


def _start_services(endpoints: str, directory: Path, stack: ExitStack) -> tuple[str, list[Bound]]:
    """Start both services and the pages. Return the address of the pages, and how long each start took."""
    starts = []
    ports = dict(zip(("users", "orders", "pages"), free_ports(3), strict=True))
    urls = {name: f"http://127.0.0.1:{port}" for name, port in ports.items()}
    options = {
        "users": ["--no-second-factor"],
        "orders": ["--users-url", urls["users"]],
        "pages": ["--users-url", urls["users"], "--orders-url", urls["orders"]],
    }
    for name, port in ports.items():
        command = [sys.executable, "-m", f"services.{name}", "--endpoints", endpoints, "--port", str(port)]
        began_s = time.perf_counter()
        server = Server(name, [*command, *options[name]], directory / f"{name}.log", environment=environment())
        stack.callback(server.stop)
        wait_ready(server, urls[name], "listening", processes=1, timeout_s=_READY_S)
        starts.append(Bound(name=f"{name}, from the start until ready", value=time.perf_counter() - began_s, unit="s"))
    return urls["pages"], starts


async def _measure(url: str, password: str, filler: Filler, size: Size, requests: int, console: Console) -> list[Bound]:
    chance = random.Random(0)

    def sorted_by() -> dict[str, str]:
        return {"sort": chance.choice(list(Sort)).value}

    def product_list(path: str) -> tuple[str, dict[str, str]]:
        prices = {"currency": contents.CURRENCY, "min_price": "2", "max_price": str(chance.randint(200, 300))}
        return path, sorted_by() | chance.choice(({}, prices, {"category": str(chance.choice(filler.category_ids))}))

    def search() -> tuple[str, dict[str, str]]:
        text = contents.search(chance, chance.choice(filler.goods))
        return "/", {"q": text} | chance.choice(({}, sorted_by()))

    def phone_call() -> tuple[str, dict[str, str]]:
        order = filler.order(chance.randrange(size.orders))
        who = contents.customer(order.user_id - 1)
        told = who.name, who.name.split()[-1], who.phone, who.postal_code, who.email.split("@")[0], order.number[-4:]
        return "/staff/orders", {"q": chance.choice([one for one in told if one])}

    new_session = partial(aiohttp.ClientSession, url, timeout=aiohttp.ClientTimeout(_READY_S))
    async with new_session() as guest, new_session(cookie_jar=aiohttp.CookieJar(unsafe=True)) as staff:
        async with staff.get("/sign-in") as answer:
            form = dict(HIDDEN.findall(await answer.text())) | {"email": _STAFF_EMAIL, "password": password}
        async with staff.post("/sign-in", data=form, allow_redirects=False) as answer:
            if answer.status != 303:
                raise BenchError(f"the sign-in was answered {answer.status}")
        kinds: dict[str, tuple[aiohttp.ClientSession, Ask, re.Pattern[str]]] = {
            "product list": (guest, partial(product_list, "/"), _PRODUCT),
            "product list of staff": (staff, partial(product_list, "/staff/products"), _PRODUCT),
            "search": (guest, search, _PRODUCT),
            "phone call": (staff, phone_call, _ORDER),
            "packing list": (staff, lambda: ("/staff/packing", {}), _ORDER),
        }
        bounds = []
        for name, (session, ask, shows) in kinds.items():
            console.print(f"{name}: {requests} requests")
            first_s = await _first_answer_s(session, ask)
            latencies = sorted([await _latency_ms(session, ask, shows) for _ in range(requests)])
            bounds += [
                Bound(name=f"{name}, first answer", value=first_s, unit="s"),
                Bound(name=f"{name}, p50", value=percentile(latencies, 0.5), unit="ms"),
                Bound(name=f"{name}, p95", value=percentile(latencies, 0.95), unit="ms", below=_P95_MS_MAX),
            ]
    return bounds


async def _first_answer_s(session: aiohttp.ClientSession, ask: Ask) -> float:
    """Return how long it takes until a page is served. A new process may still be reading its index of orders."""
    began_s = time.perf_counter()
    while time.perf_counter() - began_s < _READY_S:
        path, parameters = ask()
        async with session.get(path, params=parameters) as answer:
            if answer.status < 500:
                break
    return time.perf_counter() - began_s


async def _latency_ms(session: aiohttp.ClientSession, ask: Ask, shows: re.Pattern[str]) -> float:
    path, parameters = ask()
    began_s = time.perf_counter()
    async with session.get(path, params=parameters, allow_redirects=False) as answer:
        page = await answer.text()
    latency_ms = (time.perf_counter() - began_s) * 1000
    if answer.status != 200 or not shows.search(page):
        raise BenchError(f"{answer.url} answers with status {answer.status}, and shows nothing")
    return latency_ms
