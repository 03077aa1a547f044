"""Access token validation and signing key rotation."""

from __future__ import annotations

import asyncio
import base64
import time
from pathlib import Path
from typing import Any

import jwt
import pytest

import kvstore
from kvstore.cli.main import run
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
from tests.support.shop.shop import Shop, problem, signed
from tests.support.stores import embedded_store

YEARS_S = 30 * 365 * 24 * 3600


async def is_refused(tokens: Tokens, header: str) -> bool:
    try:
        await tokens.verify(header)
    except Problem as refused:
        return refused.code == "invalid_token"
    return False


async def test_a_stolen_key_makes_only_tokens_like_ours(store: kvstore.Client) -> None:
    keys = SigningKeys(store)
    tokens, key, now = Tokens(keys), await keys.current(), int(time.time())
    accepted: list[dict[str, Any]] = [
        {},
        {"sid": "a session", "jti": "an id"},
        {"iat": now + 50, "exp": now + 50 + TOKEN_TTL_S},  # the signer's clock is ahead
    ]
    refused: list[dict[str, Any]] = [
        {"exp": now + YEARS_S},
        {"iat": now - 60, "exp": now + TOKEN_TTL_S},
        {"iat": now + YEARS_S, "exp": now + YEARS_S + TOKEN_TTL_S},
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
    assert [changed for changed in accepted if await is_refused(tokens, signed(key, **changed))] == []
    assert [changed for changed in refused if not await is_refused(tokens, signed(key, **changed))] == []


async def test_public_keys_make_no_tokens(shop: Shop) -> None:
    key = await shop.signing_key()
    good = key.sign(7, Role.CUSTOMER)
    published = jwt.PyJWKSet.from_dict(await (await shop.users.get(JWKS_PATH)).json())
    claims = jwt.decode(good, published[key.kid], audience="services", issuer="users")  # as another service would
    head, body, signature = good.split(".")
    stranger = SigningKey.new()
    forged = [
        jwt.encode(claims, key.public, "HS256", {"kid": key.kid}),
        jwt.encode(claims, "", "none", {"kid": key.kid}),
        SigningKey(key.kid, stranger.secret, stranger.public).sign(7, Role.CUSTOMER),
        f"{head}.{body}.",
        f"{head}.{key.sign(7, Role.ADMIN).split('.')[1]}.{signature}",
    ]
    for token in forged:
        response = await shop.orders.get("/v1/orders", headers={"Authorization": f"Bearer {token}"})
        await problem(response, 401, "invalid_token")
    assert (await shop.orders.get("/v1/orders", headers={"Authorization": f"Bearer {good}"})).status == 200
    assert not [one async for one in shop.store.scan(prefix=b"") if base64.b64encode(key.secret) in one.value]


async def test_each_token_is_good_at_one_service(shop: Shop) -> None:
    """A compromised order service must not be able to use admin tokens against the user service."""
    root = await shop.register(Role.ADMIN)
    await problem(await shop.users.get("/v1/users/me", headers=root.headers), 401, "invalid_token")
    await problem(await shop.orders.get("/v1/orders", headers=root.at_users), 401, "invalid_token")
    assert (await shop.users.get("/v1/users/me", headers=root.at_users)).status == 200
    assert (await shop.orders.get("/v1/orders", headers=root.headers)).status == 200


async def test_a_key_is_published_before_it_signs_and_signs_for_a_day(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    processes = [SigningKeys(store) for _ in range(5)]

    async def after(ahead_s: float) -> tuple[str, list[str]]:
        """Return the id of the key that all processes sign with, and the ids of the published keys."""
        monkeypatch.setattr(signing_keys, "now_ms", lambda: now_ms() + int(ahead_s * 1000))
        (kid,) = {key.kid for key in await asyncio.gather(*(keys.current() for keys in processes))}
        return kid, [key.kid for key in (await processes[0].published()).keys]

    first, (second, _) = await after(0)
    assert await after(ROTATION_INTERVAL_S - 600) == (first, [second, first])
    current, (third, *others) = await after(ROTATION_INTERVAL_S)
    assert (current, others) == (second, [second, first])
    assert await after(ROTATION_INTERVAL_S + TOKEN_TTL_S) == (second, [third, second, first])
    assert await after(ROTATION_INTERVAL_S + RETIRED_KEY_TTL_S) == (second, [third, second])


async def test_a_dropped_key_is_noticed_within_a_minute_also_by_its_known_tokens(store: kvstore.Client) -> None:
    now_s = 1000.0
    tokens, token = Tokens(SigningKeys(store, lambda: now_s)), signed(await SigningKeys(store).current())
    await tokens.verify(token)
    await rotate(store, drop_old=True)
    await tokens.verify(token)
    now_s += RELOAD_INTERVAL_S + 1
    assert tokens.cached_caller(token) is None
    assert await is_refused(tokens, token)


async def test_orders_follows_rotations_and_starts_without_users(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(public_keys, "FETCH_INTERVAL_MIN_S", 0.0)
    url, signer = str(shop.users.make_url("")), SigningKeys(shop.store)

    def fetches() -> int:
        return shop.access_log().count(JWKS_PATH.encode())

    tokens, first = Tokens(FetchedKeys(shop.orders_store, url)), signed(await signer.current())
    assert (await shop.orders.get("/v1/orders", headers={"Authorization": first})).status == 200
    await tokens.verify(first)
    before = fetches()
    await rotate(shop.store)
    assert not await is_refused(tokens, signed(await signer.current()))
    assert fetches() == before, "the key should have been fetched before its first use"

    await rotate(shop.store, drop_old=True)
    new = signed(await signer.current())
    sent = [*(signed(SigningKey.new()) for _ in range(50)), new]
    assert await asyncio.gather(*(is_refused(tokens, one) for one in sent)) == [True] * 50 + [False]
    assert fetches() <= before + 2
    assert await is_refused(tokens, first)

    await shop.users.close()
    restarted = Tokens(FetchedKeys(shop.orders_store, url))
    assert not await is_refused(restarted, new)
    with pytest.raises(Problem) as unknown:
        await restarted.verify(first)
    assert unknown.value.code == "keys_unavailable"
    assert not await is_refused(restarted, new)


async def test_forged_key_ids_cause_one_fetch_a_second(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(public_keys, "WAITING_MAX", 2)
    keys = FetchedKeys(shop.orders_store, str(shop.users.make_url("")))
    began_s = time.monotonic()
    await keys.reload()
    *waited, refused = await asyncio.gather(*map(keys.find, "abc"), return_exceptions=True)
    assert time.monotonic() - began_s >= public_keys.FETCH_INTERVAL_MIN_S - 0.01
    assert waited == [None, None]
    assert isinstance(refused, Problem)


# --- after a restore --------------------------------------------------------------------------------------------------


async def restored(file: Path, directory: Path) -> Path:
    assert await asyncio.to_thread(run, ["restore", str(file), "--data-dir", str(directory)]) == 0
    return directory


async def test_a_restored_shop_takes_nothing_that_is_signed_with_a_key_from_the_backup(tmp_path: Path) -> None:
    async with embedded_store(tmp_path / "old") as store:
        stolen = await SigningKeys(store).current()
        await store.backup(tmp_path / "first")
    async with embedded_store(await restored(tmp_path / "first", tmp_path / "new")) as store:
        tokens = Tokens(SigningKeys(store))
        assert await is_refused(tokens, signed(stolen))
        assert (
            await tokens.verify(f"Bearer {(await SigningKeys(store).current()).sign(7, Role.CUSTOMER)}")
        ).user_id == 7
        assert await is_refused(Tokens(SigningKeys(store)), signed(stolen))
        stolen_later = await SigningKeys(store).current()
        await store.backup(tmp_path / "second")
    async with embedded_store(await restored(tmp_path / "second", tmp_path / "newer")) as store:
        assert await is_refused(Tokens(SigningKeys(store)), signed(stolen_later))
