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
    EMAILS_PER_ACCOUNT,
    REGISTRATION,
    SIGN_INS_PER_ACCOUNT,
    SIGN_INS_PER_ACCOUNT_IP,
    SIGN_INS_PER_IP,
    AttemptCounter,
    Throttle,
)
from tests.support.shop.shop import PASSWORD, Person, Shop, problem, stable_headers

pytestmark = pytest.mark.integration


async def throttle_records(store: kvstore.Client) -> tuple[kvstore.Record, ...]:
    return (await store.range(prefix=b"users/throttle/")).records


class Harness:
    def __init__(self, store: kvstore.Client) -> None:
        self.now_ms = 1_000_000
        self.throttles = [Throttle(store, lambda: self.now_ms) for _ in range(2)]  # simulate two processes

    async def attempt(self, *counters: AttemptCounter) -> int:
        """Make an attempt, and return the delay in seconds, or 0 if it was allowed."""
        self.throttles.reverse()
        try:
            await self.throttles[0].count_attempt("sign_in_throttled", counters)
        except Problem as error:
            return _retry_after_s(error)
        return 0


def _retry_after_s(error: Problem) -> int:
    assert error.code == "sign_in_throttled"
    assert error.headers is not None
    return int(error.headers["Retry-After"])


async def test_delay_doubles_after_the_free_attempts(store: kvstore.Client) -> None:
    harness = Harness(store)
    counter = AttemptCounter(SIGN_INS_PER_ACCOUNT_IP, "a/203.0.113.7")
    delays = []
    for _ in range(18):
        while (wait_s := await harness.attempt(counter)) > 0:
            assert await harness.attempt(counter) == wait_s
            delays.append(wait_s)
            harness.now_ms += wait_s * 1000
    assert delays[:5] == [1, 2, 4, 8, 16]
    assert delays == sorted(delays)
    assert 500 < max(delays) <= SIGN_INS_PER_ACCOUNT_IP.delay_max_s
    assert await harness.attempt(AttemptCounter(SIGN_INS_PER_ACCOUNT_IP, "a/203.0.113.8")) == 0


async def test_old_attempts_decay_over_time(store: kvstore.Client) -> None:
    harness = Harness(store)
    counter = AttemptCounter(SIGN_INS_PER_ACCOUNT_IP, "a/203.0.113.7")
    for _ in range(SIGN_INS_PER_ACCOUNT_IP.free + 1):
        assert await harness.attempt(counter) == 0
    assert await harness.attempt(counter) == 1
    harness.now_ms += int(SIGN_INS_PER_ACCOUNT_IP.leak_s * 1000 * 2)
    assert [await harness.attempt(counter) for _ in range(3)] == [0, 0, 1]
    harness.now_ms -= 3_600_000  # the clock jumps backwards
    assert await harness.attempt(counter) <= SIGN_INS_PER_ACCOUNT_IP.delay_max_s


