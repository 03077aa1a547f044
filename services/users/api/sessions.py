"""Endpoints for sessions, the second factor, and recovery by email: a new password, or a new email."""

from __future__ import annotations

from functools import partial
from typing import Annotated

from aiohttp import web
from msgspec import Meta

import kvstore
from services.contracts.users import EnrolmentBody, SecondFactorBody, SessionBody, SessionItem, SessionList
from services.shared.api.endpoints import Access, Call, delete, get, post
from services.shared.auth.public_keys import JWKS_PATH, KeySet
from services.shared.auth.tokens import TOKEN_TTL_S, Audience
from services.shared.http.client_addresses import origin_of
from services.shared.http.responses import NOTES, json_response
from services.shared.problems import Problem
from services.shared.store.ids import now_ms
from services.shared.store.records import body_of
from services.users.api.bodies import (
    AcceptedBody,
    CodeInput,
    Credentials,
    EmailConfirmation,
    EndedBody,
    EnrolmentInput,
    RefreshInput,
    ResetInput,
    ResetRequest,
)
from services.users.authentication.sessions import GRACE_S, Granted
from services.users.authentication.signing_keys import SigningKeys
from services.users.records import encode
from services.users.service import UserService

SessionId = Annotated[str, Meta(pattern=r"\A[0-9a-f]{32}\Z")]
_FACTOR = "/v1/users/me/second-factor"


class SessionsApi:
    def __init__(self, service: UserService) -> None:
        self._accounts = service.accounts
        self._sessions = service.sessions
        self._orders = service.orders
        self._keys = service.keys

    @post(
        "/v1/sessions",
        {201: SessionBody},
        reads_token=False,
        problems=("wrong_credentials", "sign_in_throttled", "account_blocked", "code_required", "wrong_code"),
    )
    async def sign_in(self, call: Call, body: Credentials) -> web.Response:
        """Sign in

        Send the account token to this service, and the access token to all others. Both are valid for ten minutes. The
        refresh token is valid for thirty days, and can be used once. The response does not tell whether the email or
        the password was wrong. The service ignores an Authorization header.

        An account with a second factor also needs `code`. Sessions of staff and admins expire after twelve hours.
        """
        origin = origin_of(call.request)
        granted = await self._accounts.sign_in(body.email, body.password, origin, call.charge_write, body.code)
        return await session_response(call, self._keys, granted, 201)

    @post(
        "/v1/sessions/refresh",
        {200: SessionBody},
        reads_token=False,
        problems=("invalid_refresh_token", "refresh_token_reused"),
    )
    async def refresh(self, call: Call, body: RefreshInput) -> web.Response:
        """Get new tokens for a refresh token

        The response has a new refresh token, which replaces the one that you sent. If the response is lost, send the
        old token again within ten seconds: you get the same new token. Do not send it later, or after you have used the
        new one. Then the session is revoked, because somebody may have stolen the token. The service ignores an
        Authorization header.
        """
        try:
            granted = await self._sessions.refresh(body.refresh_token, origin_of(call.request))
        except kvstore.OutcomeUnknown:
            again = f"Send the same request again within {GRACE_S} s. This is safe in any case"
            raise Problem("outcome_unknown", again, retryable=True) from None
        return await session_response(call, self._keys, granted, 200)

    @get("/v1/sessions", {200: SessionList}, access=Access.SIGNED_IN)
    async def list_sessions(self, call: Call) -> web.Response:
        """List your sessions

        At most twenty; the most recently used one comes first.
        """
        sessions, current = await self._sessions.of(call.caller.user_id), call.caller.session_id
        return json_response(
            encode(SessionList([body_of(SessionItem, one, is_current=one.id == current) for one in sessions]))
        )

    @delete("/v1/sessions", {200: EndedBody}, access=Access.SIGNED_IN)
    async def end_other_sessions(self, call: Call) -> web.Response:
        """Revoke all sessions but this one

        Within ten seconds, their access tokens are refused.
        """
        ended = await self._sessions.end_others(call.caller.user_id, call.caller.session_id, origin_of(call.request))
        return json_response(encode(EndedBody(ended, await self._orders.catches_up())))

    @delete("/v1/sessions/current", {204: None}, access=Access.SIGNED_IN, problems=("not_found",))
    async def sign_out(self, call: Call) -> web.Response:
        """Sign out"""
        if not call.caller.session_id:
            raise Problem("not_found", "This access token does not belong to a session")
        await self._sessions.end(call.caller.user_id, call.caller.session_id, origin_of(call.request))
        return web.Response(status=204)

    @delete("/v1/sessions/{id}", {204: None}, access=Access.SIGNED_IN)
    async def end_session(self, call: Call, id: SessionId) -> web.Response:
        """Revoke one of your sessions

        Within ten seconds, its access tokens are refused.
        """
        await self._sessions.end(call.caller.user_id, id, origin_of(call.request))
        return web.Response(status=204)

    @get(JWKS_PATH, {200: KeySet}, reads_token=False)
    async def read_public_keys(self, call: Call) -> web.Response:
        """Read the keys that verify tokens

        A JSON Web Key Set. Your own service verifies an access token with the key that its `kid` names: the algorithm
        is `EdDSA`, the issuer `users`, and the audience `services`. Read the keys every minute, and for an unknown
        `kid`.
        """
        return json_response(encode(await self._keys.published()))


