"""Email backends, which send a rendered message over SMTP (`smtp.py`) or write it to a file.

Jobs call `send` outside any transaction, so a crash may cause an email to be sent twice with the same Message-ID.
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
from kvstore.unstable import make_private_directory
from services.shared.private_files import create_private_file

EMAIL_DIRECTORY: Final = "data/mail"

# Reason codes for retried and dead-lettered jobs.
MAILER_FAILED: Final = "mailer_failed"
EMAIL_REFUSED: Final = "mail_refused"
TEMPLATE_FAILED: Final = "mail_template"


class Attachment(Struct, frozen=True):
    """A text attachment, sent as HTML if `name` ends with `.html`."""

    name: str
    text: str


class EmailMessage(Struct, frozen=True):
    """A rendered email. `kind` is the template name, `to` is a bare address, and `token` is the secret in an account
    link, if any.

    Emails must not include customer-supplied text until the order is paid or the address is verified. Otherwise a
    spammer could enter a victim's address with a name such as "You won, call 0900 123456".
    """

    id: str
    kind: str
    to: str
    token: str
    subject: str
    text: str
    html: str = ""
    attachments: tuple[Attachment, ...] = ()


class NotSent(Exception):
    """An email was not sent. `code` is one of the reason codes above. The message contains no personal data.

    `reply` quotes the server's rejection of the recipient or the content, if any, without the recipient's address.
    """

    def __init__(self, code: str, message: str, reply: str = "") -> None:
        super().__init__(message)
        self.code = code
        self.reply = reply


class UnknownRecipient(NotSent):
    """The mail server reported that the recipient's mailbox does not exist, so a retry cannot help."""

    def __init__(self, reply: str = "") -> None:
        message = "the server rejected the recipient with 5.1.1: the mailbox does not exist"
        super().__init__(EMAIL_REFUSED, message, reply)


class EmailDeclined(NotSent):
    """The mail server declined an email without blaming its recipient, so a retry may help.

    Unless the reply `blames_sender`, the cause may be either this email or the shop's account.
    """

    def __init__(self, message: str, reply: str, *, blames_sender: bool) -> None:
        super().__init__(MAILER_FAILED, message, reply)
        self.blames_sender = blames_sender


class MailServerFailed(NotSent):
    """The mail server failed before it saw the recipient, so every email would fail.

    Unlike the message, `summary` quotes the server only if it rejected the sender.
    """

    def __init__(self, message: str, summary: str, *, is_login_rejected: bool, is_busy: bool = False) -> None:
        super().__init__(MAILER_FAILED, message)
        self.summary = summary
        self.is_login_rejected = is_login_rejected
        self.is_busy = is_busy  # the server asked us to try again later


def job_failure(error: NotSent | OSError) -> Again | Park:
    code = error.code if isinstance(error, NotSent) else MAILER_FAILED
    return Park(code, str(error)) if code == EMAIL_REFUSED else Again(code)


class Mailer(Protocol):
    async def send(self, message: EmailMessage) -> None:
        """Send the email, with a timeout. Raises `NotSent` or OSError."""


class FileMailer:
    """A development backend that writes each email, including its token, to a JSON file named after its id."""

    def __init__(self, directory: str | Path) -> None:
        self._directory = Path(os.path.expanduser(directory)).absolute()  # the working directory may change

    async def send(self, message: EmailMessage) -> None:
        await asyncio.to_thread(self._write, message)

    def _write(self, message: EmailMessage) -> None:
        make_private_directory(self._directory)
        name = re.sub(r"[^A-Za-z0-9-]", "-", message.id)
        temp_path = self._directory / f".{name}.{os.getpid()}"
        with create_private_file(temp_path) as file:
            file.write(msgspec.json.format(msgspec.json.encode(message)))
        temp_path.rename(self._directory / f"{name}.json")

    def newest(self, count: int) -> list[EmailMessage]:
        """Return up to `count` emails, newest first. Raises OSError."""
        paths = heapq.nlargest(count, self._directory.glob("[!.]*.json"), key=lambda path: path.stat().st_mtime_ns)
        return [msgspec.json.decode(path.read_bytes(), type=EmailMessage) for path in paths]
