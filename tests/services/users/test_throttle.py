"""Throttling: how attempts are counted, and protection against locking out other users."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

import msgspec
import pytest

import kvstore
from services.shared.problems import Problem
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from services.users.throttle import (
    EMAIL_ACCOUNT,
    REGISTRATION,
    SIGN_IN_ACCOUNT,
    SIGN_IN_ADDRESS,
    SIGN_IN_PAIR,
    AttemptCounter,
    Throttle,
)
from tests.support.shop.shop import PASSWORD, Shop, plain_headers, problem


async def records(store: kvstore.Client) -> tuple[kvstore.Record, ...]:
    return (await store.range(prefix=b"users/throttle/")).records


class Setup:
    def __init__(self, store: kvstore.Client) -> None:
        self.now_ms = 1_000_000
        self.throttles = [Throttle(store, lambda: self.now_ms) for _ in range(2)]  # simulate two processes

    async def wait_s(self, *counts: AttemptCounter) -> int:
        """Make an attempt, and return the delay in seconds, or 0 if it was allowed."""
        self.throttles.reverse()
        try:
            await self.throttles[0].count_attempt("sign_in_throttled", counts)
        except Problem as refused:
            return _wait_of(refused)
        return 0


def _wait_of(refused: Problem) -> int:
    assert refused.code == "sign_in_throttled"
    assert refused.headers is not None
    return int(refused.headers["Retry-After"])


async def test_pauses_double_after_the_free_attempts(store: kvstore.Client) -> None:
    setup, count = Setup(store), AttemptCounter(SIGN_IN_PAIR, "a/203.0.113.7")
    pauses = []
    for _ in range(18):
        while (wait_s := await setup.wait_s(count)) > 0:
            assert await setup.wait_s(count) == wait_s
            pauses.append(wait_s)
            setup.now_ms += wait_s * 1000
    assert pauses[:5] == [1, 2, 4, 8, 16]
    assert pauses == sorted(pauses)
    assert 500 < max(pauses) <= SIGN_IN_PAIR.delay_max_s
    assert await setup.wait_s(AttemptCounter(SIGN_IN_PAIR, "a/203.0.113.8")) == 0


async def test_old_attempts_lose_their_weight_slowly(store: kvstore.Client) -> None:
    setup, count = Setup(store), AttemptCounter(SIGN_IN_PAIR, "a/203.0.113.7")
    for _ in range(SIGN_IN_PAIR.free + 1):
        assert await setup.wait_s(count) == 0
    assert await setup.wait_s(count) == 1
    setup.now_ms += int(SIGN_IN_PAIR.leak_s * 1000 * 2)
    assert [await setup.wait_s(count) for _ in range(3)] == [0, 0, 1]
    setup.now_ms -= 3_600_000  # the clock jumps backwards
    assert await setup.wait_s(count) <= SIGN_IN_PAIR.delay_max_s


async def test_a_correct_password_does_not_count_as_an_attempt(store: kvstore.Client) -> None:
    setup, count = Setup(store), AttemptCounter(SIGN_IN_ADDRESS, "203.0.113.7")
    for _ in range(3 * SIGN_IN_ADDRESS.free // 2):
        taken = await setup.throttles[0].count_attempt("sign_in_throttled", [count])
        await setup.throttles[1].undo(taken)


async def test_simultaneous_attempts_of_others_stay_counted(store: kvstore.Client) -> None:
    setup = Setup(store)
    one, other = AttemptCounter(SIGN_IN_ADDRESS, "203.0.113.7"), AttemptCounter(SIGN_IN_ACCOUNT, "a")
    taken = await setup.throttles[0].count_attempt("sign_in_throttled", [one, other])
    for _ in range(3):
        await setup.throttles[1].count_attempt("sign_in_throttled", [one])
    await setup.throttles[0].undo(taken)
    levels = {record.key: msgspec.json.decode(record.value)["level"] for record in await records(store)}
    assert levels == {one.key: 3, other.key: 0}
    # Undoing an attempt does not recreate an expired counter.
    taken = await setup.throttles[0].count_attempt("sign_in_throttled", [one])
    await store.delete(one.key)
    await setup.throttles[0].undo(taken)
    assert await store.get(one.key) is None


async def test_a_refused_attempt_raises_no_count(store: kvstore.Client) -> None:
    setup, full, other = Setup(store), AttemptCounter(SIGN_IN_PAIR, "a/x"), AttemptCounter(SIGN_IN_ADDRESS, "x")
    for _ in range(SIGN_IN_PAIR.free + 1):
        await setup.wait_s(full)
    for _ in range(5):
        assert await setup.wait_s(full, other) == 1
    assert await store.get(other.key) is None


async def test_simultaneous_attempts_do_not_get_around_the_throttle(store: kvstore.Client) -> None:
    setup, count = Setup(store), AttemptCounter(SIGN_IN_PAIR, "a/x")
    waits = await asyncio.gather(*(setup.wait_s(count) for _ in range(20)))
    assert waits.count(0) <= SIGN_IN_PAIR.free + 1
    (record,) = (await store.range(prefix=b"users/throttle/")).records
    assert (await store.lease_status(record.lease)).ttl_ms >= SIGN_IN_PAIR.level_max * SIGN_IN_PAIR.leak_s * 1000


# --- over HTTP --------------------------------------------------------------------------------------------------------


async def sign_in(shop: Shop, email: str, password: str, address: str) -> Any:
    body = {"email": email, "password": password}
    return await shop.users.post("/v1/sessions", json=body, headers={"X-Forwarded-For": address})


async def fill(shop: Shop, rule: Any, whom: str) -> None:
    """Use up a rule's free attempts directly, because each real attempt takes 25 ms."""
    throttle = Throttle(shop.store, shop.clock.now_ms)
    with contextlib.suppress(Problem):
        for _ in range(rule.free + 2):
            await throttle.count_attempt("sign_in_throttled", [AttemptCounter(rule, whom)])