async def test_undone_attempts_do_not_count(store: kvstore.Client) -> None:
    harness = Harness(store)
    counter = AttemptCounter(SIGN_INS_PER_IP, "203.0.113.7")
    for _ in range(3 * SIGN_INS_PER_IP.free // 2):
        attempt = await harness.throttles[0].count_attempt("sign_in_throttled", [counter])
        await harness.throttles[1].undo(attempt)


async def test_undo_preserves_concurrent_attempts(store: kvstore.Client) -> None:
    harness = Harness(store)
    by_address = AttemptCounter(SIGN_INS_PER_IP, "203.0.113.7")
    by_account = AttemptCounter(SIGN_INS_PER_ACCOUNT, "a")
    attempt = await harness.throttles[0].count_attempt("sign_in_throttled", [by_address, by_account])
    for _ in range(3):
        await harness.throttles[1].count_attempt("sign_in_throttled", [by_address])
    await harness.throttles[0].undo(attempt)
    levels = {record.key: msgspec.json.decode(record.value)["level"] for record in await throttle_records(store)}
    assert levels == {by_address.key: 3, by_account.key: 0}
    # Undoing an attempt does not recreate an expired counter.
    attempt = await harness.throttles[0].count_attempt("sign_in_throttled", [by_address])
    await store.delete(by_address.key)
    await harness.throttles[0].undo(attempt)
    assert await store.get(by_address.key) is None


async def test_throttled_attempt_increments_no_counter(store: kvstore.Client) -> None:
    harness = Harness(store)
    full = AttemptCounter(SIGN_INS_PER_ACCOUNT_IP, "a/x")
    other = AttemptCounter(SIGN_INS_PER_IP, "x")
    for _ in range(SIGN_INS_PER_ACCOUNT_IP.free + 1):
        await harness.attempt(full)
    for _ in range(5):
        assert await harness.attempt(full, other) == 1
    assert await store.get(other.key) is None


async def test_concurrent_attempts_cannot_bypass_the_throttle(store: kvstore.Client) -> None:
    harness = Harness(store)
    counter = AttemptCounter(SIGN_INS_PER_ACCOUNT_IP, "a/x")
    waits = await asyncio.gather(*(harness.attempt(counter) for _ in range(20)))
    assert waits.count(0) <= SIGN_INS_PER_ACCOUNT_IP.free + 1
    (record,) = (await store.range(prefix=b"users/throttle/")).records
    assert (
        await store.lease_status(record.lease)
    ).ttl_ms >= SIGN_INS_PER_ACCOUNT_IP.level_max * SIGN_INS_PER_ACCOUNT_IP.leak_s * 1000


async def sign_in(shop: Shop, email: str, password: str, address: str) -> Any:
    body = {"email": email, "password": password}
    return await shop.users.post("/v1/sessions", json=body, headers={"X-Forwarded-For": address})


async def exhaust_throttle(shop: Shop, rule: Any, subject: str) -> None:
    """Use up a rule's free attempts directly, which is faster than sending requests."""
    shop.clock.stop()  # the resulting delay may be as short as a second
    throttle = Throttle(shop.store, shop.clock.now_ms)
    with contextlib.suppress(Problem):
        for _ in range(rule.free + 2):
            await throttle.count_attempt("sign_in_throttled", [AttemptCounter(rule, subject)])


async def throttle_address(shop: Shop, rule: Any, address: str) -> None:
    await exhaust_throttle(shop, rule, await personal_data(shop.store, Service.USERS).encrypt_name(address))


async def account_names(shop: Shop) -> list[str]:
    page = await shop.store.range(prefix=f"users/throttle/{SIGN_INS_PER_ACCOUNT.name}/".encode(), keys_only=True)
    return [record.key.decode().rpartition("/")[2] for record in page.records]


async def test_password_guessing_locks_out_only_the_attackers_address(shop: Shop, ada: Person) -> None:
    shop.clock.stop()
    responses = [
        await sign_in(shop, ada.email, "guess", "203.0.113.66") for _ in range(SIGN_INS_PER_ACCOUNT_IP.free + 2)
    ]
    assert [response.status for response in responses] == [401] * (SIGN_INS_PER_ACCOUNT_IP.free + 1) + [429]
    error = await problem(responses[-1], 429, "sign_in_throttled")
    assert error["retryable"] is True
    assert responses[-1].headers["Retry-After"] == "1"
    # Even the correct password is now throttled from this address.
    assert (await sign_in(shop, ada.email, PASSWORD, "203.0.113.66")).status == 429
    assert (await sign_in(shop, ada.email, PASSWORD, "203.0.113.7")).status == 201
    shop.clock.ahead_s = 2
    assert (await sign_in(shop, ada.email, PASSWORD, "203.0.113.66")).status == 201
    # The successful sign-in reset the counter.
    assert (await sign_in(shop, ada.email, "guess", "203.0.113.66")).status == 401


async def test_unknown_email_is_throttled_like_a_registered_one(shop: Shop, ada: Person) -> None:
    shop.clock.stop()
    observations = []
    for number, email in enumerate((ada.email, "nobody@example.com", "no email")):
        responses = [
            await sign_in(shop, email, "guess", f"203.0.113.{number}") for _ in range(SIGN_INS_PER_ACCOUNT_IP.free + 2)
        ]
        bodies = []
        for response in responses:
            body = await response.json(content_type=None)
            del body["request_id"]
            bodies.append((response.status, body, stable_headers(response)))
        observations.append(bodies)
    assert observations[0] == observations[1] == observations[2]


async def test_attempts_from_other_addresses_do_not_lock_out_a_known_one(shop: Shop, ada: Person) -> None:
    assert (await sign_in(shop, ada.email, PASSWORD, "203.0.113.7")).status == 201
    assert (await sign_in(shop, ada.email, "guess", "203.0.113.66")).status == 401
    (name,) = set(await account_names(shop))
    await exhaust_throttle(shop, SIGN_INS_PER_ACCOUNT, name)
    await problem(await sign_in(shop, ada.email, PASSWORD, "203.0.113.8"), 429, "sign_in_throttled")
    assert (await sign_in(shop, ada.email, PASSWORD, "203.0.113.7")).status == 201
    # From a new address, a user can still reset the password by email.
    assert (await shop.users.post("/v1/password-resets", json={"email": ada.email})).status == 202
    token = (await shop.outbox.next("password-reset")).token
    body = {"token": token, "password": "a new password"}
    headers = {"X-Forwarded-For": "203.0.113.8"}
    response = await shop.users.post("/v1/password-resets/completion", json=body, headers=headers)
    assert response.status == 204
    assert (await sign_in(shop, ada.email, "a new password", "203.0.113.8")).status == 201


async def test_sign_ins_are_throttled_per_address_across_accounts(shop: Shop) -> None:
    await throttle_address(shop, SIGN_INS_PER_IP, "203.0.113.66")
    await problem(await sign_in(shop, "a@example.com", "guess", "203.0.113.66"), 429, "sign_in_throttled")
    assert (await sign_in(shop, "a@example.com", "guess", "203.0.113.67")).status == 401
    await throttle_address(shop, SIGN_INS_PER_IP, "2001:db8:1:200::")
    await problem(await sign_in(shop, "a@example.com", "guess", "2001:db8:1:2ff::99"), 429, "sign_in_throttled")


async def test_registrations_are_throttled_per_address(shop: Shop) -> None:
    await throttle_address(shop, REGISTRATION, "203.0.113.66")
    body = {"email": "a@example.com", "password": PASSWORD, "name": "Ada", "age": 36}
    headers = {"X-Forwarded-For": "203.0.113.66"}
    response = await shop.users.post("/v1/users", json=body, headers=headers)
    await problem(response, 429, "registration_throttled")
    assert int(response.headers["Retry-After"]) >= 1
    assert (await shop.users.post("/v1/users", json=body)).status == 201


@pytest.mark.parametrize("email", ["known", "nobody@example.com", "no email"])
async def test_reset_requests_are_throttled_per_email(shop: Shop, email: str) -> None:
    shop.clock.stop()
    recipient = (await shop.register()).email if email == "known" else email
    responses = [
        await shop.users.post("/v1/password-resets", json={"email": recipient})
        for _ in range(EMAILS_PER_ACCOUNT.free + 2)
    ]
    assert [response.status for response in responses] == [202] * (EMAILS_PER_ACCOUNT.free + 1) + [429]
    await problem(responses[-1], 429, "mail_throttled")
    assert responses[-1].headers["Retry-After"] == "60"


async def test_password_confirmation_is_throttled_like_a_sign_in(shop: Shop, ada: Person) -> None:
    """An attacker with a stolen access token must not be able to brute-force the password."""
    shop.clock.stop()
    headers = {**ada.account_headers, "X-Forwarded-For": "203.0.113.66"}
    body = {"old_password": "guess", "new_password": "a new password"}
    responses = [
        await shop.users.post("/v1/users/me/password", json=body, headers=headers)
        for _ in range(SIGN_INS_PER_ACCOUNT_IP.free + 2)
    ]
    assert [response.status for response in responses] == [403] * (SIGN_INS_PER_ACCOUNT_IP.free + 1) + [429]


async def test_every_throttle_counter_has_a_lease(shop: Shop, ada: Person) -> None:
    for password in ("guess", PASSWORD):
        body = {"email": ada.email, "password": password}
        await shop.users.post("/v1/sessions", json=body, headers={"X-Forwarded-For": "203.0.113.7"})
        counters = (await shop.store.range(prefix=b"users/throttle/")).records
        assert counters
        assert [record.key for record in counters if not record.lease] == []
