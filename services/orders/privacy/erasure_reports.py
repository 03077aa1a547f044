"""Reports each order whose contact data was erased to the user service, so that a restore cannot undo the erasure.

1. The transaction that removes the contact also writes `orders/unreported-erasure/{order}` (`Draft.forget_contact`).
2. Each process sends these ids to the user service, and then deletes the keys. An id may be sent twice.
3. The user service adds them to its list outside of the store (`services/users/erasure/erased_list.py`), and writes the
   event `contact.erased`. After a restore of either store, or of both, we get this event again (`user_events.py`).

The time of each correction of a guest's email address takes the same route, and returns as `contact.corrected`.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from secrets import token_hex
from typing import Final

import aiohttp
import structlog

import kvstore
from services.contracts.events import ContactCorrected
from services.contracts.users import ERASED_CONTACTS_PATH, GUEST_ORDERS_MAX, ErasedContacts
from services.orders.records.orders import UNREPORTED
from services.shared.events.signatures import sign
from services.shared.store.records import encode

EVERY_S: Final = 10.0  # for the erasures that a job makes, and after a failure. A guest's request reports at once
_TIMEOUT: Final = aiohttp.ClientTimeout(total=2.0)  # a guest waits for it. The pages wait longer for a response

log = structlog.get_logger("services.orders")


class ErasureReports:
    """Sends the reports. Without a `users_url`, they wait in the store."""

    def __init__(self, store: kvstore.Client, users_url: str, secrets: Callable[[], Sequence[str]]) -> None:
        self._store = store
        self._url = users_url and users_url.rstrip("/") + ERASED_CONTACTS_PATH
        self._secrets = secrets

    async def run(self) -> None:
        """Send the waiting reports, until the task is cancelled."""
        while self._url:
            await asyncio.sleep(EVERY_S)
            try:
                while found := (await self._store.range(prefix=UNREPORTED, limit=GUEST_ORDERS_MAX)).records:
                    if not await self.send([record.key for record in found]):
                        break
            except kvstore.KvError as error:
                log.warning("cannot read the unreported erasures now", code=error.code)

    async def send(self, keys: list[bytes]) -> bool:
        """Send the reports with these keys now, and return whether that has worked. If not, `run` tries again."""
        if not self._url:
            return False
        reports = [key.removeprefix(UNREPORTED).partition(b"/") for key in keys]
        corrections = [ContactCorrected(int(order_id), int(at_ms)) for order_id, _, at_ms in reports if at_ms]
        body = encode(ErasedContacts([int(order_id) for order_id, _, at_ms in reports if not at_ms], corrections))
        headers = {"Content-Type": "application/json", **sign(self._secrets(), token_hex(16), body, time.time())}
        try:
            async with aiohttp.request(
                "POST", self._url, data=body, headers=headers, timeout=_TIMEOUT, allow_redirects=False
            ) as response:
                if response.status != 204:
                    raise aiohttp.ClientError(f"the user service responded with {response.status}")
            await self._store.txn(success=[kvstore.Delete(key) for key in keys])
        except (aiohttp.ClientError, TimeoutError, kvstore.KvError) as error:
            log.warning("erasures wait for the user service, and a restore would undo them", error=repr(error))
            return False
        return True
