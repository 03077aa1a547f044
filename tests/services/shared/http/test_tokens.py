from __future__ import annotations

import asyncio
import base64
import time
from pathlib import Path
from typing import Any

import jwt
import pytest

import kvstore
from services.shared.auth import public_keys
from services.shared.auth.public_keys import JWKS_PATH, FetchedKeys
from services.shared.auth.tokens import TOKEN_TTL_S, Role, Tokens
from services.shared.problems import Problem
from services.shared.store.ids import now_ms
from services.users.authentication import signing_keys
from services.users.authentication.signing_keys import (
    RELOAD_INTERVAL_S,
    RETIRED_KEY_TTL_S,
    ROTATION_INTERVAL_S,
    SigningKey,
    SigningKeys,
    rotate,
)
from tests.services.restoring import restore_backup
from tests.support.shop.shop import Shop, bearer_header, problem
from tests.support.stores import embedded_store

THIRTY_YEARS_S = 30 * 365 * 24 * 3600


async def is_rejected(tokens: Tokens, header: str) -> bool:
    try:
        await tokens.verify(header)
    except Problem as error:
        return error.code == "invalid_token"
    return False


async def test_correctly_signed_token_with_invalid_claims_is_rejected(store: kvstore.Client) -> None:
    keys = SigningKeys(store)
    tokens = Tokens(keys)
    key = await keys.current()
    now = int(time.time())
    accepted: list[dict[str, Any]] = [
        {},
        {"sid": "a session", "jti": "an id"},
        {"iat": now + 50, "exp": now + 50 + TOKEN_TTL_S},  # the signer's clock is ahead
    ]
    rejected: list[dict[str, Any]] = [
        {"exp": now + THIRTY_YEARS_S},
        {"iat": now - 60, "exp": now + TOKEN_TTL_S},
        {"iat": now + THIRTY_YEARS_S, "exp": now + THIRTY_YEARS_S + TOKEN_TTL_S},
        {"iat": now + 60 + TOKEN_TTL_S, "exp": now + TOKEN_TTL_S},
        {"exp": float("nan")},
        {"exp": "never"},
        {"iat": True},
        {"sub": 7},
        {"sid": 7},
        {"role": "owner"},
        {"iss": "others"},
        {"aud": "others"},
        {"aud": ["services", "users"]},
        {"typ": "at+jwt"},
        {"aud": "users"},
        *({name: None} for name in ("iss", "aud", "sub", "role", "iat", "exp")),
    ]
    assert [claims for claims in accepted if await is_rejected(tokens, bearer_header(key, **claims))] == []
    assert [claims for claims in rejected if not await is_rejected(tokens, bearer_header(key, **claims))] == []


async def test_tokens_cannot_be_forged_from_public_keys(shop: Shop) -> None:
    key = await shop.signing_key()
    valid = key.sign(7, Role.CUSTOMER)
    published = jwt.PyJWKSet.from_dict(await (await shop.users.get(JWKS_PATH)).json())
    claims = jwt.decode(valid, published[key.kid], audience="services", issuer="users")  # as another service would
    head, body, signature = valid.split(".")
    attacker_key = SigningKey.new()
    forged = [
        jwt.encode(claims, jwt.Key.from_secret(key.public), "HS256", {"kid": key.kid}),
        jwt.encode(claims, "", "none", {"kid": key.kid}),
        SigningKey(key.kid, attacker_key.secret, attacker_key.public).sign(7, Role.CUSTOMER),
        f"{head}.{body}.",
        f"{head}.{key.sign(7, Role.ADMIN).split('.')[1]}.{signature}",
    ]
    for token in forged:
        response = await shop.orders.get("/v1/orders", headers={"Authorization": f"Bearer {token}"})
        await problem(response, 401, "invalid_token")
    assert (await shop.orders.get("/v1/orders", headers={"Authorization": f"Bearer {valid}"})).status == 200
    assert not [record async for record in shop.store.scan(prefix=b"") if base64.b64encode(key.secret) in record.value]


async def test_token_is_valid_for_only_one_service(shop: Shop) -> None:
    """A compromised order service must not be able to use admin tokens against the user service."""
    root = await shop.register(Role.ADMIN)
    await problem(await shop.users.get("/v1/users/me", headers=root.headers), 401, "invalid_token")
    await problem(await shop.orders.get("/v1/orders", headers=root.account_headers), 401, "invalid_token")
    assert (await shop.users.get("/v1/users/me", headers=root.account_headers)).status == 200
    assert (await shop.orders.get("/v1/orders", headers=root.headers)).status == 200


