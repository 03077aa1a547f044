from __future__ import annotations

import asyncio
import re
import ssl
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.orders.emails.template_values import EXAMPLES as ORDER_EXAMPLES
from services.shared.emails import smtp
from services.shared.emails.mailers import EmailMessage, NotSent
from services.shared.emails.options import configure_email
from services.shared.emails.rendering import Templates
from services.shared.emails.smtp import SmtpMailer
from services.shared.serving.serve import CannotServe
from services.users.email_jobs import EXAMPLES as USER_EXAMPLES
from tests.services.shared.emails.samples import MAIL, with_password
from tests.support.fakes.mail_server import PASSWORD, EmailServer
from tests.support.fakes.pki import Pki

pytestmark = pytest.mark.integration

EXAMPLES = ORDER_EXAMPLES | USER_EXAMPLES
TEMPLATES = Templates()


async def failure_code(url: str, mail: EmailMessage = MAIL) -> str:
    with pytest.raises(NotSent) as raised:
        await SmtpMailer(url).send(mail)
    assert "ada" not in str(raised.value)
    return raised.value.code


async def test_multipart_email_is_delivered_without_header_injection() -> None:
    async with EmailServer.open() as server:
        encoded = "=?utf-8?q?a=0D=0ABcc:_eve@example.com?="
        for message in (MAIL, replace(MAIL, subject=encoded, to="zoë@example.com")):
            await SmtpMailer(server.url).send(message)
        for to in ("a@example.com\r\nBcc: b@example.com", "a@example.com,b@example.com", "A <a@example.com>"):
            assert await failure_code(server.url, replace(MAIL, to=to)) == "mail_refused"
    (to, first), (other, second) = server.mails
    assert (to, other) == (["ada@xn--bcher-kva.example"], ["zoë@example.com"])
    assert (first["Bcc"], second["Bcc"], first["Subject"]) == (None, None, "订单 Bcc: eve@example.com")
    assert (first["From"], first["Message-ID"]) == ("Lamps <shop@lamps.example>", second["Message-ID"])
    assert first["Date"]
    assert [part.get_content().split() for part in first.iter_parts()] == [["你好", ".", "end"], ["<p>你好</p>"]]


async def test_only_permanent_recipient_errors_are_final_and_login_needs_tls() -> None:
    async with EmailServer.open() as server:
        assert await failure_code(with_password(server.url)) == "mailer_failed"  # the server does not offer STARTTLS
        assert server.logins == []
        server.rcpt_reply = lambda: "451 later, ada"
        assert await failure_code(server.url) == "mailer_failed"
        for sender_error in (
            "554 5.7.1 <ada>: Relay access denied",
            "530 sign in first",
            "550 5.4.5 quota",
            "550 5.2.251",
            "550 5.1.8 Access denied",
            "550 5.1.1 <shop@lamps.example>: Sender address rejected",
            "550 Domain lamps.example has exceeded the max emails per hour",
            "550 RP:QRC 163 smtp13",
            "550 Only 5 recipients per 5 minutes allowed",
            "552 User has exceeded outgoing email quota",
            "550 Outgoing mail from lamps.example has been suspended",
            "550 SMTP AUTH is required for message submission on port 587",
        ):
            server.rcpt_reply = partial(str, sender_error)
            assert await failure_code(server.url) == "mailer_failed"
        for recipient_error in ("550 No such user: ada", "550 Unrouteable address", "550 Mailbox unavailable"):
            server.rcpt_reply = partial(str, recipient_error)
            assert await failure_code(server.url) == "mail_refused"
    assert (await failure_code(server.url), server.mails) == ("mailer_failed", [])


@pytest.mark.filterwarnings("ignore:Session.login_data is deprecated")
@pytest.mark.parametrize("scheme", ["smtp", "smtps"])
@pytest.mark.parametrize(
    ("certificate", "trusted", "is_valid"),
    [("proxy", "ca", True), ("proxy", "stranger", False), ("elsewhere", "ca", False), ("n1-expired", "ca", False)],
)
async def test_password_is_sent_only_if_the_certificate_is_valid(
    pki: Pki, monkeypatch: pytest.MonkeyPatch, scheme: str, certificate: str, trusted: str, is_valid: bool
) -> None:
    files = pki.files(certificate, trusted)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(files.certificate, files.key)
    monkeypatch.setenv("SSL_CERT_FILE", files.ca)
    async with EmailServer.open(tls, starts_tls=scheme == "smtp") as server:
        if is_valid:
            mailer = SmtpMailer(with_password(server.url, scheme=scheme))
            await mailer.send(replace(MAIL, to="zoë@example.com"))
            await mailer.send(MAIL)
            assert (server.logins, len(server.mails)) == ([(PASSWORD, True)], 2)
            assert await failure_code(with_password(server.url, "wrong", scheme)) == "mailer_failed"
        else:
            with pytest.raises(NotSent, match="certificate verify failed"):
                await SmtpMailer(with_password(server.url, scheme=scheme)).send(MAIL)
            assert (server.logins, server.mails) == ([], [])


