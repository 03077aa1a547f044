"""Links to a category, and its products, survive when it is renamed, moved or deleted."""

from __future__ import annotations

import pytest

from tests.services.pages.browsing import Visitor
from tests.services.pages.conftest import Pages

pytestmark = pytest.mark.integration


async def add_category(pages: Pages, name: str, parent_id: int = 0) -> int:
    body = {"name": name, "parent_id": parent_id}
    return int((await pages.paid_shop.post_ok(pages.paid_shop.staff, "/v1/categories", body))["id"])


async def edit(staff: Visitor, category_id: int) -> Visitor:
    return await staff.open(f"/staff/categories?change={category_id}")


async def destination(visitor: Visitor, link: str) -> str:
    await visitor.open(link)
    assert visitor.status == 200
    return visitor.url.query.get("category", str(visitor.url))


async def test_links_follow_renamed_and_moved_categories(pages: Pages) -> None:
    staff, guest = await pages.staff(), await pages.guest()
    men, women, sale = [await add_category(pages, name) for name in ("Men", "Women", "Sale")]
    mens_shirts, shirts = [await add_category(pages, "Shirts", parent) for parent in (men, women)]
    links = {
        "/collections/women": women,
        "/product-category/women/shirts-women/": shirts,
        "/product-category/women/shirts/": shirts,
        "/product-category/men/shirts/": mens_shirts,
    }
    for category, change, new_link in (
        (women, {"name": "Ladies"}, "/collections/ladies"),
        (shirts, {"name": "Blouses"}, "/product-category/ladies/blouses/"),
        (shirts, {"name": "Tops", "parent_id": sale}, "/product-category/sale/tops/"),
    ):
        await (await edit(staff, category)).submit("save", change)
        links[new_link] = category
        assert {link: await destination(guest, link) for link in links} == {link: str(links[link]) for link in links}

    successor = await add_category(pages, "Women")
    assert await destination(guest, "/collections/women") == str(successor)


async def test_products_and_links_of_a_deleted_category_move_up(pages: Pages) -> None:
    staff, guest = await pages.staff(), await pages.guest()
    kitchen = await add_category(pages, "Kitchen")
    tableware = await add_category(pages, "Tableware", kitchen)
    mugs = await add_category(pages, "Mugs", tableware)
    await (await staff.open("/staff/variant?sku=cup")).submit("save", {f"in-{mugs}": "on"})
    cup = await (await pages.guest()).open("/products/cup")
    name = cup.text("h1")

    for deleted, parent, path in ((mugs, tableware, "Kitchen › Tableware"), (tableware, kitchen, "Kitchen")):
        await (await edit(staff, deleted)).submit("remove")
        assert (await cup.open()).text("#path") == path
        for link in ("/collections/mugs", f"/?category={mugs}&sort=price", f"/products?category={deleted}"):
            assert await destination(guest, link) == str(parent)
            assert name in guest.text()
        assert "€12.50" in (await guest.open("/?q=kitchen")).text()

    assert "Kitchen" in (await staff.open("/staff/export")).html
    await (await staff.open("/staff/variant?sku=cup")).submit("save", {f"in-{kitchen}": None})
    assert (await cup.open()).text("#path") == ""
    await (await edit(staff, kitchen)).submit("remove")
    assert (await guest.open(f"/?category={mugs}")).status == 404
    await pages.paid_shop.assert_audit_clean()


async def test_outdated_etag_neither_changes_nor_deletes_a_category(pages: Pages) -> None:
    client, headers = pages.paid_shop.shop.orders, pages.paid_shop.staff.headers
    path = f"/v1/categories/{await add_category(pages, 'Mugs')}"
    headers = {**headers, "If-Match": (await client.get(path)).headers["ETag"]}
    await add_category(pages, "Plates")
    statuses = [(await client.put(path, json={"name": name}, headers=headers)).status for name in ("Cups", "Jugs")]
    assert (statuses, (await client.delete(path, headers=headers)).status) == ([200, 412], 412)
