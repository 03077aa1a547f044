"""Runs django-oscar with the same catalogue and visitors as our shop, and verifies its orders."""

from __future__ import annotations

import asyncio
import html
import os
import secrets
import smtplib
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from pathlib import Path

import msgspec
import uvloop

from bench.common import machine
from bench.common.processes import require, run_tool
from bench.common.results import BenchError, Measurement
from bench.peers.postgres_server import PostgresServer
from bench.rig.cluster import free_ports
from bench.rig.environment import ROOT
from bench.rig.process import Process, python
from bench.sale.orders import STOCK
from bench.visit.browser import Browser
from bench.visit.measure import Load, Run
from bench.visit.visitors import PASSWORD, SEED, Catalogue, Plan, Storefront, customer_email
from demo.seed.load import seed_image, variant_motifs
from demo.seed.products import SeedProduct
from services.pages.visitor.visit import SHARED_TTL_S

SYSTEM = "django-oscar + PostgreSQL (1 node)"
DIFFERENCES = (
    "Oscar gets the same products, images and visitors. Its orders send one email, and involve no payment, tax or "
    "invoice. Lists and search use PostgreSQL instead of Solr, without facets. Product tiles are always cached, and "
    "--cache on also caches pages for anonymous visitors. See bench/README.md."
)
_SITE = "bench.peers.oscar.site"
_WORKERS = 2 * len(os.sched_getaffinity(0)) + 1  # as gunicorn's docs advise
_FILL_TIMEOUT_S = 1800.0  # the largest catalogue takes minutes
_IDS_PER_PRODUCT = 100  # covers the product and its variants, of which there are at most nine
_CADDYFILE = """{
    admin off
    default_bind 127.0.0.1
}
http://127.0.0.1:%d {
    @files path /static/* /media/*
    handle @files {
        root * files
        header Cache-Control "public, max-age=31536000, immutable"
        file_server
    }
    reverse_proxy 127.0.0.1:%d
}
"""
# Every order is for one unit, so each of these counts must equal the number of orders.
_COUNT_QUERIES = {
    "orders with an address": "SELECT count(shipping_address_id) FROM order_order",
    "ordered units": "SELECT coalesce(sum(quantity), 0) FROM order_line",
    "allocated units": "SELECT coalesce(sum(num_allocated), 0) FROM partner_stockrecord",
}

_Log = Callable[[str], None]


@contextmanager
def running(
    run: Run, caches: Iterable[bool], directory: Path, log: _Log
) -> Iterator[Callable[[Run, _Log], Measurement]]:
    """Start the shop, and yield a function that measures one round.

    All rounds share one database, because it is slow to populate. Each `Run.has_cache` value in `caches` gets its own
    gunicorn and Caddy. Raises BenchError if the shop cannot start, or if a round fails or loses an order.
    """
    if find_spec("oscar") is None:
        raise BenchError("django-oscar is not installed. Run `make bench-deps`")
    caddy = require("oscar", "caddy")
    redis = require("oscar", "redis-server")
    database = PostgresServer(["shared_buffers=512MB", "jit=off"])
    catalogue, started_at, (redis_port, email_port) = Catalogue(run.products), time.monotonic(), free_ports(2)
    variables = {
        "PYTHONPATH": str(ROOT),
        "DJANGO_SETTINGS_MODULE": f"{_SITE}.settings",
        "OSCAR_DIRECTORY": str(directory),
        "OSCAR_SECRET_KEY": secrets.token_urlsafe(48),
        "OSCAR_EMAIL_PORT": str(email_port),
        "OSCAR_REDIS_URL": f"redis://127.0.0.1:{redis_port}",
        **dict.fromkeys(("XDG_CONFIG_HOME", "XDG_DATA_HOME"), str(directory)),  # for Caddy
    }
    shops: dict[bool, tuple[int, dict[str, Process]]] = {}  # has_cache -> (port, servers)
    sales = 0

    def serve(port: int, *command: str, **overrides: str) -> Process:
        server = Process(directory / f"{port}.log", command, environment=variables | overrides, directory=directory)
        stack.callback(server.start().stop)
        server.wait_for_port(port)
        return server

    def measure(run: Run, log_round: _Log) -> Measurement:
        nonlocal sales
        port, servers = shops[run.has_cache]

        def cpu_seconds() -> dict[str, float]:
            cpu_s = {role: machine.tree_cpu_seconds(server.pid) for role, server in servers.items()}
            return {"database": database.cpu_seconds(), **cpu_s, "load": time.process_time()}

        load = Load(run, catalogue, [port], log_round, _STOREFRONT)
        try:
            measurement = uvloop.run(load.run(cpu_seconds, lambda: asyncio.sleep(0)))  # no background work
        except BenchError as error:
            raise BenchError(f"{error}\n{servers['gunicorn'].describe()}") from None
        sales += load.sales
        counts = {name: int(database.sql("-c", query)) for name, query in _COUNT_QUERIES.items()}
        with smtplib.SMTP("127.0.0.1", email_port, "bench") as server:
            counts["emails"] = int(server.noop()[1])
        if set(counts.values()) != {sales}:
            raise BenchError(f"the visitors placed {sales:,} orders, but Oscar's counts are {counts}")
        log_round(f"verified the records, stock and emails of all {sales:,} orders so far")
        return measurement

    with ExitStack() as stack:
        (directory / "postgres").mkdir(parents=True)
        stack.callback(database.stop)
        database.start(directory / "postgres")
        fill = [sys.executable, "-m", f"{_SITE}.fill", str(_export(catalogue, run.visitors, directory))]
        run_tool(fill, environment=os.environ | variables, timeout_s=_FILL_TIMEOUT_S)
        shared_servers = {
            "redis": serve(redis_port, redis, "--port", str(redis_port), "--bind", "127.0.0.1", "--save", ""),
            "mail server": serve(email_port, *python("bench.sale.mail_server", str(email_port))),
        }
        for has_cache in caches:
            port, app_port = free_ports(2)
            options = (f"--bind=127.0.0.1:{app_port}", f"--workers={_WORKERS}", "--preload", "--no-control-socket")
            command, ttl_s = python("gunicorn", *options, f"{_SITE}.wsgi"), SHARED_TTL_S if has_cache else 0
            gunicorn = serve(app_port, *command, OSCAR_PAGE_CACHE_SECONDS=str(ttl_s))
            (directory / "Caddyfile").write_text(_CADDYFILE % (port, app_port))
            shops[has_cache] = port, {"gunicorn": gunicorn, "proxy": serve(port, caddy, "run"), **shared_servers}
        log(f"loaded {run.products:,} products in {time.monotonic() - started_at:.0f} s")
        yield measure


