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
from tests.services.orders.catalogue.test_images import RED, add_image, encode, set_images, solid_image
from tests.services.pages.conftest import Pages
from tests.services.pages.test_waiting_room import overloaded
from tests.services.pages.visitor import ADDRESS, Visitor
from tests.support.patience import PATIENCE_S, until
from tests.support.shop.shop import PASSWORD


class Cached:
    """Controls the cache's clock (`now_s`), and intercepts the storefront's calls to the services.

    Each call records its path in `calls` and waits for `unblocked`. It then pops and raises one of `refusals`, if there
    are any.
    """

    def __init__(self) -> None:
        self.now_s = 0.0
        self.calls: list[str] = []
        self.refusals: list[Refusal] = []
        self.goes_on = asyncio.Event()
        self.goes_on.set()


@pytest.fixture
async def cached(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> Cached:
    made, send = Cached(), Service.send

    async def noting(self: Service, method: str, path: str, *body: Any, **more: Any) -> Reply:
        made.calls.append(path)
        await made.goes_on.wait()
        if made.refusals:
            raise made.refusals.pop()
        return await send(self, method, path, *body, **more)

    monkeypatch.setattr(Service, "send", noting)
    monkeypatch.setattr(cache, "time", SimpleNamespace(monotonic=lambda: made.now_s))
    await pages.serve(has_cache=True)
    return made


async def fetched(visitor: Visitor, address: str, **headers: str) -> tuple[int, bytes, Any]:
    url = URL(f"{visitor.url.origin()}{address}", encoded=True)
    async with visitor.session.get(url, headers=headers) as response:
        return response.status, await response.read(), response.headers


def cached_addresses(values: dict[str, str]) -> Iterator[tuple[str, bool]]:
    """Yield `(url, is_file)` for every cacheable route, and for each of its query parameters."""
    parts = [part for part in app._PAGE_MODULES if part is not redirects]  # a redirect is never cached
    for page in (page for part in parts for page in part.PAGES if page.shared is not None or page.is_file):
        path = re.sub(r"\{(\w+)[^{}]*(\{[^}]*\})?\}", lambda found: values[found[1]], page.path)
        queries = [f"?{urlencode({name: values[name]})}" for name in page.shared or ()]
        for query in queries or [""] if page.is_file else ["", *queries]:
            yield path + query, page.is_file


async def test_nothing_of_one_visitor_reaches_another_at_any_cached_address(pages: Pages, cached: Cached) -> None:
    shop, admin = pages.paid.shop, await pages.staff(Role.ADMIN)
    image = await add_image(shop, pages.paid.staff, RED)
    form = aiohttp.FormData((await admin.open("/staff/setup")).fields("name", {"name": "Tea", "logo": None}))
    form.add_field("logo", encode(solid_image(RED)), filename="logo.png")
    await admin.request("POST", admin.url, data=form)
    form = aiohttp.FormData((await admin.open("/staff/home")).fields("save", {"banner": None}))
    form.add_field("banner", encode(solid_image(RED)), filename="banner.png")
    banner = str((await admin.request("POST", admin.url, data=form)).page.select("main img")[0]["src"])
    category = await pages.paid.did(pages.paid.staff, "/v1/categories", {"name": "Kitchen"})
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
        "hash": image,
        "size": "small",
        "part": "1",
        "q": "cup",
        "category": str(category["id"]),
        "currency": "EUR",
        "min_price": "1",
        "max_price": "99",
        "sort": "price",
        "starting_after": (await pages.paid.get("/v1/products?limit=1"))["next_cursor"],
        "v": logo_hash(await (await shop.orders.get("/v1/shop/logo")).read()),
    }
    ada, bob = await (await pages.customer()).add_to_cart("cup", 7), await (await pages.guest()).add_to_cart("pot")
    own = {id(one): [one.fields("update")[name].encode() for name in ("form_token", "author")] for one in (ada, bob)}
    nobody = await pages.guest()
    hostile = dict.fromkeys(("Host", "X-Forwarded-Host", "Forwarded", "Referer", "User-Agent"), "evil.example")
    for listed, is_file in cached_addresses(values):
        address = banner if listed.startswith("/banner") else listed  # the banner has its own `v`
        await fetched(admin, address)
        cached.now_s += 3600
        _, expected, headers = await fetched(nobody, address)
        assert "public" in headers["Cache-Control"], address
        assert is_file or headers["Vary"].startswith("Cookie, Accept-Language"), address
        personal = rb'form_token|name="key"|class="count"|(?<!Disallow: )/(account|staff)'
        assert not re.search(personal, expected), address
        cached.now_s += 3600
        await fetched(admin, address)
        await fetched(ada, f"{address}{'&' if '?' in address else '?'}utm_source=evil.example", **hostile)
        cached.calls.clear()
        assert (await fetched(nobody, address))[:2] == (200, expected), address
        for visitor, other, count in ((bob, ada, b"1"), (ada, bob, b"7")):
            _, body, headers = await fetched(visitor, address)
            assert "Set-Cookie" not in headers, address
            if is_file:
                assert body == expected, address
                continue
            assert headers["Cache-Control"] == "no-store", address
            assert re.findall(rb'class="count">(\d+)<', body) == [count], address
            assert (b'href="/account"' in body) == (visitor is ada), address
            assert not [secret for secret in own[id(other)] if secret in body], address
            assert set(re.findall(rb'name="form_token" value="([^"]*)', body)) <= {own[id(visitor)][0]}, address
        assert cached.calls == [], f"{address} was not cached"
    assert not list(nobody.session.cookie_jar)


