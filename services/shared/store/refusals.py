"""Transient refusals of the store: they are not caused by the request, so a retry can succeed.

`kvstore.Refused` means that the same request would be refused again. For the codes below, this only holds for now:
others use the store as well, and it may be full. So a client gets a 503 and may try again, and a job waits.
"""

from __future__ import annotations

from typing import Final

import kvstore
from services.shared.problems import Problem

STORE_FULL: Final = "store_full"
# The store compacts old MVCC versions after an hour, and leases end all the time. So there may be room at any moment.
# But if all clients asked every second, they would only add load.
_FULL_RETRY_AFTER_S: Final = 30

# The code of each transient refusal, and the code of the problem.
_PASSING: Final = {
    "conflict": "contended",
    "revision_compacted": "contended",  # a request that reads in parts was too slow
    "quota_exceeded": STORE_FULL,
    "too_many_leases": STORE_FULL,
    "lease_full": "store_unavailable",  # too many records expire at the same time
    "too_many_sessions": "store_unavailable",
    "wrong_cluster": "store_unavailable",  # until the right cluster is back, or a person agrees to this one
}


def problem_of(refusal: kvstore.Refused) -> Problem | None:
    """Return the 503 for a transient refusal. Return None for any other one: then the mistake is ours."""
    code = _PASSING.get(refusal.code)
    if code == STORE_FULL:
        return full_store("The store takes no new records now. Nothing has changed; try again later")
    return Problem(code, "The store cannot do this now. Nothing has changed; try again") if code is not None else None


def full_store(detail: str) -> Problem:
    """Return the problem `store_full`."""
    return Problem(STORE_FULL, detail, headers={"Retry-After": str(_FULL_RETRY_AFTER_S)})
