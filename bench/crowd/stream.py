"""An HTTP connection whose last response may be a stream of server-sent events."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator

from bench.sale.connections import Connection


class StreamingConnection(Connection):
    _stream: asyncio.StreamReader | None = None

    async def events(self, request: bytes) -> AsyncGenerator[bytes, None]:
        """Send a request, yield each event that contains data, and close the connection.

        Raises OSError or EOFError if the stream is rejected or interrupted.
        """
        if self.transport is None:
            await self.open()
        if self.transport is None:
            raise ConnectionError("the server closed the connection")
        self._stream = stream = asyncio.StreamReader()
        self.transport.write(request)
        try:
            if b"text/event-stream" not in (head := await stream.readuntil(b"\r\n\r\n")):
                raise ConnectionError(f"the response is not a stream: {head[:400]!r}")
            rest = b""
            while size := int(await stream.readuntil(b"\r\n"), 16):
                *events, rest = (rest + (await stream.readexactly(size + 2))[:-2]).split(b"\n\n")
                for event in events:
                    if b"data:" in event:
                        yield event
        finally:
            self._stream = None
            self.close()

    def data_received(self, data: bytes) -> None:
        if self._stream is None:
            super().data_received(data)
        else:
            self._stream.feed_data(data)

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        if self._stream is not None:
            self._stream.feed_eof()
