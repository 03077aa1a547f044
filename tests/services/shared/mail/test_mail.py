"""Mails from their templates to an SMTP server."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from services.orders.mails.contents import EXAMPLES as OF_ORDERS
from services.shared.mail.mailers import Mail, NotSent
from services.shared.mail.smtp import SmtpMailer
from services.shared.mail.writing import Templates
from services.shared.web.serve import CannotServe
from services.users.mail_jobs import EXAMPLES as OF_USERS
from tests.services.helpers.mail_server import MailServer

EXAMPLES = OF_ORDERS | OF_USERS
MAIL = Mail("7/ab", "notice", "ada@bücher.example", "", "订单\r\nBcc: eve@example.com", "你好\n.\nend\n", "<p>你好</p>")


async def code_of(url: str, mail: Mail = MAIL) -> str:
    with pytest.raises(NotSent) as raised:
        await SmtpMailer(url).send(mail)
    assert "ada" not in str(raised.value)
    return raised.value.code


async def test_a_mail_arrives_as_text_and_html_at_one_receiver() -> None:
    async with MailServer.open() as server:
        encoded = "=?utf-8?q?a=0D=0ABcc:_eve@example.com?="
        for mail in (MAIL, replace(MAIL, subject=encoded, to="zoë@example.com")):
            await SmtpMailer(server.url).send(mail)
        for to in ("a@example.com\r\nBcc: b@example.com", "a@example.com,b@example.com", "A <a@example.com>"):
            assert await code_of(server.url, replace(MAIL, to=to)) == "mail_refused"
    (to, first), (other, second) = server.mails
    assert (to, other) == (["ada@xn--bcher-kva.example"], ["zoë@example.com"])
    assert (first["Bcc"], second["Bcc"], first["Subject"]) == (None, None, "订单 Bcc: eve@example.com")
    assert (first["From"], first["Message-ID"]) == ("Lamps <shop@lamps.example>", second["Message-ID"])
    assert first["Date"]
    assert [part.get_content().split() for part in first.iter_parts()] == [["你好", ".", "end"], ["<p>你好</p>"]]


async def test_only_a_refusal_for_good_is_final_and_no_password_goes_out_in_clear() -> None:
    async with MailServer.open() as server:
        assert await code_of(server.url.replace("//", "//shop:secret@")) == "mailer_failed"  # it has no STARTTLS
        server.answer = lambda: "451 later, ada"
        assert await code_of(server.url) == "mailer_failed"
        server.answer = lambda: "550 no ada here"
        assert await code_of(server.url) == "mail_refused"
    assert (await code_of(server.url), server.mails) == ("mailer_failed", [])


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
def test_a_wrong_url_is_refused_without_its_password(url: str) -> None:
    with pytest.raises(CannotServe, match="bad_mail_url") as raised:
        SmtpMailer(url)
    assert "secret" not in str(raised.value)


def test_each_mail_has_both_languages() -> None:
    templates = Templates()
    templates.check(EXAMPLES)
    assert {templates.language_of(kind, "zh-CN") for kind in EXAMPLES} == {"zh"}
    assert templates.language_of("order-paid", "../fr") == "en"


def test_a_shop_replaces_a_template_and_adds_a_language(tmp_path: Path) -> None:
    (tmp_path / "de").mkdir()
    (tmp_path / "de/order-paid.txt").write_text("{{ number }} ist bezahlt\n\n{{ shop_name }}\n\nAnsehen:\n{{ link }}")
    templates = Templates("<Lamps>", directory=tmp_path)
    templates.check(EXAMPLES)
    mail = templates.write("1", "order-paid", "a@example.com", "de-AT", EXAMPLES["order-paid"])
    assert (mail.subject, "<Lamps>" in mail.text, "<Lamps>" in mail.html) == ("1234 ist bezahlt", True, False)
    assert 'href="https://shop.example/"' in mail.html


@pytest.mark.parametrize(
    ("name", "text", "words"),
    [
        ("en/order-paid.txt", "Paid\n\n{{ totl }}", "'totl' is undefined"),
        ("en/order-paid.txt", "Paid\n\n{% if %}", "line 3 of en/order-paid.txt"),
        ("en/order-paid.txt", "Only one line", "needs a line with the subject"),
        ("en/order-payed.txt", "Paid\n\nThanks", "no mail uses"),
        ("layout.html", "{{ 1 / 0 }}", "layout.html has an error"),
    ],
)
def test_an_error_in_a_template_is_found_at_the_start(tmp_path: Path, name: str, text: str, words: str) -> None:
    (tmp_path / "en").mkdir()
    (tmp_path / name).write_text(text)
    with pytest.raises(CannotServe, match=words):
        Templates(directory=tmp_path).check(EXAMPLES)
