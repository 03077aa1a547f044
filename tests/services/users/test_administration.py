from __future__ import annotations

import asyncio
from typing import Any

import pytest

import kvstore
from services.shared.auth.tokens import Role
from services.shared.problems import Problem
from services.shared.store.audit_log import RETENTION_S, entries_prefix
from services.shared.store.owners import Service
from services.users.records import erased_key, user_key
from services.users.service import create_staff, rotate_keys
from tests.services.users.accounts import block, is_signed_in, set_role
from tests.support.shop.shop import PASSWORD, Person, Shop, problem

pytestmark = pytest.mark.integration


async def get_json(shop: Shop, path: str, person: Person) -> Any:
    response = await shop.users.get(path, headers=person.account_headers)
    assert response.status == 200, await response.text()
    return await response.json()


async def test_staff_can_list_and_filter_accounts(shop: Shop) -> None:
    people = [await shop.register() for _ in range(3)]
    staff = await shop.register(Role.STAFF)
    page = await get_json(shop, "/v1/users?limit=3", staff)
    rest = await get_json(shop, f"/v1/users?starting_after={page['next_cursor']}", staff)
    ids = [user["id"] for user in page["data"] + rest["data"]]
    assert ids == [staff.id, *(person.id for person in reversed(people))]
    assert [user["id"] for user in (await get_json(shop, "/v1/users?role=staff", staff))["data"]] == [staff.id]
    assert (await get_json(shop, "/v1/users?role=admin", staff))["data"] == []
    email = people[1].email.replace("@", "%40").upper()
    assert [user["id"] for user in (await get_json(shop, f"/v1/users?email={email}", staff))["data"]] == [people[1].id]
    assert (await get_json(shop, "/v1/users?email=nobody%40example.com", staff))["data"] == []
    account = await get_json(shop, f"/v1/users/{people[0].id}", staff)
    assert (account["email"], account["is_blocked"]) == (people[0].email, False)
    assert "password" not in str(account)
    for query in ("email=a&role=staff", "email=", "role=god", "limit=0"):
        await problem(
            await shop.users.get(f"/v1/users?{query}", headers=staff.account_headers), 400, "invalid_parameter"
        )


async def test_administration_endpoints_require_a_sufficient_role(shop: Shop) -> None:
    ada = await shop.register()
    staff = await shop.staff()
    users = shop.users
    for path in ("/v1/users", f"/v1/users/{ada.id}", "/v1/audit"):
        await problem(await users.get(path), 401, "authentication_required")
        await problem(await users.get(path, headers=ada.account_headers), 403, "forbidden")
    for person in (ada, staff):
        await problem(await set_role(shop, person, ada.id, "admin"), 403, "forbidden")
        await problem(await block(shop, person, ada.id), 403, "forbidden")
        for path in (f"/v1/users/{ada.id}/block", f"/v1/users/{ada.id}/sessions"):
            await problem(await users.delete(path, headers=person.account_headers), 403, "forbidden")
    await problem(await users.get("/v1/audit", headers=staff.account_headers), 403, "forbidden")


async def test_role_change_revokes_existing_tokens(shop: Shop) -> None:
    admin = await shop.register(Role.ADMIN)
    ada = await shop.register()
    await shop.confirm_account(ada.id)
    response = await set_role(shop, admin, ada.id, "staff")
    assert (await response.json())["role"] == "staff"
    assert not await is_signed_in(shop, ada)
    ada = await shop.sign_in(ada.email)
    assert [user["id"] for user in (await get_json(shop, "/v1/users?role=staff", ada))["data"]] == [ada.id]
    assert [user["id"] for user in (await get_json(shop, "/v1/users?role=customer", ada))["data"]] == []
    assert (await set_role(shop, admin, ada.id, "staff")).status == 200
    assert await is_signed_in(shop, ada)  # an unchanged role keeps the session
    await problem(await set_role(shop, admin, 7, "staff"), 404, "not_found")
    error = await problem(await set_role(shop, admin, ada.id, "god"), 422, "invalid_body")
    assert error["errors"][0]["pointer"] == "/role"


