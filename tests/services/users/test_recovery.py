"""Changing a password or email address, using either the current password or an emailed token."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.shared.emails.mailers import EmailMessage, FileMailer
from services.shared.emails.smtp import SmtpMailer
from services.shared.store.audit_log import decode_entry, entries_prefix
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.work import jobs
from services.users.email_index import find_account
from services.users.email_jobs import TOKEN_TTL_S, email_job
from services.users.records import email_change_key, emailed_tokens_prefix, sessions_prefix
from tests.services.users.accounts import (
    NEW_PASSWORD,
    change_password,
    complete_reset,
    confirm_email,
    get_reset_token,
    refresh,
    request_email_change,
    request_reset,
    sign_in,
    sign_in_status,
    wait_for_empty_queue,
)
from tests.support.fakes.mail_server import EmailServer
from tests.support.shop.shop import PASSWORD, Person, Shop, problem, stable_headers

pytestmark = pytest.mark.integration


async def test_password_change_replaces_all_sessions_with_a_new_one(shop: Shop, ada: Person) -> None:
    other = await shop.sign_in(ada.email)
    new_session = await (await change_password(shop, ada, PASSWORD, NEW_PASSWORD)).json()
    response = await shop.users.get("/v1/sessions", headers={"Authorization": f"Bearer {new_session['account_token']}"})
    assert [session["id"] for session in (await response.json())["data"]] == [new_session["session_id"]]
    for old in (ada, other):
        await problem(await shop.users.get("/v1/users/me", headers=old.account_headers), 401, "invalid_token")
    assert (await refresh(shop, new_session["refresh_token"])).status == 200
    assert await sign_in_status(shop, ada.email, PASSWORD) == 401
    assert await sign_in_status(shop, ada.email, NEW_PASSWORD) == 201
    assert (await shop.outbox.next("password-changed")).to == ada.email


async def test_invalid_password_change_is_rejected(shop: Shop, ada: Person) -> None:
    error = await problem(await change_password(shop, ada, "not it", NEW_PASSWORD), 403, "wrong_password")
    assert error["errors"][0]["pointer"] == "/old_password"
    for common in ("password1", ada.email):
        error = await problem(await change_password(shop, ada, PASSWORD, common), 422, "common_password")
        assert error["errors"][0]["pointer"] == "/new_password"
    error = await problem(await change_password(shop, ada, PASSWORD, "short"), 422, "invalid_body")
    assert error["errors"][0]["pointer"] == "/new_password"
    missing_user = await shop.customer()
    await problem(await change_password(shop, missing_user, PASSWORD, NEW_PASSWORD), 404, "not_found")
    activity = await (await shop.users.get("/v1/users/me/activity", headers=ada.account_headers)).json()
    assert [entry["action"] for entry in activity["data"]] == ["password_wrong", "signed_in", "registered"]


async def test_only_one_of_two_concurrent_password_changes_succeeds(shop: Shop, ada: Person) -> None:
    responses = await asyncio.gather(
        *(change_password(shop, ada, PASSWORD, f"{NEW_PASSWORD} {number}") for number in range(2))
    )
    assert sorted(response.status for response in responses) == [200, 403]
    winner = [response.status for response in responses].index(200)
    assert await sign_in_status(shop, ada.email, f"{NEW_PASSWORD} {winner}") == 201


async def test_refresh_racing_with_password_change_does_not_keep_the_session(shop: Shop, ada: Person) -> None:
    token = (await sign_in(shop, ada.email))["refresh_token"]
    changed, *_ = await asyncio.gather(
        change_password(shop, ada, PASSWORD, NEW_PASSWORD), *(refresh(shop, token) for _ in range(5))
    )
    assert changed.status == 200
    assert (await refresh(shop, token)).status == 401
    assert len((await shop.store.range(prefix=sessions_prefix(ada.id))).records) == 1


async def test_password_reset_sets_new_password_and_ends_sessions(shop: Shop, ada: Person) -> None:
    token = await get_reset_token(shop, f" {ada.email.upper()} ")
    stored = b"\n".join([record.key + record.value async for record in shop.store.scan(b"", b"")])
    assert token.rpartition(".")[2].encode() not in stored
    assert (await complete_reset(shop, token)).status == 204
    await problem(await shop.users.get("/v1/users/me", headers=ada.account_headers), 401, "invalid_token")
    assert await sign_in_status(shop, ada.email, PASSWORD) == 401
    assert await sign_in_status(shop, ada.email, NEW_PASSWORD) == 201
    error = await problem(await complete_reset(shop, token, PASSWORD), 422, "invalid_mail_token")
    assert error["errors"][0]["pointer"] == "/token"
    assert (await shop.outbox.next("password-changed")).token == ""


async def test_reset_request_does_not_reveal_whether_account_exists(
    quiet_shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The status, headers, body and sequence of store operations must all be identical."""
    shop = quiet_shop
    ada = await shop.register()
    calls: list[str] = []
    txn = shop.users_store.txn
    get = shop.users_store.get

    async def record_txn(compare: Any = (), success: Any = (), failure: Any = (), **kwargs: Any) -> Any:
        calls.append(" ".join([type(operation).__name__ for operation in success]))
        return await txn(compare, success, failure, **kwargs)

    async def record_get(key: bytes, **kwargs: Any) -> Any:
        calls.append("get")
        return await get(key, **kwargs)

    observations = []
    for email in (ada.email, "nobody@example.com", "no email"):
        monkeypatch.setattr(shop.users_store, "txn", record_txn)
        monkeypatch.setattr(shop.users_store, "get", record_get)
        calls.clear()
        response = await request_reset(shop, email)
        request_calls = calls[: calls.index("Put Put Put Put") + 1]  # up to the write of the job and audit entry
        monkeypatch.undo()
        assert await wait_for_empty_queue(shop.store)  # let the worker finish before recording again
        observations.append((response.status, await response.text(), stable_headers(response), request_calls))
    assert observations[0] == observations[1] == observations[2]
    assert observations[0][0] == 202
    assert [message.to for message in shop.outbox.mails] == [ada.email]


