"""A sample email, and SMTP URLs with credentials."""

from __future__ import annotations

from urllib.parse import quote

from services.shared.emails.mailers import EmailMessage
from tests.support.fakes.mail_server import PASSWORD

MAIL = EmailMessage(
    "7/ab", "notice", "ada@bücher.example", "", "订单\r\nBcc: eve@example.com", "你好\n.\nend\n", "<p>你好</p>"
)


def with_password(url: str, password: str = PASSWORD, scheme: str = "smtp") -> str:
    return url.replace("smtp://", f"{scheme}://shop:{quote(password, safe='')}@")
