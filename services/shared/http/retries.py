"""Retries a call to another service when its connection fails, as happens while a process is replaced.

    session.post(url, data=body, middlewares=[retry_repeatable])

| failure | `retry_repeatable` | `retry_unsent` |
|---|---|---|
| no connection could be opened, so nothing was sent | retried | retried |
| the connection closed before the response started, so the request may have taken effect | retried | raised |

Timeouts and error responses are never retried, because that would add load to a service that is already struggling. The
caller's total timeout covers all attempts. A stream is retried only until it starts; its reader must resume it.
"""

from __future__ import annotations

import asyncio
from typing import Final

import aiohttp
import structlog
from aiohttp import ClientHandlerType, ClientRequest, ClientResponse

# Enough to discard closed connections and reach another process. Waiting longer would slow pages down during an outage.
DELAYS_S: Final = (0.0, 0.05, 0.15, 0.3)

log = structlog.get_logger("services")


async def retry_repeatable(request: ClientRequest, send: ClientHandlerType) -> ClientResponse:
    """Send a request that may safely arrive twice. Raises `aiohttp.ClientError` or TimeoutError."""
    return await _send(request, send, aiohttp.ClientConnectionError)


async def retry_unsent(request: ClientRequest, send: ClientHandlerType) -> ClientResponse:
    """Send a request that must arrive at most once. Raises `aiohttp.ClientError` or TimeoutError.

    Use a session that does not reuse connections, because the service may be closing an idle one at that moment.
    """
    return await _send(request, send, aiohttp.ClientConnectorError)


async def _send(request: ClientRequest, send: ClientHandlerType, retryable: type[Exception]) -> ClientResponse:
    delays_s = list(DELAYS_S)
    while True:
        try:
            return await send(request)
        except (TimeoutError, aiohttp.ClientSSLError):
            raise
        except aiohttp.ClientConnectionError as error:
            if not (delays_s and isinstance(error, retryable)):
                # Raise the base class, because aiohttp would repeat a GET, PUT or DELETE after some of its subclasses.
                raise aiohttp.ClientConnectionError(str(error)) from error
            log.debug("retrying a call to a service", host=request.url.host, error=str(error))
        await asyncio.sleep(delays_s.pop(0))
