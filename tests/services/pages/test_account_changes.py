"""A customer's orders stay reachable, by page and by email, when their account changes or is unavailable."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from yarl import URL

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.pages.visitor import visit
from services.shared.auth.tokens import Role
from services.shared.emails.mailers import EmailMessage
from services.shared.http import retries
from tests.services.pages.browsing import ADDRESS, Visitor
from tests.services.pages.conftest import Pages
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import PASSWORD, Outbox

pytestmark = pytest.mark.integration

OLD, NEW = "old@example.com", "new@example.com"


@pytest.fixture
def order_mails() -> Outbox:
    return Outbox()


@pytest.fixture
async def mailing(
    store: kvstore.Client, tmp_path: Path, order_mails: Outbox, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Pages]:
    """A shop that sends order emails."""
    monkeypatch.setattr(visit, "OPTIONAL_TIMEOUT_S", PATIENCE_S)
    async with (
        PaidShop(store, tmp_path, with_users=True, all_methods=True, mailer=order_mails) as paid_shop,
        AsyncExitStack() as stack,
    ):
        await paid_shop.shop.stock(paid_shop.staff, "cup", 10, price=1250)
        pages = Pages(store, paid_shop, stack)
        await pages.serve()
        yield pages


def link_in(mail: EmailMessage) -> str:
    return str(URL(re.findall(r"http\S+/(?:orders|account|recovery)\S*", mail.text)[0]).relative())


async def buy(visitor: Visitor, **fields: str) -> str:
    """Order a cup, wait until it is paid, and return the path of the order's page."""
    await visitor.start_checkout("cup")
    await visitor.submit("order", {**ADDRESS, "way": "sandbox:tok_ok", **fields})
    await visitor.wait_for_text("Paid €12.50", "#sums")
    return visitor.url.path


async def ship(staff: Visitor, order_path: str) -> None:
    await staff.open(f"/staff{order_path}")
    await staff.submit("ship", {"carrier": "Post", "tracking": "1"})


async def request_email_change(pages: Pages, customer: Visitor, email: str) -> EmailMessage:
    await customer.open("/account/settings")
    await customer.submit("email", {"email": email, "password": PASSWORD})
    return await pages.paid_shop.shop.outbox.next("email-change")


async def change_email(pages: Pages, customer: Visitor, email: str) -> None:
    await customer.open(link_in(await request_email_change(pages, customer, email)))
    await customer.submit("confirm")


async def wait_for_contact(pages: Pages, order_path: str, email: str) -> None:
    async def has_email() -> bool:
        return bool((await pages.paid_shop.get(f"/v1{order_path}/contact", pages.paid_shop.staff))["email"] == email)

    await until(has_email, PATIENCE_S, f"{email} on the order", poll_s=0.02)


async def test_order_emails_follow_a_confirmed_change_of_address(mailing: Pages, order_mails: Outbox) -> None:
    customer, staff = await mailing.customer(OLD), await mailing.staff()
    early, late, gift = await buy(customer), await buy(customer), await buy(customer, email="gift@example.com")
    guest_order = await buy(await mailing.guest(), email=OLD)
    confirmation = await request_email_change(mailing, customer, NEW)
    await ship(staff, early)
    assert (await order_mails.next("order-shipped")).to == OLD

    await (await customer.open(link_in(confirmation))).submit("confirm")
    await wait_for_contact(mailing, early, NEW)  # the oldest order is changed last
    for path, recipient in ((late, NEW), (gift, "gift@example.com"), (guest_order, OLD)):
        await ship(staff, path)
        assert (await order_mails.next("order-shipped")).to == recipient
    await staff.open("/staff/orders?q=new@example")
    assert [path for path in (early, late, gift, guest_order) if path in staff.html] == [early, late]
    await mailing.paid_shop.assert_audit_clean()


async def test_orders_end_at_the_last_of_several_addresses(mailing: Pages) -> None:
    customer = await mailing.customer(OLD)
    first = await buy(customer)
    await mailing.paid_shop.stop_workers()
    await change_email(mailing, customer, "between@example.com")
    await change_email(mailing, customer, NEW)
    await mailing.paid_shop.shop.wait_for_user_events()
    mailing.paid_shop.start_workers(2)
    await wait_for_contact(mailing, first, NEW)
    assert not [record.key async for record in mailing.store.scan(b"", b"\xff") if NEW.encode() in record.value]


async def test_released_order_can_still_be_shipped_after_an_email_change(mailing: Pages, order_mails: Outbox) -> None:
    customer, staff = await mailing.customer(OLD), await mailing.staff()
    path = await buy(customer)
    await (await staff.open(f"/staff{path}")).submit("hold")
    await staff.submit("release")
    await change_email(mailing, customer, NEW)
    await wait_for_contact(mailing, path, NEW)
    await ship(staff, path)
    assert (await order_mails.next("order-shipped")).to == NEW


async def test_open_checkout_does_not_order_with_the_former_address(mailing: Pages, order_mails: Outbox) -> None:
    customer = await mailing.customer(OLD)
    other_tab = await Visitor(customer.session, customer.url).start_checkout("cup")
    await change_email(mailing, customer, NEW)
    await other_tab.submit("order", {**ADDRESS, "way": "sandbox:tok_ok"}, status=403)
    await other_tab.submit("order")
    assert (await order_mails.next("order-paid")).to == NEW


