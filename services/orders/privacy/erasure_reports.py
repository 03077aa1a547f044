"""Reports erased order contacts to the user service, so that a restore cannot undo an erasure.

1. The transaction that removes the contact also writes `orders/unreported-erasure/{order}` (`Draft.forget_contact`).
2. Every process sends these ids to the user service and then deletes the keys. Delivery is at least once.
3. The user service records them outside the store (`services/users/erasure/erased_list.py`) and emits `contact.erased`.
   The event is replayed after either store is restored (`user_events.py`).

Corrections to a guest's email address are reported the same way, by timestamp, and replayed as `contact.corrected`.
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
from services.orders.records.orders import UNREPORTED_ERASURES
from services.shared.events.signatures import sign
from services.shared.http.retries import retry_repeatable
from services.shared.store.records import encode

REPORT_INTERVAL_S: Final = 10.0  # for retries and erasures by jobs; requests report immediately
_TIMEOUT: Final = aiohttp.ClientTimeout(total=2.0)  # a user is waiting; must be below the storefront's timeout

log = structlog.get_logger("services.orders")


class ErasureReports:
    """Sends erasure reports. If `users_url` is empty, they remain queued in the store."""

    def __init__(self, store: kvstore.Client, users_url: str, secrets: Callable[[], Sequence[str]]) -> None:
        self._store = store
        self._url = users_url and users_url.rstrip("/") + ERASED_CONTACTS_PATH
        self._secrets = secrets

    async def run(self) -> None:
        while self._url:
            await asyncio.sleep(REPORT_INTERVAL_S)
            await self.send_pending(UNREPORTED_ERASURES)

    async def send_pending(self, prefix: bytes) -> None:
        """Send the reports whose keys start with `prefix`. Failures are logged, and `run` retries them."""
        try:
            while records := (await self._store.range(prefix=prefix, limit=GUEST_ORDERS_MAX)).records:
                if not await self.send([record.key for record in records]):
                    break
        except kvstore.KvError as error:
            log.warning("failed to read unreported erasures", code=error.code)

    async def send(self, keys: list[bytes]) -> bool:
        """Send the reports stored at `keys` and return whether that succeeded. `run` retries failures."""
        if not self._url:
            return False
        reports = [key.removeprefix(UNREPORTED_ERASURES).partition(b"/") for key in keys]
        corrections = [ContactCorrected(int(order_id), int(at_ms)) for order_id, _, at_ms in reports if at_ms]
        body = encode(ErasedContacts([int(order_id) for order_id, _, at_ms in reports if not at_ms], corrections))
        headers = {"Content-Type": "application/json", **sign(self._secrets(), token_hex(16), body, time.time())}
        try:
            async with aiohttp.request(
                "POST",
                self._url,
                data=body,
                headers=headers,
                timeout=_TIMEOUT,
                allow_redirects=False,
                middlewares=[retry_repeatable],
            ) as response:
                if response.status != 204:
                    raise aiohttp.ClientError(f"the user service responded with {response.status}")
            await self._store.txn(success=[kvstore.Delete(key) for key in keys])
        except (aiohttp.ClientError, TimeoutError, kvstore.KvError) as error:
            log.warning("failed to report erasures to the user service; a restore would undo them", error=repr(error))
            return False
        return True
