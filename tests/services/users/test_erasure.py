from __future__ import annotations

import asyncio
from typing import Any

import pytest

from services.contracts.orders import CLAIM_WINDOW_MS
from services.orders.privacy.erasure import FORGET_CUSTOMER_JOB
from services.shared.api.audit_api import AuditQuery, AuditReader
from services.shared.auth.tokens import TOKEN_AGE_MAX_S, Role
from services.shared.store.audit_log import origins_prefix
from services.shared.store.ids import timestamp
from services.shared.store.owners import Service
from services.shared.store.personal_data import PersonalData, customer_key
from services.shared.store.sealing import sealed_part
from services.shared.work import jobs
from services.users.erasure.retention import Retention
from services.users.records import (
    addresses_prefix,
    decode_erased,
    email_change_key,
    emailed_tokens_prefix,
    erased_key,
    known_addresses_key,
    sessions_prefix,
    user_key,
)
from tests.services.users.accounts import wait_for_empty_queue
from tests.services.users.erasure import CLIENT_IP, HOME, ME, NAME, create_full_user, dump_store, erase
from tests.support.shop.job_runs import decode_job
from tests.support.shop.shop import PASSWORD, Person, Shop, problem


async def dump_decrypted(shop: Shop) -> bytes:
    """Return all records, both raw and decrypted, in lower case.

    Throttle counters are skipped, because they retain an IP address for a few hours without identifying its user.
    """
    codec = PersonalData(shop.store, Service.USERS)
    chunks = []
    async for record in shop.store.scan(b"", b""):
        if record.key.startswith(b"users/throttle/"):
            continue
        chunks += [record.key, record.value]
        sealed = sealed_part(record.value) if record.value.startswith(b"{") else None
        if sealed is not None and sealed.data:
            key = (await codec._load({sealed.owner}))[sealed.owner]
            chunks.append(key.decrypt(sealed.data) if key is not None else b"")
    return b"\n".join(chunks).lower()


async def test_export_covers_every_kind_of_record(shop: Shop) -> None:
    ada = await create_full_user(shop)
    await shop.register()  # another user
    response = await shop.users.get(f"{ME}/export", headers=ada.account_headers)
    assert response.headers["Content-Disposition"].startswith("attachment")
    export = await response.json()
    account = export["account"]
    assert (account["id"], account["email"], account["name"], account["age"]) == (ada.id, ada.email, NAME, 36)
    assert [(address["name"], address["phone"]) for address in export["addresses"]] == [(NAME, HOME["phone"])]
    assert [(session["address"], session["user_agent"]) for session in export["sessions"]] == [
        (CLIENT_IP, "Ada's own browser")
    ]
    assert export["known_addresses"] == [CLIENT_IP]
    assert export["waiting_email"] == "countess@lovelace.example"
    assert {(token["purpose"], token["email"]) for token in export["mailed"]} == {
        ("password-reset", ada.email),
        ("email-change", "countess@lovelace.example"),
    }
    assert [entry["action"] for entry in export["activity"]] == [
        "email_change_requested", "password_reset_requested", "address_added", "signed_in", "registered",
    ]  # fmt: skip
    assert export["activity_is_complete"] is True
    # The successful sign-in cleared the per-address counter. The counters for the two emails remain.
    assert [(counter["rule"], counter["address"], counter["level"]) for counter in export["attempts"]] == [
        ("sign-in-account", "", 0.0), ("mail-account", "", 1.0), ("mail-account", "", 1.0),
    ]  # fmt: skip
    # If you add a kind of per-user record, add it both here and to the export.
    keys = [record.key.split(b"/") async for record in shop.store.scan(b"", b"", keys_only=True)]
    kinds = {parts[1] for parts in keys if b"%d" % ada.id in parts}
    assert kinds == {
        b"user", b"session", b"known-address", b"address", b"mailed", b"email-change", b"audit", b"customer-key",
    }  # fmt: skip
    assert "password_hash" not in str(export)


