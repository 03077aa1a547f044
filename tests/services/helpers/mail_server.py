"""An SMTP server that keeps its mails, and refuses when it is told to."""

from __future__ import annotations

import asyncio
import email
import email.policy
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from email.message import EmailMessage

from aiosmtpd.smtp import SMTP, Envelope, Session

TAKEN = "250 OK"


class MailServer:
    """`answer` gives the reply to each receiver. `mails` has the receivers and the message of each mail."""

    def __init__(self) -> None:
        self.mails: list[tuple[list[str], EmailMessage]] = []
        self.answer: Callable[[], str] = lambda: TAKEN
        self.url = ""

    @classmethod
    @asynccontextmanager
    async def open(cls) -> AsyncIterator[MailServer]:
        self = cls()
        connections: list[SMTP] = []

        def connection() -> SMTP:
            connections[:] = [one for one in connections if one.transport is not None]
            connections.append(SMTP(self, hostname="mail.example", enable_SMTPUTF8=True))
            return connections[-1]

        async with await asyncio.get_running_loop().create_server(connection, "127.0.0.1", 0) as server:
            self.url = f"smtp://127.0.0.1:{server.sockets[0].getsockname()[1]}?from=Lamps <shop@lamps.example>"
            try:
                yield self
            finally:
                for one in connections:
                    if one.transport is not None:
                        one.transport.close()

    async def handle_RCPT(self, _: SMTP, __: Session, envelope: Envelope, address: str, ___: list[str]) -> str:
        answer = self.answer()
        if answer == TAKEN:
            envelope.rcpt_tos.append(address)
        return answer

    async def handle_DATA(self, _: SMTP, __: Session, envelope: Envelope) -> str:
        message = email.message_from_bytes(envelope.original_content or b"", policy=email.policy.default)
        self.mails.append((envelope.rcpt_tos, message))
        return TAKEN