async def test_each_language_and_each_locale_has_its_own_page(pages: Pages, cached: Cached) -> None:
    chinese = await (await pages.guest()).open("/products/a-cup?lang=zh")
    english, german = await pages.guest(), await pages.guest(**{"Accept-Language": "de"})
    assert [(await one.open("/products/a-cup")).text(".price") for one in (english, german)] == ["€12.50", "12,50 €"]
    assert [(await one.open()).page.select("html")[0]["lang"] for one in (english, chinese)] == ["en", "zh"]


async def test_no_text_can_forge_a_personal_part(pages: Pages, cached: Cached) -> None:
    forged = f"{rendering._FRAGMENT_DELIMITER}tokens add{rendering._FRAGMENT_DELIMITER}"  # uses the real delimiter
    product = {"name": forged, "description": forged, "price": 1, "currency": "EUR"}
    await pages.paid.shop.orders.put("/v1/products/cup", json=product, headers=pages.paid.staff.headers)
    guest = await (await pages.guest()).add_to_cart("pot")
    for address, forms in (("/products/cup", 1), (f"/?{urlencode({'q': forged})}", 0)):
        await guest.open(address)
        assert (forged in guest.text("h1"), guest.html.count("form_token")) == (True, forms)
        assert rendering._FRAGMENT_DELIMITER not in guest.html


@pytest.mark.parametrize("target", ["/#evil", "/?utm_source=1#evil", "http://evil.example/#evil"])
async def test_a_forged_request_line_does_not_poison_a_page(pages: Pages, cached: Cached, target: str) -> None:
    guest = await pages.guest()
    reader, writer = await asyncio.open_connection(guest.url.host, guest.url.port)  # HTTP clients strip the fragment
    writer.write(f"GET {target} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n".encode())
    assert (await reader.read()).startswith(b"HTTP/1.1 200")
    writer.close()
    await writer.wait_closed()
    cached.calls.clear()
    assert (b"evil" in (await fetched(guest, "/"))[1], cached.calls) == (False, [])


