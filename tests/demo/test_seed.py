from __future__ import annotations

import asyncio
import collections
import itertools
import json
from pathlib import Path

import msgspec
import pytest

import kvstore
from bench.rig.cluster import Cluster
from bench.rig.shop import command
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
from services.users.records import NEWEST_USERS, ROLES
from tests.services.orders.catalogue.products import RED, add_image
from tests.support.shop.indexes import check_indexes
from tests.support.shop.shop import Shop

PASSWORD = "walk-the-shop-42"


def ignore_progress(count: int) -> None:
    """Discard a progress update."""


async def list_keys(store: kvstore.Client, prefix: bytes) -> list[bytes]:
    return [record.key async for record in store.scan(prefix=prefix, keys_only=True)]


async def check_stock(store: kvstore.Client) -> None:
    """Check for every product that the stock on hand is the sum of its adjustments."""
    levels: dict[str, int] = collections.defaultdict(int)
    async for record in store.scan(prefix=b"orders/stock/"):
        if b"/adjustment/" in record.key:
            adjustment = decode_adjustment(record.value)
            levels[adjustment.sku] += adjustment.delta
            assert adjustment.reason
    on_hand = [record async for record in store.scan(prefix=b"orders/units/") if record.key.endswith(b"/on_hand")]
    assert {record.key.split(b"/")[2].decode(): int(record.value) for record in on_hand} == levels


def test_same_seed_generates_same_data() -> None:
    assert [generate_product(7, number) for number in (1, 26, 4999)] == [
        generate_product(7, number) for number in (1, 26, 4999)
    ]
    assert generate_user(7, 3, PASSWORD) == generate_user(7, 3, PASSWORD)
    assert generate_product(7, 1) != generate_product(8, 1)
    assert generate_user(7, 3, PASSWORD) != generate_user(8, 3, PASSWORD)


def test_generated_catalogue_is_valid_and_varied() -> None:
    products = [generate_product(1, number) for number in range(1, 5001)]
    assert len({entry.sku for entry in products}) == len({entry.product.name for entry in products}) == 5000
    per_category = collections.Counter(entry.category for entry in products)
    assert len(per_category) == len(CATEGORIES) == 25
    assert set(per_category.values()) == {200}
    for entry in products:
        levels: collections.Counter[str] = collections.Counter()
        for sku, delta, reason in entry.stock:
            levels[sku] += delta
            assert reason
            assert levels[sku] >= 0, entry
        assert all(variant.price >= 100 for variant in entry.product.variants)
        assert entry.product.description
    assert {len(entry.product.options) for entry in products} == {0, 1, 2}
    assert any(not entry.stock for entry in products)
    assert any(not entry.product.is_active for entry in products)


def test_generated_users_are_distinct_and_valid() -> None:
    people = [generate_user(1, number, PASSWORD) for number in range(1, 2001)]
    assert len({person.account.email for person in people}) == 2000
    assert all(person.account.email.isascii() for person in people)
    assert {len(person.addresses) for person in people} == {1, 2, 3}
    assert len({address.country for person in people for address in person.addresses}) == 8
    for person in people:
        for address in person.addresses:
            validate_address(address)


def test_each_product_type_has_a_drawing() -> None:
    for product_type in (product_type for category in CATEGORIES for product_type in category.product_types):
        assert motif_for(product_type.noun, 0).drawing != SHAPES["parcel"], product_type.noun
    inks = {polygon.ink for drawing in set(SHAPES.values()) for polygon in parse_drawing(drawing)}
    draw(motif_for("A cup", 0)._replace(drawing=";".join(f"{ink} dot 0 0 1" for ink in inks)))  # each ink has a colour


def test_image_is_determined_by_product_name() -> None:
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


def test_adjacent_products_have_different_images() -> None:
    motifs = [next(iter(variant_motifs(1, number).values())) for number in range(1, 97)]
    assert all(left != right for left, right in itertools.pairwise(motifs))


async def test_seeded_products_match_what_the_service_writes(store: kvstore.Client) -> None:
    progress: list[int] = []
    result = await load_products(store, 1, 100, progress.append)
    assert (result.created, result.existing, sum(progress)) == (100, 0, 100)
    await check_indexes(store)
    await check_stock(store)
    expected = next(
        entry for entry in (generate_product(1, number) for number in range(1, 101)) if entry.product.options
    )
    loaded = await Catalogue(store).by_sku(expected.sku)
    assert loaded is not None
    async with Shop(store, with_users=False) as shop:
        staff = await shop.staff()
        body = msgspec.to_builtins(expected.product) | {"category_ids": loaded.product.category_ids}
        response = await shop.orders.put(
            f"/v1/catalogue/products/{loaded.product.id}", json=body, headers=staff.headers
        )
        assert (await response.json())["categories"][0]["path"] == list(expected.category)
        assert await Catalogue(store).by_sku(expected.sku) == loaded  # there was nothing to change
        path = f"/v1/products/{expected.sku}/stock/adjustments"
        adjustments = (await (await shop.orders.get(path, headers=staff.headers)).json())["data"]
        expected_stock = [adjustment for adjustment in expected.stock if adjustment[0] == expected.sku]
        assert [(row["sku"], row["delta"], row["reason"]) for row in adjustments] == expected_stock[::-1]
        assert {row["user_id"] for row in adjustments} == {0}


