"""The tracing hooks of a client. They do nothing until `kvstore.instrument` enables them."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from kvstore.client.spans import Spans

RequestHook = Callable[[object], AbstractContextManager[object]]


class Tracing:
    """Shared by a client, its queues, and each asyncio client that a blocking client starts."""

    spans: Spans | None = None
    around_request: RequestHook | None = None

    def traceparent(self) -> str:
        """Return the W3C `traceparent` to store in a new job, or an empty string."""
        return self.spans.traceparent() if self.spans else ""


class Traceable:
    _tracing: Tracing

    @property
    def around_request(self) -> RequestHook | None:
        """A function that receives each read or write, such as a `Txn`, and returns a context manager in which the
        request and its retries run. It must not block. `kvstore.instrument` replaces it."""
        return self._tracing.around_request

    @around_request.setter
    def around_request(self, hook: RequestHook | None) -> None:
        self._tracing.around_request = hook
