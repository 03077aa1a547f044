"""Starts django-oscar with the seed's catalogue, lets the same visitors come, and counts its orders."""

from __future__ import annotations

import asyncio
import html
import os
import secrets
import smtplib
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from pathlib import Path

import msgspec
import uvloop

from bench.common import machine
from bench.common.processes import require, run_tool
from bench.common.results import BenchError, Measurement
from bench.peers.postgres_server import PostgresServer
from bench.visit.browser import Browser
from bench.visit.measure import Load, Run
from bench.visit.visitors import PASSWORD, SEED, Catalogue, Plan, Storefront, email_of
from bench.web.websystem import STOCK
from demo.seed.load import seed_image, wanted_images
from demo.seed.products import SeedProduct
from tests.support.rig.cluster import ROOT, free_ports
from tests.support.rig.process import Process, python

SYSTEM = "django-oscar + PostgreSQL (1 node)"
DIFFERENCES = (
    "Oscar has the same products, images and visitors. Its buyers do not pay, and its orders have no tax, no invoice "
    "and one email. Its lists and its search come from PostgreSQL, not from Solr, and have no facets. It caches no "
    "whole pages. bench/README.md has the details."
)
_SITE = "bench.peers.oscar.site"
_WORKERS = 2 * len(os.sched_getaffinity(0)) + 1  # as gunicorn's docs advise
_FILL_S = 1800.0  # the largest catalogue takes minutes
_IDS_EACH = 100  # for a product and its variants, of which the seed has at most nine
_NGINX = """daemon off; master_process off; pid nginx.pid; events { worker_connections 4096; }
http {
    access_log off; sendfile on; keepalive_requests 1000000; types { text/css css; image/jpeg jpg; image/png png; }
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    server {
        listen 127.0.0.1:%d;
        location ~ ^/(static|media)/ { root files; expires 1y; }
        location / { proxy_pass http://127.0.0.1:%d; proxy_set_header Host $http_host; proxy_buffers 64 8k; }
    }
}"""
# Each order has one unit. So each of these counts must be the number of orders.
_COUNTS = {
    "orders with an address": "SELECT count(shipping_address_id) FROM order_order",
    "ordered units": "SELECT coalesce(sum(quantity), 0) FROM order_line",
    "allocated units": "SELECT coalesce(sum(num_allocated), 0) FROM partner_stockrecord",
}

_Say = Callable[[str], None]


@contextmanager
def running(run: Run, directory: Path, say: _Say) -> Iterator[Callable[[_Say], Measurement]]:
    """Start the shop, and yield a function that measures one round. Both raise BenchError, also if an order is missing.

    It takes long to fill the shop, so all rounds use the same one. Between its rounds it is idle."""
    if find_spec("oscar") is None:
        raise BenchError("peer oscar is missing: django-oscar is not installed. Install the peers: make bench-deps")
    nginx, database = require("oscar", "nginx", ["/usr/sbin"]), PostgresServer(["shared_buffers=512MB", "jit=off"])
    catalogue, begun_s, (port, app_port, email_port) = Catalogue(run.products), time.monotonic(), free_ports(3)
    variables = {
        "PYTHONPATH": str(ROOT),
        "DJANGO_SETTINGS_MODULE": f"{_SITE}.settings",
        "OSCAR_DIRECTORY": str(directory),
        "OSCAR_SECRET_KEY": secrets.token_urlsafe(48),
        "OSCAR_EMAIL_PORT": str(email_port),
    }
    servers: dict[str, Process] = {}
    sales = 0

    def serve(role: str, its_port: int, *command: str) -> None:
        servers[role] = Process(directory / f"{role}.log", command, environment=variables, directory=directory)
        stack.callback(servers[role].start().stop)
        servers[role].wait_for_port(its_port)

    def cpu_seconds() -> dict[str, float]:
        used = {role: machine.tree_seconds(server.pid) for role, server in servers.items()}
        return {"database": database.cpu_seconds(), **used, "load": time.process_time()}

    def measure(tell: _Say) -> Measurement:
        nonlocal sales
        load = Load(run, catalogue, [port], tell, _PAGES)
        try:
            measured = uvloop.run(load.run(cpu_seconds, lambda: asyncio.sleep(0)))  # no work follows a response
        except BenchError as error:
            raise BenchError(f"{error}\n{servers['gunicorn'].describe()}") from None
        sales += load.sales
        found = {what: int(database.sql("-c", query)) for what, query in _COUNTS.items()}
        with smtplib.SMTP("127.0.0.1", email_port, "bench") as server:
            found["emails"] = int(server.noop()[1])
        if set(found.values()) != {sales}:
            raise BenchError(f"the visitors placed {sales:,} orders, but Oscar has {found}")
        tell(f"each of the {sales:,} orders so far is stored, has taken its stock, and has its email")
        return measured

    with ExitStack() as stack:
        (directory / "postgres").mkdir(parents=True)
        stack.callback(database.stop)
        database.start(directory / "postgres")
        fill = [sys.executable, "-m", f"{_SITE}.fill", str(_export(catalogue, run.visitors, directory))]
        run_tool(fill, environment=os.environ | variables, timeout_s=_FILL_S)
        options = (f"--bind=127.0.0.1:{app_port}", f"--workers={_WORKERS}", "--preload", "--no-control-socket")
        serve("gunicorn", app_port, *python("gunicorn", *options, f"{_SITE}.wsgi"))
        (directory / "nginx.conf").write_text(_NGINX % (port, app_port))
        serve("nginx", port, nginx, "-p", str(directory), "-c", "nginx.conf", "-e", "stderr")
        serve("mail server", email_port, *python("bench.sale.mail_server", str(email_port)))
        say(f"the shop has {run.products:,} products after {time.monotonic() - begun_s:.0f} s")
        yield measure


