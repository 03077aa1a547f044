"""An SMTP server that counts and discards emails: `python -m bench.sale.mail_server PORT`.

Unlike a real mail server, it shares CPU cores with the shop, so it does as little as possible. The reply to `NOOP`
contains the number of emails received.
"""

from __future__ import annotations

import asyncio
import sys
from typing import Final, cast

import uvloop

_RESPONSES: Final = {b"DATA": b"354 send data\r\n", b"QUIT": b"221 bye\r\n"}


class _Connection(asyncio.Protocol):
    """An SMTP session. Pipelining is not advertised, so the client waits for each reply."""

    email_count = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._write = cast("asyncio.Transport", transport).write
        self._received = b""
        self._is_in_email = False
        self._write(b"220 ready\r\n")

    def data_received(self, data: bytes) -> None:
        self._received += data
        if not self._received.endswith(b"\r\n.\r\n" if self._is_in_email else b"\r\n"):
            return
        command = b"" if self._is_in_email else self._received[:4].upper()
        _Connection.email_count += self._is_in_email
        self._received, self._is_in_email = b"", command == b"DATA"
        self._write(_RESPONSES.get(command) or b"250 %d\r\n" % _Connection.email_count)


async def _serve(port: int) -> None:
    await (await asyncio.get_running_loop().create_server(_Connection, "127.0.0.1", port)).serve_forever()


if __name__ == "__main__":
    uvloop.run(_serve(int(sys.argv[1])))
