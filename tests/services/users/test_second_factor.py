"""Staff account security: two-factor authentication, short sessions, and password confirmation for role changes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pyotp
import pytest
from aiohttp import ClientResponse

import kvstore
from kvstore.cli.main import run
from services.contracts.email_addresses import mailbox_key
from services.shared.auth.tokens import Role
from services.shared.problems import Problem
from services.users.authentication.second_factor import ENROLMENT_TTL_S, STEP_S
from services.users.authentication.sessions import STAFF_LIFETIME_S
from services.users.service import reset_second_factor
from services.users.throttle import EMAIL_NOTICE, SECOND_FACTOR, AttemptCounter, Throttle, account_subject
from tests.support.shop.shop import PASSWORD, Person, Shop, compare_erased, problem
from tests.support.stores import embedded_store

FACTOR = "/v1/users/me/second-factor"
NEW_PASSWORD = "five red green bicycles"


@pytest.fixture
async def shop(store: kvstore.Client) -> AsyncIterator[Shop]:
    async with Shop(store, requires_second_factor=True) as both:
        both.clock.stop()
        yield both


@dataclass
class Enrolled:
    person: Person
    secret: str
    recovery_codes: list[str]


def code(shop: Shop, secret: str, steps_ahead: int = 0) -> str:
    return pyotp.TOTP(secret).at(shop.clock.now_ms() // 1000, counter_offset=steps_ahead)


async def ok(answer: ClientResponse) -> Any:
    assert answer.status in (200, 201), await answer.text()
    return await answer.json()


def holder(email: str, session: dict[str, Any]) -> Person:
    return Person(session["user_id"], email, session["access_token"], session["account_token"])


async def sign_in(shop: Shop, who: Person, code: str | None = None, password: str = PASSWORD) -> ClientResponse:
    return await shop.users.post("/v1/sessions", json={"email": who.email, "password": password, "code": code})


async def begin(shop: Shop, who: Person, **more: str) -> ClientResponse:
    return await shop.users.post(FACTOR, json={"password": PASSWORD, **more}, headers=who.at_users)


async def confirm(shop: Shop, who: Person, code: str) -> ClientResponse:
    return await shop.users.post(f"{FACTOR}/confirmation", json={"code": code}, headers=who.at_users)


async def enrolled(shop: Shop, role: Role = Role.STAFF) -> Enrolled:
    person = await shop.register(role)
    begun = await ok(await begin(shop, person))
    session = await ok(await confirm(shop, person, code(shop, begun["secret"])))
    return Enrolled(holder(person.email, session), begun["secret"], begun["recovery_codes"])


async def actions(shop: Shop, who: Person) -> list[str]:
    page = await ok(await shop.users.get("/v1/users/me/activity?limit=100", headers=who.at_users))
    return [entry["action"] for entry in page["data"]]


async def use_up_notices(shop: Shop, who: Person) -> None:
    """Exhaust the mailbox's notice quota, as an attacker could by registering an alias of the address."""
    counter = AttemptCounter(EMAIL_NOTICE, await account_subject(shop.users_store, mailbox_key(who.email)))
    with suppress(Problem):
        for _ in range(EMAIL_NOTICE.free + 1):
            await Throttle(shop.users_store, shop.clock.now_ms).count_attempt("mail_throttled", [counter])


async def test_a_password_alone_gives_no_rights_of_staff(shop: Shop) -> None:
    root = await shop.register(Role.ADMIN)
    first = await ok(await sign_in(shop, root))
    again = await ok(await shop.users.post("/v1/sessions/refresh", json={"refresh_token": first["refresh_token"]}))
    assert [(one["role"], one["needs_second_factor"]) for one in (first, again)] == [("customer", True)] * 2
    await problem(await shop.users.get("/v1/users", headers=root.at_users), 403, "forbidden")
    await problem(await shop.orders.get("/v1/parked-jobs", headers=root.headers), 403, "forbidden")

    await problem(await begin(shop, root, password="not the password"), 403, "wrong_password")
    begun = await ok(await begin(shop, root))
    secret = pyotp.parse_uri(begun["uri"]).secret
    await problem(await confirm(shop, holder(root.email, again), code(shop, secret)), 409, "no_enrolment")
    await problem(await confirm(shop, root, code(shop, secret, 2)), 403, "wrong_code")
    session = await ok(await confirm(shop, root, code(shop, secret)))
    assert (session["role"], session["needs_second_factor"]) == ("admin", False)
    await ok(await shop.orders.get("/v1/parked-jobs", headers=holder(root.email, session).headers))
    await shop.outbox.next("second-factor-changed")

    # A session that started without a code cannot gain the role by refreshing.
    refreshed = await shop.users.post("/v1/sessions/refresh", json={"refresh_token": again["refresh_token"]})
    await problem(refreshed, 401, "invalid_refresh_token")
    await problem(await sign_in(shop, root), 403, "code_required")
    await problem(await sign_in(shop, root, code(shop, secret, 1), "not the password"), 401, "wrong_credentials")
    stored = b"".join([record.value async for record in shop.store.scan(prefix=b"")])
    assert not [one for one in (secret, *begun["recovery_codes"]) if one.encode() in stored]
    await problem(await begin(shop, await shop.register()), 403, "forbidden")


