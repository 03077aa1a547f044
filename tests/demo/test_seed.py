"""Tests for `python -m demo seed`, which must be safe to repeat, interrupt and run concurrently."""

from __future__ import annotations

import asyncio
import collections
import itertools
import json
from pathlib import Path

import msgspec
import pytest

import kvstore
from demo.seed.assortment import CATEGORIES
from demo.seed.drawings import SHAPES, draw, image_for, motif_for
from demo.seed.load import can_sign_in, load_images, load_products, load_users, variant_motifs
from demo.seed.outlines import parse_drawing
from demo.seed.people import generate_user
from demo.seed.products import generate_product
from services.contracts.addresses import validate_address
from services.orders.catalogue.catalogue import Catalogue
from services.orders.catalogue.resizing import resize_upload
from services.orders.records.products import decode_adjustment, decode_product
from services.shared.problems import Problem
from services.users.email_index import EMAILS
from services.users.records import NEWEST, ROLES
from tests.services.orders.catalogue.test_images import RED, add_image
from tests.support.rig.cluster import Cluster
from tests.support.rig.shop import command
from tests.support.shop.indexes import check_indexes
from tests.support.shop.shop import Shop

PASSWORD = "walk-the-shop-42"


def ignore(count: int) -> None:
    """Discard a progress update."""


async def keys(store: kvstore.Client, prefix: bytes) -> list[bytes]:
    return [record.key async for record in store.scan(prefix=prefix, keys_only=True)]


async def check_stock(store: kvstore.Client) -> None:
    """Check for every product that the stock on hand is the sum of its adjustments."""
    levels: dict[str, int] = collections.defaultdict(int)
    async for record in store.scan(prefix=b"orders/stock/"):
        if b"/adjustment/" in record.key:
            adjustment = decode_adjustment(record.value)
            levels[adjustment.sku] += adjustment.delta
            assert adjustment.reason
    held = [record async for record in store.scan(prefix=b"orders/units/") if record.key.endswith(b"/on_hand")]
    assert {record.key.split(b"/")[2].decode(): int(record.value) for record in held} == levels


# --- the generated data -----------------------------------------------------------------------------------------------


def test_the_same_seed_makes_the_same_shop() -> None:
    assert [generate_product(7, number) for number in (1, 26, 4999)] == [
        generate_product(7, number) for number in (1, 26, 4999)
    ]
    assert generate_user(7, 3, PASSWORD) == generate_user(7, 3, PASSWORD)
    assert generate_product(7, 1) != generate_product(8, 1)
    assert generate_user(7, 3, PASSWORD) != generate_user(8, 3, PASSWORD)


def test_the_seed_makes_a_complete_catalogue() -> None:
    products = [generate_product(1, number) for number in range(1, 5001)]
    assert len({each.sku for each in products}) == len({each.product.name for each in products}) == 5000
    per_category = collections.Counter(each.category for each in products)
    assert len(per_category) == len(CATEGORIES) == 25
    assert set(per_category.values()) == {200}
    for each in products:
        levels: collections.Counter[str] = collections.Counter()
        for sku, delta, reason in each.stock:
            levels[sku] += delta
            assert reason
            assert levels[sku] >= 0, each
        assert all(variant.price >= 100 for variant in each.product.variants)
        assert each.product.description
    assert {len(each.product.options) for each in products} == {0, 1, 2}
    assert any(not each.stock for each in products)
    assert any(not each.product.is_active for each in products)


def test_the_seed_makes_different_people() -> None:
    people = [generate_user(1, number, PASSWORD) for number in range(1, 2001)]
    assert len({each.account.email for each in people}) == 2000
    assert all(each.account.email.isascii() for each in people)
    assert {len(each.addresses) for each in people} == {1, 2, 3}
    assert len({address.country for each in people for address in each.addresses}) == 8
    for each in people:
        for address in each.addresses:
            validate_address(address)


