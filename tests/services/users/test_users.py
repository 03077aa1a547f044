from __future__ import annotations

import asyncio
import json
from unittest.mock import patch

import argon2
import msgspec
import pytest
from yarl import URL
from zxcvbn import matching  # type: ignore[import-untyped]

from services.contracts.email_addresses import normalise_email
from services.shared.problems import Problem
from services.users.authentication.credentials import decode_stored_user, read_user, write_user
from services.users.authentication.passwords import (
    PASSWORD_CHARS_MAX,
    PASSWORD_CHARS_MIN,
    PENDING_HASHES_MAX,
    Passwords,
    check_length,
    is_weak,
)
from services.users.records import user_key
from tests.support.shop.shop import PASSWORD, Person, Shop, problem

ADA = {"email": "Ada@Example.com", "password": PASSWORD, "name": "Ada", "age": 36}


@pytest.fixture
def cheap_hashes() -> None:
    """Override the shared fixture, so that these tests use production hashing parameters."""


async def test_user_can_register_sign_in_and_read_their_account(shop: Shop) -> None:
    response = await shop.users.post("/v1/users", json=ADA)
    assert response.status == 201
    account = await response.json()
    assert response.headers["Location"] == f"/user/{account['id']}"
    assert response.headers["Cache-Control"] == "no-store"
    assert {key: account[key] for key in ("email", "name", "age", "role")} == {
        "email": "Ada@Example.com",
        "name": "Ada",
        "age": 36,
        "role": "customer",
    }
    assert "password" not in json.dumps(account)
    assert 0 < account["id"] < 2**53

    ada = await shop.sign_in(" aDa@example.COM ")
    assert ada.id == account["id"]
    response = await shop.users.get("/v1/users/me", headers=ada.account_headers)
    assert response.status == 200
    assert await response.json() == account
    cached = await shop.users.get(
        "/v1/users/me", headers={**ada.account_headers, "If-None-Match": response.headers["ETag"]}
    )
    assert cached.status == 304

    response = await shop.users.get(f"/user/{ada.id}", headers=ada.account_headers)
    assert await response.json() == {"id": ada.id, "name": "Ada", "age": 36}


async def test_only_the_argon2id_hash_of_a_password_is_stored(shop: Shop, ada: Person) -> None:
    record = await shop.store.get(user_key(ada.id))
    assert record is not None
    assert PASSWORD.encode() not in record.value
    assert b"argon2" not in record.value  # the hash is encrypted too
    decoded = await decode_stored_user(shop.store, record)
    assert decoded is not None
    password_hash = decoded.user.password_hash
    parameters = argon2.extract_parameters(password_hash)
    assert password_hash.startswith("$argon2id$")
    assert (parameters.memory_cost, parameters.time_cost, parameters.parallelism) == (19456, 2, 1)


async def test_email_uniqueness_ignores_case_and_unicode_variants(shop: Shop) -> None:
    assert (await shop.users.post("/v1/users", json=ADA)).status == 201
    for email in ("ada@example.com", "ADA@EXAMPLE.COM", "ada@example．com"):
        await problem(await shop.users.post("/v1/users", json={**ADA, "email": email}), 409, "email_taken")


async def test_concurrent_registrations_with_same_email_create_one_account(shop: Shop) -> None:
    responses = await asyncio.gather(*(shop.users.post("/v1/users", json=ADA) for _ in range(8)))
    assert sorted(response.status for response in responses) == [201] + [409] * 7
    users = await shop.store.range(prefix=b"users/user/")
    assert len(users.records) == 1


