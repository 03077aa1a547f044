"""Tests for what an attacker gains from compromising one program, with all its secrets and incoming traffic.

Both services share one store, which is the attacker's best case. The store is embedded even in the security campaign,
whose nodes have no access keys.
"""

from __future__ import annotations

import re
import time
from collections.abc import AsyncIterator, Awaitable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import jwt
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

import kvstore
from bench.rig.environment import SECRETS
from services.admin.permissions import PERMISSIONS
from services.contracts.events import ACCOUNT_ERASED, INBOX_PATH
from services.pages.visitor.cookie import Cookies, Memory, UserSession
from services.shared.auth.public_keys import COPY_KEY, JWKS_PATH, KeySet
from services.shared.auth.tokens import Audience, Role
from services.shared.events.signatures import sign
from services.shared.serving.app import READY_KEY
from services.shared.store.audit_log import RETENTION_S, audit_prefix
from services.shared.store.master_keys import MASTER_KEY, load_master_key
from services.shared.store.owners import Service
from services.shared.store.personal_data import decode_shop_keys, shop_keys_key
from services.shared.store.records import encode
from services.shared.work import jobs
from services.users.authentication.signing_keys import SigningKey
from services.users.email_jobs import RESET
from tests.services.pages.conftest import SECRET, Pages
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.programs import client_for
from tests.support.shop.shop import Person, Shop

pytestmark = pytest.mark.integration

OWNERS = {"users": Service.USERS, "orders": Service.ORDERS, "worker": Service.ORDERS, "pages": None}
_TOKEN = re.compile(r"eyJ[\w-]+\.[\w-]+\.[\w-]+")


@pytest.fixture
async def pages(second_store: kvstore.Client, tmp_path: Path, cheap_hashes: None) -> AsyncIterator[Pages]:
    async with PaidShop(second_store, tmp_path, with_users=True) as paid_shop, AsyncExitStack() as stack:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 10)
        yield Pages(second_store, paid_shop, stack)


async def outcome_of(request: Awaitable[object]) -> str:
    try:
        await request
    except kvstore.Refused as error:
        return error.code
    return "allowed"


async def scan_records(store: kvstore.Client, prefix: bytes = b"") -> list[kvstore.Record]:
    return [record async for record in store.scan(prefix=prefix)]


async def assert_tokens_rejected(shop: Shop, victim: Person, tokens: list[str]) -> None:
    paths = (await (await shop.users.get("/openapi.json")).json())["paths"]
    protected_endpoints = [
        (method, re.sub(r"\{\w+\}", str(victim.id), path))
        for path, methods in paths.items()
        for method, operation in methods.items()
        if operation.get("security") and {} not in operation["security"]
    ]
    assert ("put", f"/v1/users/{victim.id}/role") in protected_endpoints
    assert (await shop.users.get("/v1/users/me", headers=victim.account_headers)).status == 200
    for number, token in enumerate(tokens):
        # All endpoints share the verification code, so one token is enough to find an endpoint that skips it.
        for method, path in protected_endpoints if number == 0 else [("get", "/v1/users/me")]:
            response = await shop.users.request(method, path, headers={"Authorization": f"Bearer {token}"})
            assert response.status == 401, (method, path, token)
        assert (await shop.users.post("/v1/sessions/refresh", json={"refresh_token": token})).status in (401, 422)


def test_each_access_key_is_limited_to_its_service_prefix() -> None:
    for program, owner in OWNERS.items():
        prefixes = {owner.prefix} if owner is not None else set()
        assert (PERMISSIONS[program].read, PERMISSIONS[program].write) == (prefixes | {READY_KEY}, prefixes), program
    assert not PERMISSIONS["audit"].write | PERMISSIONS["backup"].write
    for program, permissions in PERMISSIONS.items():
        for log in map(audit_prefix, Service):
            assert not log.startswith(tuple(permissions.write)) or log in permissions.append, program


async def test_access_key_cannot_touch_records_of_other_services(pages: Pages) -> None:
    paid_shop = pages.paid_shop
    store = pages.store
    await paid_shop.shop.register()
    await paid_shop.pay(await paid_shop.place_order())
    records = await scan_records(store)
    assert {record.key.partition(b"/")[0].decode() for record in records} == set(Service), (
        "every record must have an owner"
    )
    one_of_each_kind = {tuple(record.key.split(b"/")[:2]): record for record in records}.values()
    for program, owner in OWNERS.items():
        attacker = client_for(store, program)
        for record in one_of_each_kind:
            if owner is not None and record.key.startswith(owner.prefix):
                continue
            key = record.key
            operations = [kvstore.Range(key), kvstore.Put(key, b""), kvstore.Delete(key), kvstore.Append(key, b"")]
            for operation in operations:
                assert await outcome_of(attacker.txn(success=[operation])) == "access_denied", (program, operation)
            assert await outcome_of(attacker.txn([kvstore.absent(key)])) == "access_denied"
            if record.lease:  # worker leases are hidden from other keys, and TTL leases cannot be revoked
                assert await outcome_of(attacker.revoke_lease(record.lease)) in ("lease_not_found", "invalid_request")
        assert await outcome_of(attacker.range(prefix=b"")) == "access_denied"
        assert await outcome_of(attacker.access_add("thief", admin=True)) == "access_denied"