async def test_emailed_token_expires_and_is_bound_to_its_purpose(shop: Shop, ada: Person) -> None:
    shop.clock.stop()
    token = await get_reset_token(shop, ada.email)
    user_id, _, secret = token.partition(".")
    for invalid in ("x", f"{user_id}.x", f"{int(user_id) + 1}.{secret}", f"0.{secret}", secret, "."):
        await problem(await complete_reset(shop, invalid), 422, "invalid_mail_token")
    await problem(await confirm_email(shop, ada, token), 422, "invalid_mail_token")
    for common in ("password1", ada.email):
        error = await problem(await complete_reset(shop, token, common), 422, "common_password")
        assert error["errors"][0]["pointer"] == "/password"
    (record,) = (await shop.store.range(prefix=emailed_tokens_prefix(ada.id))).records
    assert (await shop.store.lease_status(record.lease)).ttl_ms <= 3 * TOKEN_TTL_S * 1000
    shop.clock.ahead_s = TOKEN_TTL_S
    await problem(await complete_reset(shop, token), 422, "invalid_mail_token")
    shop.clock.ahead_s = TOKEN_TTL_S - 5
    assert (await complete_reset(shop, token)).status == 204


async def test_emailed_token_is_single_use_under_concurrent_requests(shop: Shop, ada: Person) -> None:
    token = await get_reset_token(shop, ada.email)
    responses = await asyncio.gather(*(complete_reset(shop, token, f"{NEW_PASSWORD} {number}") for number in range(2)))
    assert sorted(response.status for response in responses) == [204, 422]
    winner = [response.status for response in responses].index(204)
    assert await sign_in_status(shop, ada.email, f"{NEW_PASSWORD} {winner}") == 201


async def test_password_change_invalidates_all_emailed_tokens(shop: Shop, ada: Person) -> None:
    tokens = [await get_reset_token(shop, ada.email) for _ in range(2)]  # both are valid at this point
    assert (await change_password(shop, ada, PASSWORD, NEW_PASSWORD)).status == 200
    for token in tokens:
        await problem(await complete_reset(shop, token, PASSWORD), 422, "invalid_mail_token")


async def test_failed_email_is_retried_with_a_new_token(shop: Shop, ada: Person) -> None:
    shop.outbox.failures = 1
    token = await get_reset_token(shop, ada.email)
    # The first token stays valid, because its email may have arrived.
    assert len((await shop.store.range(prefix=emailed_tokens_prefix(ada.id))).records) == 2
    assert (await complete_reset(shop, token)).status == 204


@pytest.mark.parametrize(("reply", "dead_letters"), [("550 5.1.1 no such user", 0), ("550 address rejected", 1)])
async def test_email_is_dropped_only_if_the_mailbox_does_not_exist(
    shop: Shop, ada: Person, monkeypatch: pytest.MonkeyPatch, reply: str, dead_letters: int
) -> None:
    queue = jobs.queue_of(Service.USERS)
    job = email_job("email-verification", ada.id, email_id="typo")

    async def has_run() -> bool:
        return await shop.store.get(job.key) is None

    async with EmailServer.open() as server:
        server.rcpt_reply = lambda: reply
        monkeypatch.setattr(shop.outbox, "send", SmtpMailer(server.url).send)
        await shop.store.txn(success=[job])
        await until(has_run, PATIENCE_S, "the email's job to run", poll_s=0.01)
    keys = [record.key async for record in shop.store.scan(prefix=queue.prefix) if record.key.endswith(b"/typo")]
    assert [key.startswith(queue.parked_prefix) for key in keys] == [True] * dead_letters