async def test_key_is_published_in_advance_and_signs_for_a_day(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    processes = [SigningKeys(store) for _ in range(5)]

    async def keys_after(ahead_s: float) -> tuple[str, list[str]]:
        """Return the id of the key that all processes sign with, and the ids of the published keys."""
        monkeypatch.setattr(signing_keys, "now_ms", lambda: now_ms() + int(ahead_s * 1000))
        (kid,) = {key.kid for key in await asyncio.gather(*(keys.current() for keys in processes))}
        return kid, [key.kid for key in (await processes[0].published()).keys]

    first, (second, _) = await keys_after(0)
    assert await keys_after(ROTATION_INTERVAL_S - 600) == (first, [second, first])
    current, (third, *others) = await keys_after(ROTATION_INTERVAL_S)
    assert (current, others) == (second, [second, first])
    assert await keys_after(ROTATION_INTERVAL_S + TOKEN_TTL_S) == (second, [third, second, first])
    assert await keys_after(ROTATION_INTERVAL_S + RETIRED_KEY_TTL_S) == (second, [third, second])


async def test_dropped_key_invalidates_cached_tokens_after_reload(store: kvstore.Client) -> None:
    now_s = 1000.0
    tokens = Tokens(SigningKeys(store, lambda: now_s))
    token = bearer_header(await SigningKeys(store).current())
    await tokens.verify(token)
    await rotate(store, drop_old=True)
    await tokens.verify(token)
    now_s += RELOAD_INTERVAL_S + 1
    assert tokens.cached_caller(token) is None
    assert await is_rejected(tokens, token)


async def test_order_service_follows_rotation_and_starts_without_user_service(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(public_keys, "FETCH_INTERVAL_MIN_S", 0.0)
    url = str(shop.users.make_url(""))
    signer = SigningKeys(shop.store)

    def fetch_count() -> int:
        return shop.access_log().count(JWKS_PATH.encode())

    tokens = Tokens(FetchedKeys(shop.orders_store, url))
    first = bearer_header(await signer.current())
    assert (await shop.orders.get("/v1/orders", headers={"Authorization": first})).status == 200
    await tokens.verify(first)
    before = fetch_count()
    await rotate(shop.store)
    assert not await is_rejected(tokens, bearer_header(await signer.current()))
    assert fetch_count() == before, "the key should have been fetched before its first use"

    await rotate(shop.store, drop_old=True)
    new = bearer_header(await signer.current())
    headers = [*(bearer_header(SigningKey.new()) for _ in range(50)), new]
    assert await asyncio.gather(*(is_rejected(tokens, header) for header in headers)) == [True] * 50 + [False]
    assert fetch_count() <= before + 2
    assert await is_rejected(tokens, first)

    await shop.users.close()
    restarted = Tokens(FetchedKeys(shop.orders_store, url))
    assert not await is_rejected(restarted, new)
    with pytest.raises(Problem) as caught:
        await restarted.verify(first)
    assert caught.value.code == "keys_unavailable"
    assert not await is_rejected(restarted, new)


async def test_unknown_key_ids_cause_at_most_one_fetch_per_second(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(public_keys, "WAITERS_MAX", 2)
    keys = FetchedKeys(shop.orders_store, str(shop.users.make_url("")))
    started_at = time.monotonic()
    await keys.reload()
    *results, rejection = await asyncio.gather(*map(keys.find, "abc"), return_exceptions=True)
    assert time.monotonic() - started_at >= public_keys.FETCH_INTERVAL_MIN_S - 0.01
    assert results == [None, None]
    assert isinstance(rejection, Problem)


async def test_signing_keys_from_a_backup_are_invalid_after_restore(tmp_path: Path) -> None:
    async with embedded_store(tmp_path / "old") as store:
        first_key = await SigningKeys(store).current()
        await store.backup(tmp_path / "first")
    async with embedded_store(await restore_backup(tmp_path / "first")) as store:
        tokens = Tokens(SigningKeys(store))
        assert await is_rejected(tokens, bearer_header(first_key))
        assert (
            await tokens.verify(f"Bearer {(await SigningKeys(store).current()).sign(7, Role.CUSTOMER)}")
        ).user_id == 7
        assert await is_rejected(Tokens(SigningKeys(store)), bearer_header(first_key))
        second_key = await SigningKeys(store).current()
        await store.backup(tmp_path / "second")
    async with embedded_store(await restore_backup(tmp_path / "second")) as store:
        assert await is_rejected(Tokens(SigningKeys(store)), bearer_header(second_key))