async def test_last_admin_cannot_be_demoted_blocked_or_erased(shop: Shop) -> None:
    admins = [await shop.register(Role.ADMIN) for _ in range(2)]
    first, second = admins
    # Two admins demote each other concurrently.
    responses = await asyncio.gather(
        set_role(shop, first, second.id, "staff"), set_role(shop, second, first.id, "customer")
    )
    assert sorted(response.status for response in responses) in ([200, 401], [200, 409])
    last_admin = second if responses[1].status == 200 else first
    await problem(await set_role(shop, last_admin, last_admin.id, "staff"), 409, "last_admin")
    await problem(await block(shop, last_admin, last_admin.id), 409, "admin_account")
    erasure = await shop.users.post(
        "/v1/users/me/erasure", json={"password": PASSWORD}, headers=last_admin.account_headers
    )
    await problem(erasure, 409, "admin_account")
    assert [user["id"] for user in (await get_json(shop, "/v1/users?role=admin", last_admin))["data"]] == [
        last_admin.id
    ]


async def test_create_staff_can_promote_but_not_demote_the_last_admin(store: kvstore.Client) -> None:
    async def create(role: Role, *, replace: bool) -> tuple[int, Role]:
        user = await create_staff(store, "boss@example.com", PASSWORD, "Boss", 50, role, replace=replace)
        return user.id, user.role

    user_id, role = await create(Role.STAFF, replace=True)
    assert role is Role.STAFF
    assert await create(Role.ADMIN, replace=True) == (user_id, Role.ADMIN)
    with pytest.raises(Problem) as raised:
        await create(Role.STAFF, replace=True)
    assert raised.value.code == "last_admin"
    with pytest.raises(Problem) as raised:
        await create(Role.ADMIN, replace=False)
    assert raised.value.code == "email_taken"


async def test_blocked_account_cannot_sign_in_until_unblocked(shop: Shop) -> None:
    admin = await shop.register(Role.ADMIN)
    ada = await shop.register()
    assert (await (await block(shop, admin, ada.id)).json())["is_blocked"] is True
    assert not await is_signed_in(shop, ada)
    body = {"email": ada.email, "password": PASSWORD}
    await problem(await shop.users.post("/v1/sessions", json=body), 403, "account_blocked")
    wrong_password = {**body, "password": "guess"}
    # A wrong password does not reveal the block.
    await problem(await shop.users.post("/v1/sessions", json=wrong_password), 401, "wrong_credentials")
    await problem(await set_role(shop, admin, ada.id, "admin"), 403, "account_blocked")
    account = await get_json(shop, f"/v1/users/{ada.id}", admin)
    assert (account["is_blocked"], account["blocked_reason"]) == (True, "fraud")
    assert (await shop.users.delete(f"/v1/users/{ada.id}/block", headers=admin.account_headers)).status == 200
    ada = await shop.sign_in(ada.email)
    actions = [entry["action"] for entry in (await get_json(shop, "/v1/users/me/activity", ada))["data"]]
    assert actions == [
        "signed_in",
        "unblocked",
        "sign_in_failed",
        "sign_in_blocked",
        "blocked",
        "signed_in",
        "registered",
    ]
    entry = (await get_json(shop, "/v1/users/me/activity", ada))["data"][4]
    assert (entry["by_me"], entry["address"], entry["user_agent"]) == (False, "", "")  # the admin's IP is hidden
    await problem(await shop.users.delete("/v1/users/7/block", headers=admin.account_headers), 404, "not_found")
    await problem(await block(shop, admin, 7), 404, "not_found")
    error = await problem(await block(shop, admin, ada.id, ""), 422, "invalid_body")
    assert error["errors"][0]["pointer"] == "/reason"


async def test_sign_in_racing_with_a_block_leaves_no_session(shop: Shop) -> None:
    admin = await shop.register(Role.ADMIN)
    ada = await shop.register()
    body = {"email": ada.email, "password": PASSWORD}

    async def sign_in() -> Any:
        return await shop.users.post("/v1/sessions", json=body)

    sign_in_response, block_response, _ = await asyncio.gather(sign_in(), block(shop, admin, ada.id), sign_in())
    assert block_response.status == 200
    assert sign_in_response.status in (201, 403)
    sessions = await shop.store.range(prefix=b"users/session/%d/" % ada.id)
    assert sessions.records == ()


