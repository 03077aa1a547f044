"""Creates verified customers who are already signed in, without the two password hashes that each would cost."""

from __future__ import annotations

import secrets
import time
from contextlib import closing

from aiohttp import web
from msgspec import Struct

import kvstore
from services.pages.visitor.cookie import Cookies, Memory, UserSession
from services.shared.auth.public_keys import FetchedKeys
from services.shared.auth.tokens import TOKEN_TTL_S, Audience, Role, Tokens
from services.shared.store.audit_log import OPERATOR, AuditLog
from services.shared.store.ids import IdGenerator, now_ms
from services.shared.store.owners import Service
from services.users.accounts.accounts import account_puts
from services.users.audit_log import Action
from services.users.authentication.passwords import Passwords
from services.users.authentication.sessions import SessionGrant, Sessions
from services.users.authentication.signing_keys import KeyRing
from services.users.email_index import email_key
from services.users.records import User

_BATCH_SIZE = 50  # accounts; their writes fit in one transaction


class Account(Struct, frozen=True):
    """A stored session, and the shop's secrets that turn it into credentials."""

    session: SessionGrant
    ring: KeyRing
    pages_secret: str

    def new_token(self, audience: Audience = Audience.SERVICES) -> str:
        session = self.session
        return self.ring.current.sign(
            session.user_id, session.role, session.session_id, audience, email=session.email, is_email_verified=True
        )

    def new_cookies(self) -> dict[bytes, bytes]:
        """Return the cookies of a browser that has just signed in."""
        session = self.session
        tokens = self.new_token(), self.new_token(Audience.USERS), session.refresh_token
        user = UserSession(session.user_id, session.role, *tokens, time.time() + TOKEN_TTL_S)
        response = web.Response()
        Cookies(self.pages_secret).write(response, Memory(user=user), is_secure=True)
        return {name.encode(): cookie.value.encode() for name, cookie in response.cookies.items()}


async def create_sessions(store: kvstore.Client, count: int) -> list[SessionGrant]:
    """Store `count` new accounts, each with one session."""
    ids = IdGenerator()
    audit = AuditLog(store, Service.USERS)
    tokens = Tokens(FetchedKeys(store, ""), Audience.USERS)
    sessions = Sessions(store, tokens, audit, now_ms, requires_second_factor=False)
    with closing(Passwords()) as passwords:
        password_hash = await passwords.hash_new(secrets.token_urlsafe(18), "")
    grants: list[SessionGrant] = []
    while len(grants) < count:
        writes: list[kvstore.Operation] = []
        for _ in range(min(_BATCH_SIZE, count - len(grants))):
            user_id = ids.next()
            email = f"buyer-{user_id}@example.com"
            user = User(user_id, email, "A Buyer", 30, Role.CUSTOMER, password_hash, now_ms(), is_email_verified=True)
            writes += await account_puts(store, user, await email_key(store, email))
            writes += await audit.puts(Action.REGISTERED, OPERATOR, user_id)
            prepared = await sessions.prepare(user, (), OPERATOR)
            writes += prepared.operations
            grants.append(prepared.grant)
        await store.txn(success=writes)
    return grants
