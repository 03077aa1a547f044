"""How long copies of an erased account remain. `erasure.py` tells the user the date that follows from it."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

# Records with a TTL: counters of attempts live for three hours, idempotency records for a day. Two hours are a margin.
_TRANSIENT_S: Final = 26 * 3600


class Retention(Struct, frozen=True, kw_only=True):
    """How long a deployment keeps deleted data. `history_s` is the nodes' `--history-age`. `log_s` is the age of the
    oldest entry in their logs. `backups_s` is how long a backup is kept. `orders_s` is how long an
    unfinished order may keep its delivery address, from the time when the account's last access token has expired."""

    history_s: int = 3600
    log_s: int = 24 * 3600
    backups_s: int = 30 * 24 * 3600
    orders_s: int = 90 * 24 * 3600

    def free_by_ms(self, erased_ms: int) -> int:
        """Return the time by which all copies are gone. These times run in parallel, because later backups no longer
        contain the account."""
        return erased_ms + 1000 * max(self.history_s, self.log_s, self.backups_s, _TRANSIENT_S)
