"""Exchanges the storefront's reports with the order service, and publishes the queue's files for the proxy."""

from __future__ import annotations

import time
from typing import Final

import aiohttp
import msgspec
import structlog

from services.pages.serving.proxy_files import ProxyFiles
from services.pages.serving.queue_page import STATUS_PATH, QueuePage
from services.pages.visitor.backend import Backend
from services.shared.http.client_addresses import HEADER as FORWARDED_FOR
from services.shared.http.client_addresses import storefront_forwarded_for
from services.shared.queue.counters import Counters
from services.shared.queue.messages import REPORTS_PATH, QueueReport, QueueStatus

_TIMEOUT: Final = aiohttp.ClientTimeout(total=10.0)  # longer than an election
_HEADERS: Final = {FORWARDED_FOR: storefront_forwarded_for("::1"), "Content-Type": "application/json"}
_UNSUPPORTED_STATUSES: Final = (403, 404, 429)  # only an untrusted storefront is rate-limited

log = structlog.get_logger("services.pages")


class QueueReports:
    def __init__(self, orders: Backend, page: QueuePage, files: ProxyFiles | None) -> None:
        self._orders = orders
        self._page = page
        self._files = files
        self._local_counters = Counters()

    async def exchange(self, report: QueueReport) -> QueueStatus | None:
        """Send a report, and return the status, or None after a transient error."""
        try:
            status = await self._send(report)
        except (aiohttp.ClientError, TimeoutError, msgspec.DecodeError) as error:
            if report.issued:
                log.warning("the queue is paused until the order service responds", error=repr(error))
            return None
        if self._files is not None:
            if status.issued > status.expired or status.waitlists:
                await self._files.write({path: self._page.file_content(path, status) for path in self._page.paths})
            else:  # this process will stop reporting, so the file would go stale
                self._files.delete(STATUS_PATH)
        return status

    async def _send(self, report: QueueReport) -> QueueStatus:
        async with self._orders.session.post(
            self._orders.url + REPORTS_PATH,
            data=msgspec.json.encode(report),
            headers=_HEADERS,
            timeout=_TIMEOUT,
            allow_redirects=False,
            middlewares=(),  # the next report is the retry, and traces would be noise
        ) as response:
            body = await response.read()
            if response.status in _UNSUPPORTED_STATUSES:
                return self._count_locally(report)
            response.raise_for_status()
            return msgspec.json.decode(body, type=QueueStatus)

    def _count_locally(self, report: QueueReport) -> QueueStatus:
        """Keep the queue moving when a proxy blocks the reports, or the order service does not trust us."""
        if report.issued and not self._local_counters.issued:
            log.warning("this process queues on its own; check the order service's URL and its --trusted-proxy")
        self._local_counters.apply(report, time.time())
        return self._local_counters.status(time.time(), {})