async def test_connections_are_pooled_reopened_and_closed_when_idle(monkeypatch: pytest.MonkeyPatch) -> None:
    async def are_closed() -> bool:
        return all(connection.transport is None for connection in server.connections)

    monkeypatch.setattr(smtp, "CONNECTIONS_MAX", 2)
    async with EmailServer.open() as server:
        mailer = SmtpMailer(server.url)
        await asyncio.gather(*(mailer.send(MAIL) for _ in range(6)))
        assert (server.accepted, len(server.mails)) == (2, 6)
        server.hang_up()
        await mailer.send(MAIL)
        monkeypatch.setattr(smtp, "_IDLE_TIMEOUT_S", 0.01)
        server.hang_up()
        await SmtpMailer(server.url).send(MAIL)
        await until(are_closed, PATIENCE_S, "the idle connection to close", poll_s=0.01)
        assert len(server.mails) == 8


@pytest.mark.parametrize(
    "content", ["plain", "long words " * 200, "x" * 2000, "--=_part-- \x00 =41 订单 " * 30], ids=len
)
async def test_subject_and_body_arrive_unchanged(content: str) -> None:
    text = f"{content}\n.\n..\n--=_part\nend \n"
    async with EmailServer.open() as server:
        mailer = SmtpMailer(server.url.replace("Lamps", '"灯, Ltd."'))
        await mailer.send(replace(MAIL, subject=content, text=text, html=text))
        await mailer.send(replace(MAIL, text=text, html=""))
    (_, multipart), (_, plain) = server.mails
    assert (multipart["Subject"], multipart["From"].addresses[0].display_name, multipart.defects) == (
        content.strip(),
        "灯, Ltd.",
        [],
    )
    assert [part.get_content() for part in (*multipart.iter_parts(), plain)] == [text.replace("\n", "\r\n")] * 3


@pytest.mark.parametrize(
    "url",
    [
        "http://u:secret@host:25?from=A <a@b.example>",
        "smtp://u:secret@host",
        "smtp://u:secret/x@host?from=A <a@b.example>",
        "smtp://u:secret@host?from=A <a@b.example>&tls=off",
        "smtp://u:secret@host?from=A <a@b.example>&tsl=on",
    ],
)
def test_invalid_url_is_rejected_without_leaking_its_password(url: str) -> None:
    with pytest.raises(CannotServe, match="bad_mail_url") as raised:
        SmtpMailer(url)
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize("query", ["from={}", "from={}&tls=off", "tls=off&from={}"])
@pytest.mark.parametrize("name", ["Tea & Linen", "Tea&Linen"])
def test_sender_name_may_contain_an_ampersand(query: str, name: str) -> None:
    assert SmtpMailer("smtp://localhost?" + query.format(f"{name} <a@b.example>")).name == name


def test_shop_url_without_scheme_is_rejected() -> None:
    with pytest.raises(CannotServe, match="SHOP_URL must look like"):
        configure_email({"shop_url": "lamps.example", "email_directory": "", "overlay": ""}, {})


def test_unwritable_email_directory_prevents_startup(tmp_path: Path) -> None:
    options = {"shop_url": "", "overlay": ""}
    assert configure_email(options | {"email_directory": str(tmp_path / "data/mail")}, {})[0]
    (tmp_path / "data").touch()  # permissions would not stop root
    with pytest.raises(CannotServe, match=r"emails cannot be written to .*: set MAIL_URL"):
        configure_email(options | {"email_directory": str(tmp_path / "data/mail")}, {})


@pytest.mark.parametrize("kind", EXAMPLES)
def test_every_email_is_fully_translated(kind: str) -> None:
    english, unknown, chinese = (
        TEMPLATES.write("1", kind, "", language, EXAMPLES[kind]) for language in ("en", "../fr", "zh-CN")
    )
    assert unknown == english
    untranslated = f"{EXAMPLES[kind]} kvstore shop"
    words = re.findall(r"[A-Za-z]+", re.sub(r"http\S+", "", chinese.subject + chinese.text))
    assert [word for word in words if word not in untranslated] == []
