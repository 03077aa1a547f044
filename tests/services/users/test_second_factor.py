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
from services.contracts.email_addresses import mailbox_key
from services.shared.auth.tokens import Role
from services.shared.problems import Problem
from services.users.authentication.second_factor import ENROLMENT_TTL_S, TOTP_STEP_S
from services.users.authentication.sessions import STAFF_LIFETIME_S
from services.users.service import reset_second_factor
from services.users.throttle import NOTICES_PER_MAILBOX, SECOND_FACTOR, AttemptCounter, Throttle, account_subject
from tests.services.restoring import restore_backup
from tests.services.users.accounts import change_password, complete_reset, get_reset_token, refresh
from tests.support.shop.shop import PASSWORD, Person, Shop, problem, sync_erased_list
from tests.support.stores import embedded_store

pytestmark = pytest.mark.integration

FACTOR_PATH = "/v1/users/me/second-factor"
NEW_PASSWORD = "five red green bicycles"


@pytest.fixture
async def shop(store: kvstore.Client) -> AsyncIterator[Shop]:
    async with Shop(store, requires_second_factor=True) as shop:
        shop.clock.stop()
        yield shop


@dataclass
class EnrolledUser:
    person: Person
    secret: str
    recovery_codes: list[str]


def totp(shop: Shop, secret: str, steps_ahead: int = 0) -> str:
    return pyotp.TOTP(secret).at(shop.clock.now_ms() // 1000, counter_offset=steps_ahead)


async def ok_json(response: ClientResponse) -> Any:
    assert response.status in (200, 201), await response.text()
    return await response.json()


def session_user(email: str, session: dict[str, Any]) -> Person:
    return Person(session["user_id"], email, session["access_token"], session["account_token"])


async def sign_in(shop: Shop, person: Person, code: str | None = None, password: str = PASSWORD) -> ClientResponse:
    return await shop.users.post("/v1/sessions", json={"email": person.email, "password": password, "code": code})


async def start_enrolment(shop: Shop, person: Person, **fields: str) -> ClientResponse:
    return await shop.users.post(FACTOR_PATH, json={"password": PASSWORD, **fields}, headers=person.account_headers)


async def confirm_enrolment(shop: Shop, person: Person, code: str) -> ClientResponse:
    return await shop.users.post(f"{FACTOR_PATH}/confirmation", json={"code": code}, headers=person.account_headers)


async def enrol(shop: Shop, role: Role = Role.STAFF) -> EnrolledUser:
    person = await shop.register(role)
    enrolment = await ok_json(await start_enrolment(shop, person))
    session = await ok_json(await confirm_enrolment(shop, person, totp(shop, enrolment["secret"])))
    return EnrolledUser(session_user(person.email, session), enrolment["secret"], enrolment["recovery_codes"])


async def list_actions(shop: Shop, person: Person) -> list[str]:
    page = await ok_json(await shop.users.get("/v1/users/me/activity?limit=100", headers=person.account_headers))
    return [entry["action"] for entry in page["data"]]


async def exhaust_notice_quota(shop: Shop, person: Person) -> None:
    """Exhaust the mailbox's notice quota, as an attacker could by registering an alias of the address."""
    counter = AttemptCounter(NOTICES_PER_MAILBOX, await account_subject(shop.users_store, mailbox_key(person.email)))
    with suppress(Problem):
        for _ in range(NOTICES_PER_MAILBOX.free + 1):
            await Throttle(shop.users_store, shop.clock.now_ms).count_attempt("mail_throttled", [counter])


async def test_password_alone_grants_no_staff_permissions(shop: Shop) -> None:
    root = await shop.register(Role.ADMIN)
    first = await ok_json(await sign_in(shop, root))
    renewed = await ok_json(await refresh(shop, first["refresh_token"]))
    assert [(tokens["role"], tokens["needs_second_factor"]) for tokens in (first, renewed)] == [("customer", True)] * 2
    await problem(await shop.users.get("/v1/users", headers=root.account_headers), 403, "forbidden")
    await problem(await shop.orders.get("/v1/parked-jobs", headers=root.headers), 403, "forbidden")

    await problem(await start_enrolment(shop, root, password="not the password"), 403, "wrong_password")
    enrolment = await ok_json(await start_enrolment(shop, root))
    secret = pyotp.parse_uri(enrolment["uri"]).secret
    await problem(
        await confirm_enrolment(shop, session_user(root.email, renewed), totp(shop, secret)), 409, "no_enrolment"
    )
    await problem(await confirm_enrolment(shop, root, totp(shop, secret, 2)), 403, "wrong_code")
    session = await ok_json(await confirm_enrolment(shop, root, totp(shop, secret)))
    assert (session["role"], session["needs_second_factor"]) == ("admin", False)
    await ok_json(await shop.orders.get("/v1/parked-jobs", headers=session_user(root.email, session).headers))
    await shop.outbox.next("second-factor-changed")

    # A session that started without a code cannot gain the role by refreshing.
    refreshed = await refresh(shop, renewed["refresh_token"])
    await problem(refreshed, 401, "invalid_refresh_token")
    await problem(await sign_in(shop, root), 403, "code_required")
    await problem(await sign_in(shop, root, totp(shop, secret, 1), "not the password"), 401, "wrong_credentials")
    stored = b"".join([record.value async for record in shop.store.scan(prefix=b"")])
    assert not [value for value in (secret, *enrolment["recovery_codes"]) if value.encode() in stored]
    await problem(await start_enrolment(shop, await shop.register()), 403, "forbidden")


async def test_no_code_is_accepted_twice(shop: Shop) -> None:
    sam = await enrol(shop)
    await problem(await sign_in(shop, sam.person, totp(shop, sam.secret)), 403, "wrong_code")  # used to enrol
    shop.clock.ahead_s += 10 * TOTP_STEP_S
    await problem(await sign_in(shop, sam.person, totp(shop, sam.secret, -2)), 403, "wrong_code")
    for valid_code in (totp(shop, sam.secret, -1), sam.recovery_codes[0].upper()):
        responses = await asyncio.gather(*(sign_in(shop, sam.person, f" {valid_code}") for _ in range(2)))
        assert sorted(response.status for response in responses) == [201, 403]
    assert (await ok_json(await shop.users.get(FACTOR_PATH, headers=sam.person.account_headers)))[
        "recovery_codes_left"
    ] == 9
    assert {"second_factor_enrolled", "code_wrong", "recovery_code_used"} <= set(await list_actions(shop, sam.person))


async def test_code_guesses_are_throttled_across_ip_addresses(shop: Shop) -> None:
    sam = await enrol(shop)

    async def guess(number: int, code: str) -> ClientResponse:
        body = {"email": sam.person.email, "password": PASSWORD, "code": code}
        return await shop.users.post("/v1/sessions", json=body, headers={"X-Forwarded-For": f"203.0.113.{number}"})

    for number in range(SECOND_FACTOR.free + 1):
        await problem(await guess(number, "ünknown"), 403, "wrong_code")
    await problem(await guess(99, totp(shop, sam.secret, 1)), 429, "sign_in_throttled")
    await shop.outbox.next("wrong-codes")
    shop.clock.ahead_s += SECOND_FACTOR.delay_s
    await ok_json(await guess(99, totp(shop, sam.secret)))


async def test_slow_guesses_are_reported_even_if_notice_quota_is_exhausted(shop: Shop) -> None:
    sam = await enrol(shop)
    await shop.outbox.next("second-factor-changed")
    for _ in range(SECOND_FACTOR.free + 1):
        shop.clock.ahead_s += SECOND_FACTOR.leak_s  # slow enough to avoid the throttle
        await exhaust_notice_quota(shop, sam.person)
        await problem(await sign_in(shop, sam.person, "a guess"), 403, "wrong_code")
    await shop.outbox.next("wrong-codes")


async def test_enrolment_is_reported_even_if_notice_quota_is_exhausted(shop: Shop) -> None:
    sam = await shop.register(Role.STAFF)
    await exhaust_notice_quota(shop, sam)
    await ok_json(
        await confirm_enrolment(shop, sam, totp(shop, (await ok_json(await start_enrolment(shop, sam)))["secret"]))
    )
    await shop.outbox.next("second-factor-changed")


async def test_restore_does_not_revive_used_recovery_codes(tmp_path: Path) -> None:
    async with embedded_store(tmp_path / "old") as store, Shop(store, requires_second_factor=True) as shop:
        sam = await enrol(shop)
        await store.backup(tmp_path / "backup")
        await ok_json(await sign_in(shop, sam.person, sam.recovery_codes[0]))
        await sync_erased_list(store, tmp_path / "erased")
    directory = await restore_backup(tmp_path / "backup")
    async with embedded_store(directory) as store, Shop(store, requires_second_factor=True) as shop:
        await sync_erased_list(store, tmp_path / "erased")
        await problem(await sign_in(shop, sam.person, sam.recovery_codes[0]), 403, "wrong_code")
        session = await ok_json(await sign_in(shop, sam.person, totp(shop, sam.secret, 1)))
        status = await ok_json(await shop.users.get(FACTOR_PATH, headers=session_user("", session).account_headers))
        assert status["recovery_codes_left"] == 0


async def test_password_reset_does_not_bypass_the_second_factor(shop: Shop) -> None:
    sam = await enrol(shop)
    assert (await complete_reset(shop, await get_reset_token(shop, sam.person.email), NEW_PASSWORD)).status == 204
    await problem(await sign_in(shop, sam.person, password=NEW_PASSWORD), 403, "code_required")
    assert (await ok_json(await sign_in(shop, sam.person, totp(shop, sam.secret, 1), NEW_PASSWORD)))["role"] == "staff"


async def test_enrolling_a_new_device_requires_an_existing_code(shop: Shop) -> None:
    sam = await enrol(shop)
    await problem(await start_enrolment(shop, sam.person), 403, "code_required")
    expired = await ok_json(await start_enrolment(shop, sam.person, code=sam.recovery_codes[0]))
    shop.clock.ahead_s += ENROLMENT_TTL_S + 1
    await problem(await confirm_enrolment(shop, sam.person, totp(shop, expired["secret"])), 409, "no_enrolment")
    enrolment = await ok_json(await start_enrolment(shop, sam.person, code=totp(shop, sam.secret)))
    await ok_json(await confirm_enrolment(shop, sam.person, totp(shop, enrolment["secret"])))
    for old_code in (totp(shop, sam.secret, 1), sam.recovery_codes[1]):
        await problem(await sign_in(shop, sam.person, old_code), 403, "wrong_code")
    await ok_json(await sign_in(shop, sam.person, enrolment["recovery_codes"][0]))


async def test_only_another_admin_or_the_operator_can_reset_second_factor(shop: Shop) -> None:
    root = (await enrol(shop, Role.ADMIN)).person
    sam = (await enrol(shop)).person

    async def reset(actor: Person, target: Person, password: str = PASSWORD) -> ClientResponse:
        path = f"/v1/users/{target.id}/second-factor-reset"
        return await shop.users.post(path, json={"password": password}, headers=actor.account_headers)

    await problem(await reset(sam, root), 403, "forbidden")
    await problem(await reset(root, root), 409, "own_account")
    await problem(await reset(root, sam, "not the password"), 403, "wrong_password")
    assert (await ok_json(await reset(root, sam)))["has_second_factor"] is False
    await problem(await shop.users.get("/v1/users", headers=sam.account_headers), 401, "invalid_token")
    await reset_second_factor(shop.users_store, root.email)
    for person in (root, sam):
        session = await ok_json(await sign_in(shop, person))
        assert (session["role"], session["needs_second_factor"]) == ("customer", True)
        assert "second_factor_reset" in await list_actions(shop, session_user(person.email, session))


async def test_role_change_requires_the_admins_password(shop: Shop) -> None:
    root = (await enrol(shop, Role.ADMIN)).person
    sam = (await enrol(shop)).person
    path = f"/v1/users/{sam.id}/role"
    await problem(await shop.users.put(path, json={"role": "admin"}, headers=root.account_headers), 422, "invalid_body")
    guessed = {"role": "admin", "password": "not the password"}
    await problem(await shop.users.put(path, json=guessed, headers=root.account_headers), 403, "wrong_password")
    changed = await ok_json(
        await shop.users.put(path, json={"role": "customer", "password": PASSWORD}, headers=root.account_headers)
    )
    assert (changed["role"], changed["has_second_factor"]) == ("customer", False)


async def test_staff_session_lifetime_cannot_be_extended(shop: Shop) -> None:
    sam = await enrol(shop)
    session = await ok_json(await sign_in(shop, sam.person, sam.recovery_codes[0]))
    shop.clock.ahead_s += STAFF_LIFETIME_S - 1
    session = await ok_json(await refresh(shop, session["refresh_token"]))
    session = await ok_json(await change_password(shop, session_user("", session), PASSWORD, NEW_PASSWORD))
    shop.clock.ahead_s += 1
    await problem(await refresh(shop, session["refresh_token"]), 401, "invalid_refresh_token")
    await problem(await change_password(shop, session_user("", session), NEW_PASSWORD, PASSWORD), 401, "invalid_token")
