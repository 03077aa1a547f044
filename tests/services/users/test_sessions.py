from __future__ import annotations

import asyncio
from typing import Any

import pytest

import kvstore
from kvstore.client.submitter import Submitter
from services.shared.auth.ended_sessions import (
    CACHE_AGE_MAX_S,
    FULL_RELOAD_EVERY_S,
    POLL_EVERY_S,
    EndedSessions,
    ended_key,
    ended_prefix,
)
from services.shared.auth.tokens import Role, Tokens
from services.shared.problems import Problem
from services.shared.store.audit_log import decode_entry, entries_prefix
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.telemetry import tracing
from services.users.authentication.passwords import Passwords
from services.users.authentication.sessions import IDLE_TIMEOUT_S, LIFETIME_S, REUSE_GRACE_S, SESSIONS_MAX
from services.users.authentication.signing_keys import SigningKeys
from services.users.records import sessions_prefix
from tests.services.users.accounts import refresh, sign_in
from tests.support.shop.shop import PASSWORD, Person, Shop, problem

pytestmark = pytest.mark.integration

TRACE = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"


def bearer(session: dict[str, Any]) -> dict[str, str]:
    return {"Authorization": f"Bearer {session['account_token']}"}


async def refresh_ok(shop: Shop, token: str) -> dict[str, Any]:
    response = await refresh(shop, token)
    assert response.status == 200, await response.text()
    return await response.json()


async def is_signed_in(shop: Shop, session: dict[str, Any]) -> bool:
    return bool((await shop.users.get("/v1/users/me", headers=bearer(session))).status == 200)


async def list_sessions(shop: Shop, person: Person) -> list[dict[str, Any]]:
    response = await shop.users.get("/v1/sessions", headers=person.account_headers)
    assert response.status == 200, await response.text()
    return (await response.json())["data"]


# --- refreshing -------------------------------------------------------------------------------------------------------


async def test_refresh_rotates_the_refresh_token(shop: Shop, ada: Person) -> None:
    first = await sign_in(shop, ada.email)
    assert set(first) == {
        "access_token", "account_token", "role", "token_type", "expires_in", "user_id", "refresh_token",
        "refresh_expires_in", "session_id", "needs_second_factor",
    }  # fmt: skip
    assert first["refresh_expires_in"] in (IDLE_TIMEOUT_S - 1, IDLE_TIMEOUT_S)
    second = await refresh_ok(shop, first["refresh_token"])
    third = await refresh_ok(shop, second["refresh_token"])
    assert len({session["refresh_token"] for session in (first, second, third)}) == 3
    assert {session["session_id"] for session in (first, second, third)} == {first["session_id"]}
    assert third["user_id"] == ada.id
    for session in (first, second, third):
        assert await is_signed_in(shop, session)


async def test_only_hashes_of_refresh_tokens_are_stored(shop: Shop, ada: Person) -> None:
    first = await sign_in(shop, ada.email)
    second = await refresh_ok(shop, first["refresh_token"])
    stored = b"\n".join([record.key + record.value async for record in shop.store.scan(b"", b"")])
    for session in (first, second):
        _, family, secret = session["refresh_token"].split(".")
        assert len(secret) == 43  # 256 bits
        assert family.encode() not in stored
        assert secret.encode() not in stored


async def test_refresh_retried_within_grace_period_returns_the_same_token(shop: Shop, ada: Person) -> None:
    shop.clock.stop()
    first = await sign_in(shop, ada.email)
    second = await refresh_ok(shop, first["refresh_token"])
    shop.clock.ahead_s = REUSE_GRACE_S - 1
    retry = await refresh_ok(shop, first["refresh_token"])
    assert retry["refresh_token"] == second["refresh_token"]
    assert (await refresh_ok(shop, retry["refresh_token"]))["refresh_token"] != second["refresh_token"]


async def test_concurrent_refreshes_return_the_same_token(shop: Shop, ada: Person) -> None:
    first = await sign_in(shop, ada.email)
    sessions = await asyncio.gather(*(refresh_ok(shop, first["refresh_token"]) for _ in range(5)))
    assert len({session["refresh_token"] for session in sessions}) == 1
    assert await refresh_ok(shop, sessions[0]["refresh_token"])


