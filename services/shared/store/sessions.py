"""Session revocation markers, which staff transactions check atomically.

Sessions are revoked on sign-out, on a password or role change, and when an account is blocked or erased. Each service
then writes `signed-out/{session}` to its store: the user service immediately, and the order service on receiving
`session.ended`. The marker lasts until the session's last token expires. Restoring the user service writes
`signed-out-before/{time}`, which revokes all sessions, including those missing from the backup.

Other processes may accept a revoked token for up to ten seconds (`services/shared/auth/ended_sessions.py`). That is
fine for reading one's own orders, but not for granting permissions or moving money, so staff transactions commit only
if no marker exists.

The order service may receive `account.role_changed` before the corresponding `session.ended`. It then revokes that
admin's API keys and subscriptions, and `former-admin/{user}` stops them from creating new ones in the meantime.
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


def marker_reads(service: Service, session_id: str, issued_s: int) -> list[kvstore.Range]:
    """Return reads for the markers that would revoke a token issued at Unix time `issued_s`."""
    later_cutoffs = all_signed_out_key(service, issued_s + 1), all_signed_out_key(service, ID_MAX)
    return [
        kvstore.Range(signed_out_key(service, session_id), keys_only=True),
        kvstore.Range(*later_cutoffs, keys_only=True),
    ]


def session_ended() -> Problem:
    return Problem("invalid_token", "This token's session has ended; sign in again")
