"""Storefront security: CSRF, XSS, access control and session cookies."""

from __future__ import annotations

import asyncio
import time
from types import SimpleNamespace

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer, make_mocked_request
from yarl import URL

from bench.rig.patience import PATIENCE_S
from bench.rig.shop import command
from demo.page.page import open_demo
from services.pages.app import load_site
from services.pages.visitor import visit
from services.pages.visitor.cookie import needs_secure
from services.shared.auth.tokens import Role
from services.shared.serving.serve import CannotServe
from services.users.service import rotate_keys
from tests.services.pages.browsing import ADDRESS, Visitor
from tests.services.pages.conftest import Pages
from tests.support.shop.shop import PASSWORD

pytestmark = pytest.mark.integration

SCRIPT = '"><script>alert(1)</script>%(x)s{{7*7}}'


async def test_cross_site_forms_and_open_redirects_are_blocked(pages: Pages) -> None:
    victim = await pages.customer()
    attacker = await pages.guest()
    victim_fields = (await victim.open("/products/cup")).fields("add")
    attacker_fields = (await (await attacker.add_to_cart("cup")).open("/products/cup")).fields("add")
    url = victim.url
    for fields, site in (
        (attacker_fields, "same-origin"),
        ({**victim_fields, "form_token": "é"}, "none"),
        (victim_fields, "same-site"),
    ):
        assert (await victim.request("POST", url, data=fields, headers={"Sec-Fetch-Site": site})).status == 403
    assert "Your cart is empty" in (await victim.open("/cart")).text()
    async with aiohttp.request("POST", url, data=victim_fields) as without_cookie:
        assert (without_cookie.status, without_cookie.cookies) == (403, {})  # a new cookie would sign the victim out
    for address in ("//example.com", "/\\example.com", "https://example.com", "/\t/example.com"):
        await victim.request("GET", url.with_path("/sign-in").with_query(next=address))
        fields = victim.fields("sign-in", {"email": "customer-1@example.com", "password": PASSWORD})
        await victim.request("POST", victim.url, data=fields, allow_redirects=False)
        assert victim.headers is not None
        assert victim.headers["Location"] == "/"


async def test_user_input_is_escaped(pages: Pages) -> None:
    customer = await pages.customer(name=SCRIPT)
    staff = await pages.staff()
    await customer.start_checkout("cup")
    await customer.submit("order", {**ADDRESS, "line1": SCRIPT, "city": "%N %A"})
    await customer.submit("cancel", {"reason": SCRIPT})
    for address in (f"/staff{customer.url.path}", "/staff/customers", str(URL("/").with_query(q=SCRIPT))):
        await staff.open(address)
        assert SCRIPT in staff.text()
        assert "<script>" not in staff.html
        assert staff.headers is not None
        assert "default-src 'none'; script-src 'sha256-" in staff.headers["Content-Security-Policy"]


async def test_compromised_order_service_cannot_serve_a_script_as_an_image(pages: Pages) -> None:
    async def script(request: web.Request) -> web.Response:
        return web.Response(text=SCRIPT, content_type="text/html")

    hostile_app = web.Application()
    hostile_app.router.add_get("/{path:.*}", script)
    async with TestServer(hostile_app) as orders:
        await pages.serve(orders_url=f"http://127.0.0.1:{orders.port}")
        async with aiohttp.request("GET", pages.server.make_url("/pictures/cup/small")) as response:
            assert (response.content_type, response.headers["X-Content-Type-Options"]) == ("image/webp", "nosniff")


async def test_page_access_depends_on_role(pages: Pages) -> None:
    order = await pages.paid_shop.place_order()
    await pages.serve(console_url="https://console.example")
    visitors = [await pages.guest(), await pages.customer(), await pages.staff(), await pages.staff(Role.ADMIN)]
    for path, expected in {
        f"/orders/{order['id']}": [303, 404, 200, 200],
        f"/staff/orders/{order['id']}": [303, 403, 200, 200],
        "/staff/api-keys": [303, 403, 403, 200],
        "/staff/audit": [303, 403, 403, 200],
        "/demo": [404, 404, 404, 404],
    }.items():
        for visitor, status in zip(visitors, expected, strict=True):
            for accept in ("text/html", "text/event-stream"):
                url = pages.server.make_url(path)
                async with visitor.session.get(url, allow_redirects=False, headers={"Accept": accept}) as response:
                    assert response.status == status, (path, accept)
    _, customer, staff, _ = visitors
    assert not (await customer.open("/")).page.select("a[href^='/staff'], a[href*=console]")
    assert (await staff.open("/")).page.select("a[href='https://console.example']")