async def session_response(call: Call, keys: SigningKeys, granted: Granted, status: int) -> web.Response:
    """Return the response with the tokens of a session."""
    call.request[NOTES].caller_id = granted.user_id
    key = await keys.current()
    sign = partial(key.sign, granted.user_id, granted.role, granted.session_id, signed_in_s=granted.signed_in_s)
    body = body_of(
        SessionBody,
        granted,
        access_token=sign(Audience.SERVICES, email=granted.email, is_email_verified=granted.is_email_verified),
        account_token=sign(Audience.USERS),
        token_type="Bearer",  # noqa: S106
        expires_in=TOKEN_TTL_S,
        refresh_expires_in=max(0, granted.expires_ms - now_ms()) // 1000,
    )
    return json_response(encode(body), status)


class SecondFactorApi:
    def __init__(self, service: UserService) -> None:
        self._factors = service.factors
        self._keys = service.keys

    @get(_FACTOR, {200: SecondFactorBody}, access=Access.SIGNED_IN, problems=("forbidden", "not_found"))
    async def read_second_factor(self, call: Call) -> web.Response:
        """Read whether you have a second factor

        Only staff and admins can have one.
        """
        return json_response(encode(await self._factors.status(call.caller.user_id)))

    @post(
        _FACTOR,
        {200: EnrolmentBody},
        access=Access.SIGNED_IN,
        problems=("forbidden", "not_found", "wrong_password", "sign_in_throttled", "code_required", "wrong_code"),
    )
    async def begin_enrolment(self, call: Call, body: EnrolmentInput) -> web.Response:
        """Begin to enrol a second factor

        Nothing changes until this session confirms it, within half an hour. Then it replaces the current second factor
        and its recovery codes.
        """
        begun = await self._factors.begin(call.caller, body.password, body.code, origin_of(call.request))
        return json_response(encode(begun))

    @post(
        f"{_FACTOR}/confirmation",
        {200: SessionBody},
        access=Access.SIGNED_IN,
        problems=("no_enrolment", "wrong_code", "not_found"),
    )
    async def confirm_enrolment(self, call: Call, body: CodeInput) -> web.Response:
        """Turn a second factor on with its first code

        All sessions are revoked. Go on with the new session in the response, whose tokens have your role.
        """
        granted = await self._factors.confirm(call.caller, body.code, origin_of(call.request))
        return await session_response(call, self._keys, granted, 200)


class RecoveryApi:
    def __init__(self, service: UserService) -> None:
        self._recovery = service.recovery

    @post("/v1/password-resets", {202: AcceptedBody}, reads_token=False, problems=("mail_throttled",))
    async def ask_for_reset(self, call: Call, body: ResetRequest) -> web.Response:
        """Ask for a new password by email

        If there is an account with this email, its owner gets a token by email. The response is the same if there is
        none.
        """
        await self._recovery.ask_for_reset(body.email, origin_of(call.request))
        return json_response(encode(AcceptedBody()), 202)

    @post(
        "/v1/password-resets/completion",
        {204: None},
        reads_token=False,
        problems=("invalid_mail_token", "common_password"),
    )
    async def reset_password(self, call: Call, body: ResetInput) -> web.Response:
        """Set a new password with the token from the email

        All sessions are revoked. Within ten seconds, their access tokens are refused. A second factor stays.
        """
        await self._recovery.reset(body.token, body.password, origin_of(call.request))
        return web.Response(status=204)

    @post(
        "/v1/email-verifications",
        {202: AcceptedBody},
        access=Access.SIGNED_IN,
        problems=("mail_throttled", "not_found"),
    )
    async def ask_for_verification(self, call: Call) -> web.Response:
        """Ask for an email that verifies your email

        Send its token to `POST /v1/email-confirmations`. Then your account says `is_email_verified`.
        """
        await self._recovery.ask_for_verification(call.caller.user_id, origin_of(call.request))
        return json_response(encode(AcceptedBody()), 202)

    @post(
        "/v1/email-confirmations",
        {204: None},
        access=Access.SIGNED_IN,
        problems=("invalid_mail_token", "email_taken"),
    )
    async def confirm_email(self, call: Call, body: EmailConfirmation) -> web.Response:
        """Confirm an email with the token from the email

        Sign in first. So nobody gets the account because its owner has mistyped the new email. This session continues.
        If the email changes, all others are revoked, and within ten seconds their access tokens are refused.
        """
        await self._recovery.confirm_email(call.caller, body.token, origin_of(call.request))
        return web.Response(status=204)