async def test_invalid_registration_is_rejected(shop: Shop) -> None:
    for overrides, pointer in (
        ({"email": "ada"}, "/email"),
        ({"email": "ada@"}, "/email"),
        ({"email": "@example.com"}, "/email"),
        ({"email": "ada@localhost"}, "/email"),
        ({"email": "a@b@example.com"}, "/email"),
        ({"email": "ada@example..com"}, "/email"),
        ({"email": "a da@example.com"}, "/email"),
        ({"email": "ada\u0000@example.com"}, "/email"),
        ({"email": "a" * 65 + "@example.com"}, "/email"),
        ({"email": "a@" + "b" * 252 + ".c"}, "/email"),
        ({"email": "a@" + "字" * 84 + ".c"}, "/email"),  # few characters, but too many bytes
        ({"email": "a@\u202eb.c"}, "/email"),
        ({"email": 7}, "/email"),
        ({"password": "short7!"}, "/password"),
        ({"password": "x1" * 65}, "/password"),
        ({"password": None}, "/password"),
        ({"name": ""}, "/name"),
        ({"name": "a\nb"}, "/name"),
        ({"age": -1}, "/age"),
        ({"age": 151}, "/age"),
        ({"age": "36"}, "/age"),
        ({"age": 36.5}, "/age"),
        ({"role": "staff"}, "/role"),  # users cannot choose their role
        ({"id": 1}, "/id"),
    ):
        details = await problem(await shop.users.post("/v1/users", json={**ADA, **overrides}), 422, "invalid_body")
        assert [error["pointer"] for error in details["errors"]] == [pointer], overrides
    assert (await shop.store.range(prefix=b"users/user")).records == ()


@pytest.mark.parametrize(
    "password",
    [
        "Password1!",
        "P@ssw0rd2024",
        "Autumn2026!",
        "Admin@2026!",
        "qwertyuiop",
        "a" * 128,
        "Ada@example.com1",
        "iloveyou1" * 5,
        "Ｐａｓｓｗｏｒｄ１！",
    ],
)
async def test_common_password_is_rejected(shop: Shop, password: str) -> None:
    response = await shop.users.post("/v1/users", json={**ADA, "password": password})
    error = await problem(response, 422, "common_password")
    assert error["errors"][0]["pointer"] == "/password"


async def test_wrong_password_and_unknown_email_get_the_same_response(shop: Shop, ada: Person) -> None:
    bodies = []
    for email, password in ((ada.email, "not the password"), ("nobody@example.com", PASSWORD), ("no email", PASSWORD)):
        response = await shop.users.post("/v1/sessions", json={"email": email, "password": password})
        body = await problem(response, 401, "wrong_credentials")
        del body["request_id"]
        bodies.append(body)
    assert bodies[0] == bodies[1] == bodies[2]


