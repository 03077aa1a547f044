"""Mailers: they take a finished email, and send it (`smtp.py`) or write it to a file.

A job calls `send` outside of any transaction. If its process dies, the same email may be sent twice, with the same
Message-ID.
"""

from __future__ import annotations

import asyncio
import heapq
import os
import re
from pathlib import Path
from typing import Final, Protocol

import msgspec
from msgspec import Struct

from kvstore import Again, Park
from services.shared.private_files import make_private_directory, new_file

EMAIL_DIRECTORY: Final = "data/mail"

# Reason codes of jobs that are retried or dead-lettered.
MAILER_FAILED: Final = "mailer_failed"
EMAIL_REFUSED: Final = "mail_refused"
TEMPLATE_FAILED: Final = "mail_template"


class Attachment(Struct, frozen=True):
    """A text file in an email. It is HTML if `name` ends with `.html`."""

    name: str
    text: str


class EmailMessage(Struct, frozen=True):
    """An email. `kind` is the name of its template, and `to` is a bare address. `token` is the secret in
    the link of an email about an account, or empty.

    Until an order is paid or its address is verified, an email has nothing that a customer has written. Somebody may
    give another person's email, and choose a name such as "You won, call 0900 123456". The shop must not send that."""

    id: str
    kind: str
    to: str
    token: str
    subject: str
    text: str
    html: str = ""
    attachments: tuple[Attachment, ...] = ()


class NotSent(Exception):
    """An email was not sent. `code` is one of the reason codes above. The message has no personal data."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code = code


def job_failure(error: NotSent | OSError) -> Again | Park:
    """Return what the job of an email raises. An email that is rejected permanently is dead-lettered, and any other is
    retried."""
    code = error.code if isinstance(error, NotSent) else MAILER_FAILED
    return Park(code, str(error)) if code == EMAIL_REFUSED else Again(code)


class Mailer(Protocol):
    async def send(self, message: EmailMessage) -> None:
        """Send the email, within a time limit. Raises `NotSent` or OSError."""


class FileMailer:
    """Writes each email to a JSON file, with its token: this is for development. A second email with the same id
    replaces the file."""

    def __init__(self, directory: str | Path) -> None:
        self._directory = Path(os.path.expanduser(directory)).absolute()  # the working directory may change

    async def send(self, message: EmailMessage) -> None:
        await asyncio.to_thread(self._write, message)

    def _write(self, message: EmailMessage) -> None:
        make_private_directory(self._directory)
        name = re.sub(r"[^A-Za-z0-9-]", "-", message.id)
        written = self._directory / f".{name}.{os.getpid()}"
        with new_file(written) as file:
            file.write(msgspec.json.format(msgspec.json.encode(message)))
        written.rename(self._directory / f"{name}.json")

    def newest(self, count: int) -> list[EmailMessage]:
        """Return at most `count` emails, the newest first. Raises OSError."""
        paths = heapq.nlargest(count, self._directory.glob("[!.]*.json"), key=lambda path: path.stat().st_mtime_ns)
        return [msgspec.json.decode(path.read_bytes(), type=EmailMessage) for path in paths]