async def test_delayed_email_still_contains_a_valid_token(shop: Shop, ada: Person) -> None:
    put = email_job("password-reset", ada.id)
    job = json.loads(put.value)
    hour_ago_ms = now_ms() - 3_600_000
    old_job = json.dumps({**job, "created_ms": hour_ago_ms, "due_ms": hour_ago_ms}).encode()
    await shop.store.put(jobs.queue_of(Service.USERS).key(jobs.ACCOUNT_EMAIL_JOB, job["subject"], hour_ago_ms), old_job)
    assert (await complete_reset(shop, (await shop.outbox.next("password-reset")).token)).status == 204


async def test_email_changes_only_after_new_address_is_confirmed(shop: Shop, ada: Person) -> None:
    reset_token = await get_reset_token(shop, ada.email)
    assert (await request_email_change(shop, ada, "Countess@Example.com")).status == 202
    message = await shop.outbox.next("email-change")
    assert message.to == "Countess@Example.com"
    me = await (await shop.users.get("/v1/users/me", headers=ada.account_headers)).json()
    assert me["email"] == ada.email
    assert (await confirm_email(shop, ada, message.token)).status == 204
    me = await (await shop.users.get("/v1/users/me", headers=ada.account_headers)).json()
    assert me["email"] == "Countess@Example.com"
    assert await sign_in_status(shop, ada.email, PASSWORD) == 401
    assert await sign_in_status(shop, "countess@example.com", PASSWORD) == 201
    assert (await shop.outbox.next("email-changed")).to == ada.email
    await problem(await confirm_email(shop, ada, message.token), 422, "invalid_mail_token")
    # The reset token was sent to the old address, so it is no longer valid.
    await problem(await complete_reset(shop, reset_token), 422, "invalid_mail_token")
    assert await find_account(shop.store, ada.email) is None


async def test_taken_email_is_revealed_only_on_confirmation(shop: Shop) -> None:
    ada = await shop.register()
    bob = await shop.register()
    assert (await request_email_change(shop, ada, bob.email)).status == 202
    token = (await shop.outbox.next("email-change")).token
    await problem(await confirm_email(shop, ada, token), 409, "email_taken")
    assert await sign_in_status(shop, bob.email, PASSWORD) == 201


async def test_only_latest_email_change_can_be_confirmed_and_only_once(shop: Shop, ada: Person) -> None:
    await request_email_change(shop, ada, "one@example.com")
    first = await shop.outbox.next("email-change")
    await request_email_change(shop, ada, "two@example.com")
    second = await shop.outbox.next("email-change")
    await problem(await confirm_email(shop, ada, first.token), 422, "invalid_mail_token")
    responses = await asyncio.gather(*(confirm_email(shop, ada, second.token) for _ in range(3)))
    assert sorted(response.status for response in responses) == [204, 422, 422]


async def test_only_one_of_two_users_gets_the_same_new_email(shop: Shop) -> None:
    people = [await shop.register() for _ in range(2)]
    tokens = []
    for person in people:
        await request_email_change(shop, person, "wanted@example.com")
        tokens.append((await shop.outbox.next("email-change")).token)
    responses = await asyncio.gather(
        *(confirm_email(shop, person, token) for person, token in zip(people, tokens, strict=True))
    )
    assert sorted(response.status for response in responses) == [204, 409]


async def test_invalid_email_change_is_rejected(shop: Shop, ada: Person) -> None:
    error = await problem(await request_email_change(shop, ada, "no email"), 422, "invalid_body")
    assert error["errors"][0]["pointer"] == "/email"
    error = await problem(await request_email_change(shop, ada, "a@example.com", "not it"), 403, "wrong_password")
    assert error["errors"][0]["pointer"] == "/password"


async def test_file_mailer_writes_each_message_once(tmp_path: Path) -> None:
    mailer = FileMailer(tmp_path / "mail")
    message = EmailMessage("password-reset/7/ab", "password-reset", "a@example.com", "7.token", "Subject", "Text")
    await mailer.send(message)
    await mailer.send(message)
    (file,) = (tmp_path / "mail").iterdir()
    assert json.loads(file.read_text())["token"] == "7.token"


async def test_pending_email_change_outlasts_a_weekend_mail_outage(shop: Shop, ada: Person) -> None:
    assert (await request_email_change(shop, ada, "new@example.com", PASSWORD)).status == 202
    pending = await shop.store.get(email_change_key(ada.id))
    assert pending is not None
    assert (await shop.store.lease_status(pending.lease)).ttl_ms >= 4 * 24 * 3600 * 1000


async def test_email_and_password_changes_are_audited(shop: Shop, ada: Person) -> None:
    assert (await request_email_change(shop, ada, "new@example.com")).status == 202
    token = (await shop.outbox.next("email-change")).token
    assert (await confirm_email(shop, ada, token)).status == 204
    assert (await complete_reset(shop, await get_reset_token(shop, "new@example.com"))).status == 204
    entries = [decode_entry(record.value) async for record in shop.store.scan(prefix=entries_prefix(Service.USERS))]
    by_action = {entry.action: (entry.actor, entry.subject) for entry in entries}
    for action in ("email_change_requested", "email_changed", "password_reset"):
        assert by_action[action] == (ada.id, ada.id)
