"""Two people edit the same record."""

from __future__ import annotations

import asyncio
from copy import copy

import pytest

from services.shared.auth.tokens import Role
from tests.services.pages.browsing import Visitor
from tests.services.pages.conftest import Pages
from tests.services.pages.edit_forms import EDITS, REMOVALS, SINGLE_FIELD_EDITS, Edit, furnished_shop, open_form

pytestmark = pytest.mark.integration


async def post(visitor: Visitor, form: str, values: dict[str, str] | None = None) -> int:
    return (await visitor.request("POST", visitor.url, data=visitor.fields(form, values or {}))).status


@pytest.mark.parametrize("edit", EDITS.values(), ids=[" ".join(key) for key in EDITS])
async def test_changes_to_different_fields_both_stay(pages: Pages, edit: Edit) -> None:
    me = await furnished_shop(pages)
    colleague = copy(me)
    form = await open_form(me, edit)
    await open_form(colleague, edit)
    theirs = {name: value or None for name, value in edit.theirs.items()}  # None clears a checkbox
    if "parent_id" in theirs:
        theirs["parent_id"] = str(me.page.select("[name=parent_id] option")[-1]["value"])
    await colleague.submit(form, theirs)

    await me.submit(form, edit.mine, 412)
    assert "was changed after you opened the page" in me.text("#refusal")
    assert me.invalid_fields() == []
    await me.submit(form)

    if "parent_id" in theirs:
        edit = edit._replace(link="#tree ul a")
    saved = me.fields(await open_form(me, edit))
    assert {name: saved.get(name) for name in edit.mine | theirs} == edit.mine | theirs


async def test_a_field_that_both_edited_shows_the_saved_value(pages: Pages) -> None:
    me = await (await furnished_shop(pages)).open("/staff/eu-law?brand=")
    await copy(me).submit("manufacturer", {"name": "<b>Theirs</b>"})
    await me.submit("manufacturer", {"name": "Mine", "address": ""}, 422)  # this must not count as having seen it

    await me.submit("manufacturer", {"address": "3 Weg, Bonn"}, 412)
    assert me.invalid_fields() == ["name"]
    assert "Company name: This was changed in the meantime" in me.text("#refusal")
    assert (me.fields("manufacturer")["name"], me.text("#manufacturer-name-saved")) == ("Mine", "<b>Theirs</b>")
    await me.submit("manufacturer")
    assert (await me.open("?brand=")).fields("manufacturer")["name"] == "Mine"


async def test_only_one_of_simultaneous_saves_succeeds(pages: Pages) -> None:
    admin = await furnished_shop(pages)
    tabs = [await copy(admin).open("/staff/eu-law?brand=") for _ in range(4)]
    statuses = await asyncio.gather(*(post(tab, "manufacturer", {"name": f"Maker {id(tab)}"}) for tab in tabs))
    assert sorted(statuses) == [200, 412, 412, 412]


async def test_countries_that_both_changed_are_merged(pages: Pages) -> None:
    me = await furnished_shop(pages)
    await (await me.open("/staff/prices")).submit("settings", {"export_countries": "CH NO"})
    await copy(me).submit("settings", {"export_countries:CH": None, "export_countries": "US"})
    await me.submit("settings", {"export_countries": "JP"}, 412)
    await me.submit("settings")
    assert me.text("#settings .check") == "Japan Norway United States"


@pytest.mark.parametrize(("table", "field"), [("shipping", "price"), ("tax", "rate")])
async def test_a_rate_is_found_after_an_earlier_row_is_removed(pages: Pages, table: str, field: str) -> None:
    me = await (await furnished_shop(pages)).open("/staff/prices")
    for country, value in (("FR", "11"), ("AT", "12")):
        await me.submit(f"add-{table}", {"countries:DE": None, "countries": country, field: value})
    links = [str(link["href"]) for link in me.page.select(f"#{table}-rates li > a")]
    colleague = await copy(me).open(links[0])
    form = (await me.open(links[1])).url.query["change"]
    await colleague.submit(f"remove-{colleague.url.query['change']}")

    await me.submit(form, {field: "15"}, 412)
    await me.submit(form)
    rows = [row.get_text(" ") for row in me.page.select(f"#{table}-rates li")]
    assert [("15" in row, "France" in row) for row in rows] == [(True, True), (False, False)]
    assert "12" in rows[1]


async def test_a_removed_rate_is_not_replaced_by_its_twin(pages: Pages) -> None:
    me = await (await furnished_shop(pages)).open("/staff/prices")
    await me.submit("add-shipping", {"price": "7"})
    form = (await me.follow_link("#shipping-rates li > a")).url.query["change"]
    await copy(me).submit(f"remove-{form}")

    await me.submit(form, {"price": "6.66"}, 409)
    assert "changed or removed this rate" in me.text("#refusal")
    assert "6.66" in me.text("#typed")
    assert me.text("#shipping-rates li strong") == "€7.00"


@pytest.mark.parametrize("key", REMOVALS, ids=" ".join)
async def test_a_record_that_a_colleague_has_just_edited_is_not_removed(pages: Pages, key: tuple[str, str]) -> None:
    me = await furnished_shop(pages)
    edit = REMOVALS[key]
    form = await open_form(me, edit)
    removal = key[1] if edit.form else f"remove-{form}"
    change = {"name": "Theirs"} if edit.form else edit.theirs
    await copy(me).submit(form, change)
    assert (await me.submit(removal, status=412)).fields(form).items() >= change.items()
    assert removal not in (await me.submit(removal)).forms()


@pytest.mark.parametrize("edit", SINGLE_FIELD_EDITS.values(), ids=[" ".join(key) for key in SINGLE_FIELD_EDITS])
async def test_the_other_value_of_a_single_field_is_shown_first(pages: Pages, edit: Edit) -> None:
    me = await pages.staff(Role.ADMIN)
    await pages.staff()
    form = await open_form(me, edit)
    await copy(me).submit(form, edit.theirs)
    await me.submit(form, edit.mine, 412)
    (name,) = me.invalid_fields()
    assert me.text(f"#{form}-{name}-saved").lower() == edit.theirs[name].lower()


async def test_a_cart_in_another_tab_undoes_nothing(pages: Pages) -> None:
    guest = await (await pages.guest()).add_to_cart("cup")
    await (await guest.add_to_cart("pot")).open("/cart")
    await copy(guest).add_to_cart("cup", 2)
    await guest.submit("update", {"pieces:pot": 2})
    assert [guest.fields("update")[name] for name in ("pieces:cup", "pieces:pot")] == ["3", "2"]


async def test_the_coupon_list_marks_those_that_cannot_be_used(pages: Pages) -> None:
    staff = await pages.staff()
    for code, values in (
        ("A", {"ends_at": "2020-01-01T00:00"}),
        ("B", {"starts_at": "2999-01-01T00:00"}),
        ("C", {"ends_at": "2999-01-01T00:00"}),
    ):
        await (await staff.open("/staff/coupons")).submit("create", {"code": code, "percent": 10, **values})
    assert (await staff.open("/staff/coupons")).text("#coupons tbody th") == "A Expired B Scheduled C"