def _export(catalogue: Catalogue, customers: int, directory: Path) -> Path:
    """Write the images and the JSON input for `site/fill.py`, and return the JSON file's path."""
    media = directory / "files" / "media"
    products = []
    media.mkdir(parents=True)
    for rank, seed in enumerate(catalogue.products):
        product, is_bestseller = seed.product, rank < len(catalogue.bestsellers)
        # The small rendition is 400 pixels, like Oscar's largest thumbnail.
        images = map(seed_image, variant_motifs(SEED, _product_number(seed)).values())
        files = {f"{image.hash}.webp": image.files["small"] for image in images}
        for name, content in files.items():
            (media / name).write_bytes(content)
        stock = {
            variant.sku: sum(delta for sku, delta, _ in seed.stock if sku == variant.sku)
            for variant in product.variants
        }
        stock[seed.sku] += STOCK * is_bestseller
        fields = {"pk": _product_number(seed) * _IDS_PER_PRODUCT, "slug": seed.sku, "title": product.name}
        products.append({
            "fields": {**fields, "description": product.description},
            "category": seed.category,
            "images": list(files),
            "variants": [(variant.sku, variant.price, stock[variant.sku]) for variant in product.variants],
            "is_bestseller": is_bestseller,
        })  # fmt: skip
    document = {"products": products, "customers": list(map(customer_email, range(customers))), "password": PASSWORD}
    (directory / "seed.json").write_bytes(msgspec.json.encode(document))
    return directory / "seed.json"


def _product_number(seed: SeedProduct) -> int:
    return int(seed.sku.split("-")[2])


def _product_path(seed: SeedProduct, for_cart: bool) -> str:
    is_variant = for_cart and len(seed.product.variants) > 1  # a parent product's page has no basket button
    return f"/catalogue/{seed.sku}_{_product_number(seed) * _IDS_PER_PRODUCT + is_variant}/"


async def _sign_in(browser: Browser, email: str, password: str) -> None:
    await browser.open("sign in", "/accounts/login/")
    await browser.press("sign in", "Log In", {"login-username": email, "login-password": password})
    browser.expect(_STOREFRONT.signed_in_marker)


async def _empty_cart(browser: Browser) -> None:
    await browser.open("cart", "/basket/")
    await browser.press("cart", "Update", {"form-0-quantity": "0"})


async def _buy(browser: Browser, plan: Plan) -> None:
    await browser.open("cart", "/basket/")
    await browser.follow("checkout", "Proceed to checkout")
    if not plan.is_signed_in:
        await browser.press("checkout", "Continue", {"username": f"buyer-{plan.number}@example.com"})
    address = {"first_name": "Anna", "last_name": "Weber", "line1": "Lindenstraße 1", "line4": "Berlin"}
    await browser.press("checkout", "Continue", {**address, "postcode": "10115"})
    await browser.follow("checkout", "Continue")
    await browser.press("order", "Place order")
    browser.expect(b"confirmation email")


_STOREFRONT = Storefront(
    home="/catalogue/",
    product=_product_path,
    escape=html.escape,
    add_button="Add to basket",
    list_marker=b'class="product_pod"',
    search_marker=b'Products matching "%b"',
    cart_marker=b"Total: ",
    added_marker=b"has been added to your basket",
    signed_in_marker=b'id="logout_link"',
    sign_in=_sign_in,
    buy=_buy,
    empty_cart=_empty_cart,
)