async def test_no_code_is_accepted_twice(shop: Shop) -> None:
    sam = await enrolled(shop)
    await problem(await sign_in(shop, sam.person, code(shop, sam.secret)), 403, "wrong_code")  # used to enrol
    shop.clock.ahead_s += 10 * STEP_S
    await problem(await sign_in(shop, sam.person, code(shop, sam.secret, -2)), 403, "wrong_code")
    for once in (code(shop, sam.secret, -1), sam.recovery_codes[0].upper()):
        responses = await asyncio.gather(*(sign_in(shop, sam.person, f" {once}") for _ in range(2)))
        assert sorted(response.status for response in responses) == [201, 403]
    assert (await ok(await shop.users.get(FACTOR, headers=sam.person.at_users)))["recovery_codes_left"] == 9
    assert {"second_factor_enrolled", "code_wrong", "recovery_code_used"} <= set(await actions(shop, sam.person))


async def test_guesses_of_codes_are_throttled_from_all_addresses(shop: Shop) -> None:
    sam = await enrolled(shop)

    async def guess(number: int, code: str) -> ClientResponse:
        body = {"email": sam.person.email, "password": PASSWORD, "code": code}
        return await shop.users.post("/v1/sessions", json=body, headers={"X-Forwarded-For": f"203.0.113.{number}"})

    for number in range(SECOND_FACTOR.free + 1):
        await problem(await guess(number, "ünknown"), 403, "wrong_code")
    await problem(await guess(99, code(shop, sam.secret, 1)), 429, "sign_in_throttled")
    await shop.outbox.next("wrong-codes")
    shop.clock.ahead_s += SECOND_FACTOR.delay_s
    await ok(await guess(99, code(shop, sam.secret)))


async def test_slow_guesses_are_reported_though_the_mailbox_gets_no_more_notices(shop: Shop) -> None:
    sam = await enrolled(shop)
    await shop.outbox.next("second-factor-changed")
    for _ in range(SECOND_FACTOR.free + 1):
        shop.clock.ahead_s += SECOND_FACTOR.leak_s  # slow enough to avoid the throttle
        await use_up_notices(shop, sam.person)
        await problem(await sign_in(shop, sam.person, "a guess"), 403, "wrong_code")
    await shop.outbox.next("wrong-codes")


async def test_a_stranger_cannot_hide_an_enrolment(shop: Shop) -> None:
    sam = await shop.register(Role.STAFF)
    await use_up_notices(shop, sam)
    await ok(await confirm(shop, sam, code(shop, (await ok(await begin(shop, sam)))["secret"])))
    await shop.outbox.next("second-factor-changed")


async def test_a_restore_brings_no_used_recovery_code_back(tmp_path: Path) -> None:
    async with embedded_store(tmp_path / "old") as store, Shop(store, requires_second_factor=True) as shop:
        sam = await enrolled(shop)
        await store.backup(tmp_path / "backup")
        await ok(await sign_in(shop, sam.person, sam.recovery_codes[0]))
        await compare_erased(store, tmp_path / "erased")
    assert await asyncio.to_thread(run, ["restore", str(tmp_path / "backup"), "--data-dir", str(tmp_path / "new")]) == 0
    async with embedded_store(tmp_path / "new") as store, Shop(store, requires_second_factor=True) as shop:
        await compare_erased(store, tmp_path / "erased")
        await problem(await sign_in(shop, sam.person, sam.recovery_codes[0]), 403, "wrong_code")
        session = await ok(await sign_in(shop, sam.person, code(shop, sam.secret, 1)))
        status = await ok(await shop.users.get(FACTOR, headers=holder("", session).at_users))
        assert status["recovery_codes_left"] == 0


