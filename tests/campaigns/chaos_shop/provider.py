"""Controls the sandbox provider's failures, and reads its counters.

The counters reset whenever the provider is killed, so they are polled regularly and again just before each kill. Events
after the last poll are lost, which makes the totals lower bounds.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from typing import Any

import aiohttp

from demo.sandbox.adapter import SandboxProvider, open_sandbox, sandbox_secrets
from demo.sandbox.failures import REQUEST_FAILURES, WEBHOOK_FAILURES, Failure

_POLL_INTERVAL_S = 0.5
_TIMEOUT = aiohttp.ClientTimeout(3.0)
# About one request in six fails, and one webhook in eight is delivered incorrectly or late.
RATES: dict[str, float] = {
    **{str(kind): 0.02 for kind in REQUEST_FAILURES},
    **{str(kind): 0.03 for kind in WEBHOOK_FAILURES},
    str(Failure.DECLINE): 0.04,
}


class ProviderControl:
    def __init__(self, session: aiohttp.ClientSession, url: str) -> None:
        self._session = session
        self.url = url
        self._saved_counts: Counter[str] = Counter()
        self._current_counts: dict[str, int] = {}

    @property
    def counts(self) -> dict[str, int]:
        """The count of each failure across all restarts, including zeros."""
        total = self._saved_counts + Counter(self._current_counts)
        return {str(kind): total[kind] for kind in Failure}

    async def watch(self) -> None:
        while True:
            await self.poll()
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def poll(self) -> int | None:
        """Read the counters. Return the number of pending webhooks, or None if the provider is unreachable."""
        try:
            counters = await self._request("GET", "/control/counts")
        except (aiohttp.ClientError, TimeoutError, OSError):
            return None
        self._current_counts = counters["failures"]
        return int(counters["webhooks"]["waiting"])

    async def before_kill(self) -> None:
        await self.poll()
        self._saved_counts += Counter(self._current_counts)
        self._current_counts = {}

    async def reseed(self, seed: int) -> None:
        """Set a new seed after a restart, so that a retried request does not hit the same failure every time.

        Errors are ignored, because the next restart reseeds again.
        """
        with suppress(aiohttp.ClientError, TimeoutError, OSError):
            await self._request("PUT", "/control/failures", {"seed": seed, "rates": RATES})

    async def heal(self) -> None:
        """Disable random failures and settle everything pending. Raises `aiohttp.ClientError`."""
        await self._request("PUT", "/control/failures", {"rates": {}, "settle_ms": 0, "late_ms": 0})
        await self._request("POST", "/control/settle")

    @property
    def books(self) -> SandboxProvider:
        return open_sandbox(self._session, self.url)

    async def try_post(self, path: str, body: Any = None) -> None:
        """Post a request and ignore errors, since the provider may be down or the charge in the wrong state."""
        with suppress(aiohttp.ClientError, TimeoutError, OSError):
            await self._request("POST", path, body)

    async def refund_directly(self, charge_id: str) -> bool:
        """Refund a charge in full, bypassing the shop. Return whether anything had been captured."""
        charge = await self._request("GET", f"/v1/charges/{charge_id}")
        if charge["captured"]:
            body = {"amount": charge["captured"], "currency": charge["currency"]}
            await self._request("POST", f"/v1/charges/{charge_id}/refunds", body, key=f"desk-{charge_id}")
        return bool(charge["captured"])

    async def _request(self, method: str, path: str, body: Any = None, key: str = "") -> Any:
        headers = {"Authorization": f"Bearer {sandbox_secrets().api_key()}"} | ({"Idempotency-Key": key} if key else {})
        async with self._session.request(
            method, self.url + path, json=body, headers=headers, timeout=_TIMEOUT
        ) as response:
            response.raise_for_status()
            return await response.json()