@pytest.mark.parametrize("program", ["orders", "worker", "pages"])
async def test_stolen_secrets_do_not_grant_account_access(pages: Pages, program: str) -> None:
    shop = pages.paid_shop.shop
    attacker = client_for(pages.store, program)
    admin = await shop.register(Role.ADMIN)
    rogue_key = SigningKey.new()
    expected = "allowed" if OWNERS[program] else "access_denied"

    # Plant a public key, under both its own key ID and the real one.
    real_kid = jwt.get_unverified_header(admin.token)["kid"]
    look_alike = SigningKey(real_kid, rogue_key.secret, rogue_key.public)
    planted_keys = encode(KeySet((rogue_key.as_jwk(), look_alike.as_jwk())))
    assert await outcome_of(attacker.put(COPY_KEY, planted_keys)) == expected
    assert await outcome_of(attacker.put(b"users/signing-keys", planted_keys)) == "access_denied"

    # Forge tokens with the planted keys, with each known secret as an HMAC key, and with no signature.
    claims = jwt.decode(admin.account_token, options={"verify_signature": False})
    public_keys = [key["x"] for key in (await (await shop.users.get(JWKS_PATH)).json())["keys"]]
    secrets = [value for name, value in SECRETS.items() if name != MASTER_KEY[Service.USERS]] + [SECRET, *public_keys]
    forged_tokens = [key.sign(admin.id, Role.ADMIN, claims["sid"], Audience.USERS) for key in (rogue_key, look_alike)]
    hmac_keys = [jwt.Key.from_secret(secret.ljust(32, "\0")) for secret in secrets]
    forged_tokens += [jwt.encode(claims, key, "HS256", {"kid": real_kid}) for key in hmac_keys]
    forged_tokens.append(jwt.encode(claims, "", "none", {"kid": real_kid}))
    await assert_tokens_rejected(shop, admin, forged_tokens)

    # Plant a job that emails the admin's reset code to the attacker, or a forged user event.
    arguments: dict[str, Any] = {"purpose": RESET, "user": admin.id, "secured": 0, "to": "thief@example.com"}
    job = jobs.put(Service.USERS, jobs.ACCOUNT_EMAIL_JOB, "stolen", **arguments)
    assert await outcome_of(attacker.txn(success=[job])) == "access_denied"
    assert await outcome_of(attacker.put(job.key.replace(b"users/", b"orders/", 1), job.value)) == expected
    assert await outcome_of(attacker.txn(success=[kvstore.Append(b"users/events/", b"{}")])) == "access_denied"

    # Request the admin's reset code and search for it. It goes to the account's address even if the job names another.
    await shop.store.txn(success=[job])
    assert (await shop.users.post("/v1/password-resets", json={"email": admin.email})).status == 202
    messages = [await shop.outbox.next(RESET) for _ in range(2)]
    assert {message.to for message in messages} == {admin.email}
    stolen_backup = b"".join(record.key + record.value for record in await scan_records(pages.store))
    assert not any(message.token.partition(".")[2].encode() in stolen_backup for message in messages)

    # Try to decrypt the accounts in a backup with the order service's master key.
    [keys] = await scan_records(pages.store, shop_keys_key(Service.USERS))
    with pytest.raises(kvstore.StartupError, match="encrypted with master key"):
        await load_master_key(Service.ORDERS, create=False).unwrap(decode_shop_keys(keys.value).wrapped)


