from __future__ import annotations

import re
from contextlib import AsyncExitStack
from email.message import EmailMessage
from pathlib import Path

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from demo.seed.prices import INVOICING
from services.shared.emails.smtp import SmtpMailer
from tests.services.orders.emails.mailing import place_guest_order
from tests.services.orders.ordering import CARD
from tests.services.pages.conftest import Pages
from tests.support.fakes.mail_server import EmailServer
from tests.support.shop.paid_shop import PaidShop


async def test_confirmation_includes_address_seller_terms_and_invoice(store: kvstore.Client, tmp_path: Path) -> None:
    async def follow_document_link(count: int) -> EmailMessage:
        async def is_ready() -> bool:
            return len(server.mails) == len(await paid_shop.get(f"{path}/documents", paid_shop.staff)) == count

        await until(is_ready, PATIENCE_S, "the email and the document", poll_s=0.02)
        message = server.mails[-1][1]
        await guest.open(re.findall(r"/orders/\d+/documents\S+", message.get_body(("plain",)).get_content())[0])
        return message

    async with AsyncExitStack() as stack:
        server = await stack.enter_async_context(EmailServer.open())
        paid_shop = await stack.enter_async_context(
            PaidShop(store, tmp_path, with_users=True, mailer=SmtpMailer(server.url))
        )
        pages = Pages(store, paid_shop, stack)
        admin = (await paid_shop.shop.admin()).headers
        await pages.serve()
        guest = await pages.guest()
        await paid_shop.shop.stock(paid_shop.staff, "cup", 1)
        await paid_shop.shop.orders.put("/v1/invoicing", json=INVOICING, headers=admin)
        await paid_shop.shop.orders.put("/v1/shop/texts/terms/zh", json={"text": "条款\n--=_file"}, headers=admin)
        path = f"/v1/orders/{(await place_guest_order(paid_shop, payment=CARD))['order']['id']}"

        message = await follow_document_link(1)
        assert "Invoice" in guest.text("#document")
        text = message.get_body(("plain",)).get_content()
        assert all(expected in text for expected in ("Jackpot", "12345 Town", "Germany", INVOICING["vat_id"]))
        files = [(part.get_filename(), part.get_content().split()) for part in message.iter_attachments()]
        assert files == [("terms.txt", ["条款", "--=_file"])]

        await paid_shop.post_ok(paid_shop.staff, f"{path}/refunds", {"amount": 500, "reason": "late"})
        await follow_document_link(2)
        assert "Credit note" in guest.text("#document")
