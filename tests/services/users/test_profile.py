from __future__ import annotations

import asyncio
import itertools
from typing import Any

import pytest

from services.users.accounts.address_list import ADDRESSES_MAX
from services.users.records import addresses_prefix
from tests.support.shop.shop import Person, Shop, problem

ME = "/v1/users/me"
HOME = {"name": "Ada", "line1": "12 St James's Square", "city": "London", "country": "GB", "postal_code": "SW1Y 4JH"}


async def get_etag(shop: Shop, person: Person, path: str = ME) -> str:
    return str((await shop.users.get(path, headers=person.account_headers)).headers["ETag"])


async def patch(shop: Shop, person: Person, body: Any, if_match: str | None) -> Any:
    headers = person.account_headers if if_match is None else {**person.account_headers, "If-Match": if_match}
    return await shop.users.patch(ME, json=body, headers=headers)


async def test_profile_update_requires_the_current_etag(shop: Shop, ada: Person) -> None:
    etag = await get_etag(shop, ada)
    response = await patch(shop, ada, {"name": "Augusta"}, etag)
    assert response.status == 200
    changed = await response.json()
    assert (changed["name"], changed["age"], changed["email"]) == ("Augusta", 36, ada.email)
    assert response.headers["ETag"] == await get_etag(shop, ada) != etag
    await problem(await patch(shop, ada, {"age": 37}, etag), 412, "precondition_failed")
    await problem(await patch(shop, ada, {"age": 37}, None), 428, "precondition_required")
    await problem(await patch(shop, ada, {"age": 37}, "x"), 400, "malformed_request")
    assert (await patch(shop, ada, {"age": 37, "name": None}, "*")).status == 200
    me = await (await shop.users.get(ME, headers=ada.account_headers)).json()
    assert (me["name"], me["age"]) == ("Augusta", 37)
    assert await (await shop.users.get(f"/user/{ada.id}", headers=ada.account_headers)).json() == {
        "id": ada.id, "name": "Augusta", "age": 37,
    }  # fmt: skip


@pytest.mark.parametrize(
    ("body", "pointer"),
    [
        ({}, ""),
        ({"name": None}, ""),
        ({"name": ""}, "/name"),
        ({"name": "a\nb"}, "/name"),
        ({"age": 151}, "/age"),
        ({"email": "b@example.com"}, "/email"),
        ({"role": "admin"}, "/role"),
        ({"is_blocked": False}, "/is_blocked"),
    ],
)
async def test_invalid_profile_update_is_rejected(shop: Shop, body: dict[str, Any], pointer: str) -> None:
    customer = await shop.customer()
    details = await problem(await patch(shop, customer, body, "*"), 422, "invalid_body")
    assert [error["pointer"] for error in details["errors"]] == [pointer]


async def test_concurrent_profile_updates_are_not_lost(shop: Shop, ada: Person) -> None:
    etag = await get_etag(shop, ada)
    responses = await asyncio.gather(*(patch(shop, ada, {"age": age}, etag) for age in range(5)))
    assert sorted(response.status for response in responses) == [200, 412, 412, 412, 412]
    responses = await asyncio.gather(patch(shop, ada, {"age": 7}, "*"), patch(shop, ada, {"name": "Both"}, "*"))
    assert [response.status for response in responses] == [200, 200]
    me = await (await shop.users.get(ME, headers=ada.account_headers)).json()
    assert (me["name"], me["age"]) == ("Both", 7)


async def test_token_of_nonexistent_account_gets_404(shop: Shop) -> None:
    missing_user = await shop.customer()
    await problem(await patch(shop, missing_user, {"age": 7}, "*"), 404, "not_found")
    await problem(await shop.users.get(ME, headers=missing_user.account_headers), 404, "not_found")
    await problem(
        await shop.users.post(f"{ME}/addresses", json=HOME, headers=missing_user.account_headers), 404, "not_found"
    )
    await problem(await shop.users.get(f"{ME}/export", headers=missing_user.account_headers), 404, "not_found")


async def add_address(shop: Shop, person: Person, **overrides: Any) -> Any:
    return await shop.users.post(f"{ME}/addresses", json={**HOME, **overrides}, headers=person.account_headers)