async def test_the_mailbox_does_not_get_around_the_second_factor(shop: Shop) -> None:
    sam = await enrolled(shop)
    await shop.users.post("/v1/password-resets", json={"email": sam.person.email})
    body = {"token": (await shop.outbox.next("password-reset")).token, "password": NEW_PASSWORD}
    assert (await shop.users.post("/v1/password-resets/completion", json=body)).status == 204
    await problem(await sign_in(shop, sam.person, password=NEW_PASSWORD), 403, "code_required")
    assert (await ok(await sign_in(shop, sam.person, code(shop, sam.secret, 1), NEW_PASSWORD)))["role"] == "staff"


async def test_another_phone_needs_a_code_of_the_old_one(shop: Shop) -> None:
    sam = await enrolled(shop)
    await problem(await begin(shop, sam.person), 403, "code_required")
    late = await ok(await begin(shop, sam.person, code=sam.recovery_codes[0]))
    shop.clock.ahead_s += ENROLMENT_TTL_S + 1
    await problem(await confirm(shop, sam.person, code(shop, late["secret"])), 409, "no_enrolment")
    new = await ok(await begin(shop, sam.person, code=code(shop, sam.secret)))
    await ok(await confirm(shop, sam.person, code(shop, new["secret"])))
    for old in (code(shop, sam.secret, 1), sam.recovery_codes[1]):
        await problem(await sign_in(shop, sam.person, old), 403, "wrong_code")
    await ok(await sign_in(shop, sam.person, new["recovery_codes"][0]))


async def test_only_another_admin_or_the_operator_resets_it(shop: Shop) -> None:
    root, sam = (await enrolled(shop, Role.ADMIN)).person, (await enrolled(shop)).person

    async def reset(by: Person, whose: Person, password: str = PASSWORD) -> ClientResponse:
        path = f"/v1/users/{whose.id}/second-factor-reset"
        return await shop.users.post(path, json={"password": password}, headers=by.at_users)

    await problem(await reset(sam, root), 403, "forbidden")
    await problem(await reset(root, root), 409, "own_account")
    await problem(await reset(root, sam, "not the password"), 403, "wrong_password")
    assert (await ok(await reset(root, sam)))["has_second_factor"] is False
    await problem(await shop.users.get("/v1/users", headers=sam.at_users), 401, "invalid_token")
    await reset_second_factor(shop.users_store, root.email)
    for who in (root, sam):
        session = await ok(await sign_in(shop, who))
        assert (session["role"], session["needs_second_factor"]) == ("customer", True)
        assert "second_factor_reset" in await actions(shop, holder(who.email, session))


async def test_a_stolen_session_of_an_admin_changes_no_role(shop: Shop) -> None:
    root, sam = (await enrolled(shop, Role.ADMIN)).person, (await enrolled(shop)).person
    path = f"/v1/users/{sam.id}/role"
    await problem(await shop.users.put(path, json={"role": "admin"}, headers=root.at_users), 422, "invalid_body")
    guessed = {"role": "admin", "password": "not the password"}
    await problem(await shop.users.put(path, json=guessed, headers=root.at_users), 403, "wrong_password")
    changed = await ok(
        await shop.users.put(path, json={"role": "customer", "password": PASSWORD}, headers=root.at_users)
    )
    assert (changed["role"], changed["has_second_factor"]) == ("customer", False)


async def test_sessions_of_staff_end_after_hours_whatever_they_do(shop: Shop) -> None:
    sam = await enrolled(shop)
    session = await ok(await sign_in(shop, sam.person, sam.recovery_codes[0]))

    async def refresh() -> ClientResponse:
        return await shop.users.post("/v1/sessions/refresh", json={"refresh_token": session["refresh_token"]})

    async def change_password(old: str, new: str) -> ClientResponse:
        body = {"old_password": old, "new_password": new}
        return await shop.users.post("/v1/users/me/password", json=body, headers=holder("", session).at_users)

    shop.clock.ahead_s += STAFF_LIFETIME_S - 1
    session = await ok(await refresh())
    session = await ok(await change_password(PASSWORD, NEW_PASSWORD))
    shop.clock.ahead_s += 1
    await problem(await refresh(), 401, "invalid_refresh_token")
    await problem(await change_password(NEW_PASSWORD, PASSWORD), 401, "invalid_token")