async def test_only_products_without_an_image_get_one(store: kvstore.Client) -> None:
    await load_products(store, 1, 4, ignore_progress)
    async with Shop(store, with_users=False) as shop:
        staff = await shop.staff()
        existing_hash = await add_image(shop, staff, RED, generate_product(1, 2).sku)
        results = await asyncio.gather(*(load_images(store, 1, 5, ignore_progress) for _ in range(2)))
        assert sum(result.created for result in results) == 3
        products = [decode_product(record.value) async for record in store.scan(prefix=b"orders/product/")]
        assert [picture.hash for picture in products[1].pictures] == [existing_hash]
        assert len({product.pictures[0].hash for product in products}) == 4
        await check_indexes(store)
    assert (await load_images(store, 1, 5, ignore_progress)).created == 0


async def test_seeded_users_can_sign_in_and_have_addresses(shop: Shop) -> None:
    result = await load_users(shop.store, 1, 40, PASSWORD, ignore_progress)
    assert (result.created, result.existing) == (40, 0)
    for prefix in (b"users/user/", EMAILS, NEWEST_USERS, ROLES, b"users/audit/entry/"):
        assert len(await list_keys(shop.store, prefix)) >= 40, prefix
    expected = generate_user(1, 7, PASSWORD)
    person = await shop.sign_in(expected.account.email, PASSWORD)
    me = await (await shop.users.get("/v1/users/me", headers=person.account_headers)).json()
    assert (me["name"], me["age"], me["role"]) == (expected.account.name, expected.account.age, "customer")
    page = await (await shop.users.get("/v1/users/me/addresses", headers=person.account_headers)).json()
    assert [address["line1"] for address in page["data"]] == [address.line1 for address in expected.addresses][::-1]
    activity = await (await shop.users.get("/v1/users/me/activity", headers=person.account_headers)).json()
    actions = [entry["action"] for entry in activity["data"]]
    assert sorted(actions) == sorted(["signed_in", "registered", *["address_added"] * len(expected.addresses)])
    assert await can_sign_in(shop.store, expected.account.email, PASSWORD)
    assert not await can_sign_in(shop.store, expected.account.email, "another password")
    assert not await can_sign_in(shop.store, "nobody@example.com", PASSWORD)


async def test_loading_again_changes_no_existing_records(store: kvstore.Client) -> None:
    """The first, smaller load stands in for an interrupted run."""
    await load_products(store, 1, 35, ignore_progress)
    await load_users(store, 1, 35, PASSWORD, ignore_progress)
    products = await load_products(store, 1, 100, ignore_progress)
    users = await load_users(store, 1, 50, PASSWORD, ignore_progress)
    assert (products.created, products.existing) == (65, 35)
    assert (users.created, users.existing) == (15, 35)
    await check_indexes(store)
    await check_stock(store)
    all_keys = await list_keys(store, b"")
    progress: list[int] = []
    products, users = (
        await load_products(store, 1, 100, progress.append),
        await load_users(store, 1, 50, "some other password", progress.append),
    )
    assert (products.created, products.existing, users.created, users.existing) == (0, 100, 0, 50)
    assert sum(progress) == 150
    assert await list_keys(store, b"") == all_keys
    assert await can_sign_in(store, generate_user(1, 1, PASSWORD).account.email, PASSWORD)


async def test_concurrent_runs_load_everything_once(store: kvstore.Client) -> None:
    results = await asyncio.gather(*(load_products(store, 1, 90, ignore_progress) for _ in range(2)))
    assert sum(result.created for result in results) == 90
    assert sum(result.existing for result in results) == 90
    await check_indexes(store)
    await check_stock(store)
    assert len(await list_keys(store, b"orders/product/")) == 90
    results = await asyncio.gather(*(load_users(store, 1, 60, PASSWORD, ignore_progress) for _ in range(2)))
    assert sum(result.created for result in results) == 60
    for prefix in (b"users/user/", EMAILS, NEWEST_USERS, ROLES):
        assert len(await list_keys(store, prefix)) == 60, prefix


@pytest.mark.parametrize("password", ["short", "x" * 129, "password1"])
async def test_unacceptable_password_is_rejected(store: kvstore.Client, password: str) -> None:
    with pytest.raises(Problem):
        await load_users(store, 1, 1, password, ignore_progress)
    assert await list_keys(store, b"users/user/") == []


@pytest.mark.slow
async def test_seed_command_reports_counts_and_validates_options(tmp_path: Path) -> None:
    async with Cluster(tmp_path, nodes=1) as cluster:
        arguments = ("seed", "--endpoints", cluster.endpoints, "--products", "12", "--users", "10")
        code, out = await command(*arguments, "--json", main="demo")
        assert code == 0, out
        summary = json.loads(out)
        assert (summary["products_created"], summary["products_existing"]) == (12, 0)
        assert (summary["users_created"], summary["users_existing"]) == (10, 0)
        async with cluster.client() as store:
            assert all(
                [decode_product(record.value).pictures async for record in store.scan(prefix=b"orders/product/")]
            )
        assert (summary["email"], summary["password"]) == (generate_user(1, 1, PASSWORD).account.email, PASSWORD)
        code, out = await command(*arguments, main="demo")
        assert code == 0, out
        assert "0 new products (12 existed), 0 new users (10 existed)" in out
        assert f'{{"email":"{summary["email"]}","password":"{PASSWORD}"}}' in out
        code, out = await command(*arguments, SEED_PASSWORD="one of their own", main="demo")
        assert code == 0, out
        assert "keep their own password" in out
        code, out = await command(*arguments, SEED_PASSWORD="password1", main="demo")
        assert code == 1
        assert "common_password" in out
        for invalid_option in (("--products", "-1"), ("--users", "x"), ("--seed", "s")):
            code, out = await command("seed", *invalid_option, main="demo")
            assert code == 2, out
