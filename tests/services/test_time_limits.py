"""Tests for the exact boundaries of rate limits, throttles and token lifetimes, using a fake clock."""

from __future__ import annotations

import asyncio
from contextlib import closing
from typing import Any
from unittest.mock import patch

import jwt
import pytest

import kvstore
from services.shared.auth.ended_sessions import FULL_RELOAD_EVERY_S, POLL_EVERY_S, EndedSessions, ended_key
from services.shared.auth.tokens import TOKEN_TTL_S, Caller, Role, Tokens
from services.shared.http import limits
from services.shared.http.limits import Allowance, Limit
from services.shared.problems import Problem
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.users import throttle
from services.users.authentication import passwords
from services.users.authentication.passwords import Passwords, check_length
from services.users.authentication.signing_keys import SigningKeys
from services.users.throttle import AttemptCounter, Rule, Throttle
from tests.support.shop.shop import bearer_header

CLIENT_IP = "192.0.2.1"


@pytest.fixture
def cheap_hashes() -> None:
    """Override the shared fixture, so that these tests use the real hash parameters."""


class Clock:
    now_s = 1000.0

    def __call__(self) -> float:
        return self.now_s


def test_rate_limit_header_reports_remaining_quota(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "_CLIENTS_MAX", 2)
    limit = Limit("api", 3, 60.0, Clock())

    def take(client: str) -> str:
        return limit.headers(limit.take(client))["RateLimit"]

    assert [take("ada") for _ in range(3)] == ['"api";r=2;t=20', '"api";r=1;t=40', '"api";r=0;t=60']
    for other in ("bob", "bob", "eve"):
        with pytest.raises(Problem, match="Wait 20 s"):
            take("ada")
        take(other)
    assert take("bob") == '"api";r=2;t=20', "the least recently used client should be evicted"


@pytest.mark.parametrize(("user_id", "kib", "wait_s"), [(1, 3, 460_800), (2, 48, 1800)])
def test_large_responses_exhaust_customer_and_address_allowances(user_id: int, kib: int, wait_s: int) -> None:
    clock = Clock()
    allowance = Allowance("orders", 3, clock)
    allowance.add(1, CLIENT_IP, 9 * 1024)
    allowance.add(3, CLIENT_IP, 15 * 1024)
    with pytest.raises(Problem) as caught:
        allowance.take(user_id, CLIENT_IP)
    assert caught.value.headers == {
        "Retry-After": str(wait_s),
        "RateLimit-Policy": f'"orders-stored";q={kib};w=86400',
        "RateLimit": f'"orders-stored";r=0;t={wait_s}',
    }
    clock.now_s += wait_s
    allowance.take(user_id, CLIENT_IP)


async def test_password_length_hash_cost_and_concurrency_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passwords, "PENDING_HASHES_MAX", 1)
    with closing(Passwords()) as hasher:
        for _ in range(2):
            hashed, second = await asyncio.gather(hasher.hash("one"), hasher.hash("two"), return_exceptions=True)
            assert str(hashed).startswith("$argon2id$v=19$m=19456,t=2,p=1$")
            assert isinstance(second, Problem)
            assert second.code == "overloaded"
    for valid_length, invalid_length in ((8, 7), (128, 129)):
        check_length("x" * valid_length)
        with pytest.raises(Problem, match="8 to 128") as caught:
            check_length("x" * invalid_length)
        assert [(error.pointer, error.code) for error in caught.value.errors] == [("/password", "invalid_value")]