async def test_confirmation_link_explains_how_to_sign_in_on_another_device(pages: Pages) -> None:
    mail = await request_email_change(pages, await pages.customer(OLD), NEW)
    assert "use your previous email address" in mail.text
    phone = await (await pages.guest()).open(link_in(mail))
    await phone.submit("sign-in", {"email": NEW, "password": PASSWORD}, status=403)
    assert "sign in with your previous address" in phone.text()
    await phone.submit("sign-in", {"email": OLD, "password": PASSWORD})
    await phone.submit("confirm")
    assert "Use it to sign in from now on" in phone.text("body")


async def test_customer_is_warned_and_reaches_the_open_order_after_deleting_the_account(
    mailing: Pages, order_mails: Outbox
) -> None:
    customer, staff = await mailing.customer(OLD), await mailing.staff()
    path = await buy(customer)
    old_link = link_in(await order_mails.next("order-paid"))
    await customer.open("/account/data")
    assert "We will email you a link" in customer.text("#erase #open-orders")
    assert customer.page.select(f"#open-orders a[href='{path}']")
    await customer.submit("erase", {"password": PASSWORD})

    mail = await order_mails.next("order-new-link")
    assert (mail.to, "Your account has been deleted" in mail.text) == (OLD, True)
    assert "12 Bell Yard" in (await customer.open(link_in(mail))).text("#ship-to")
    assert "If you have deleted your account" in (await (await mailing.guest()).open(old_link)).text()
    await ship(staff, path)
    phone = await (await mailing.guest()).open(link_in(await order_mails.next("order-shipped")))
    assert phone.url.path == path

    await mailing.paid_shop.post_ok(mailing.paid_shop.staff, f"/v1{path}/shipments/1/deliver")
    assert ((await phone.open()).status, "12 Bell Yard" in phone.html, OLD in phone.html) == (200, False, False)
    await mailing.paid_shop.assert_audit_clean()


async def test_no_link_is_promised_if_the_shop_sends_no_emails(pages: Pages) -> None:
    customer = await pages.customer()
    assert not (await customer.open("/account/data")).text("#open-orders")
    await buy(customer)
    assert "We cannot email you a link" in (await customer.open("/account/data")).text("#open-orders")


async def test_admin_sees_what_remains_before_and_after_an_erasure(mailing: Pages, order_mails: Outbox) -> None:
    admin = await mailing.staff(Role.ADMIN)
    path = await buy(await mailing.customer(OLD))
    await admin.open(f"/staff/customers?email={OLD}")
    await admin.follow_link("tbody a")
    before = admin.text("#erase #retained")
    assert ("orders (1)" in before, "Open orders: 1" in before) == (True, True)
    await admin.submit("erase", {"password": PASSWORD})
    assert (admin.text("h1"), admin.text("#retained"), OLD in admin.html) == ("Erased account", before, False)

    link = link_in(await order_mails.next("order-new-link"))
    await admin.follow_link("#retained a")
    assert admin.url.path == f"/staff{path}"
    await admin.submit("email", {"email": NEW})  # as for a guest, this also revokes the link
    assert (await (await mailing.guest()).open(link)).status != 200


async def test_admin_sees_which_guest_orders_remain(pages: Pages) -> None:
    admin = await pages.staff(Role.ADMIN)
    await pages.guest_with_paid_order(OLD)
    await admin.open("/staff/customers")
    assert "check-guest" in admin.forms()
    await admin.submit("check-guest", {"email": OLD})
    number = admin.text("#retained a")
    await admin.submit("erase-guest", {"email": OLD, "password": PASSWORD})
    assert f"awaiting a refund: 1 ({number})" in admin.text("body")


async def test_signed_in_customer_gets_emails_while_the_user_service_is_down(
    mailing: Pages, order_mails: Outbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retries, "DELAYS_S", (0,))
    customer = await mailing.customer(OLD)
    await mailing.paid_shop.shop.wait_for_user_events()
    await customer.add_to_cart("cup")
    await mailing.paid_shop.shop.users.server.close()
    await customer.open("/checkout")
    await customer.submit("order", {**ADDRESS, "way": "sandbox:tok_ok"}, status=422)
    assert customer.invalid_fields() == ["email"]
    await customer.submit("order", {"email": OLD})
    assert (await order_mails.next("order-paid")).to == OLD


async def test_account_emails_use_the_language_of_the_page(pages: Pages) -> None:
    outbox = pages.paid_shop.shop.outbox
    customer = await pages.customer(OLD)
    assert 'lang="en"' in (await outbox.next("email-verification")).html
    await customer.open("/recovery?lang=de")
    await customer.submit("ask", {"email": OLD})
    await customer.open("/account/settings")
    await customer.submit("verify")
    for kind in ("password-reset", "email-verification"):
        assert 'lang="de"' in (await outbox.next(kind)).html, kind

    confirmation = await request_email_change(pages, customer, NEW)
    assert 'lang="de"' in confirmation.html
    await (await customer.open(link_in(confirmation))).submit("confirm")
    await customer.submit("password", {"old_password": PASSWORD, "new_password": "copper-lantern-23"})
    for kind in ("email-changed", "password-changed"):
        assert 'lang="de"' in (await outbox.next(kind)).html, kind
