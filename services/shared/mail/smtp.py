"""Sends mails to the SMTP server that `MAIL_URL` names.

    smtp://USER:PASSWORD@mail.example?from=Lamps <shop@lamps.example>

`smtp` is port 587 and demands STARTTLS. `smtps` is port 465, with TLS from the start. Both check the certificate. A
password is never sent without TLS. Without one, `smtp` uses no TLS for a server on this machine, or with `tls=off`.
"""

from __future__ import annotations

import asyncio
import email.policy
import hashlib
import re
import ssl
from email.headerregistry import Address
from email.message import EmailMessage
from email.utils import formatdate, parseaddr
from typing import Final
from urllib.parse import unquote, urlsplit

import aiosmtplib
import idna

from services.shared.mail.mailers import MAIL_REFUSED, MAILER_FAILED, Mail, NotSent
from services.shared.web.serve import CannotServe, is_loopback

_SEND_TIMEOUT_S: Final = 30.0  # a mail server that takes longer is down
_PORTS: Final = {"smtp": 587, "smtps": 465}
# One mailbox, and nothing that could begin another one or a header. Mail libraries would decode `=?…?=`.
_BARE: Final = re.compile(r'(?!.*=\?)([^\s@<>(),;:"\\\[\]]+)@([^\s@<>(),;:"\\\[\]]+)')
_SEVEN_BITS: Final = email.policy.SMTP.clone(cte_type="7bit")  # every server takes that


class SmtpMailer:
    """Sends each mail on a connection of its own. `name` is the sender's name. Raises `CannotServe` `bad_mail_url`."""

    def __init__(self, url: str) -> None:
        try:
            parts = urlsplit(url)
            self._port = parts.port or _PORTS[parts.scheme]
        except (ValueError, KeyError):
            raise _bad_url("it must begin with smtp:// or smtps://, and a port must be a number") from None
        # Not `parse_qsl`: it would turn the + of an address into a space.
        options = {name: unquote(value) for name, _, value in (one.partition("=") for one in parts.query.split("&"))}
        self.name, address = parseaddr(options.pop("from", ""))
        sender, is_tls_off = _ascii_domain(address), options.pop("tls", None)
        if sender is None or not self.name or not self.name.isprintable():
            raise _bad_url("`from` needs the name and the address of the shop")
        if parts.scheme not in _PORTS or not parts.hostname or parts.path.strip("/") or parts.fragment:
            raise _bad_url("it needs smtp:// or smtps:// and a host. In a password, write / ? # as %2F %3F %23")
        if options or is_tls_off not in (None, "off") or (is_tls_off and parts.scheme == "smtps"):
            raise _bad_url("its only options are `from`, and with smtp:// `tls=off`")
        if is_tls_off and parts.username:
            raise _bad_url("with `tls=off`, the password would be sent in clear")
        self._sender, self._host = sender, parts.hostname
        self._user = unquote(parts.username) if parts.username else None
        self._password = unquote(parts.password or "") if parts.username else None
        self._begins_with_tls = parts.scheme == "smtps"
        is_plain = bool(is_tls_off) or (is_loopback(self._host) and not self._user)
        self._starts_tls = not (self._begins_with_tls or is_plain)
        self._tls = ssl.create_default_context() if self._begins_with_tls or self._starts_tls else None

    async def send(self, mail: Mail) -> None:
        """Raises `NotSent`: `mail_refused` if the server refuses this mail for good, otherwise `mailer_failed`."""
        to = _ascii_domain(mail.to)
        if to is None:
            raise NotSent(MAIL_REFUSED, "the receiver is not one bare address")
        try:
            async with asyncio.timeout(_SEND_TIMEOUT_S):
                await aiosmtplib.send(
                    self._message(mail, to),
                    sender=self._sender,
                    recipients=[to],
                    mail_options=[] if (to + self._sender).isascii() else ["SMTPUTF8"],
                    hostname=self._host,
                    port=self._port,
                    local_hostname=self._sender.rpartition("@")[2],
                    username=self._user,
                    password=self._password,
                    use_tls=self._begins_with_tls,
                    start_tls=self._starts_tls,
                    tls_context=self._tls,
                )
        # The server's own words about a mail may quote its receiver, so only their number is passed on.
        except aiosmtplib.SMTPRecipientsRefused as refused:
            raise _refusal("the receiver", refused.recipients[0].code) from None
        except aiosmtplib.SMTPDataError as refused:
            raise _refusal("the mail", refused.code) from None
        except aiosmtplib.SMTPNotSupported as error:
            raise NotSent(MAILER_FAILED if to.isascii() else MAIL_REFUSED, str(error)) from None
        except (aiosmtplib.SMTPException, OSError) as error:
            raise NotSent(MAILER_FAILED, f"{type(error).__name__}: {error}") from None

    def _message(self, mail: Mail, to: str) -> bytes:
        message = EmailMessage(_SEVEN_BITS.clone(utf8=not (to + self._sender).isascii()))
        local, _, domain = self._sender.rpartition("@")
        message["From"], message["To"] = Address(self.name, local, domain), to
        # A line break, also an encoded one, would begin another header.
        message["Subject"] = " ".join(mail.subject.replace("=?", "= ?").split())
        message["Date"] = formatdate(usegmt=True)
        message["Message-ID"] = f"<{hashlib.sha256(mail.id.encode()).hexdigest()[:32]}@{domain}>"
        message["Auto-Submitted"] = "auto-generated"  # no "out of office" comes back
        message.set_content(mail.text)
        if mail.html:
            message.add_alternative(mail.html, subtype="html")
        return message.as_bytes()


def _ascii_domain(address: str) -> str | None:
    """Return the address with its domain as name servers know it, or None if it is not one bare address."""
    found = _BARE.fullmatch(address) if address.isprintable() else None
    try:
        return f"{found[1]}@{idna.encode(found[2], uts46=True).decode()}" if found else None
    except idna.IDNAError:
        return None


def _refusal(what: str, status: int) -> NotSent:
    return NotSent(MAIL_REFUSED if status >= 500 else MAILER_FAILED, f"the server refuses {what} with {status}")


def _bad_url(why: str) -> CannotServe:
    example = "smtp://USER:PASSWORD@mail.example?from=Lamps <shop@lamps.example>"
    return CannotServe("bad_mail_url", f"MAIL_URL cannot be used: {why}. An example: {example}")
