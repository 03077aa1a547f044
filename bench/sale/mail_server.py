"""An SMTP server that counts emails and drops them: `python -m bench.sale.mail_server PORT`.

A shop's mail server runs on another machine. This one shares the cores with the shop, so it does as little as it can.
The shop still sends each command and each byte. The response to `NOOP` has the number of emails so far.
"""

from __future__ import annotations

import asyncio
import sys
from typing import Final, cast

import uvloop

_RESPONSES: Final = {b"DATA": b"354 go on\r\n", b"QUIT": b"221 bye\r\n"}


class _Connection(asyncio.Protocol):
    """It offers no pipelining, so the client waits for each response."""

    mails = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._write = cast("asyncio.Transport", transport).write
        self._received, self._is_in_email = b"", False
        self._write(b"220 ready\r\n")

    def data_received(self, data: bytes) -> None:
        self._received += data
        if not self._received.endswith(b"\r\n.\r\n" if self._is_in_email else b"\r\n"):
            return
        command = b"" if self._is_in_email else self._received[:4].upper()
        _Connection.mails += self._is_in_email
        self._received, self._is_in_email = b"", command == b"DATA"
        self._write(_RESPONSES.get(command) or b"250 %d\r\n" % _Connection.mails)


async def _serve(port: int) -> None:
    await (await asyncio.get_running_loop().create_server(_Connection, "127.0.0.1", port)).serve_forever()


if __name__ == "__main__":
    uvloop.run(_serve(int(sys.argv[1])))
