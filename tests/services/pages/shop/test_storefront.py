"""The home page, branding, compression, and elements common to all storefront pages."""

from __future__ import annotations

import gzip
import io
import itertools

import pytest
from PIL import Image, ImageDraw

from services.contracts.shop import ShopBody
from services.orders.catalogue.logos import adapt_logo, resize_logo
from services.orders.catalogue.search.index import SearchIndex
from services.pages.serving.compression import deflate_segment, gzip_encode
from services.shared.auth.tokens import Role
from services.shared.colours import contrast, readable_colour, text_colour_for
from services.shared.emails.rendering import Templates
from tests.services.pages.browsing import ADDRESS, Visitor
from tests.services.pages.conftest import Pages


async def upload(admin: Visitor, form: str, values: dict[str, str]) -> None:
    file = io.BytesIO()
    Image.new("RGB", (40, 20), "red").save(file, "PNG")
    file.seek(0)
    await admin.request("POST", admin.url, data=admin.fields(form, values) | {"file": file})
    assert admin.status == 200, admin.text()


async def test_home_page_has_defaults_and_can_be_customised(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    paid_shop = pages.paid_shop
    mugs = await paid_shop.post_ok(paid_shop.staff, "/v1/categories", {"name": "Mugs"})
    for name in ("Blue mug", "Red mug"):
        variants = [{"sku": name, "price": 900, "is_counted": False}]
        mug = {"name": name, "currency": "EUR", "category_ids": [mugs["id"]], "variants": variants}
        await paid_shop.post_ok(paid_shop.staff, "/v1/catalogue/products", mug)
    guest = await (await pages.guest()).open("/")
    assert (guest.text("h1"), "Red mug" in guest.text("#newest")) == ("Welcome to kvstore shop", True)

    admin = await (await pages.staff(Role.ADMIN)).open("/staff/home")
    stale_form = admin.fields("save")
    await admin.submit("save", {"product": "zzzzzz"}, 422)
    await upload(admin, "save", {"headline": "<b>Mugs</b>", "product": "blue mug", "categories": str(mugs["id"])})
    await admin.submit("save", {"product": "pot"})
    await guest.open("/")
    assert [guest.text(part) for part in ("h1", "#featured .name")] == ["<b>Mugs</b>", "Blue mug A pot"]
    assert "Blue mug" not in guest.text("#newest")
    assert "Mugs" in guest.text("#categories li")
    async with guest.session.get(f"{guest.url.origin()}{guest.page.select('.hero img')[0]['src']}") as banner:
        assert (banner.content_type, "immutable" in banner.headers["Cache-Control"]) == ("image/webp", True)
    assert (await admin.request("POST", admin.url, data=stale_form)).status == 412
    with monkeypatch.context() as patch:  # simulate a starting process, or products that are not for sale
        patch.setattr(SearchIndex, "for_sale", lambda *_: [])
        await (await admin.open("/staff/home")).submit("save")
    assert (await guest.open("/")).text("#featured .name") == "Blue mug A pot"

    await guest.open("/products/blue-mug")
    assert (guest.text("#related .name"), guest.text("#offer .badge")) == ("Red mug", "Available to order")
    for query, expected in (
        ("bleu mug", "Blue mug Red mug"),
        ("red mgu", "Red mug Blue mug"),
        ("xlue", "Blue mug"),
        ("bxxe", ""),
    ):
        await guest.open(f"/?q={query}")
        assert (guest.text(".products .name"), bool(guest.text("#approximate"))) == (expected, bool(expected))


async def test_logo_and_brand_colour_appear_in_pages_and_emails(pages: Pages) -> None:
    admin = await (await pages.staff(Role.ADMIN)).open("/staff/setup")
    await admin.submit("name", {"name": "Lamps", "colour": "red}a{"}, 422)
    await upload(admin, "name", {"name": "Lamps", "colour": "#ffee00"})
    assert (admin.text(".brand"), admin.page.select(".brand img")[0]["alt"]) == ("", "Lamps")
    assert (await admin.submit("name", {"shows_name": "on"})).text(".brand") == "Lamps"
    await admin.follow_link("link[rel=stylesheet]")
    assert "--brand: #ffee00; --on-brand: #000000" in admin.html
    assert (admin.headers or {})["Content-Encoding"] == "gzip"

    values = ShopBody("Lamps", "abc", "#ffee00").email_context("https://lamps.example")
    html = Templates().write("1", "test", "ada@example.com", "en", values).html
    assert ("solid #ffee00" in html, 'alt="Lamps"' in html, ">Lamps</p>" in html) == (True, True, False)


@pytest.mark.parametrize(
    ("foreground", "canvas", "on_light", "on_dark"),
    [
        ("#000", "#0000", "000000ff", "ffffffff"),
        ("#fff", "#0000", "000000ff", "ffffffff"),
        ("#e60", "#0000", "ee6600ff", "ee6600ff"),
        ("#004", "#fff", "000044ff", "efefffff"),  # how 3.0.0 stored transparent logos
    ],
)
def test_logo_is_visible_on_light_and_dark_backgrounds(
    foreground: str, canvas: str, on_light: str, on_dark: str
) -> None:
    image = Image.new("RGBA", (9, 9), canvas)
    file = io.BytesIO()
    image.paste(foreground, (3, 3, 6, 6))
    image.save(file, "PNG")
    logo = resize_logo(file.getvalue())
    light, dark = (Image.open(io.BytesIO(adapt_logo(background, logo))) for background in ("light", "dark"))
    assert [variant.crop((4, 4, 5, 5)).tobytes().hex() for variant in (light, dark)] == [on_light, on_dark]
    assert dark.getchannel("A").getbbox() == (3, 3, 6, 6)


def test_text_is_readable_with_any_colour() -> None:
    for channels in itertools.product((0, 119, 255), repeat=3):
        colour = f"#{bytes(channels).hex()}"
        assert contrast(text_colour_for(colour), colour) >= 4.5
        assert all(
            contrast(readable_colour(colour, background), background) >= 4.5 for background in ("#eeeeea", "#262b29")
        )


async def test_pages_are_compressed_unless_that_could_expose_a_secret(pages: Pages) -> None:
    guest = await (await pages.guest()).add_to_cart("cup")
    for address, site, accepted, encoding in (
        ("/products/cup", "cross-site", "gzip, br", "gzip"),
        ("/products/cup", "none", "gzip;q=0, br", None),
        ("/checkout", "same-origin", "gzip", "gzip"),
        ("/checkout", "cross-site", "gzip", None),
        ("/checkout?guess=a", "same-origin", "gzip", None),
    ):
        await guest.open(address, **{"Sec-Fetch-Site": site, "Accept-Encoding": accepted})
        assert ((guest.headers or {}).get("Content-Encoding"), "</html>" in guest.html) == (encoding, True), address
    token = (await guest.open("/products/cup")).fields("add")["form_token"]
    async with guest.session.get(guest.url, auto_decompress=False) as response:
        assert token.encode() in await response.read()  # the token is stored uncompressed
    assert (
        gzip.decompress(
            gzip_encode(b"abc", [deflate_segment(b"a"), deflate_segment(b"", is_secret=True), deflate_segment(b"bc")])
        )
        == b"abc"
    )


async def test_quantity_can_be_reverted_with_the_same_idempotency_key(pages: Pages) -> None:
    customer = await (await (await pages.customer()).add_to_cart("cup")).open("/cart")
    fields = customer.fields("update") | {"then": "update"}
    for quantity in "232":  # page.js discards every response but the last
        await customer.request("POST", customer.url, data=fields | {"pieces:cup": quantity})
    assert customer.text("header .count") == "2"


async def test_error_summary_is_focused_and_links_to_invalid_fields(pages: Pages) -> None:
    guest = await (await pages.guest()).start_checkout("cup")
    await guest.submit("order", {**ADDRESS, "email": "ada@example.com", "city": ""}, 422)
    links = [link["href"] for link in guest.page.select("#refusal[autofocus] a")]
    assert links == [f"#{field['id']}" for field in guest.page.select("[aria-invalid]")] == ["#order-city"]
    assert guest.page.select("header [role=search] [name=q]")


@pytest.mark.parametrize(
    ("foreground", "backdrop", "inverted_on"),
    [("blue", None, "dark"), ("#484848", None, "dark"), ("yellow", None, "light"), ("black", "yellow", None)],
)
def test_logo_is_inverted_only_when_contrast_is_low(
    foreground: str, backdrop: str | None, inverted_on: str | None
) -> None:
    image = Image.new("RGBA", (120, 40))
    file = io.BytesIO()
    if backdrop:
        ImageDraw.Draw(image).rounded_rectangle((0, 0, 119, 39), 8, backdrop)
    ImageDraw.Draw(image).rectangle((30, 15, 90, 25), foreground)
    image.save(file, "PNG")
    for background, colour in (("light", "#ffffff"), ("dark", "#1c1f1d")):
        adapted = adapt_logo(background, file.getvalue())
        assert (adapted != file.getvalue()) == (background == inverted_on)
        pixel = Image.open(io.BytesIO(adapted)).getpixel((60, 20))
        assert backdrop or contrast(f"#{bytes(pixel[:3]).hex()}", colour) > 4.5