async def test_only_browsing_is_stale_and_only_for_a_while(pages: Pages, cached: Cached) -> None:
    shop, owner = pages.paid.shop, pages.paid.staff
    image = f"/pictures/{await add_image(shop, owner, RED)}/small"
    guest, staff = await (await pages.guest()).open("/products/a-cup"), await pages.staff()
    assert (await fetched(guest, image))[0] == 200
    await set_images(shop, owner, [])
    await shop.stock(owner, "cup", 0, price=1300)
    assert [(await one.open("/products/a-cup")).text(".price") for one in (guest, staff)] == ["€12.50", "€13.00"]
    assert (await guest.submit("add")).text(".total") == "Total €13.00"
    await guest.open("/checkout")
    await shop.stock(owner, "cup", 0, price=1400)
    await guest.submit("order", {**ADDRESS, "email": "ada@example.com", "way": "sandbox:tok_ok"}, 409)
    assert (guest.text(".summary .total"), await pages.paid.charges()) == ("Total €14.00", [])
    await (await guest.submit("order")).wait_for_text("Paid €14.00", "#sums")
    assert (await guest.open("/products/a-cup")).text(".price") == "€12.50", "expected the cached page after checkout"

    product = {"name": "A cup", "price": 1, "currency": "EUR", "is_active": False}
    await shop.orders.put("/v1/products/cup", json=product, headers=owner.headers)
    assert "no longer for sale" in (await guest.submit("add")).text()
    cached.now_s += SHARED_TTL_S
    assert [(await fetched(guest, address))[0] for address in ("/products/a-cup", image)] == [404, 200]
    cached.now_s += page_cache._FILE_TTL_S
    assert (await fetched(guest, image))[0] == 404


async def test_concurrent_misses_make_a_page_once_and_errors_are_not_cached(pages: Pages, cached: Cached) -> None:
    guest, state = await pages.guest(), pages.server.app[STATE]

    async def statuses(address: str, *refusals: Refusal) -> list[int]:
        cached.goes_on.clear()
        cached.calls[:], cached.refusals[:] = [], refusals
        requests = asyncio.gather(*(fetched(guest, address) for _ in range(4)))
        await until(lambda: state.in_flight == 4)
        cached.goes_on.set()
        responses = await requests
        assert all(("public" in headers["Cache-Control"]) == (status == 200) for status, _, headers in responses)
        return sorted(status for status, _, _ in responses)

    assert await statuses("/", Refusal("orders_unavailable", 503, is_transient=True)) == [503] * 4
    assert await statuses("/") == [200] * 4
    assert sorted(cached.calls) == ["/v1/countries", "/v1/products", "/v1/shop/home"]
    assert (await statuses("/products/a-cup"), cached.calls) == ([200] * 4, ["/v1/catalogue/handles/a-cup"])
    assert await statuses("/terms", Refusal("rate_limited", 429)) == [200, 200, 200, 429]
    assert (await guest.open("/products/a-vase")).status == 404
    await pages.paid.shop.stock(pages.paid.staff, "vase", 1)
    assert (await guest.open()).status == 200
    assert b'pages_cache_lookups_total{cache="settings",result="miss"} 2.0' in pages.server.app[METRICS].text()

    await pages.serve(has_cache=False)
    guest, cached.calls[:] = await pages.guest(), []
    assert [(await fetched(guest, "/terms"))[2]["Cache-Control"] for _ in range(2)] == ["no-store"] * 2
    assert (len(cached.calls), list(guest.session.cookie_jar)) == (2, [])
    image = f"/pictures/{await add_image(pages.paid.shop, pages.paid.staff, RED)}/small"
    assert ([(await fetched(guest, image))[0] for _ in range(2)], len(cached.calls)) == ([200, 200], 3)


async def test_waiting_for_a_page_takes_nothing_that_an_order_needs(
    pages: Pages, cached: Cached, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backend, "_VISITS_MAX", 2)
    monkeypatch.setattr(admission, "WAIT_S", PATIENCE_S)
    ada, crowd = await (await (await pages.guest()).add_to_cart("cup")).open("/checkout"), await pages.guest()
    working, slow = cached.goes_on, asyncio.Event()
    cached.goes_on = slow
    requests = asyncio.gather(*(fetched(crowd, "/terms") for _ in range(12)))
    try:
        await until(lambda: len(pages.server.app[admission.GATE]._pools[admission.Stage.PAGE].waiters) == 4)
        cached.goes_on = working
        await ada.submit("order", {**ADDRESS, "email": "ada@example.com", "way": "sandbox:tok_ok"})
    finally:
        slow.set()
    assert {status for status, _, _ in await requests} == {200}


