"""Revocation markers of sessions, checked inside the transactions of staff.

A session is also revoked if the password or the role changes, and if the account is blocked or erased. Each service
then writes `signed-out/{session}` into its own store: the user service at once, and the order service when the event
`session.ended` arrives. The marker is kept until the session's last token has expired. A restore of the user service
revokes all sessions, also those that its backup does not know. Their marker is `signed-out-before/{time}`.

Other processes learn of the marker within ten seconds (`services/shared/auth/ended_sessions.py`). Until then, they
accept the session's tokens. That is soon enough for reading one's own orders. It is too late for a request that gives
somebody rights or money. So each transaction of staff commits only if their session has no marker.

The order service may get `account.role_changed` before the `session.ended` that belongs to it. It then revokes the API
keys and subscriptions of that admin, and the marker `former-admin/{user}` keeps them from making new ones meanwhile.
"""

from __future__ import annotations

import kvstore
from services.shared.problems import Problem
from services.shared.store.ids import ID_MAX
from services.shared.store.owners import Service


def signed_out_key(service: Service, session_id: str) -> bytes:
    return b"%bsigned-out/%b" % (service.prefix, session_id.encode())


def all_signed_out_key(service: Service, issued_before_s: int) -> bytes:
    return b"%bsigned-out-before/%016d" % (service.prefix, issued_before_s)


def former_admin_key(service: Service, user_id: int) -> bytes:
    return b"%bformer-admin/%d" % (service.prefix, user_id)


def marks_against(service: Service, session_id: str, issued_s: int) -> list[kvstore.Range]:
    """Return the reads of the revocation markers that refuse a token. `issued_s` is its time, in seconds since 1970."""
    later = all_signed_out_key(service, issued_s + 1), all_signed_out_key(service, ID_MAX)
    return [kvstore.Range(signed_out_key(service, session_id), keys_only=True), kvstore.Range(*later, keys_only=True)]


def session_ended() -> Problem:
    """Return the `Problem` for a request whose session is revoked."""
    return Problem("invalid_token", "The session of this token has ended; sign in again")