def test_each_thing_has_a_drawing() -> None:
    for thing in (thing for category in CATEGORIES for thing in category.product_types):
        assert motif_for(thing.noun, 0).drawing != SHAPES["parcel"], thing.noun
    inks = {polygon.ink for drawing in set(SHAPES.values()) for polygon in parse_drawing(drawing)}
    draw(motif_for("A cup", 0)._replace(drawing=";".join(f"{ink} dot 0 0 1" for ink in inks)))  # each ink has a colour


def test_the_name_decides_the_image() -> None:
    for name, shape in (
        ("A cup", "mug"),
        ("Egg Cup", "egg cup"),
        ("French Press, 1 cup", "french press"),
        ("杯", "parcel"),
    ):
        assert motif_for(name, 0).drawing == SHAPES[shape]
    assert motif_for("Copper Cup, sea blue", 1) == motif_for("A blue mug", 2) != motif_for("A red mug", 2)
    assert image_for("A cup") == image_for("A cup")
    assert resize_upload(image_for("A cup")).files


def test_neighbours_in_a_small_shop_look_different() -> None:
    first = [next(iter(variant_motifs(1, number).values())) for number in range(1, 97)]
    assert all(one != other for one, other in itertools.pairwise(first))


# --- loading the data -------------------------------------------------------------------------------------------------


async def test_products_are_as_the_service_would_have_written_them(store: kvstore.Client) -> None:
    told: list[int] = []
    loading = await load_products(store, 1, 100, told.append)
    assert (loading.created, loading.existing, sum(told)) == (100, 0, 100)
    await check_indexes(store)
    await check_stock(store)
    wanted = next(each for each in (generate_product(1, number) for number in range(1, 101)) if each.product.options)
    loaded = await Catalogue(store).by_sku(wanted.sku)
    assert loaded is not None
    async with Shop(store, with_users=False) as shop:
        staff = await shop.staff()
        body = msgspec.to_builtins(wanted.product) | {"category_ids": loaded.product.category_ids}
        response = await shop.orders.put(
            f"/v1/catalogue/products/{loaded.product.id}", json=body, headers=staff.headers
        )
        assert (await response.json())["categories"][0]["path"] == list(wanted.category)
        assert await Catalogue(store).by_sku(wanted.sku) == loaded  # there was nothing to change
        path = f"/v1/products/{wanted.sku}/stock/adjustments"
        listed = (await (await shop.orders.get(path, headers=staff.headers)).json())["data"]
        own = [one for one in wanted.stock if one[0] == wanted.sku]
        assert [(one["sku"], one["delta"], one["reason"]) for one in listed] == own[::-1]
        assert {one["user_id"] for one in listed} == {0}


async def test_only_products_without_an_image_get_one(store: kvstore.Client) -> None:
    await load_products(store, 1, 4, ignore)
    async with Shop(store, with_users=False) as shop:
        staff = await shop.staff()
        own = await add_image(shop, staff, RED, generate_product(1, 2).sku)
        loadings = await asyncio.gather(*(load_images(store, 1, 5, ignore) for _ in range(2)))
        assert sum(loading.created for loading in loadings) == 3
        products = [decode_product(one.value) async for one in store.scan(prefix=b"orders/product/")]
        assert [one.hash for one in products[1].pictures] == [own]
        assert len({one.pictures[0].hash for one in products}) == 4
        await check_indexes(store)
    assert (await load_images(store, 1, 5, ignore)).created == 0


async def test_users_sign_in_and_have_their_addresses(shop: Shop) -> None:
    loading = await load_users(shop.store, 1, 40, PASSWORD, ignore)
    assert (loading.created, loading.existing) == (40, 0)
    for prefix in (b"users/user/", EMAILS, NEWEST, ROLES, b"users/audit/entry/"):
        assert len(await keys(shop.store, prefix)) >= 40, prefix
    wanted = generate_user(1, 7, PASSWORD)
    person = await shop.sign_in(wanted.account.email, PASSWORD)
    me = await (await shop.users.get("/v1/users/me", headers=person.account_headers)).json()
    assert (me["name"], me["age"], me["role"]) == (wanted.account.name, wanted.account.age, "customer")
    listed = await (await shop.users.get("/v1/users/me/addresses", headers=person.account_headers)).json()
    assert [one["line1"] for one in listed["data"]] == [one.line1 for one in wanted.addresses][::-1]
    activity = await (await shop.users.get("/v1/users/me/activity", headers=person.account_headers)).json()
    actions = [one["action"] for one in activity["data"]]
    assert sorted(actions) == sorted(["signed_in", "registered", *["address_added"] * len(wanted.addresses)])
    assert await can_sign_in(shop.store, wanted.account.email, PASSWORD)
    assert not await can_sign_in(shop.store, wanted.account.email, "another password")
    assert not await can_sign_in(shop.store, "nobody@example.com", PASSWORD)