@pytest.mark.parametrize("when", ["after the grace", "when its successor was used"])
async def test_refresh_token_reuse_ends_the_session(shop: Shop, ada: Person, when: str) -> None:
    first = await sign_in(shop, ada.email)
    second = await refresh_ok(shop, first["refresh_token"])
    newest = second
    if when == "after the grace":
        shop.clock.ahead_s = REUSE_GRACE_S + 1
    else:
        newest = await refresh_ok(shop, second["refresh_token"])
    await problem(await refresh(shop, first["refresh_token"]), 401, "refresh_token_reused")
    for session in (first, second, newest):
        await problem(await refresh(shop, session["refresh_token"]), 401, "invalid_refresh_token")
        assert not await is_signed_in(shop, session)
    assert [other["id"] for other in await list_sessions(shop, ada)] != []  # other sessions are unaffected
    response = await shop.users.get("/v1/users/me/activity", headers=ada.account_headers)
    assert (await response.json())["data"][0]["action"] == "refresh_token_reused"


async def test_token_reuse_ends_the_session_despite_a_concurrent_refresh(shop: Shop, ada: Person) -> None:
    first = await sign_in(shop, ada.email)
    second = await refresh_ok(shop, first["refresh_token"])
    shop.clock.ahead_s = REUSE_GRACE_S + 1
    await asyncio.gather(refresh(shop, second["refresh_token"]), refresh(shop, first["refresh_token"]))
    # In either order, the reuse is detected and the session is deleted.
    sessions = await shop.store.range(prefix=sessions_prefix(ada.id))
    assert first["session_id"] not in [record.key.decode().rpartition("/")[2] for record in sessions.records]


@pytest.mark.parametrize(
    "token", ["x", "1", "1.2", "1.2.3", "0.a.b", "9" * 16 + ".a.b", "1..x", "..", "é.ü.ß", "1.a.b.c.d"]
)
async def test_invalid_refresh_token_is_rejected(shop: Shop, token: str) -> None:
    await problem(await refresh(shop, token), 401, "invalid_refresh_token")


async def test_forged_token_with_known_session_id_does_not_end_the_session(shop: Shop, ada: Person) -> None:
    first = await sign_in(shop, ada.email)
    user_id, family, secret = first["refresh_token"].split(".")
    for forged in (f"{user_id}.{first['session_id']}.{secret}", f"{int(user_id) + 1}.{family}.{secret}"):
        await problem(await refresh(shop, forged), 401, "invalid_refresh_token")
    assert await refresh_ok(shop, first["refresh_token"])


async def test_invalid_refresh_body_is_rejected(shop: Shop) -> None:
    cases: list[tuple[dict[str, Any], str]] = [
        ({}, "/refresh_token"),
        ({"refresh_token": ""}, "/refresh_token"),
        ({"refresh_token": "x" * 200}, "/refresh_token"),
        ({"refresh_token": "x", "y": 1}, "/y"),
    ]
    for body, pointer in cases:
        details = await problem(await shop.users.post("/v1/sessions/refresh", json=body), 422, "invalid_body")
        assert [error["pointer"] for error in details["errors"]] == [pointer]


async def test_stale_access_token_does_not_prevent_a_refresh(shop: Shop) -> None:
    """Clients send their access token with every request, and it has often expired by the time they refresh."""
    ada = await shop.register()
    first = await sign_in(shop, ada.email, Authorization="Bearer stale")
    assert (await refresh(shop, first["refresh_token"], Authorization="Bearer stale")).status == 200