async def account_names(shop: Shop) -> list[str]:
    found = await shop.store.range(prefix=f"users/throttle/{SIGN_IN_ACCOUNT.name}/".encode(), keys_only=True)
    return [record.key.decode().rpartition("/")[2] for record in found.records]


async def test_a_guesser_locks_out_only_the_own_address(shop: Shop) -> None:
    ada = await shop.register()
    shop.clock.stop()
    responses = [await sign_in(shop, ada.email, "guess", "203.0.113.66") for _ in range(SIGN_IN_PAIR.free + 2)]
    assert [response.status for response in responses] == [401] * (SIGN_IN_PAIR.free + 1) + [429]
    found = await problem(responses[-1], 429, "sign_in_throttled")
    assert found["retryable"] is True
    assert responses[-1].headers["Retry-After"] == "1"
    # Even the correct password is now throttled from this address.
    assert (await sign_in(shop, ada.email, PASSWORD, "203.0.113.66")).status == 429
    assert (await sign_in(shop, ada.email, PASSWORD, "203.0.113.7")).status == 201
    shop.clock.ahead_s = 2
    assert (await sign_in(shop, ada.email, PASSWORD, "203.0.113.66")).status == 201
    # The successful sign-in reset the counter.
    assert (await sign_in(shop, ada.email, "guess", "203.0.113.66")).status == 401


async def test_an_email_that_nobody_has_is_throttled_in_the_same_way(shop: Shop) -> None:
    ada = await shop.register()
    shop.clock.stop()
    seen = []
    for number, email in enumerate((ada.email, "nobody@example.com", "no email")):
        responses = [await sign_in(shop, email, "guess", f"203.0.113.{number}") for _ in range(SIGN_IN_PAIR.free + 2)]
        bodies = []
        for response in responses:
            body = await response.json(content_type=None)
            del body["request_id"]
            bodies.append((response.status, body, plain_headers(response)))
        seen.append(bodies)
    assert seen[0] == seen[1] == seen[2]