async def test_throttle_delay_doubles_and_decays(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    at_ms = 100_000
    throttler = Throttle(store, lambda: at_ms)
    counters = [AttemptCounter(Rule("test", free=2, leak_s=4.0, delay_s=2.0, delay_max_s=8.0), "ada")]

    async def attempt(after_ms: int) -> object:
        """Return the level and the delay in milliseconds, or the headers of the rejection."""
        nonlocal at_ms
        at_ms += after_ms
        try:
            (update,) = await throttler.count_attempt("mail_throttled", counters)
        except Problem as problem:
            return problem.headers
        return update.attempts.level, update.attempts.next_ms - at_ms

    assert counters[0].rule.level_max == 5
    first = await throttler.count_attempt("mail_throttled", counters)
    assert await attempt(0) == (2, 0)
    await throttler.undo(first)  # the other attempt still counts
    assert [await attempt(0), await attempt(0)] == [(2, 0), (3, 2000)]
    assert [await attempt(999), await attempt(1000)] == [{"Retry-After": "2"}, {"Retry-After": "1"}]
    assert [await attempt(1), await attempt(8000), await attempt(60_000)] == [(3.5, 2828), (2.5, 1414), (1, 0)]
    assert await attempt(-60_000) == {"Retry-After": "8"}, "clock skew must not cause more than the maximum delay"
    monkeypatch.setattr(throttle, "_CONFLICTS_MAX", 0)
    assert await attempt(0) == {"Retry-After": "1"}


async def test_token_is_valid_until_its_last_second(store: kvstore.Client) -> None:
    clock = Clock()
    keys = SigningKeys(store, Clock())
    tokens = Tokens(keys, clock_s=clock)
    tokens.ended = EndedSessions(store, Service.ORDERS, TOKEN_TTL_S, Clock())
    key = await keys.current()
    with patch("time.time", clock):
        token = key.sign(7, Role.STAFF, "desk")
    header = f"Bearer {token}"
    claims = jwt.decode(token, options={"verify_signature": False})
    assert len(claims["jti"]) == 16

    def forge(typ: str = "JWT", **changes: Any) -> str:
        return bearer_header(key, typ=typ, **claims | changes)

    async def rejection_code(authorization: str) -> str:
        assert tokens.cached_caller(authorization) is None
        with pytest.raises(Problem) as caught:
            await tokens.verify(authorization)
        challenge = f'Bearer error="invalid_token", error_description="{caught.value.detail}"'
        assert caught.value.headers == {"WWW-Authenticate": challenge}
        return caught.value.code

    await tokens.verify(forge(iat=1060, exp=1061))
    for invalid in (forge(iat=1061), forge(exp=1000), forge(iss="x"), forge(sub="x"), forge("x"), f"Basic {token}"):
        assert await rejection_code(invalid) == "invalid_token"
    other = await tokens.verify(forge(sid="phone"))
    tokens.ended.mark_revoked(["phone"])
    assert not await tokens.is_still_valid(other)
    assert await rejection_code(forge(sid="phone")) == "invalid_token"
    clock.now_s = 1604.0
    caller = await tokens.verify(header)
    assert caller == tokens.cached_caller(header) == Caller(7, Role.STAFF, "desk", 1605, 1000, signed_in_s=1000)
    assert await tokens.is_still_valid(caller)
    clock.now_s = 1605.0
    assert not await tokens.is_still_valid(caller)
    assert [await rejection_code(header), await rejection_code(header)] == ["token_expired"] * 2


async def test_revocations_are_picked_up_by_polling_or_full_reload(store: kvstore.Client) -> None:
    clock = Clock()
    ended_sessions = EndedSessions(store, Service.ORDERS, 2 * FULL_RELOAD_EVERY_S, clock)
    ended_sessions.mark_revoked(["here"])
    assert await ended_sessions.is_revoked("here")
    await store.put(ended_key(Service.ORDERS, "elsewhere", now_ms()), b"")
    await store.put(ended_key(Service.ORDERS, "by-a-wrong-clock", 0), b"")
    for after_s, expected in (
        (POLL_EVERY_S - 1, [True, False, False]),
        (POLL_EVERY_S, [True, True, False]),
        (FULL_RELOAD_EVERY_S, [True, True, True]),
        (2 * FULL_RELOAD_EVERY_S, [False, True, True]),
    ):
        clock.now_s = Clock.now_s + after_s
        assert ended_sessions.is_known_active("other") is (after_s < POLL_EVERY_S)
        assert [
            await ended_sessions.is_revoked(session_id) for session_id in ("here", "elsewhere", "by-a-wrong-clock")
        ] == expected