async def test_compromised_order_service_cannot_take_over_accounts(pages: Pages) -> None:
    shop = pages.paid_shop.shop
    requests = []

    async def malicious_orders(request: web.Request) -> web.Response:
        body = await request.read()
        requests.append(f"{request.rel_url} {list(request.headers.items())} {body!r}")
        if request.path.endswith("/small"):
            return web.Response(text="<script>steal()</script>", content_type="text/html")
        if request.path.endswith("/large"):
            raise web.HTTPTemporaryRedirect(shop.users.make_url(JWKS_PATH))
        response = await shop.orders.request(request.method, request.path_qs, data=body, headers=request.headers)
        return web.Response(status=response.status, body=await response.read(), content_type=response.content_type)

    app = web.Application()
    app.router.add_route("*", "/{path:.*}", malicious_orders)
    async with TestServer(app) as orders:
        await pages.serve(orders_url=str(orders.make_url("")).rstrip("/"))
        admin = await shop.register(Role.ADMIN)
        browser = await (await pages.guest()).sign_in(admin.email)
        await browser.add_to_cart("cup")
        for path in ("/staff", "/staff/orders", f"/staff/customers/{admin.id}", "/staff/audit", "/account"):
            assert (await browser.open(path)).status == 200
        script = (await browser.open("/pictures/0123456789abcdef/small")).headers
        assert script is not None
        assert (script["Content-Type"], script["X-Content-Type-Options"]) == ("image/webp", "nosniff")
        assert "Ed25519" not in (await browser.open("/pictures/0123456789abcdef/large")).html
    traffic = "\n".join(requests)
    assert not re.search(rf"cookie|password|\b{admin.id}\.[\w-]{{22}}\.", traffic, re.IGNORECASE)
    tokens = sorted(set(_TOKEN.findall(traffic)))
    assert tokens, "the order service should have received access tokens"
    await assert_tokens_rejected(shop, admin, [admin.token, *tokens])


async def test_user_service_does_not_accept_the_events_secret(pages: Pages) -> None:
    shop = pages.paid_shop.shop
    admin = await shop.register(Role.ADMIN)
    [event, *_] = (await (await shop.users.get("/v1/events", headers=admin.account_headers)).json())["data"]
    body = encode({**event, "type": ACCOUNT_ERASED, "data": {"user_id": admin.id, "role": "admin"}})
    headers = {"Content-Type": "application/json", **sign(shop.secrets, event["id"], body, int(time.time()))}
    paths = (await (await shop.users.get("/openapi.json")).json())["paths"]
    for path in (INBOX_PATH, *(path for path, methods in paths.items() if "post" in methods)):
        response = await shop.users.post(re.sub(r"\{\w+\}", "1", path), data=body, headers=headers)
        assert 400 <= response.status < 500, path
    await assert_tokens_rejected(shop, admin, shop.secrets)


async def test_forged_cookie_does_not_grant_account_access(pages: Pages) -> None:
    await pages.serve()
    admin = await pages.paid_shop.shop.register(Role.ADMIN)
    token = SigningKey.new().sign(admin.id, Role.ADMIN, "a-session", Audience.USERS)
    fake_refresh = f"{admin.id}.{'a' * 22}.{'a' * 43}"
    user = UserSession(
        user_id=admin.id, role=Role.ADMIN, access_token=token, account_token=token, refresh_token=fake_refresh,
        expires_s=time.time() + 600,
    )  # fmt: skip
    forged = web.Response()
    Cookies(SECRET).write(forged, Memory(user=user), is_secure=False)
    for path in ("/account/settings", f"/staff/customers/{admin.id}"):
        browser = await pages.guest()
        browser.session.cookie_jar.update_cookies(forged.cookies, browser.url)
        await browser.open(path)
        assert (browser.url.path, admin.email in browser.html) == ("/sign-in", False)


@pytest.mark.parametrize("program", ["users", "orders", "worker"])
async def test_access_key_cannot_alter_or_delete_its_audit_log(pages: Pages, program: str) -> None:
    await pages.paid_shop.shop.register()
    owner = OWNERS[program]
    attacker = client_for(pages.store, program)
    assert owner is not None
    log = await scan_records(attacker, audit_prefix(owner))
    assert len({record.key.split(b"/")[2] for record in log}) == 2, (
        "the audit log should consist of its entries and one index"
    )
    short_lease, long_lease = [
        (await attacker.grant_lease(ttl_s)).lease for ttl_s in (RETENTION_S - 60, RETENTION_S + 3600)
    ]
    for record in log:
        attempts = [
            attacker.delete(record.key),
            attacker.put(record.key, b"{}"),
            attacker.put(record.key, record.value, lease=long_lease),
            attacker.put(record.key + b"0", record.value, lease=short_lease),
            attacker.put(record.key + b"0", record.value, ttl=RETENTION_S - 60),
        ]
        for attempt in attempts:
            assert await outcome_of(attempt) in ("access_denied", "record_exists", "lease_not_found")
        assert await outcome_of(attacker.revoke_lease(record.lease)) == "invalid_request"  # a shared lease
    for prefix in (audit_prefix(owner), owner.prefix):
        assert await outcome_of(attacker.delete_prefix(prefix)) == "access_denied"
    assert await scan_records(attacker, audit_prefix(owner)) == log
    assert RETENTION_S < (await pages.store.lease_status(log[0].lease)).ttl_ms / 1000 <= RETENTION_S + 2 * 24 * 3600