async def test_attempts_from_other_addresses_do_not_lock_out_a_known_one(shop: Shop) -> None:
    ada = await shop.register()
    assert (await sign_in(shop, ada.email, PASSWORD, "203.0.113.7")).status == 201
    assert (await sign_in(shop, ada.email, "guess", "203.0.113.66")).status == 401
    (name,) = set(await account_names(shop))
    await fill(shop, SIGN_IN_ACCOUNT, name)
    await problem(await sign_in(shop, ada.email, PASSWORD, "203.0.113.8"), 429, "sign_in_throttled")
    assert (await sign_in(shop, ada.email, PASSWORD, "203.0.113.7")).status == 201
    # From a new address, a user can still reset the password by email.
    assert (await shop.users.post("/v1/password-resets", json={"email": ada.email})).status == 202
    token = (await shop.outbox.next("password-reset")).token
    body, headers = {"token": token, "password": "a new password"}, {"X-Forwarded-For": "203.0.113.8"}
    done = await shop.users.post("/v1/password-resets/completion", json=body, headers=headers)
    assert done.status == 204
    assert (await sign_in(shop, ada.email, "a new password", "203.0.113.8")).status == 201


async def test_one_address_over_many_accounts(shop: Shop) -> None:
    await fill(shop, SIGN_IN_ADDRESS, await personal_data(shop.store, Service.USERS).encrypt_name("203.0.113.66"))
    await problem(await sign_in(shop, "a@example.com", "guess", "203.0.113.66"), 429, "sign_in_throttled")
    assert (await sign_in(shop, "a@example.com", "guess", "203.0.113.67")).status == 401
    await fill(shop, SIGN_IN_ADDRESS, await personal_data(shop.store, Service.USERS).encrypt_name("2001:db8:1:200::"))
    await problem(await sign_in(shop, "a@example.com", "guess", "2001:db8:1:2ff::99"), 429, "sign_in_throttled")


async def test_registrations_from_one_address(shop: Shop) -> None:
    await fill(shop, REGISTRATION, await personal_data(shop.store, Service.USERS).encrypt_name("203.0.113.66"))
    body = {"email": "a@example.com", "password": PASSWORD, "name": "Ada", "age": 36}
    headers = {"X-Forwarded-For": "203.0.113.66"}
    response = await shop.users.post("/v1/users", json=body, headers=headers)
    await problem(response, 429, "registration_throttled")
    assert int(response.headers["Retry-After"]) >= 1
    assert (await shop.users.post("/v1/users", json=body)).status == 201


@pytest.mark.parametrize("email", ["known", "nobody@example.com", "no email"])
async def test_emails_for_one_account(shop: Shop, email: str) -> None:
    given = (await shop.register()).email if email == "known" else email
    responses = [
        await shop.users.post("/v1/password-resets", json={"email": given}) for _ in range(EMAIL_ACCOUNT.free + 2)
    ]
    assert [response.status for response in responses] == [202] * (EMAIL_ACCOUNT.free + 1) + [429]
    await problem(responses[-1], 429, "mail_throttled")
    assert responses[-1].headers["Retry-After"] == "60"


async def test_confirming_the_password_is_throttled_like_a_sign_in(shop: Shop) -> None:
    """An attacker with a stolen access token must not be able to brute-force the password."""
    ada = await shop.register()
    headers = {**ada.at_users, "X-Forwarded-For": "203.0.113.66"}
    body = {"old_password": "guess", "new_password": "a new password"}
    responses = [
        await shop.users.post("/v1/users/me/password", json=body, headers=headers) for _ in range(SIGN_IN_PAIR.free + 2)
    ]
    assert [response.status for response in responses] == [403] * (SIGN_IN_PAIR.free + 1) + [429]


async def test_every_count_of_attempts_ends(shop: Shop) -> None:
    ada = await shop.register()
    for password in ("guess", PASSWORD):
        body = {"email": ada.email, "password": password}
        await shop.users.post("/v1/sessions", json=body, headers={"X-Forwarded-For": "203.0.113.7"})
        counts = (await shop.store.range(prefix=b"users/throttle/")).records
        assert counts
        assert [record.key for record in counts if not record.lease] == []
