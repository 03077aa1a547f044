"""Which access tokens are accepted, and how long a stolen key is of use."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import Any

import jwt
import msgspec

import kvstore
from kvstore.cli.main import run
from services.shared.problems import Problem
from services.shared.web.signing_keys import CURRENT_KEY, KEY_PREFIX, SIGNS_S, SigningKey, SigningKeys
from services.shared.web.tokens import AUDIENCE, ISSUER, TOKEN_TTL_S, Role, Tokens
from tests.services.helpers.shop import PASSWORD, Shop, compare_erased, problem
from tests.stores import embedded_store

YEARS_S = 30 * 365 * 24 * 3600


def signed(key: SigningKey, *, algorithm: str = "HS256", typ: str = "JWT", **changed: Any) -> str:
    """Return an Authorization header with a token for an admin. A claim that is changed to None is left out."""
    now = int(time.time())
    claims = {"iss": ISSUER, "aud": AUDIENCE, "sub": "7", "role": "admin", "iat": now, "exp": now + TOKEN_TTL_S}
    claims = {name: value for name, value in {**claims, **changed}.items() if value is not None}
    secret = key.secret.ljust(64, b"\0")  # HMAC adds these zeros itself, but the library wants a long key for HS512
    return "Bearer " + jwt.encode(claims, secret, algorithm, headers={"kid": key.kid, "typ": typ})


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
        {"iat": now + 50, "exp": now + 50 + TOKEN_TTL_S},  # the clock of the process that signed it is ahead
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
        {"aud": [AUDIENCE, "others"]},
        {"typ": "at+jwt"},
        {"algorithm": "HS512"},
        *({name: None} for name in ("iss", "aud", "sub", "role", "iat", "exp")),
    ]
    assert [changed for changed in accepted if await is_refused(tokens, signed(key, **changed))] == []
    assert [changed for changed in refused if not await is_refused(tokens, signed(key, **changed))] == []


async def test_a_key_signs_tokens_for_a_day(store: kvstore.Client) -> None:
    """Backups contain the keys. So a backup that was stolen is of no use a day later."""
    old = await SigningKeys(store).current()
    old_token = f"Bearer {await Tokens(SigningKeys(store)).issue(7, Role.CUSTOMER)}"
    yesterday = msgspec.structs.replace(old, created_ms=old.created_ms - int(SIGNS_S * 1000))
    await store.put(KEY_PREFIX + old.kid.encode(), msgspec.json.encode(yesterday))
    processes = [SigningKeys(store) for _ in range(5)]
    (new,) = {key.kid for key in await asyncio.gather(*(keys.current() for keys in processes))}
    assert new != old.kid
    assert (await Tokens(processes[0]).verify(old_token)).user_id == 7
    records = (await store.range(prefix=KEY_PREFIX)).records
    assert {record.key[len(KEY_PREFIX) :].decode(): record.lease > 0 for record in records} == {
        old.kid: True,
        new: False,
    }


async def test_a_removed_key_is_noticed_within_a_minute_also_by_its_known_tokens(store: kvstore.Client) -> None:
    now_s = 1000.0
    tokens = Tokens(SigningKeys(store, lambda: now_s))
    token = f"Bearer {await tokens.issue(7, Role.ADMIN)}"
    await tokens.verify(token)
    await store.delete(CURRENT_KEY)
    for record in (await store.range(prefix=KEY_PREFIX)).records:
        await store.delete(record.key)
    await tokens.verify(token)
    now_s += 61
    assert await is_refused(tokens, token)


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
        assert (await tokens.verify(f"Bearer {await tokens.issue(7, Role.CUSTOMER)}")).user_id == 7
        assert await is_refused(Tokens(SigningKeys(store)), signed(stolen))
        stolen_later = await SigningKeys(store).current()
        assert len((await store.range(prefix=KEY_PREFIX)).records) == 1
        await store.backup(tmp_path / "second")
    async with embedded_store(await restored(tmp_path / "second", tmp_path / "newer")) as store:
        assert await is_refused(Tokens(SigningKeys(store)), signed(stolen_later))


async def test_sessions_that_were_not_used_since_the_backup_survive_a_restore(tmp_path: Path) -> None:
    async def refresh(shop: Shop, token: str) -> Any:
        return await shop.users.post("/v1/sessions/refresh", json={"refresh_token": token})

    async with embedded_store(tmp_path / "old") as store, Shop(store) as shop:
        people = [await shop.register() for _ in range(2)]
        body = [{"email": person.email, "password": PASSWORD} for person in people]
        idle, busy = [(await (await shop.users.post("/v1/sessions", json=one)).json())["refresh_token"] for one in body]
        await store.backup(tmp_path / "file")
        await compare_erased(store, tmp_path / "erased")
        busy = (await (await refresh(shop, busy)).json())["refresh_token"]
    async with embedded_store(await restored(tmp_path / "file", tmp_path / "new")) as store, Shop(store) as shop:
        await compare_erased(store, tmp_path / "erased")
        answer = await refresh(shop, idle)
        assert answer.status == 200
        headers = {"Authorization": f"Bearer {(await answer.json())['access_token']}"}
        assert (await shop.users.get("/v1/users/me", headers=headers)).status == 200
        await problem(await refresh(shop, busy), 401, "refresh_token_reused")
