"""Pictures of products: which uploads are taken, how the pictures are kept, and how they are served."""

from __future__ import annotations

import asyncio
import io
import random
import struct
import zlib
from collections.abc import AsyncIterator
from typing import Any

import pytest
from aiohttp import ClientResponse
from PIL import Image, ImageCms
from PIL.ExifTags import Base

import kvstore
from services.contracts.catalogue import PICTURE_BYTES_MAX
from services.orders.catalogue.catalogue import Catalogue
from services.orders.catalogue.pictures import Pictures
from services.orders.catalogue.records import PICTURES, Product, product_key
from services.orders.catalogue.resizing import FILE_BYTES_MAX, picture_of, picture_of_upload
from services.shared.problems import Problem
from services.shared.store.audit_log import decode_entry, entries_of
from services.shared.store.owners import Service
from services.shared.store.records import encode
from services.shared.web import uploads
from services.tools.audit.run import audit
from tests.services.helpers.shop import Person, Shop, problem

CUP = "/v1/products/cup"
RED, BLUE, WHITE = (200, 30, 30), (30, 30, 200), (255, 255, 255)


@pytest.fixture
async def shop(store: kvstore.Client) -> AsyncIterator[Shop]:
    async with Shop(store, with_users=False) as orders_only:
        yield orders_only


@pytest.fixture
async def staff(shop: Shop) -> Person:
    person = await shop.staff()
    await shop.stock(person, "cup", 0)
    return person


def saved(image: Image.Image, kind: str = "PNG", **options: Any) -> bytes:
    file = io.BytesIO()
    image.save(file, kind, **options)
    return file.getvalue()


def plain(colour: tuple[int, ...], size: tuple[int, int] = (32, 32)) -> Image.Image:
    return Image.new("RGB", size, colour)


def opened(file: bytes) -> Image.Image:
    return Image.open(io.BytesIO(file), formats=["WEBP"])


def has_colour(image: Image.Image, colour: tuple[int, ...], at: tuple[int, int] = (4, 4)) -> bool:
    found = image.getpixel(at)
    assert isinstance(found, tuple)
    return all(abs(one - other) < 12 for one, other in zip(found, colour, strict=True))


def png_that_claims(width: int, height: int) -> bytes:
    file = saved(plain(RED))
    header = b"IHDR" + struct.pack(">II", width, height) + file[24:29]
    return file[:12] + header + struct.pack(">I", zlib.crc32(header)) + file[33:]


async def upload(shop: Shop, by: Person, body: Any, sku: str = "cup", kind: str = "image/png") -> ClientResponse:
    data = io.BytesIO(body) if isinstance(body, bytes) else body
    return await shop.orders.put(f"/v1/products/{sku}/picture", data=data, headers={**by.headers, "Content-Type": kind})


async def give(shop: Shop, by: Person, colour: tuple[int, ...], sku: str = "cup") -> str:
    answer = await upload(shop, by, saved(plain(colour)), sku)
    assert answer.status == 200, await answer.text()
    return str((await answer.json())["picture"])


async def kept(store: kvstore.Client) -> set[str]:
    """Return the keys of all files, and of the lists of their products."""
    keys = {one.key.removeprefix(PICTURES).decode() async for one in store.scan(prefix=PICTURES, keys_only=True)}
    return {key for key in keys if not key.startswith("product/")}


# --- from an upload to two files --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("size", "small", "large"),
    [((1200, 600), (400, 200), (1000, 500)), ((90, 60), (90, 60), (90, 60)), ((1, 3000), (1, 400), (1, 1000))],
)
def test_the_sizes_keep_the_proportions(size: tuple[int, int], small: tuple[int, int], large: tuple[int, int]) -> None:
    files = picture_of_upload(saved(plain(RED, size), "JPEG")).files
    assert (opened(files["small"]).size, opened(files["large"]).size) == (small, large)


def test_each_kind_of_image_keeps_its_colour() -> None:
    frames = {"save_all": True, "append_images": [plain(BLUE)]}
    profile = ImageCms.ImageCmsProfile(ImageCms.createProfile("sRGB")).tobytes()
    for name, (file, colour) in {
        "CMYK": (saved(plain(RED).convert("CMYK"), "JPEG"), RED),
        "grey": (saved(Image.new("L", (9, 9), 99), "JPEG"), (99, 99, 99)),
        "16 bits": (saved(Image.new("I;16", (9, 9), 0x8000)), (128, 128, 128)),
        "1 bit": (saved(Image.new("1", (9, 9), 1)), WHITE),
        "palette": (saved(plain(RED).quantize()), RED),
        "transparent palette": (saved(plain(RED).quantize(), transparency=0), WHITE),
        "half transparent": (saved(Image.new("RGBA", (9, 9), (0, 0, 0, 128)), "WEBP"), (127, 127, 127)),
        "transparent grey": (saved(Image.new("LA", (9, 9), (0, 0))), WHITE),
        "animated PNG": (saved(plain(RED), "PNG", **frames), RED),
        "animated WebP": (saved(plain(RED), "WEBP", **frames), RED),
        "profile": (saved(plain(RED), "JPEG", icc_profile=profile), RED),
        "damaged profile": (saved(plain(RED), "JPEG", icc_profile=b"nonsense"), RED),
    }.items():
        large = picture_of_upload(file).files["large"]
        assert has_colour(opened(large), colour), name
        assert large[12:16] == b"VP8 ", name  # the simple form of WebP, which has no frames and no metadata