async def test_admin_can_end_a_users_sessions(shop: Shop) -> None:
    admin = await shop.register(Role.ADMIN)
    ada = await shop.register()
    response = await shop.users.delete(f"/v1/users/{ada.id}/sessions", headers=admin.account_headers)
    assert await response.json() == {"ended": 1, "orders_acknowledged": True}
    assert not await is_signed_in(shop, ada)
    response = await shop.users.delete(f"/v1/users/{ada.id}/sessions", headers=admin.account_headers)
    assert await response.json() == {"ended": 0, "orders_acknowledged": True}


async def test_audit_log_records_actor_action_and_ip_address(shop: Shop) -> None:
    admin = await shop.register(Role.ADMIN)
    ada = await shop.register()
    await shop.confirm_account(ada.id)
    headers = {
        **admin.account_headers,
        "X-Forwarded-For": "203.0.113.7",
        "X-Request-Id": "trace-0123",
        "User-Agent": "Browser",
    }
    await shop.users.put(f"/v1/users/{ada.id}/role", json={"role": "staff", "password": PASSWORD}, headers=headers)
    await shop.users.post("/v1/sessions", json={"email": "nobody@example.com", "password": "guess"})
    page = await get_json(shop, "/v1/audit?limit=2", admin)
    failed, changed = page["data"]
    assert (failed["action"], failed["actor"], failed["subject"]) == ("sign_in_failed", None, None)
    assert "nobody@example.com" not in str(page)
    del changed["id"], changed["at"], changed["cursor"]
    assert changed == {
        "action": "role_changed", "actor": admin.id, "subject": ada.id, "address": "203.0.113.7",
        "user_agent": "Browser", "request_id": "trace-0123", "details": {"from": "customer", "to": "staff"},
        "target": f"users/{ada.id}", "before": {}, "after": {},
    }  # fmt: skip
    rest = await get_json(shop, f"/v1/audit?starting_after={page['next_cursor']}", admin)
    assert [entry["action"] for entry in rest["data"]] == [
        "signed_in",
        "registered",
        "signed_in",
        "role_changed",
        "registered",
    ]
    for user_id, actions in (
        (ada.id, ["role_changed", "signed_in", "registered"]),
        (admin.id, ["role_changed", "signed_in", "role_changed", "registered"]),
        (0, ["sign_in_failed"]),
    ):
        page = await get_json(shop, f"/v1/audit?user={user_id}", admin)
        assert [entry["action"] for entry in page["data"]] == actions
    for record in (await shop.store.range(prefix=entries_prefix(Service.USERS))).records:
        assert (await shop.store.lease_status(record.lease)).ttl_ms >= RETENTION_S * 1000
        assert ada.email.encode() not in record.value


@pytest.mark.parametrize(("drop_old", "old_keys"), [(False, "kept until their tokens have expired"), (True, "deleted")])
async def test_signing_key_rotation_is_audited(shop: Shop, drop_old: bool, old_keys: str) -> None:
    admin = await shop.register(Role.ADMIN)
    kid = await rotate_keys(shop.store, drop_old=drop_old)
    page = await (await shop.users.get("/v1/audit?user=0", headers=admin.account_headers)).json()
    (entry,) = page["data"]
    assert (entry["action"], entry["actor"], entry["subject"]) == ("signing_keys_rotated", None, None)
    assert (entry["user_agent"], entry["details"]) == ("python -m services", {"key": kid, "old_keys": old_keys})


async def test_id_of_erased_account_is_not_reused(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    ids = iter([7, 8])
    monkeypatch.setattr("services.shared.store.ids.IdGenerator.next", lambda self: next(ids))
    await shop.store.put(erased_key(Service.USERS, 7), b"{}")
    body = {"email": "a@example.com", "password": PASSWORD, "name": "Ada", "age": 36}
    response = await shop.users.post("/v1/users", json=body)
    assert (await response.json())["id"] == 8
    assert await shop.store.get(user_key(7)) is None


async def test_account_list_skips_damaged_records(shop: Shop) -> None:
    damaged = await shop.register()
    staff = await shop.register(Role.ADMIN)
    await shop.store.put(b"users/user/%d" % damaged.id, b"{")
    response = await shop.users.get("/v1/users", headers=staff.account_headers)
    assert response.ok, await response.text()
    assert [user["id"] for user in (await response.json())["data"]] == [staff.id]