async def test_an_expired_page_is_served_for_a_while_until_it_is_rendered_again(
    pages: Pages, cached: Cached, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def price() -> str:
        return (await (await pages.guest()).open("/products/a-cup")).text(".price")

    monkeypatch.setattr(admission, "WAIT_S", 0)
    await price()
    await pages.paid.shop.stock(pages.paid.staff, "cup", 0, price=1300)
    cached.now_s += SHARED_TTL_S
    with overloaded(pages):
        assert await price() == "€12.50"
    cached.calls.clear()
    cached.goes_on.clear()
    rendering_again = asyncio.create_task(price())
    await until(lambda: bool(cached.calls))
    assert await price() == "€12.50"
    cached.goes_on.set()
    assert [await rendering_again, await price()] == ["€13.00"] * 2
    cached.now_s += SHARED_TTL_S + page_cache._STALE_S
    with overloaded(pages):
        assert await price() == ""


async def test_invented_addresses_neither_evict_the_catalogue_nor_fill_the_memory(
    pages: Pages, cached: Cached, monkeypatch: pytest.MonkeyPatch
) -> None:
    made, new_cache = list[cache.TTLCache[Any, Any]](), cache.TTLCache
    monkeypatch.setattr(cache, "TTLCache", lambda *arguments: made.append(new_cache(*arguments)) or made[-1])
    monkeypatch.setattr(page_cache, "_PAGE_REGION_BYTES", 400_000)
    await pages.serve(has_cache=True)
    guest = await pages.guest()
    useful = [
        "/",
        "/products/a-cup",
        "/terms",
        f"/pictures/{await add_image(pages.paid.shop, pages.paid.staff, RED)}/small",
    ]
    for address in useful:
        await fetched(guest, address)
    invented = ("/?q=x{}", "/products/a-cup?sku={}", "/?category={}", "/products/{}", "/pictures/{}/small", "/x{}")
    for number in range(1, 17):
        spelling = "".join(f"%{ord(one):x}" if number >> at & 1 else one for at, one in enumerate("a-cup"))
        for address in (f"/products/{spelling}", *(one.format(number) for one in invented)):
            await fetched(guest, address)
    assert (await fetched(guest, f"/?q={'x' * 8000}"))[0] == 200
    _, _, canonical, other, files, _ = made
    assert (len(canonical), len(files), 360_000 < other.currsize <= 400_000) == (3, 1, True)
    cached.calls.clear()
    for address in useful:
        await fetched(guest, f"{address}?gclid=1")
    assert cached.calls == []


async def test_the_first_add_to_cart_needs_the_origin_headers_of_our_own_page(pages: Pages, cached: Cached) -> None:
    guest, victim = await (await pages.guest()).open("/products/a-cup"), await pages.customer("ada@example.com")
    url, fields, ours = guest.url, guest.fields("add"), str(guest.url.origin())
    for headers in (
        {},
        {"Origin": "null"},
        {"Origin": f"{ours}.evil.example", "Referer": str(url)},
        {"Sec-Fetch-Site": "none"},
        {"Sec-Fetch-Site": "same-site", "Origin": ours},
        {"Sec-Fetch-Site": "cross-site"},
    ):
        for visitor in (guest, victim):
            async with visitor.session.post(url, data=fields, headers=headers) as response:
                assert (response.status, response.cookies) == (403, {}), headers
    sign_in = {"do": "sign-in", "form": "sign-in", "author": ":0", "email": "ada@example.com", "password": PASSWORD}
    other = await (await pages.guest()).request(
        "POST", url.with_path("/sign-in"), data=sign_in, headers={"Origin": ours}
    )
    assert other.status == 403, "every other form must require a token"

    for visitor, headers in ((guest, {"Origin": ours}), (victim, {"Sec-Fetch-Site": "same-origin", "Origin": "null"})):
        for _ in range(2):  # a double click
            await visitor.request("POST", url, data=fields, headers=headers)
        assert (visitor.text(".count"), "Sign out" in visitor.html) == ("1", visitor is victim)
    second = await (await pages.guest()).request("POST", url, data=fields, headers={"Origin": ours})
    assert second.fields("update")["form_token"] != guest.fields("update")["form_token"]
    async with aiohttp.ClientSession(cookie_jar=aiohttp.DummyCookieJar()) as session:
        assert "enable cookies" in (await (await Visitor(session, url).open()).submit("add", status=403)).text()