async def test_export_lists_ip_addresses_of_failed_sign_ins(shop: Shop) -> None:
    ada = await shop.register()
    bob = await shop.register()
    for person, address in ((ada, "203.0.113.66"), (ada, "203.0.113.66"), (ada, "203.0.113.67"), (bob, CLIENT_IP)):
        guess = {"email": person.email, "password": "guess"}
        assert (await shop.users.post("/v1/sessions", json=guess, headers={"X-Forwarded-For": address})).status == 401
    export = await (await shop.users.get(f"{ME}/export", headers=ada.account_headers)).json()
    levels = {(counter["rule"], counter["address"]): round(counter["level"]) for counter in export["attempts"]}
    assert levels == {
        ("sign-in-account-address", "203.0.113.66"): 2,
        ("sign-in-account-address", "203.0.113.67"): 1,
        ("sign-in-account", ""): 3,
    }
    assert all(counter["last_at"] <= counter["next_at"] for counter in export["attempts"])


async def test_erasure_removes_all_personal_data_from_current_records(shop: Shop) -> None:
    ada = await create_full_user(shop)
    bob = await shop.register()
    identifiers = [b"lovelace", b"own browser", *(text.lower().encode() for text in (NAME, CLIENT_IP, HOME["phone"]))]
    before = await dump_decrypted(shop)
    assert [identifier for identifier in identifiers if identifier not in before] == []
    response = await erase(shop, ada)
    assert response.status == 200
    erased = await response.json()
    stored = await shop.store.get(erased_key(Service.USERS, ada.id))
    assert stored is not None
    tombstone = decode_erased(stored.value)
    assert tombstone.free_by_ms - tombstone.erased_ms == (Retention().backups_s + TOKEN_AGE_MAX_S) * 1000
    assert (erased["id"], erased["erased_at"] < erased["free_by"]) == (ada.id, True)
    assert (erased["free_by"], erased["orders_free_by"]) == (
        timestamp(tombstone.free_by_ms), timestamp(tombstone.orders_free_by_ms),
    )  # fmt: skip
    # An open order may retain its address for longer, and backups extend that period.
    assert tombstone.orders_free_by_ms - tombstone.free_by_ms == Retention().orders_s * 1000 + CLAIM_WINDOW_MS
    [(job, by_ms)] = [
        (queued, queued.arguments["by_ms"])
        for record in (await shop.store.range(prefix=jobs.queue_of(Service.ORDERS).jobs_prefix)).records
        if (queued := decode_job(record.value)).kind == FORGET_CUSTOMER_JOB
    ]
    tokens_gone_ms = job.arguments["tokens_gone_ms"]
    assert tokens_gone_ms == tombstone.erased_ms + TOKEN_AGE_MAX_S * 1000
    assert by_ms == tokens_gone_ms + Retention().orders_s * 1000
    await problem(await shop.users.get(ME, headers=ada.account_headers), 401, "invalid_token")
    sign_in = await shop.users.post("/v1/sessions", json={"email": ada.email, "password": PASSWORD})
    await problem(sign_in, 401, "wrong_credentials")

    assert await wait_for_empty_queue(shop.store)
    after = await dump_decrypted(shop)
    assert [identifier for identifier in identifiers if identifier in after] == []
    assert b"lovelace" not in (await dump_store(shop)).lower()
    for key in (
        user_key(ada.id),
        known_addresses_key(ada.id),
        email_change_key(ada.id),
        customer_key(Service.USERS, ada.id),
    ):
        assert await shop.store.get(key) is None
    for prefix in (addresses_prefix(ada.id), emailed_tokens_prefix(ada.id), sessions_prefix(ada.id)):
        assert (await shop.store.range(prefix=prefix)).records == ()
    # The audit entries remain, but no longer identify the person.
    entries = (await AuditReader(shop.store, Service.USERS).page(AuditQuery(limit=100))).data
    ada_entries = [entry for entry in entries if entry.subject == ada.id]
    assert {"erased", "signed_in", "registered"} <= {entry.action for entry in ada_entries}
    origins = {record.key[-16:].decode() async for record in shop.store.scan(prefix=origins_prefix(Service.USERS))}
    assert origins == {entry.id for entry in entries if entry.subject != ada.id}
    assert (await shop.users.get(ME, headers=bob.account_headers)).status == 200