async def test_refresh_with_unknown_outcome_can_be_retried_immediately(
    shop: Shop, ada: Person, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = await sign_in(shop, ada.email)
    run_transaction = shop.users_store.run_transaction

    async def drop_response(body: Any, **kwargs: Any) -> Any:
        await run_transaction(body, **kwargs)
        raise kvstore.OutcomeUnknown("no answer came")

    monkeypatch.setattr(shop.users_store, "run_transaction", drop_response)
    error = await problem(await refresh(shop, first["refresh_token"]), 503, "outcome_unknown")
    assert error["retryable"] is True
    monkeypatch.undo()
    second = await refresh_ok(shop, first["refresh_token"])
    assert await refresh_ok(shop, second["refresh_token"])


# --- how sessions end -------------------------------------------------------------------------------------------------


async def test_sessions_can_be_listed_and_ended_individually(shop: Shop) -> None:
    ada = await shop.register()
    bob = await shop.register()
    headers = {"User-Agent": "Firefox\u00e9 on the moon", "X-Forwarded-For": "203.0.113.7"}
    phone = await sign_in(shop, ada.email, **headers)
    sessions = await list_sessions(shop, ada)
    assert [(session["is_current"], session["address"]) for session in sessions] == [
        (False, "203.0.113.7"),
        (True, "127.0.0.1"),
    ]
    assert sessions[0]["id"] == phone["session_id"]
    assert sessions[0]["user_agent"].startswith("Firefox")
    assert sessions[0]["created_at"] <= sessions[0]["last_used_at"] < sessions[0]["expires_at"]
    url = f"/v1/sessions/{phone['session_id']}"
    await problem(await shop.users.delete(url, headers=bob.account_headers), 404, "not_found")
    await problem(await shop.users.delete("/v1/sessions/x", headers=ada.account_headers), 404, "not_found")
    responses = await asyncio.gather(*(shop.users.delete(url, headers=ada.account_headers) for _ in range(3)))
    assert sorted(response.status for response in responses) == [204, 404, 404]
    assert not await is_signed_in(shop, phone)
    await problem(await refresh(shop, phone["refresh_token"]), 401, "invalid_refresh_token")
    assert [session["is_current"] for session in await list_sessions(shop, ada)] == [True]


async def test_audit_log_identifies_each_ended_session(shop: Shop, ada: Person) -> None:
    phone, stolen = [await sign_in(shop, ada.email) for _ in range(2)]
    assert (await shop.users.delete(f"/v1/sessions/{phone['session_id']}", headers=ada.account_headers)).status == 204
    for token in (stolen["refresh_token"], (await refresh_ok(shop, stolen["refresh_token"]))["refresh_token"]):
        await refresh_ok(shop, token)
    await problem(await refresh(shop, stolen["refresh_token"]), 401, "refresh_token_reused")
    entries = [decode_entry(record.value) async for record in shop.store.scan(prefix=entries_prefix(Service.USERS))]
    by_action = {entry.action: (entry.actor, entry.subject, entry.details) for entry in entries}
    assert by_action["session_ended"] == (ada.id, ada.id, {"session": phone["session_id"]})
    # There is no actor, because either the owner or the thief may have sent the request.
    assert by_action["refresh_token_reused"] == (0, ada.id, {"session": stolen["session_id"]})


async def test_sign_out_revokes_the_token(shop: Shop, ada: Person) -> None:
    assert (await shop.users.delete("/v1/sessions/current", headers=ada.account_headers)).status == 204
    await problem(await shop.users.get("/v1/users/me", headers=ada.account_headers), 401, "invalid_token")
    await problem(await shop.users.delete("/v1/sessions/current"), 401, "authentication_required")
    sessionless = await shop.customer()
    await problem(
        await shop.users.delete("/v1/sessions/current", headers=sessionless.account_headers), 404, "not_found"
    )


async def test_user_can_end_all_other_sessions(shop: Shop, ada: Person) -> None:
    others = [await sign_in(shop, ada.email) for _ in range(2)]
    responses = await asyncio.gather(
        *(shop.users.delete("/v1/sessions", headers=ada.account_headers) for _ in range(2))
    )
    assert sorted([(await response.json())["ended"] for response in responses]) == [0, 2]
    for session in others:
        assert not await is_signed_in(shop, session)
    assert (await shop.users.get("/v1/users/me", headers=ada.account_headers)).status == 200


async def test_idle_session_expires(shop: Shop, ada: Person) -> None:
    first = await sign_in(shop, ada.email)
    (record, _) = (await shop.store.range(prefix=sessions_prefix(ada.id))).records
    status = await shop.store.lease_status(record.lease)
    assert IDLE_TIMEOUT_S * 1000 <= status.ttl_ms <= (IDLE_TIMEOUT_S + 2 * 24 * 3600) * 1000
    shop.clock.ahead_s = IDLE_TIMEOUT_S - 60
    second = await refresh_ok(shop, first["refresh_token"])
    assert len(await list_sessions(shop, ada)) == 2
    shop.clock.ahead_s = 2 * IDLE_TIMEOUT_S - 120  # counted from the refresh, not from the sign-in
    third = await refresh_ok(shop, second["refresh_token"])
    assert len(await list_sessions(shop, ada)) == 1
    shop.clock.ahead_s = 3 * IDLE_TIMEOUT_S
    await problem(await refresh(shop, third["refresh_token"]), 401, "invalid_refresh_token")
    assert await list_sessions(shop, ada) == []


async def test_session_expires_after_maximum_lifetime_despite_refreshes(shop: Shop, ada: Person) -> None:
    token = (await sign_in(shop, ada.email))["refresh_token"]
    while shop.clock.ahead_s < LIFETIME_S - IDLE_TIMEOUT_S:
        shop.clock.ahead_s += IDLE_TIMEOUT_S - 60
        session = await refresh_ok(shop, token)
        token = session["refresh_token"]
    shop.clock.ahead_s = LIFETIME_S + 60
    await problem(await refresh(shop, token), 401, "invalid_refresh_token")


async def test_sessions_per_user_are_limited(shop: Shop, ada: Person) -> None:
    await asyncio.gather(*(sign_in(shop, ada.email) for _ in range(4)))
    response = await shop.store.range(prefix=sessions_prefix(ada.id))
    template = response.records[0]
    for number in range(SESSIONS_MAX - 5):  # writing the records directly is faster than signing in
        session_id = f"{number:032x}"
        value = template.value.replace(template.key.rpartition(b"/")[2], session_id.encode())
        await shop.store.put(sessions_prefix(ada.id) + session_id.encode(), value)
    assert len((await shop.store.range(prefix=sessions_prefix(ada.id))).records) == SESSIONS_MAX
    await asyncio.gather(*(sign_in(shop, ada.email) for _ in range(3)))
    remaining = (await shop.store.range(prefix=sessions_prefix(ada.id))).records
    assert len(remaining) == SESSIONS_MAX
    assert len((await shop.store.range(prefix=ended_prefix(Service.USERS))).records) == 3


# --- access token revocation ------------------------------------------------------------------------------------------


async def test_other_processes_soon_reject_tokens_of_an_ended_session(store: kvstore.Client) -> None:
    now_s = 100.0
    tokens = Tokens(SigningKeys(store))
    key = await SigningKeys(store).current()
    tokens.ended = EndedSessions(store, Service.ORDERS, 600.0, lambda: now_s)
    header = f"Bearer {key.sign(7, Role.CUSTOMER, 'a' * 32)}"
    other = f"Bearer {key.sign(7, Role.CUSTOMER, 'b' * 32)}"
    assert (await tokens.verify(header)).session_id == "a" * 32
    await store.put(ended_key(Service.ORDERS, "a" * 32, now_ms()), b"")  # as another process would
    now_s += POLL_EVERY_S - 0.1
    await tokens.verify(header)  # still accepted, because the cache is not refreshed within the interval
    now_s += CACHE_AGE_MAX_S - POLL_EVERY_S + 0.1
    for _ in range(2):
        with pytest.raises(Problem) as raised:
            await tokens.verify(header)
        assert raised.value.code == "invalid_token"
    assert (await tokens.verify(other)).user_id == 7


async def test_order_service_rejects_token_of_an_ended_session(shop: Shop, ada: Person) -> None:
    assert (await shop.users.delete("/v1/sessions/current", headers=ada.account_headers)).status == 204
    await shop.wait_for_user_events()
    await problem(await shop.orders.get("/v1/orders/7", headers=ada.headers), 401, "invalid_token")


async def test_incremental_poll_reads_only_recently_ended_sessions(store: kvstore.Client) -> None:
    now_s = 100.0
    ended = EndedSessions(store, Service.ORDERS, 600.0, lambda: now_s)
    await store.put(ended_key(Service.ORDERS, "old", now_ms() - 300_000), b"")
    assert await ended.is_revoked("old")
    await store.put(ended_key(Service.ORDERS, "late", now_ms() - 299_000), b"")  # beyond normal clock skew
    await store.put(ended_key(Service.ORDERS, "new", now_ms()), b"")
    now_s += CACHE_AGE_MAX_S
    assert await ended.is_revoked("new")
    assert await ended.is_revoked("old")
    assert not await ended.is_revoked("late")


@pytest.mark.parametrize("skew_h", [-24, 24])
async def test_full_reload_finds_revocation_despite_a_day_of_clock_skew(store: kvstore.Client, skew_h: int) -> None:
    now_s = 100.0
    ended = EndedSessions(store, Service.ORDERS, 600.0, lambda: now_s)
    assert not await ended.is_revoked("a")
    await store.put(ended_key(Service.ORDERS, "a", now_ms() + skew_h * 3_600_000), b"")
    now_s += FULL_RELOAD_EVERY_S
    assert await ended.is_revoked("a")
    now_s += CACHE_AGE_MAX_S
    assert await ended.is_revoked("a")


# --- cost of signing in -----------------------------------------------------------------------------------------------


@pytest.fixture
def store_calls(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Record the store calls made for HTTP requests that carry `TRACE`.

    Every client call goes through `Submitter.read` or `Submitter.write`.
    """
    requests: list[str] = []
    for name in ("read", "write"):
        original = getattr(Submitter, name)

        async def spy(self: Submitter, *args: Any, _original: Any = original, _name: str = name, **kwargs: Any) -> Any:
            if tracing.traceparent() == TRACE:
                requests.append(_name)
            return await _original(self, *args, **kwargs)

        monkeypatch.setattr(Submitter, name, spy)
    return requests


async def test_sign_in_makes_the_same_four_store_calls_on_success_and_failure(
    shop: Shop, ada: Person, store_calls: list[str]
) -> None:
    await sign_in(shop, ada.email, **{"X-Forwarded-For": "203.0.113.7"})
    for email, password, address, status in (
        (ada.email, PASSWORD, "203.0.113.7", 201),
        (ada.email, PASSWORD, "203.0.113.8", 201),
        (ada.email, "a wrong password", "203.0.113.7", 401),
        (ada.email, "a wrong password", "203.0.113.66", 401),
        ("nobody@example.com", "a wrong password", "203.0.113.66", 401),
        ("no email", "a wrong password", "203.0.113.66", 401),
    ):
        store_calls.clear()
        headers = {"X-Forwarded-For": address, "traceparent": TRACE}
        body = {"email": email, "password": password}
        assert (await shop.users.post("/v1/sessions", json=body, headers=headers)).status == status
        assert store_calls[:4] == ["read", "read", "write", "write"], (email, password)
        assert store_calls[4:] == (["read"] if status == 201 else []), (
            "only a successful sign-in should read the signing key"
        )


async def test_concurrent_sign_ins_succeed_and_leave_throttles_at_zero(shop: Shop, ada: Person) -> None:
    await asyncio.gather(*(sign_in(shop, ada.email, **{"X-Forwarded-For": "203.0.113.7"}) for _ in range(4)))
    assert len((await shop.store.range(prefix=sessions_prefix(ada.id))).records) == 5
    for record in (await shop.store.range(prefix=b"users/throttle/sign-in-")).records:
        assert b'"level":0.0' in record.value


async def test_sign_in_fails_if_password_changes_during_verification(
    shop: Shop, ada: Person, monkeypatch: pytest.MonkeyPatch
) -> None:
    verify = Passwords.verify

    async def verify_then_change_password(self: Passwords, password_hash: str, password: str) -> bool:
        is_valid = await verify(self, password_hash, password)
        monkeypatch.setattr(Passwords, "verify", verify)
        body = {"old_password": PASSWORD, "new_password": "another good password"}
        changed = await shop.users.post("/v1/users/me/password", json=body, headers=ada.account_headers)
        assert changed.status == 200
        return is_valid

    monkeypatch.setattr(Passwords, "verify", verify_then_change_password)
    body = {"email": ada.email, "password": PASSWORD}
    await problem(await shop.users.post("/v1/sessions", json=body), 401, "wrong_credentials")
    assert len((await shop.store.range(prefix=sessions_prefix(ada.id))).records) == 1