@pytest.mark.parametrize("kind", ["JPEG", "PNG", "WEBP"])
def test_a_photo_is_turned_upright_and_loses_its_metadata(kind: str) -> None:
    photo, exif = plain(RED, (64, 32)), Image.Exif()
    photo.paste(BLUE, (32, 0, 64, 32))
    exif[Base.Orientation], exif[Base.Artist] = 6, "Ada Lovelace"
    file = picture_of_upload(saved(photo, kind, exif=exif) + b"<script>").files["large"]
    assert opened(file).size == (32, 64)
    assert has_colour(opened(file), RED)
    assert has_colour(opened(file), BLUE, (4, 60))
    assert b"Lovelace" not in file
    assert b"<script>" not in file


def test_noise_is_bounded_in_bytes() -> None:
    noise = Image.frombytes("RGB", (400, 400), random.Random(1).randbytes(3 * 400 * 400))
    files = picture_of(noise).files
    assert len(files["small"]) <= FILE_BYTES_MAX["small"] < len(files["large"]) <= FILE_BYTES_MAX["large"]


def test_bad_files_are_refused_with_a_reason() -> None:
    jpeg = saved(plain(RED), "JPEG")
    for file, reason in (
        (b"", "not a JPEG, PNG or WebP"),
        (b"<svg/>", "not a JPEG, PNG or WebP"),
        (saved(plain(RED), "GIF"), "not a JPEG, PNG or WebP"),
        (saved(plain(RED))[:50], "PNG file is damaged"),
        (jpeg[:-12], "JPEG file is damaged"),
        (saved(plain(RED), "WEBP")[:30], "WEBP file is damaged"),
        (jpeg + b"\xff\xda" * 200, "scans"),
        (png_that_claims(5001, 5000), "25 million pixels"),
        (png_that_claims(1, 20_000), "25 million pixels"),
        (png_that_claims(2**31 - 1, 2**31 - 1), "25 million pixels"),
    ):
        with pytest.raises(Problem, match=reason) as refused:
            picture_of_upload(file)
        assert refused.value.code == "invalid_picture"


# --- over HTTP --------------------------------------------------------------------------------------------------------


async def test_a_picture_is_set_served_and_removed(shop: Shop, staff: Person) -> None:
    without = await shop.orders.get(CUP)
    assert "picture" not in await without.json()
    await problem(await shop.orders.get(f"{CUP}/picture/small"), 404, "not_found")

    red = await give(shop, staff, RED, "CUP")
    changed = await shop.orders.get(CUP, headers={"If-None-Match": without.headers["ETag"]})
    assert await changed.json() == {**await without.json(), "picture": red}
    assert (await (await shop.orders.get("/v1/products")).json())["data"] == [await changed.json()]
    small = await shop.orders.get(f"{CUP}/picture/small?v={red}")
    assert small.content_type == "image/webp"
    assert small.headers["Cache-Control"] == "public, max-age=31536000, immutable"
    assert has_colour(opened(await small.read()), RED)
    known = {"If-None-Match": small.headers["ETag"]}
    again = await shop.orders.get("/v1/products/Cup/picture/small", headers=known)
    assert (again.status, again.headers["Cache-Control"]) == (304, "no-cache")
    await problem(await shop.orders.get(f"{CUP}/picture/huge"), 404, "not_found")

    blue = await give(shop, staff, BLUE)
    newer = await shop.orders.get(f"{CUP}/picture/large?v={red}", headers=known)
    assert newer.headers["Cache-Control"] == "no-cache"
    assert has_colour(opened(await newer.read()), BLUE)

    for _ in range(2):
        assert await (await shop.orders.delete(f"{CUP}/picture", headers=staff.headers)).json() == await without.json()
    await problem(await shop.orders.get(f"{CUP}/picture/small?v={blue}"), 404, "not_found")
    entries = [decode_entry(record.value) async for record in shop.store.scan(prefix=entries_of(Service.ORDERS))]
    assert {(one.action, one.before["picture"], one.after["picture"]) for one in entries if "picture" in one.after} == {
        ("put_picture", "", red), ("put_picture", red, blue), ("delete_picture", blue, ""), ("delete_picture", "", ""),
    }  # fmt: skip
    assert {(one.actor, one.target) for one in entries} == {(staff.id, "products/cup")}
    assert (await audit(shop.store)).is_clean