async def test_wrong_password_and_unknown_email_cost_the_same(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    """Rather than measuring time, check that each performs one Argon2 verification with the same parameters."""
    ada = await shop.register()
    verified: list[str] = []
    matches = Passwords._matches

    def record_verification(self: Passwords, stored: str, password: str) -> bool:
        verified.append(stored)
        return matches(self, stored, password)

    monkeypatch.setattr(Passwords, "_matches", record_verification)
    costs = []
    for email in (ada.email, "nobody@example.com"):
        verified.clear()
        response = await shop.users.post("/v1/sessions", json={"email": email, "password": "not the password"})
        assert response.status == 401
        costs.append([str(argon2.extract_parameters(stored)) for stored in verified])
    assert costs[0] == costs[1]
    assert len(costs[0]) == 1


async def test_outdated_password_hash_is_upgraded_on_sign_in(shop: Shop, ada: Person) -> None:
    weak = argon2.PasswordHasher(time_cost=1, memory_cost=8192, parallelism=1).hash(PASSWORD)
    async with shop.store.transaction() as txn:
        user = (await read_user(shop.store, txn, ada.id)).user
        await write_user(shop.store, txn, msgspec.structs.replace(user, password_hash=weak))
    await shop.sign_in(ada.email)
    stored = await decode_stored_user(shop.store, await shop.store.get(user_key(ada.id)))
    assert stored is not None
    assert argon2.extract_parameters(stored.user.password_hash).memory_cost == 19456
    await shop.sign_in(ada.email)


async def test_concurrent_hashing_is_limited() -> None:
    passwords = Passwords()
    try:
        stored = await passwords.hash(PASSWORD)
        tasks = [asyncio.ensure_future(passwords.verify(stored, PASSWORD)) for _ in range(PENDING_HASHES_MAX + 5)]
        results = await asyncio.gather(*tasks, return_exceptions=True)
    finally:
        passwords.close()
    rejected = [result for result in results if isinstance(result, Problem)]
    assert [result.code for result in rejected] == ["overloaded"] * 5
    assert results.count(True) == PENDING_HASHES_MAX


def test_normalise_email() -> None:
    assert normalise_email(" Ada.Lovelace@EXAMPLE.com") == "ada.lovelace@example.com"
    assert normalise_email("straße@example.com") == "strasse@example.com"


async def test_another_users_account_is_not_found(shop: Shop) -> None:
    ada = await shop.register()
    bob = await shop.register()
    staff = await shop.staff()
    unknown = max(ada.id, bob.id) + 1
    bodies = []
    for user_id in (bob.id, unknown):
        body = await problem(await shop.users.get(f"/user/{user_id}", headers=ada.account_headers), 404, "not_found")
        bodies.append(body["detail"])
    assert bodies[0] == bodies[1]
    response = await shop.users.get(f"/user/{bob.id}", headers=staff.account_headers)
    assert response.status == 200
    assert (await response.json())["id"] == bob.id
    await problem(await shop.users.get(f"/user/{unknown}", headers=staff.account_headers), 404, "not_found")


@pytest.mark.parametrize("user_id", ["0", "-1", "me", "1.0", str(2**53), "9" * 500, "%00", "1%2f..", "%F0%9F"])
async def test_invalid_user_id_returns_404(shop: Shop, user_id: str) -> None:
    staff = await shop.staff()
    response = await shop.users.get(URL(f"/user/{user_id}", encoded=True), headers=staff.account_headers)
    await problem(response, 404, "not_found")


async def test_missing_or_malformed_bearer_token_is_rejected(shop: Shop) -> None:
    response = await shop.users.get("/v1/users/me")
    await problem(response, 401, "authentication_required")
    assert response.headers["WWW-Authenticate"] == "Bearer"
    for header in ("Basic YTpi", "Bearer", "Bearer ", "Bearer a.b", "Bearer " + "x" * 5000, "Bearer \u00e9.b.c"):
        await problem(await shop.users.get("/v1/users/me", headers={"Authorization": header}), 401, "invalid_token")


def test_password_strength_estimate_has_bounded_cost() -> None:
    """With zxcvbn's default l33t table, this password takes over 700 passes through the dictionaries."""
    with patch.object(matching, "dictionary_match", wraps=matching.dictionary_match) as passes:
        assert not is_weak(("4@8({[<3691!|7$5+%20" * 7)[:PASSWORD_CHARS_MAX], "ada@example.com")
    assert passes.call_count <= 30
    assert max(len(call.args[0]) for call in passes.call_args_list) <= 32


async def test_passwords_are_hashed_as_owasp_recommends() -> None:
    """Argon2id with 19 MiB, two iterations and one thread. A higher cost would allow fewer concurrent sign-ins."""
    passwords = Passwords()
    assert (await passwords.hash(PASSWORD)).startswith("$argon2id$v=19$m=19456,t=2,p=1$")
    passwords.close()


def test_command_line_passwords_have_the_same_length_limits() -> None:
    """The staff password used for seeding bypasses HTTP body validation."""
    for length in (PASSWORD_CHARS_MIN, PASSWORD_CHARS_MAX):
        check_length("x" * length)
    for length in (PASSWORD_CHARS_MIN - 1, PASSWORD_CHARS_MAX + 1):
        with pytest.raises(Problem) as caught:
            check_length("x" * length)
        [error] = caught.value.errors
        assert (error.pointer, error.message) == ("/password", "The password must be 8 to 128 characters long")
