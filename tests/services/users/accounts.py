"""Signs in to accounts, recovers them and administers them through the API."""

from __future__ import annotations

import asyncio
from typing import Any

import kvstore
from bench.rig.patience import PATIENCE_S
from services.shared.store.owners import Service
from services.shared.work import jobs
from tests.support.shop.shop import PASSWORD, Person, Shop

NEW_PASSWORD = "a quite different phrase"


async def sign_in(shop: Shop, email: str, **headers: str) -> dict[str, Any]:
    body = {"email": email, "password": PASSWORD}
    response = await shop.users.post("/v1/sessions", json=body, headers=headers)
    assert response.status == 201, await response.text()
    return await response.json()


async def refresh(shop: Shop, token: str, **headers: str) -> Any:
    return await shop.users.post("/v1/sessions/refresh", json={"refresh_token": token}, headers=headers)


async def sign_in_status(shop: Shop, email: str, password: str) -> int:
    return (await shop.users.post("/v1/sessions", json={"email": email, "password": password})).status


async def change_password(shop: Shop, person: Person, old: str, new: str) -> Any:
    body = {"old_password": old, "new_password": new}
    return await shop.users.post("/v1/users/me/password", json=body, headers=person.account_headers)


async def request_reset(shop: Shop, email: str, **headers: str) -> Any:
    return await shop.users.post("/v1/password-resets", json={"email": email}, headers=headers)


async def complete_reset(shop: Shop, token: str, password: str = NEW_PASSWORD) -> Any:
    return await shop.users.post("/v1/password-resets/completion", json={"token": token, "password": password})


async def get_reset_token(shop: Shop, email: str) -> str:
    assert (await request_reset(shop, email)).status == 202
    return (await shop.outbox.next("password-reset")).token


async def wait_for_empty_queue(store: kvstore.Client) -> bool:
    async with asyncio.timeout(PATIENCE_S):
        while (await store.range(prefix=jobs.queue_of(Service.USERS).jobs_prefix)).records:
            await asyncio.sleep(0.01)
    return True


async def request_email_change(shop: Shop, person: Person, email: str, password: str = PASSWORD) -> Any:
    body = {"email": email, "password": password}
    return await shop.users.post("/v1/users/me/email", json=body, headers=person.account_headers)


async def confirm_email(shop: Shop, person: Person, token: str) -> Any:
    return await shop.users.post("/v1/email-confirmations", json={"token": token}, headers=person.account_headers)


async def set_role(shop: Shop, admin: Person, user_id: int, role: str) -> Any:
    return await shop.users.put(
        f"/v1/users/{user_id}/role", json={"role": role, "password": PASSWORD}, headers=admin.account_headers
    )


async def block(shop: Shop, admin: Person, user_id: int, reason: str = "fraud") -> Any:
    return await shop.users.put(f"/v1/users/{user_id}/block", json={"reason": reason}, headers=admin.account_headers)


async def is_signed_in(shop: Shop, person: Person) -> bool:
    return bool((await shop.users.get("/v1/users/me", headers=person.account_headers)).status == 200)
