"""`python -m bench pages`: how long the list of products and the page of an order take, while `make run` is running.

A customer registers and buys three products with the shop's own forms. Then each page is asked for in an open loop:
each request has a planned time, and its latency counts from there until the last byte of the page.
"""

from __future__ import annotations

import argparse
import asyncio
import re
import secrets
import time

import aiohttp
import uvloop
from rich.console import Console

from bench.arguments import between
from bench.bounds import Bound, show
from bench.results import BenchError, percentile

_P95_MS_MAX = 50.0
_LINES = 3
HIDDEN = re.compile(r'<input type="hidden" name="(\w+)" value="([^"]*)">')


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--url", default="http://127.0.0.1:8000", help="of the pages (default: %(default)s)")
    parser.add_argument("--rate", type=between(1, 1000), default=50, help="requests a second (default: %(default)s)")
    parser.add_argument("--seconds", type=between(1, 600), default=20, help="for each page (default: %(default)s)")


def run(options: argparse.Namespace, console: Console) -> int:
    """Measure both pages. Return 0 if both are within the bound, otherwise 1. Raises `BenchError`."""
    try:
        bounds = uvloop.run(_measure(options.url, options.rate, options.seconds, console))
    except aiohttp.ClientError as error:
        raise BenchError(f"{error}. Is `make run` running?") from None
    return show(bounds, f"Pages at {options.rate} requests a second", console)


async def _measure(url: str, rate: int, seconds: int, console: Console) -> list[Bound]:
    bounds = []
    async with aiohttp.ClientSession(url, cookie_jar=aiohttp.CookieJar(unsafe=True), raise_for_status=True) as session:
        for name, path in (("list of products", "/"), ("page of an order", await _buy(session))):
            console.print(f"{name}: {seconds} s")
            await _latency_ms(session, path, time.perf_counter())  # the first request compiles the template
            began_s, requests = time.perf_counter(), []
            for number in range(rate * seconds):
                planned_s = began_s + number / rate
                await asyncio.sleep(planned_s - time.perf_counter())
                requests.append(asyncio.create_task(_latency_ms(session, path, planned_s)))
            latencies = sorted(await asyncio.gather(*requests))
            bounds += [
                Bound(name=f"{name}, p50", value=percentile(latencies, 0.5), unit="ms"),
                Bound(name=f"{name}, p95", value=percentile(latencies, 0.95), unit="ms", below=_P95_MS_MAX),
            ]
    return bounds


async def _latency_ms(session: aiohttp.ClientSession, path: str, planned_s: float) -> float:
    async with session.get(path, allow_redirects=False) as answer:
        await answer.read()
    if answer.status != 200:
        raise BenchError(f"{path} answers with status {answer.status}")
    return (time.perf_counter() - planned_s) * 1000


async def _buy(session: aiohttp.ClientSession) -> str:
    """Register, order and pay. Return the path of the order's page."""

    async def read(path: str) -> str:
        async with session.get(path) as answer:
            return await answer.text()

    async def submit(path: str, **typed: str) -> str:
        # The page's own form comes last, so its hidden fields replace those of the button that signs out.
        async with session.post(path, data=dict(HIDDEN.findall(await read(path))) | typed) as answer:
            return answer.url.path

    email = f"bench-{secrets.token_hex(4)}@example.com"
    await submit("/register", name="Bench", email=email, password=secrets.token_urlsafe())
    tiles = (await read("/")).split('<li><a href="')[1:]
    for tile in [tile for tile in tiles if "Sold out" not in tile][:_LINES]:
        await submit(tile.partition('"')[0], quantity="1")
    address = {"name": "Bench", "line1": "1 Street", "postal_code": "10115", "city": "Berlin", "country": "DE"}
    path = await submit("/checkout", way="sandbox:tok_ok", **address)
    if not path.startswith("/orders/"):
        raise BenchError("the checkout made no order: does the shop have products?")
    return path