async def test_demo_controls_reject_non_local_requests(pages: Pages) -> None:
    await pages.serve(open_demo)
    guest = await pages.guest()
    assert "sale" in (await guest.open("/demo")).forms()
    assert (await guest.open("/demo", Host="rebound.example.com:8000")).status == 421
    assert "only at 127.0.0.1 or localhost" in guest.text()
    assert (await guest.open("/demo/emails", **{"X-Forwarded-For": "192.0.2.1"})).status == 421


async def test_sandbox_cards_require_an_extension_bound_to_localhost(pages: Pages) -> None:
    await pages.serve(test_cards={})
    assert "tok_ok" not in (await (await pages.customer()).start_checkout("cup")).html
    code, output = await command("pages", "--extension=demo.page.page:open_demo", "--host=0.0.0.0", "--insecure")
    assert (code, "requires --host 127.0.0.1" in output) == (2, True)


async def test_cookie_hides_its_tokens_and_renews_them(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    customer = await pages.customer()
    (cookie,) = customer.session.cookie_jar
    assert (cookie["httponly"], cookie["samesite"], "eyJ" in cookie.value[:20]) == (True, "Lax", False)
    async with aiohttp.request("GET", customer.url / "account", cookies={"shop": cookie.value[:-8]}) as damaged:
        assert damaged.url.path == "/sign-in"
    await rotate_keys(pages.store, drop_old=True)
    assert (await customer.open("/account")).url.path == "/account"
    fields = (await customer.open("/products/cup")).fields("add")
    monkeypatch.setattr(visit, "time", SimpleNamespace(time=lambda: time.time() + 590))
    # A redirect delivers the new cookie before the request does any other work.
    async with customer.session.get(customer.url) as first, customer.session.get(customer.url) as second:
        assert ([redirect.status for redirect in first.history], second.history) == ([307], ())
    monkeypatch.setattr(visit, "time", SimpleNamespace(time=lambda: time.time() + 1180))
    await customer.request("POST", customer.url, data=fields)
    assert customer.text(".count") == "1"

    await pages.serve(public_url="https://shop.example.com")
    async with aiohttp.request("GET", pages.server.make_url("/sign-in")) as response:
        assert response.cookies["__Host-shop"]["secure"]


@pytest.mark.parametrize(
    ("headers", "is_secure", "shows_warning"),
    [
        ({}, False, False),
        ({"Host": "[::1]:8000"}, False, False),
        ({"Host": "192.168.1.5:8000"}, True, True),
        ({"Host": "localhost.example.com"}, True, True),
        ({"Host": "shop.example", "Sec-Fetch-Site": "none"}, True, False),
        ({"Host": "shop.example", "X-Forwarded-For": "192.0.2.1"}, True, False),
        ({"Host": "shop.example", "X-Forwarded-Proto": "http"}, True, True),
        ({"Host": "127.0.0.1:8000", "X-Forwarded-For": "192.0.2.1"}, True, False),
    ],
)
async def test_cookies_are_secure_unless_the_browser_is_local(
    pages: Pages, headers: dict[str, str], is_secure: bool, shows_warning: bool
) -> None:
    await pages.serve(public_url="http://127.0.0.1:8000")
    url = pages.server.make_url("/products/cup")
    async with aiohttp.ClientSession(headers=headers, cookie_jar=aiohttp.DummyCookieJar()) as session:
        browser = await Visitor(session, url).open()
        assert ("not encrypted" in browser.text()) == shows_warning
        async with session.get(url.with_path("/sign-in")) as first:
            cookie = {"Cookie": first.headers["Set-Cookie"].partition(";")[0]}
        fields = (await browser.open(**cookie)).fields("add")
        async with session.post(url, data=fields, headers=cookie, allow_redirects=False) as add_response:
            assert [bool(morsel["secure"]) for morsel in add_response.cookies.values()] == [is_secure] * 2, (
                "wrong Secure flag on the session or cart cookie"
            )
        if shows_warning:
            origin = {"Origin": f"http://{headers['Host']}"}
            await pages.serve()
            fields = (await browser.open()).fields("add")
            await browser.request("POST", pages.server.make_url(url.path), data=fields, headers=origin)
            assert (browser.status, "not encrypted" in browser.text("#refusal")) == (403, True)


def test_spoofed_localhost_and_public_url_both_require_https() -> None:
    request = make_mocked_request("GET", "/", {"Host": "localhost"})
    assert not needs_secure(request.clone(remote="127.0.0.1"), "")
    assert needs_secure(request.clone(remote="192.168.1.7"), "")
    with pytest.raises(CannotServe, match="must start with https"):
        load_site("http://127.0.0.1:1", "http://127.0.0.1:2", "http://192.168.1.5:8000", "", "")


async def test_malformed_urls_and_forms_cause_no_internal_error(pages: Pages) -> None:
    admin = await pages.staff(Role.ADMIN)
    paths = [
        "/",
        "/products/cup",
        "/staff",
        "/staff/orders",
        "/staff/packing",
        "/staff/products",
        "/staff/prices",
        "/staff/coupons",
        "/staff/invoices",
        "/staff/customers",
        "/staff/audit",
    ]
    names = ["q", "category", "starting_after", "day", "from", "state", "user_id", "email", "about", "lang"]
    for value in ("%00", "%ff%fe", "9999-12-31", "x" * 600, "%0d%0aX:y", "%5Cx"):
        for path in paths:
            url = URL(f"{pages.server.make_url(path)}?{'&'.join(f'{name}={value}' for name in names)}", encoded=True)
            assert (await admin.request("GET", url)).status in (200, 400, 404), url
    for path in ("/orders/" + "9" * 40, "/nothing/here", "//example.com?lang=zh", "/pictures/cup/small"):
        await admin.request("GET", URL(f"{str(pages.server.make_url('')).rstrip('/')}{path}"))
        assert (admin.status in (200, 404), admin.url.host) == (True, "127.0.0.1")
    fields = (await admin.open("/products/cup")).fields("add")
    for change in ({"quantity": "1e3"}, {"quantity": "-1"}, {"quantity": "9" * 16}, {"key": "a\nb"}, {"do": ""}):
        assert (await admin.request("POST", admin.url, data=fields | change)).status in (400, 422), change
    for visitor, size in ((await pages.guest(), 70_000), (admin, 860_000)):  # signed-in users have a higher limit
        assert (await visitor.request("POST", admin.url, data=fields | {"quantity": "1" * size})).status == 413


@pytest.mark.parametrize("scenario", ["unchanged", "changed", "reconnected"])
async def test_order_stream_sends_the_page_once_per_change(pages: Pages, scenario: str) -> None:
    async def ship(tracking: str) -> None:
        parcel = {"lines": [{"sku": "cup", "quantity": 1}], "carrier": "Post", "tracking": tracking}
        await pages.paid_shop.post_ok(pages.paid_shop.staff, f"/v1{customer.url.path}/shipments", parcel)

    async def next_page() -> bytes:
        while (frame := await stream.content.readuntil(b"\n\n")) == b":\n\n":
            pass
        assert b"shown_event=" not in frame
        return frame

    customer = await (await pages.customer()).buy({"cup": 3})
    await customer.wait_for_text("Paid €37.50", "#sums")
    shown_event = str(customer.page.select("[data-shown-event]")[0]["data-shown-event"])
    url = customer.url.with_query(shown_event="" if scenario == "reconnected" else shown_event)
    headers = {"Accept": "text/event-stream"}
    if scenario != "unchanged":
        await ship("parcel-0")
    async with asyncio.timeout(PATIENCE_S), customer.session.get(url, headers=headers) as stream:
        if scenario != "unchanged":
            assert b"parcel-0" in await next_page()
        async with (await pages.customer()).session.get(url, headers=headers) as other_stream:
            assert b"data: " not in await other_stream.read()
        for tracking in ("parcel-1", "parcel-2"):
            await ship(tracking)
            assert tracking.encode() in await next_page()


async def test_trailing_slash_redirects_only_to_a_page_of_this_site(pages: Pages) -> None:
    guest = await pages.guest()
    redirects = {"/staff/": "/staff", "/cart//": "/cart", "/staff/orders/?q=a%26b": "/staff/orders?q=a%26b"}
    unknown = ("/nothing/", "//example.com/", "/\\example.com/", "/%2Fexample.com/", "//staff/", "/cart%2F", "/%ff/")
    for path in (*redirects, *unknown):
        url = URL(f"{str(pages.server.make_url('')).rstrip('/')}{path}", encoded=True)
        async with guest.session.get(url, allow_redirects=False) as response:
            expected = (301, redirects[path]) if path in redirects else (404, None)
            assert (response.status, response.headers.get("Location")) == expected, path