def _export(catalogue: Catalogue, customers: int, directory: Path) -> Path:
    """Write the images, and the file for `site/fill.py`. Return the path of that file."""
    media, products = directory / "files" / "media", []
    media.mkdir(parents=True)
    for rank, one in enumerate(catalogue.products):
        given, is_bestseller = one.product, rank < len(catalogue.bestsellers)
        # The small file has 400 pixels, as Oscar's largest thumbnail does.
        images = map(seed_image, wanted_images(SEED, _number(one)).values())
        files = {f"{image.hash}.webp": image.files["small"] for image in images}
        for name, content in files.items():
            (media / name).write_bytes(content)
        stock = {each.sku: sum(delta for sku, delta, _ in one.stock if sku == each.sku) for each in given.variants}
        stock[one.sku] += STOCK * is_bestseller
        fields = {"pk": _number(one) * _IDS_EACH, "slug": one.sku, "title": given.name}
        products.append({
            "fields": {**fields, "description": given.description},
            "category": one.category,
            "images": list(files),
            "variants": [(each.sku, each.price, stock[each.sku]) for each in given.variants],
            "is_bestseller": is_bestseller,
        })  # fmt: skip
    everything = {"products": products, "customers": list(map(email_of, range(customers))), "password": PASSWORD}
    (directory / "seed.json").write_bytes(msgspec.json.encode(everything))
    return directory / "seed.json"


def _number(one: SeedProduct) -> int:
    return int(one.sku.split("-")[2])


def _product_path(wanted: SeedProduct, is_added: bool) -> str:
    is_variant = is_added and len(wanted.product.variants) > 1  # then only the page of a variant has the button
    return f"/catalogue/{wanted.sku}_{_number(wanted) * _IDS_EACH + is_variant}/"


async def _sign_in(browser: Browser, email: str) -> None:
    await browser.open("sign in", "/accounts/login/")
    await browser.press("sign in", "Log In", {"login-username": email, "login-password": PASSWORD})
    browser.expect(_PAGES.signed_in)


async def _empty_cart(browser: Browser) -> None:
    await browser.open("cart", "/basket/")
    await browser.press("cart", "Update", {"form-0-quantity": "0"})


async def _buy(browser: Browser, kind: Plan) -> None:
    await browser.open("cart", "/basket/")
    await browser.follow("checkout", "Proceed to checkout")
    if not kind.is_signed_in:
        await browser.press("checkout", "Continue", {"username": f"buyer-{kind.number}@example.com"})
    address = {"first_name": "Anna", "last_name": "Weber", "line1": "Lindenstraße 1", "line4": "Berlin"}
    await browser.press("checkout", "Continue", {**address, "postcode": "10115"})
    await browser.follow("checkout", "Continue")
    await browser.press("order", "Place order")
    browser.expect(b"confirmation email")


_PAGES = Storefront(
    home="/catalogue/",
    product=_product_path,
    escape=html.escape,
    add_button="Add to basket",
    listed=b'class="product_pod"',
    searched=b'Products matching "%b"',
    in_cart=b"Total: ",
    added=b"has been added to your basket",
    signed_in=b'id="logout_link"',
    sign_in=_sign_in,
    buy=_buy,
    empty_cart=_empty_cart,
)