async def test_audit_entries_for_staff_actions_survive_erasure(shop: Shop) -> None:
    admin = await shop.register(Role.ADMIN)
    ada = await shop.register()
    await shop.confirm_account(ada.id)
    from_office = {**admin.account_headers, "X-Forwarded-For": CLIENT_IP, "User-Agent": "office"}
    response = await shop.users.put(
        f"/v1/users/{ada.id}/role", json={"role": "staff", "password": PASSWORD}, headers=from_office
    )
    assert response.status == 200, await response.text()
    assert (await erase(shop, await shop.sign_in(ada.email))).status == 200
    assert await wait_for_empty_queue(shop.store)
    entries = (await AuditReader(shop.store, Service.USERS).page(AuditQuery(limit=100))).data
    by_action = {entry.action: entry for entry in entries if entry.subject == ada.id}
    changed = by_action["role_changed"]
    assert (changed.address, changed.user_agent, changed.details) == (
        CLIENT_IP,
        "office",
        {"from": "customer", "to": "staff"},
    )
    assert by_action["registered"].address == ""


async def test_erased_email_can_register_again_with_a_new_id(shop: Shop, ada: Person) -> None:
    assert (await erase(shop, ada)).status == 200
    body = {"email": ada.email, "password": PASSWORD, "name": "Ada", "age": 36}
    response = await shop.users.post("/v1/users", json=body)
    assert response.status == 201
    assert (await response.json())["id"] != ada.id


async def test_erasure_requires_the_password_and_succeeds_only_once(shop: Shop, ada: Person) -> None:
    error = await problem(await erase(shop, ada, "guess"), 403, "wrong_password")
    assert error["errors"][0]["pointer"] == "/password"
    responses = await asyncio.gather(*(erase(shop, ada) for _ in range(3)))
    assert sorted(response.status for response in responses)[0] == 200
    assert {response.status for response in responses} <= {200, 401, 404}
    assert [response.status for response in responses].count(200) == 1


async def test_address_added_during_erasure_is_not_retained(shop: Shop, ada: Person) -> None:

    async def add() -> Any:
        return await shop.users.post(f"{ME}/addresses", json=HOME, headers=ada.account_headers)

    erased, *_ = await asyncio.gather(erase(shop, ada), *(add() for _ in range(8)))
    assert erased.status == 200
    assert (await shop.store.range(prefix=addresses_prefix(ada.id))).records == ()


def test_erasure_deadline_follows_the_longest_retention_period() -> None:
    day_ms = 24 * 3600 * 1000
    assert Retention(backups_s=90 * 24 * 3600).free_by_ms(0) == 90 * day_ms
    assert Retention(backups_s=0, log_s=2 * 24 * 3600).free_by_ms(0) == 2 * day_ms
    assert Retention(backups_s=0, log_s=0, history_s=0).free_by_ms(0) == 26 * 3600 * 1000  # self-expiring records


async def test_erased_customer_cannot_order_despite_stale_revocation_cache(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("POLL_EVERY_S", "CACHE_AGE_MAX_S"):
        monkeypatch.setattr(f"services.shared.auth.ended_sessions.{name}", 3600.0)
    ada = await shop.register()
    await shop.stock(await shop.staff(), "cup", 10)
    assert (await shop.order(ada, {"cup": 1})).status == 201
    assert (await erase(shop, ada)).status == 200
    response = await shop.order(ada, {"cup": 1})
    await problem(response, 401, "invalid_token")
    assert "WWW-Authenticate" in response.headers
    assert await shop.reserved("cup") == 1