async def test_addresses_are_added_listed_changed_and_deleted(shop: Shop) -> None:
    ada = await shop.register()
    bob = await shop.register()
    response = await add_address(shop, ada)
    assert response.status == 201
    home = await response.json()
    path = response.headers["Location"]
    assert {name: home[name] for name in HOME} == HOME
    assert (home["line2"], home["region"], home["phone"]) == ("", "", "")
    shop.clock.ahead_s = 1
    office = await (await add_address(shop, ada, line1="1 Lombard Street", phone="+44 20 7946 0000")).json()
    page = await (await shop.users.get(f"{ME}/addresses", headers=ada.account_headers)).json()
    assert [address["id"] for address in page["data"]] == [office["id"], home["id"]]  # newest first
    etag = await get_etag(shop, ada, path)
    cached = await shop.users.get(path, headers={**ada.account_headers, "If-None-Match": etag})
    assert cached.status == 304

    moved = {**HOME, "line1": "St James's Square"}
    await problem(await shop.users.put(path, json=moved, headers=ada.account_headers), 428, "precondition_required")
    headers = {**ada.account_headers, "If-Match": etag}
    response = await shop.users.put(path, json=moved, headers=headers)
    assert (await response.json())["line1"] == "St James's Square"
    assert (await response.json())["created_at"] == home["created_at"]
    await problem(await shop.users.put(path, json=moved, headers=headers), 412, "precondition_failed")
    await problem(await shop.users.delete(path, headers=headers), 412, "precondition_failed")

    for method in (shop.users.get, shop.users.delete):
        await problem(await method(path, headers=bob.account_headers), 404, "not_found")
    headers = {**bob.account_headers, "If-Match": "*"}
    await problem(await shop.users.put(path, json=moved, headers=headers), 404, "not_found")
    responses = await asyncio.gather(*(shop.users.delete(path, headers=ada.account_headers) for _ in range(2)))
    assert sorted(response.status for response in responses) == [204, 404]
    page = await (await shop.users.get(f"{ME}/addresses", headers=ada.account_headers)).json()
    assert page == {"data": [office], "has_more": False, "next_cursor": None}


async def test_address_limit_holds_under_concurrent_requests(shop: Shop, ada: Person) -> None:
    responses = await asyncio.gather(*(add_address(shop, ada) for _ in range(ADDRESSES_MAX - 2)))
    assert {response.status for response in responses} == {201}
    responses = await asyncio.gather(*(add_address(shop, ada) for _ in range(4)))
    assert sorted(response.status for response in responses) == [201, 201, 409, 409]
    await problem(await add_address(shop, ada), 409, "too_many_addresses")
    assert len((await shop.store.range(prefix=addresses_prefix(ada.id))).records) == ADDRESSES_MAX
    first = await (await shop.users.get(f"{ME}/addresses?limit=15", headers=ada.account_headers)).json()
    next_url = f"{ME}/addresses?limit=15&starting_after={first['next_cursor']}"
    second = await (await shop.users.get(next_url, headers=ada.account_headers)).json()
    assert len({address["id"] for address in itertools.chain(first["data"], second["data"])}) == ADDRESSES_MAX


async def test_invalid_postal_address_is_rejected(shop: Shop) -> None:
    customer = await shop.customer()
    for overrides, pointer in (
        ({"name": ""}, "/name"),
        ({"line1": " "}, "/line1"),
        ({"line2": "a\tb"}, "/line2"),
        ({"city": "x" * 201}, "/city"),
        ({"country": "gb"}, "/country"),
        ({"country": "ZZ"}, "/country"),
        ({"postal_code": "1/2"}, "/postal_code"),
        ({"postal_code": "1" * 21}, "/postal_code"),
        ({"region": 7}, "/region"),
        ({"phone": "call me"}, "/phone"),
        ({"id": 7}, "/id"),
    ):
        details = await problem(await add_address(shop, customer, **overrides), 422, "invalid_body")
        assert [error["pointer"] for error in details["errors"]] == [pointer]


async def test_users_see_only_their_own_activity(shop: Shop) -> None:
    ada = await shop.register()
    bob = await shop.register()
    headers = {"X-Forwarded-For": "203.0.113.7", "User-Agent": "A browser"}
    wrong_password = {"email": ada.email, "password": "guess"}
    assert (await shop.users.post("/v1/sessions", json=wrong_password, headers=headers)).status == 401
    await patch(shop, ada, {"age": 37}, "*")
    response = await shop.users.get(f"{ME}/activity?limit=2", headers=ada.account_headers)
    page = await response.json()
    assert [(entry["action"], entry["by_me"]) for entry in page["data"]] == [
        ("profile_changed", True),
        ("sign_in_failed", False),
    ]
    assert (page["data"][1]["address"], page["data"][1]["user_agent"]) == ("203.0.113.7", "A browser")
    rest = await shop.users.get(f"{ME}/activity?starting_after={page['next_cursor']}", headers=ada.account_headers)
    assert [entry["action"] for entry in (await rest.json())["data"]] == ["signed_in", "registered"]
    other = await (await shop.users.get(f"{ME}/activity", headers=bob.account_headers)).json()
    assert [entry["action"] for entry in other["data"]] == ["signed_in", "registered"]
