"""The page and file cache: hits, staleness, isolation between visitors, and resistance to poisoning."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from urllib.parse import urlencode

import aiohttp
import pytest
from yarl import URL

from bench.rig.patience import PATIENCE_S, until
from demo.seed.prices import TABLES
from services.contracts.shop import logo_hash
from services.pages import app
from services.pages.serving import page_cache, rendering
from services.pages.shop import redirects
from services.pages.visitor import backend, cache
from services.pages.visitor.backend import Refusal, Reply, Service
from services.pages.visitor.visit import SHARED_TTL_S
from services.shared.auth.tokens import Role
from services.shared.http import admission
from services.shared.http.in_flight import STATE
from services.shared.serving.app import METRICS
from tests.services.orders.catalogue.products import RED, add_image, encode, set_images, solid_image
from tests.services.pages.browsing import ADDRESS, Visitor
from tests.services.pages.conftest import Pages
from tests.services.pages.serving.queueing import overloaded
from tests.support.shop.shop import PASSWORD

pytestmark = pytest.mark.integration


class CacheHarness:
    """Controls the cache's clock (`now_s`), and intercepts the storefront's calls to the services.

    Each call records its path in `calls` and waits for `unblocked`. It then pops and raises one of `refusals`, if there
    are any.
    """

    def __init__(self) -> None:
        self.now_s = 0.0
        self.calls: list[str] = []
        self.refusals: list[Refusal] = []
        self.unblocked = asyncio.Event()
        self.unblocked.set()


@pytest.fixture
async def harness(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> CacheHarness:
    controls = CacheHarness()
    send = Service.send

    async def intercept(self: Service, method: str, path: str, *body: Any, **options: Any) -> Reply:
        controls.calls.append(path)
        await controls.unblocked.wait()
        if controls.refusals:
            raise controls.refusals.pop()
        return await send(self, method, path, *body, **options)

    monkeypatch.setattr(Service, "send", intercept)
    monkeypatch.setattr(cache, "time", SimpleNamespace(monotonic=lambda: controls.now_s))
    await pages.serve(has_cache=True)
    return controls


async def fetch(visitor: Visitor, address: str, **headers: str) -> tuple[int, bytes, Any]:
    url = URL(f"{visitor.url.origin()}{address}", encoded=True)
    async with visitor.session.get(url, headers=headers) as response:
        return response.status, await response.read(), response.headers


def cacheable_urls(values: dict[str, str]) -> Iterator[tuple[str, bool]]:
    """Yield `(url, is_file)` for every cacheable route, and for each of its query parameters."""
    modules = [module for module in app._PAGE_MODULES if module is not redirects]  # a redirect is never cached
    for page in (page for module in modules for page in module.PAGES if page.shared is not None or page.is_file):
        path = re.sub(r"\{(\w+)[^{}]*(\{[^}]*\})?\}", lambda match: values[match[1]], page.path)
        queries = [f"?{urlencode({name: values[name]})}" for name in page.shared or ()]
        for query in queries or [""] if page.is_file else ["", *queries]:
            yield path + query, page.is_file


async def test_cached_responses_never_leak_data_between_visitors(pages: Pages, harness: CacheHarness) -> None:
    shop = pages.paid_shop.shop
    admin = await pages.staff(Role.ADMIN)
    image = await add_image(shop, pages.paid_shop.staff, RED)
    form = aiohttp.FormData((await admin.open("/staff/setup")).fields("name", {"name": "Tea", "logo": None}))
    form.add_field("logo", encode(solid_image(RED)), filename="logo.png")
    await admin.request("POST", admin.url, data=form)
    form = aiohttp.FormData((await admin.open("/staff/home")).fields("save", {"banner": None}))
    form.add_field("banner", encode(solid_image(RED)), filename="banner.png")
    banner = str((await admin.request("POST", admin.url, data=form)).page.select("main img")[0]["src"])
    category = await pages.paid_shop.post_ok(pages.paid_shop.staff, "/v1/categories", {"name": "Kitchen"})
    headers = (await shop.admin()).headers
    assert (await shop.orders.put("/v1/price-tables", json=TABLES, headers=headers)).ok  # a shop in the EU
    assert (await shop.orders.put("/v1/shop/guarantee-notices/de", data=encode(solid_image(RED)), headers=headers)).ok
    await (await admin.open("/staff/setup/about/en")).submit("save", {"title": "About us", "text": "We sell tea."})
    values = {
        "name": "about",
        "language": "de",
        "handle": "a-cup",
        "sku": "cup",
        "image": image,
        "early": "1",
        "hash": image,
        "size": "small",
        "part": "1",
        "quantity": "2",
        "q": "cup",
        "category": str(category["id"]),
        "currency": "EUR",
        "min_price": "1",
        "max_price": "99",
        "sort": "price",
        "starting_after": (await pages.paid_shop.get("/v1/products?limit=1"))["next_cursor"],
        "v": logo_hash(await (await shop.orders.get("/v1/shop/logo")).read()),
    }
    ada = await (await pages.customer()).add_to_cart("cup", 7)
    bob = await (await pages.guest()).add_to_cart("pot")
    secrets_by_visitor = {
        id(owner): [owner.fields("update")[name].encode() for name in ("form_token", "author")] for owner in (ada, bob)
    }
    anonymous = await pages.guest()
    hostile_headers = dict.fromkeys(("Host", "X-Forwarded-Host", "Forwarded", "Referer", "User-Agent"), "evil.example")
    for url, is_file in cacheable_urls(values):
        address = banner if url.startswith("/banner") else url  # the banner has its own `v`
        await fetch(admin, address)
        harness.now_s += 3600
        _, expected, headers = await fetch(anonymous, address)
        assert "public" in headers["Cache-Control"], address
        assert is_file or headers["Vary"].startswith("Cookie, Accept-Language"), address
        personal_pattern = rb'form_token|name="key"|class="count"|(?<!Disallow: )/(account|staff)'
        assert not re.search(personal_pattern, expected), address
        harness.now_s += 3600
        await fetch(admin, address)
        await fetch(ada, f"{address}{'&' if '?' in address else '?'}utm_source=evil.example", **hostile_headers)
        harness.calls.clear()
        assert (await fetch(anonymous, address))[:2] == (200, expected), address
        for visitor, other, count in ((bob, ada, b"1"), (ada, bob, b"7")):
            _, body, headers = await fetch(visitor, address)
            assert "Set-Cookie" not in headers, address
            if is_file:
                assert body == expected, address
                continue
            assert headers["Cache-Control"] == "no-store, no-transform", address
            assert re.findall(rb'class="count">(\d+)<', body) == [count], address
            assert (b'href="/account"' in body) == (visitor is ada), address
            assert not [secret for secret in secrets_by_visitor[id(other)] if secret in body], address
            assert set(re.findall(rb'name="form_token" value="([^"]*)', body)) <= {
                secrets_by_visitor[id(visitor)][0]
            }, address
        assert harness.calls == [], f"{address} was not cached"
    assert not list(anonymous.session.cookie_jar)


async def test_pages_are_cached_per_language_and_locale(pages: Pages, harness: CacheHarness) -> None:
    chinese = await (await pages.guest()).open("/products/a-cup?lang=zh")
    english = await pages.guest()
    german = await pages.guest(**{"Accept-Language": "de"})
    assert [(await visitor.open("/products/a-cup")).text(".price") for visitor in (english, german)] == [
        "€12.50",
        "12,50 €",
    ]
    assert [(await visitor.open()).page.select("html")[0]["lang"] for visitor in (english, chinese)] == ["en", "zh"]


async def test_user_content_cannot_forge_a_personal_fragment(pages: Pages, harness: CacheHarness) -> None:
    forged = f"{rendering._FRAGMENT_DELIMITER}tokens add{rendering._FRAGMENT_DELIMITER}"  # uses the real delimiter
    product = {"name": forged, "description": forged, "price": 1, "currency": "EUR"}
    await pages.paid_shop.shop.orders.put("/v1/products/cup", json=product, headers=pages.paid_shop.staff.headers)
    guest = await (await pages.guest()).add_to_cart("pot")
    for address, forms in (("/products/cup", 1), (f"/?{urlencode({'q': forged})}", 0)):
        await guest.open(address)
        assert (forged in guest.text("h1"), guest.html.count("form_token")) == (True, forms)
        assert rendering._FRAGMENT_DELIMITER not in guest.html


@pytest.mark.parametrize("target", ["/#evil", "/?utm_source=1#evil", "http://evil.example/#evil"])
async def test_forged_request_line_does_not_poison_the_cache(pages: Pages, harness: CacheHarness, target: str) -> None:
    guest = await pages.guest()
    reader, writer = await asyncio.open_connection(guest.url.host, guest.url.port)  # HTTP clients strip the fragment
    writer.write(f"GET {target} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n".encode())
    assert (await reader.read()).startswith(b"HTTP/1.1 200")
    writer.close()
    await writer.wait_closed()
    harness.calls.clear()
    assert (b"evil" in (await fetch(guest, "/"))[1], harness.calls) == (False, [])


async def test_staleness_is_bounded_and_only_affects_browsing(pages: Pages, harness: CacheHarness) -> None:
    shop = pages.paid_shop.shop
    owner = pages.paid_shop.staff
    image = f"/pictures/{await add_image(shop, owner, RED)}/small"
    guest = await (await pages.guest()).open("/products/a-cup")
    staff = await pages.staff()
    assert (await fetch(guest, image))[0] == 200
    await set_images(shop, owner, [])
    await shop.stock(owner, "cup", 0, price=1300)
    assert [(await visitor.open("/products/a-cup")).text(".price") for visitor in (guest, staff)] == [
        "€12.50",
        "€13.00",
    ]
    assert (await guest.submit("add")).text(".total") == "Total €13.00"
    await guest.open("/checkout")
    await shop.stock(owner, "cup", 0, price=1400)
    await guest.submit("order", {**ADDRESS, "email": "ada@example.com", "way": "sandbox:tok_ok"}, 409)
    assert (guest.text(".summary .total"), await pages.paid_shop.charges()) == ("Total €14.00", [])
    await (await guest.submit("order")).wait_for_text("Paid €14.00", "#sums")
    assert (await guest.open("/products/a-cup")).text(".price") == "€12.50", "expected the cached page after checkout"

    product = {"name": "A cup", "price": 1, "currency": "EUR", "is_active": False}
    await shop.orders.put("/v1/products/cup", json=product, headers=owner.headers)
    assert "no longer for sale" in (await guest.submit("add")).text()
    harness.now_s += SHARED_TTL_S
    assert [(await fetch(guest, address))[0] for address in ("/products/a-cup", image)] == [404, 200]
    harness.now_s += page_cache._FILE_TTL_S
    assert (await fetch(guest, image))[0] == 404


async def test_concurrent_misses_render_once_and_errors_are_not_cached(pages: Pages, harness: CacheHarness) -> None:
    guest = await pages.guest()
    state = pages.server.app[STATE]

    async def fetch_concurrently(address: str, *refusals: Refusal) -> list[int]:
        harness.unblocked.clear()
        harness.calls[:] = []
        harness.refusals[:] = refusals
        requests = asyncio.gather(*(fetch(guest, address) for _ in range(4)))
        await until(lambda: state.in_flight == 4)
        harness.unblocked.set()
        responses = await requests
        assert all(("public" in headers["Cache-Control"]) == (status == 200) for status, _, headers in responses)
        return sorted(status for status, _, _ in responses)

    assert await fetch_concurrently("/", Refusal("orders_unavailable", 503, is_transient=True)) == [503] * 4
    assert await fetch_concurrently("/") == [200] * 4
    assert sorted(harness.calls) == ["/v1/countries", "/v1/products", "/v1/shop/home"]
    assert (await fetch_concurrently("/products/a-cup"), harness.calls) == ([200] * 4, ["/v1/catalogue/handles/a-cup"])
    assert await fetch_concurrently("/terms", Refusal("rate_limited", 429)) == [200, 200, 200, 429]
    assert (await guest.open("/products/a-vase")).status == 404
    await pages.paid_shop.shop.stock(pages.paid_shop.staff, "vase", 1)
    assert (await guest.open()).status == 200
    assert b'pages_cache_lookups_total{cache="settings",result="miss"} 2.0' in pages.server.app[METRICS].text()

    await pages.serve(has_cache=False)
    guest = await pages.guest()
    harness.calls[:] = []
    assert [(await fetch(guest, "/terms"))[2]["Cache-Control"] for _ in range(2)] == ["no-store, no-transform"] * 2
    assert (len(harness.calls), list(guest.session.cookie_jar)) == (2, [])
    image = f"/pictures/{await add_image(pages.paid_shop.shop, pages.paid_shop.staff, RED)}/small"
    assert ([(await fetch(guest, image))[0] for _ in range(2)], len(harness.calls)) == ([200, 200], 3)


async def test_requests_waiting_for_a_render_do_not_block_orders(
    pages: Pages, harness: CacheHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backend, "_VISITS_MAX", 2)
    monkeypatch.setattr(admission, "WAIT_TIMEOUT_S", PATIENCE_S)
    ada = await (await pages.guest()).start_checkout("cup")
    crowd = await pages.guest()
    original_event = harness.unblocked
    release_crowd = asyncio.Event()
    harness.unblocked = release_crowd
    requests = asyncio.gather(*(fetch(crowd, "/terms") for _ in range(12)))
    try:
        await until(lambda: len(pages.server.app[admission.GATE]._pools[admission.Stage.PAGE].waiters) == 4)
        harness.unblocked = original_event
        await ada.submit("order", {**ADDRESS, "email": "ada@example.com", "way": "sandbox:tok_ok"})
    finally:
        release_crowd.set()
    assert {status for status, _, _ in await requests} == {200}


async def test_expired_page_is_served_stale_for_a_limited_time(
    pages: Pages, harness: CacheHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def price() -> str:
        return (await (await pages.guest()).open("/products/a-cup")).text(".price")

    monkeypatch.setattr(admission, "WAIT_TIMEOUT_S", 0)
    await price()
    await pages.paid_shop.shop.stock(pages.paid_shop.staff, "cup", 0, price=1300)
    harness.now_s += SHARED_TTL_S
    with overloaded(pages):
        assert await price() == "€12.50"
    harness.calls.clear()
    harness.unblocked.clear()
    refresh = asyncio.create_task(price())
    await until(lambda: bool(harness.calls))
    assert await price() == "€12.50"
    harness.unblocked.set()
    assert [await refresh, await price()] == ["€13.00"] * 2
    harness.now_s += SHARED_TTL_S + page_cache._STALE_TTL_S
    with overloaded(pages):
        assert await price() == ""


async def test_junk_urls_neither_evict_real_pages_nor_exhaust_memory(
    pages: Pages, harness: CacheHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    caches = list[cache.TTLCache[Any, Any]]()
    cache_class = cache.TTLCache
    monkeypatch.setattr(cache, "TTLCache", lambda *arguments: caches.append(cache_class(*arguments)) or caches[-1])
    monkeypatch.setattr(page_cache, "_PAGE_REGION_BYTES", 400_000)
    await pages.serve(has_cache=True)
    guest = await pages.guest()
    real_urls = [
        "/",
        "/products/a-cup",
        "/terms",
        f"/pictures/{await add_image(pages.paid_shop.shop, pages.paid_shop.staff, RED)}/small",
    ]
    for address in real_urls:
        await fetch(guest, address)
    junk_patterns = ("/?q=x{}", "/products/a-cup?sku={}", "/?category={}", "/products/{}", "/pictures/{}/small", "/x{}")
    for number in range(1, 17):
        spelling = "".join(f"%{ord(char):x}" if number >> index & 1 else char for index, char in enumerate("a-cup"))
        for address in (f"/products/{spelling}", *(pattern.format(number) for pattern in junk_patterns)):
            await fetch(guest, address)
    assert (await fetch(guest, f"/?q={'x' * 8000}"))[0] == 200
    _, _, canonical, other, files, _ = caches
    assert (len(canonical), len(files), 360_000 < other.currsize <= 400_000) == (3, 1, True)
    harness.calls.clear()
    for address in real_urls:
        await fetch(guest, f"{address}?gclid=1")
    assert harness.calls == []


async def test_add_to_cart_without_token_requires_same_origin_headers(pages: Pages, harness: CacheHarness) -> None:
    guest = await (await pages.guest()).open("/products/a-cup")
    victim = await pages.customer("ada@example.com")
    url = guest.url
    fields = guest.fields("add")
    origin = str(guest.url.origin())
    for headers in (
        {},
        {"Origin": "null"},
        {"Origin": f"{origin}.evil.example", "Referer": str(url)},
        {"Sec-Fetch-Site": "none"},
        {"Sec-Fetch-Site": "same-site", "Origin": origin},
        {"Sec-Fetch-Site": "cross-site"},
    ):
        for visitor in (guest, victim):
            async with visitor.session.post(url, data=fields, headers=headers) as response:
                assert (response.status, response.cookies) == (403, {}), headers
    sign_in = {"do": "sign-in", "form": "sign-in", "author": ":0", "email": "ada@example.com", "password": PASSWORD}
    other = await (await pages.guest()).request(
        "POST", url.with_path("/sign-in"), data=sign_in, headers={"Origin": origin}
    )
    assert other.status == 403, "every other form must require a token"

    for visitor, headers in (
        (guest, {"Origin": origin}),
        (victim, {"Sec-Fetch-Site": "same-origin", "Origin": "null"}),
    ):
        for _ in range(2):  # a double click
            await visitor.request("POST", url, data=fields, headers=headers)
        assert (visitor.text(".count"), "Sign out" in visitor.html) == ("1", visitor is victim)
    second = await (await pages.guest()).request("POST", url, data=fields, headers={"Origin": origin})
    assert second.fields("update")["form_token"] != guest.fields("update")["form_token"]
    async with aiohttp.ClientSession(cookie_jar=aiohttp.DummyCookieJar()) as session:
        assert "enable cookies" in (await (await Visitor(session, url).open()).submit("add", status=403)).text()