async def test_loading_again_changes_no_existing_records(store: kvstore.Client) -> None:
    """The first, smaller load stands in for an interrupted run."""
    await load_products(store, 1, 35, ignore)
    await load_users(store, 1, 35, PASSWORD, ignore)
    products, users = (
        await load_products(store, 1, 100, ignore),
        await load_users(store, 1, 50, PASSWORD, ignore),
    )
    assert (products.created, products.existing) == (65, 35)
    assert (users.created, users.existing) == (15, 35)
    await check_indexes(store)
    await check_stock(store)
    whole = await keys(store, b"")
    told: list[int] = []
    products, users = (
        await load_products(store, 1, 100, told.append),
        await load_users(store, 1, 50, "some other password", told.append),
    )
    assert (products.created, products.existing, users.created, users.existing) == (0, 100, 0, 50)
    assert sum(told) == 150
    assert await keys(store, b"") == whole
    assert await can_sign_in(store, generate_user(1, 1, PASSWORD).account.email, PASSWORD)


async def test_two_simultaneous_runs_load_everything_once(store: kvstore.Client) -> None:
    loadings = await asyncio.gather(*(load_products(store, 1, 90, ignore) for _ in range(2)))
    assert sum(loading.created for loading in loadings) == 90
    assert sum(loading.existing for loading in loadings) == 90
    await check_indexes(store)
    await check_stock(store)
    assert len(await keys(store, b"orders/product/")) == 90
    loadings = await asyncio.gather(*(load_users(store, 1, 60, PASSWORD, ignore) for _ in range(2)))
    assert sum(loading.created for loading in loadings) == 60
    for prefix in (b"users/user/", EMAILS, NEWEST, ROLES):
        assert len(await keys(store, prefix)) == 60, prefix


@pytest.mark.parametrize("password", ["short", "x" * 129, "password1"])
async def test_a_password_that_is_too_weak_is_refused(store: kvstore.Client, password: str) -> None:
    with pytest.raises(Problem):
        await load_users(store, 1, 1, password, ignore)
    assert await keys(store, b"users/user/") == []


@pytest.mark.slow
async def test_the_command(tmp_path: Path) -> None:
    async with Cluster(tmp_path, nodes=1) as cluster:
        arguments = ("seed", "--endpoints", cluster.endpoints, "--products", "12", "--users", "10")
        code, out = await command(*arguments, "--json", main="demo")
        assert code == 0, out
        first = json.loads(out)
        assert (first["products_created"], first["products_existing"]) == (12, 0)
        assert (first["users_created"], first["users_existing"]) == (10, 0)
        async with cluster.client() as store:
            assert all([decode_product(one.value).pictures async for one in store.scan(prefix=b"orders/product/")])
        assert (first["email"], first["password"]) == (generate_user(1, 1, PASSWORD).account.email, PASSWORD)
        code, out = await command(*arguments, main="demo")
        assert code == 0, out
        assert "0 new products (12 existed), 0 new users (10 existed)" in out
        assert f'{{"email":"{first["email"]}","password":"{PASSWORD}"}}' in out
        code, out = await command(*arguments, SEED_PASSWORD="one of their own", main="demo")
        assert code == 0, out
        assert "keep their own password" in out
        code, out = await command(*arguments, SEED_PASSWORD="password1", main="demo")
        assert code == 1
        assert "common_password" in out
        for wrong in (("--products", "-1"), ("--users", "x"), ("--seed", "s")):
            code, out = await command("seed", *wrong, main="demo")
            assert code == 2, out
