"""Transcript tests of each account change's visible effects: errors, exports, audit entries, emails and retention.

The expected output is in `tests/support/shop/stories/transcripts/`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import closing

import pytest

import kvstore
from services.shared.api.paging import Page
from services.shared.auth.tokens import TOKEN_AGE_MAX_S, Caller, Role
from services.shared.problems import Problem
from services.shared.store.audit_log import Origin, StaffRequest
from services.shared.store.ids import timestamp
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from services.users.accounts.administration import UsersQuery
from services.users.authentication import credentials, sessions
from services.users.email_jobs import TOKEN_TTL_S
from services.users.erasure import erasure
from services.users.records import EVENTS, ErasedUser, User, session_key, user_key
from tests.support.shop.shop import PASSWORD
from tests.support.shop.stories.account_story import ADA, CAFE, HOME, AccountStory

DAY_MS = 24 * 3600 * 1000
NEW_EMAIL = "ada.lovelace@example.com"


@pytest.fixture
async def story(store: kvstore.Client) -> AsyncIterator[AccountStory]:
    story = AccountStory(store)
    with closing(story.passwords):
        await story.begin()
        yield story


async def test_sessions(story: AccountStory, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "SESSIONS_MAX", 2)
    monkeypatch.setattr(sessions, "LIFETIME_S", 40 * DAY_MS // 1000)
    monkeypatch.setattr(credentials, "_KNOWN_ADDRESSES_MAX", 2)
    do = story.do
    ada = story.ada
    user_sessions = story.users.sessions
    await story.sign_in("An attacker tries an unknown email", CAFE, email="nobody@example.com")
    await story.sign_in("Ada mistypes", HOME, "wrong")
    first = await story.sign_in("She signs in at home", HOME)
    second = await story.sign_in("She signs in at a cafe", CAFE)
    await do("She refreshes the first session at the cafe", user_sessions.refresh(first.refresh_token, CAFE))
    assert [session.id for session in await user_sessions.list_active(ada)] == [first.session_id, second.session_id]
    await do(
        "A duplicate arrives just in time",
        user_sessions.refresh(first.refresh_token, HOME),
        sessions.REUSE_GRACE_S * 1000,
    )
    await do("A duplicate arrives too late", user_sessions.refresh(first.refresh_token, HOME), 1)
    await do("A token lacks its secret", user_sessions.refresh(second.refresh_token.rpartition(".")[0], HOME))
    third = await story.sign_in("A sign-in from a third address evicts the first", Origin("192.0.2.3", "", ""))
    last = await story.sign_in("Exceeding the session limit ends the oldest session", HOME)
    await do("She ends the other sessions", user_sessions.end_others(ada, last.session_id, HOME))
    await do("She ends a session that has already ended", user_sessions.end(ada, third.session_id, HOME))
    last = await do("The lifetime caps a refresh", user_sessions.refresh(last.refresh_token, HOME), 29 * DAY_MS)
    await do("The session expires", user_sessions.refresh(last.refresh_token, HOME), 11 * DAY_MS - 2000)
    assert await user_sessions.list_active(ada) == []
    await do("She signs out", user_sessions.end(ada, last.session_id, HOME))
    story.check("sessions")


async def test_recovery(story: AccountStory) -> None:
    do = story.do
    ada = story.ada
    recovery = story.users.recovery
    messages = story.outbox.mails
    caller = Caller(ada, Role.CUSTOMER, (await story.sign_in("Ada signs in", HOME)).session_id)
    await do("She asks for a new email, and mistypes", recovery.request_email_change(ada, "wrong", NEW_EMAIL, CAFE))
    await do(
        "The correct password resets the counter",
        recovery.request_email_change(ada, PASSWORD, "typo@example.com", CAFE),
    )
    await do("She corrects the email", recovery.request_email_change(ada, PASSWORD, NEW_EMAIL, HOME))
    await do("The first token is no longer valid", recovery.confirm_email(caller, messages[0].token, HOME))
    await do("The second token cannot reset the password", recovery.reset(messages[1].token, PASSWORD, HOME))
    await do("She confirms the email", recovery.confirm_email(caller, messages[1].token, HOME))
    await story.sign_in("She has forgotten her password", CAFE, "wrong", NEW_EMAIL)
    await do("She asks for a new one", recovery.request_reset(NEW_EMAIL, CAFE))
    await do("She is too late", recovery.reset(messages[-1].token, PASSWORD, CAFE), TOKEN_TTL_S * 1000)
    await do("She asks again", recovery.request_reset(NEW_EMAIL, CAFE))
    for weak in ("Password", "ßßßßßßßß", "Ada.Lovelace"):
        await do(f"She tries {weak}", recovery.reset(messages[-1].token, weak, CAFE))
    await do("She sets a good password", recovery.reset(messages[-1].token, PASSWORD, CAFE))
    story.check("recovery")


async def test_administration_and_erasure(story: AccountStory, store: kvstore.Client) -> None:
    do = story.do
    ada = story.ada
    admin = story.users.administration
    request = StaffRequest(Service.USERS, 2, "desk", 0, "", f"users/{ada}", CAFE)
    await store.put(session_key(request.user_id, request.session_id), b"{}")
    root = User(request.user_id, "root@example.com", "Root", 40, Role.ADMIN, await story.passwords.hash(PASSWORD), 0)
    await store.put(user_key(root.id), await personal_data(store, Service.USERS).encode(root, root.id))
    await do("An admin combines two filters", admin.page(UsersQuery(email=ADA, role=Role.STAFF)))
    assert await admin.page(UsersQuery(email=NEW_EMAIL)) == Page([], False, None)
    await do("Ada's email is not confirmed, so she gets no role", admin.change_role(ada, Role.STAFF, PASSWORD, request))
    await do("She requests a password reset", story.users.recovery.request_reset(ADA, HOME))
    await do("She sets her password", story.users.recovery.reset(story.outbox.mails[0].token, PASSWORD, HOME))
    await story.sign_in("She signs in", HOME)
    assert await do("The admin ends her sessions", admin.end_sessions(ada, request)) == 1
    await do("She joins the staff", admin.change_role(ada, Role.STAFF, PASSWORD, request))
    await do("She is blocked", admin.block(ada, "fraud", request))
    await do("She cannot become an admin", admin.change_role(ada, Role.ADMIN, PASSWORD, request))
    await story.sign_in("She cannot sign in", CAFE)
    await do("She is unblocked", admin.unblock(ada, request))
    await do("She requests erasure with the wrong password", story.users.erasure.erase(ada, "wrong", HOME))
    erased = await do("Erasure keeps only the staff's actions", story.users.erasure.erase(ada, PASSWORD, HOME))
    story.check("administration")

    last_order_ms = story.now_ms + TOKEN_AGE_MAX_S * 1000
    assert erased == ErasedUser(ada, story.now_ms, last_order_ms + 30 * DAY_MS, last_order_ms + 300 * DAY_MS)
    (event,) = (await EVENTS.read(store, "", 9, ["account.erased"])).events
    until_ms = last_order_ms + 90 * DAY_MS
    assert event.data == {"user_id": ada, "tokens_gone_ms": last_order_ms, "addresses_until_ms": until_ms}


async def test_export_reports_whether_its_activity_is_complete(
    story: AccountStory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(erasure, "ACTIVITY_MAX", 4)
    monkeypatch.setattr(erasure, "_BATCH_SIZE", 2)
    for count in range(1, 7):  # each export adds an entry
        story.now_ms += 1
        export = await story.users.erasure.export(story.ada, HOME)
        assert (export.exported_at, export.activity_is_complete) == (timestamp(story.now_ms), count <= 4)
        newest = [(timestamp(story.now_ms - 1 - age), True, HOME.address) for age in range(min(count, 4))]
        assert [(entry.at, entry.by_me, entry.address) for entry in export.activity] == newest


async def test_password_changed_during_verification_is_rejected(
    story: AccountStory, monkeypatch: pytest.MonkeyPatch
) -> None:
    verify = story.passwords.verify
    users = story.users

    async def change_then_verify(stored: str, password: str) -> bool:
        await users.accounts.ensure(ADA, PASSWORD, "Ada", 36, Role.CUSTOMER)  # rehashes with a new salt
        return await verify(stored, password)

    monkeypatch.setattr(story.passwords, "verify", change_then_verify)
    with pytest.raises(Problem) as erasure_error:
        await users.erasure.erase(story.ada, PASSWORD, HOME)
    with pytest.raises(Problem) as email_change_error:
        await users.recovery.request_email_change(story.ada, PASSWORD, NEW_EMAIL, HOME)
    for raised in (erasure_error, email_change_error):
        assert [(error.pointer, error.code) for error in raised.value.errors] == [("/password", "wrong_password")]
