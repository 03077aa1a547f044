"""Creates a user with every kind of personal data, and erases the account."""

from __future__ import annotations

from typing import Any

from tests.support.shop.shop import PASSWORD, Person, Shop

ME = "/v1/users/me"
NAME = "Augusta Ada King"
CLIENT_IP = "203.0.113.7"
HOME = {
    "name": NAME,
    "line1": "12 St James's Square",
    "postal_code": "WC2A 2JR",
    "city": "London",
    "country": "GB",
    "phone": "+44 20 7946 0000",
}


async def dump_store(shop: Shop) -> bytes:
    return b"\n".join([record.key + b" " + record.value async for record in shop.store.scan(b"", b"")])


async def create_full_user(shop: Shop) -> Person:
    """Create a user with a record of every kind."""
    body = {"email": "ada@lovelace.example", "password": PASSWORD, "name": NAME, "age": 36}
    assert (await shop.users.post("/v1/users", json=body)).status == 201
    from_home = {"X-Forwarded-For": CLIENT_IP, "User-Agent": "Ada's own browser"}
    credentials = {"email": body["email"], "password": PASSWORD}
    response = await shop.users.post("/v1/sessions", json=credentials, headers=from_home)
    session = await response.json()
    ada = Person(session["user_id"], str(body["email"]), session["access_token"], session["account_token"])
    assert (await shop.users.post(f"{ME}/addresses", json=HOME, headers=ada.account_headers)).status == 201
    assert (await shop.users.post("/v1/password-resets", json={"email": ada.email})).status == 202
    await shop.outbox.next("password-reset")
    change = {"email": "countess@lovelace.example", "password": PASSWORD}
    assert (await shop.users.post(f"{ME}/email", json=change, headers=ada.account_headers)).status == 202
    await shop.outbox.next("email-change")
    return ada


async def erase(shop: Shop, person: Person, password: str = PASSWORD) -> Any:
    return await shop.users.post(f"{ME}/erasure", json={"password": password}, headers=person.account_headers)
