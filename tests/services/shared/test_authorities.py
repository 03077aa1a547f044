"""`SSL_CERT_FILE` may contain an issuing CA without its root."""

from __future__ import annotations

import ssl
from contextlib import nullcontext
from pathlib import Path

import aiohttp
import pytest
from aiohttp import test_utils, web

from kvstore.system.tls.certificates import server_context
from services.shared.emails.mailers import NotSent
from services.shared.emails.smtp import SmtpMailer
from services.shared.http.connections import create_connector
from services.shared.tls import aiohttp_ssl
from tests.services.shared.emails.samples import MAIL, with_password
from tests.support.fakes.mail_server import EmailServer
from tests.support.fakes.pki import Pki

pytestmark = pytest.mark.integration


@pytest.mark.filterwarnings("ignore:Session.login_data is deprecated")
@pytest.mark.parametrize("issuer", ["issuing", "sibling"])
async def test_issuing_ca_is_trusted_but_its_sibling_is_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, issuer: str
) -> None:
    pki = Pki(tmp_path)
    pki.write_intermediate_cas()
    monkeypatch.setenv("SSL_CERT_FILE", pki.files(ca="issuing").ca)
    tls = server_context(pki.files(f"n1-{issuer}"))
    async with EmailServer.open(tls, starts_tls=False) as mail_server:
        with nullcontext() if issuer == "issuing" else pytest.raises(NotSent, match="certificate verify failed"):
            await SmtpMailer(with_password(mail_server.url, scheme="smtps")).send(MAIL)
    server = test_utils.TestServer(web.Application())
    await server.start_server(ssl=tls)
    async with server, aiohttp.ClientSession(connector=create_connector()) as session:
        with nullcontext() if issuer == "issuing" else pytest.raises(ssl.SSLCertVerificationError):
            (await session.get(server.make_url("/"))).release()


def test_authorities_are_loaded_again_only_after_a_change(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "authorities.pem"
    monkeypatch.setenv("SSL_CERT_FILE", str(file))
    first = aiohttp_ssl()
    assert aiohttp_ssl() is first
    file.write_bytes(Path(Pki(tmp_path).files().ca).read_bytes())
    assert aiohttp_ssl() is not first
