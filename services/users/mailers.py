"""Mailers: how a deployment sends the shop's mails.

A mailer is an object with a method `send`. `--mailer module:function` names a function without arguments that returns
it. Each process calls that function once.

A worker calls `send` outside of any transaction. If a worker dies, `send` may be called twice for the same mail. Both
calls have the same `Mail.id`, which you can pass on as an idempotency key. If `send` raises, the mail is tried again
with growing pauses, for half an hour.

`FileMailer` is for development: it writes each mail to a file, with its token.
"""

from __future__ import annotations

import asyncio
import os
import re
from pathlib import Path
from typing import Final, Protocol

import msgspec
from msgspec import Struct

from services.shared.private_files import make_private_directory, new_file
from services.shared.web.serve import CannotServe, load_function

MAIL_DIRECTORY: Final = "data/mail"

_SEND_TIMEOUT_S: Final = 30.0  # a mail server that takes longer is down


class Mail(Struct, frozen=True):
    """A mail to a user. `kind` never changes, so a mailer can have its own texts. `token` is empty if the mail is only
    a notice. `to` is a bare address.

    A mail has nothing that a user has written, not even a name. Somebody may register with another person's email, and
    choose a name such as "You won, call 0900 123456". The shop must not send that."""

    id: str
    kind: str
    to: str
    token: str
    subject: str
    text: str


class Mailer(Protocol):
    async def send(self, mail: Mail) -> None:
        """Send the mail. Raise anything if it cannot be sent now."""


async def send(mailer: Mailer, mail: Mail) -> None:
    """Send a mail within `_SEND_TIMEOUT_S`. Raises TimeoutError, and whatever the mailer raises."""
    async with asyncio.timeout(_SEND_TIMEOUT_S):
        await mailer.send(mail)


def load_mailer(name: str) -> Mailer:
    """Call the function that `name` gives as `module:function`, and return its mailer. Raises `CannotServe`."""
    mailer: Mailer = load_function(name)()
    if not callable(getattr(mailer, "send", None)):
        raise CannotServe("not_a_mailer", f"the object that {name} returns has no method `send`")
    return mailer


class FileMailer:
    """Writes each mail to a JSON file, named by the mail's id. A second mail with the same id replaces the file."""

    def __init__(self, directory: str | Path) -> None:
        self._directory = Path(os.path.expanduser(directory)).absolute()  # the working directory may change

    async def send(self, mail: Mail) -> None:
        await asyncio.to_thread(self._write, mail)

    def _write(self, mail: Mail) -> None:
        make_private_directory(self._directory)
        name = re.sub(r"[^A-Za-z0-9-]", "-", mail.id)
        written = self._directory / f".{name}.{os.getpid()}"
        with new_file(written) as file:
            file.write(msgspec.json.format(msgspec.json.encode(mail)))
        written.rename(self._directory / f"{name}.json")