async def test_a_product_keeps_its_picture_and_hides_it_while_archived(shop: Shop, staff: Person) -> None:
    red = await give(shop, staff, RED)
    archived = {"name": "A cup", "price": 1, "currency": "EUR", "is_active": False}
    assert (await (await shop.orders.put(CUP, json=archived, headers=staff.headers)).json())["picture"] == red
    await problem(await shop.orders.get(f"{CUP}/picture/small?v={red}"), 404, "not_found")
    for_staff = await shop.orders.get(f"{CUP}/picture/small?v={red}", headers=staff.headers)
    assert (for_staff.status, for_staff.headers["Cache-Control"]) == (200, "private, no-cache")
    await shop.store.put(product_key("cup"), encode(Product("cup", "A cup", 1, "EUR", 1)))  # as an older version does
    assert (await (await shop.orders.get(CUP)).json())["picture"] == red


async def test_files_are_shared_and_end_with_their_last_product(shop: Shop, staff: Person) -> None:
    await shop.stock(staff, "cup-2", 0)
    red = await give(shop, staff, RED)
    assert await give(shop, staff, RED, "cup-2") == await give(shop, staff, RED) == red
    assert await kept(shop.store) == {f"{red}/{rest}" for rest in ("small", "large", "of/cup", "of/cup-2")}
    pictures = Pictures(shop.orders_store, Catalogue(shop.orders_store))
    shown = await pictures.shown("cup")
    await asyncio.gather(*(give(shop, staff, (0, 40 * n, 0), sku) for n in range(3) for sku in ("cup", "cup-2")))
    blue = await give(shop, staff, BLUE)
    assert (await shop.orders.delete("/v1/products/cup-2/picture", headers=staff.headers)).status == 200
    assert await kept(shop.store) == {f"{blue}/{rest}" for rest in ("small", "large", "of/cup")}
    assert shown is not None
    assert has_colour(opened(await pictures.file(shown, "small")), RED)  # a read that began before the changes


async def test_a_refused_upload_changes_nothing(shop: Shop, staff: Person) -> None:
    async def in_chunks() -> AsyncIterator[bytes]:
        yield bytes(PICTURE_BYTES_MAX)
        yield b"!"

    good, customer = saved(plain(BLUE)), await shop.customer()
    assert (await upload(shop, staff, good, kind="application/octet-stream")).status == 200
    assert (await upload(shop, staff, good.ljust(PICTURE_BYTES_MAX), kind="image/gif")).status == 200
    before = (await shop.store.range(PICTURES)).revision
    await problem(await upload(shop, staff, b"nonsense"), 422, "invalid_picture")
    await problem(await upload(shop, staff, good, "pot"), 404, "not_found")
    await problem(await upload(shop, staff, good, kind="multipart/form-data"), 415, "unsupported_media_type")
    await problem(await upload(shop, staff, bytes(PICTURE_BYTES_MAX + 1)), 413, "body_too_large")
    await problem(await upload(shop, staff, in_chunks()), 413, "body_too_large")
    await problem(await shop.orders.delete(f"{CUP}/picture", headers=customer.headers), 403, "forbidden")
    await problem(await shop.orders.delete("/v1/products/pot/picture", headers=staff.headers), 404, "not_found")
    assert (await shop.store.range(PICTURES)).revision == before


async def test_slow_uploads_are_bounded(shop: Shop, staff: Person, monkeypatch: pytest.MonkeyPatch) -> None:
    go_on = asyncio.Event()

    async def slow() -> AsyncIterator[bytes]:
        yield b"slow"
        await go_on.wait()

    await problem(await upload(shop, await shop.customer(), slow()), 403, "forbidden")  # its body was not awaited
    sent = [asyncio.create_task(upload(shop, staff, slow())) for _ in range(uploads.UPLOADS_MAX + 1)]
    await problem(await next(asyncio.as_completed(sent)), 503, "overloaded")
    go_on.set()
    assert sorted(answer.status for answer in await asyncio.gather(*sent)) == [422] * uploads.UPLOADS_MAX + [503]
    await give(shop, staff, RED)
    go_on.clear()
    monkeypatch.setattr(uploads, "UPLOAD_TIMEOUT_S", 0.01)
    await problem(await upload(shop, staff, slow()), 408, "body_timeout")
    go_on.set()
