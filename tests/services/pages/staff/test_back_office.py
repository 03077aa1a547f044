"""The back office without JavaScript. Every form that a page offers must work."""

from __future__ import annotations

from datetime import timedelta

import pytest

from kvstore import unstable
from services.pages.staff import audit, overview
from services.shared.api import audit_api
from services.shared.auth.tokens import Role
from services.shared.store.migrations import Position
from services.shared.store.owners import Service
from services.shared.store.records import encode
from services.shared.work import jobs
from services.users.migrations import MIGRATIONS, RELEASE_5_0
from tests.services.pages.browsing import ADDRESS
from tests.services.pages.conftest import Pages
from tests.support.shop.shop import PASSWORD

pytestmark = pytest.mark.integration

PARCEL = {"carrier": "Post", "tracking": "T-1"}


async def test_staff_can_process_an_order_from_capture_to_return(pages: Pages) -> None:
    paid_shop = pages.paid_shop
    staff = await pages.staff()
    paid_shop.buyer = await paid_shop.shop.register()  # without an account, the buyer would appear to be erased
    order = await paid_shop.place_order({"cup": 4, "pot": 1})
    await paid_shop.pay(order, capture="manual")
    await staff.wait_for_text(order["number"], "#list-capture")
    await staff.open(f"/staff/orders/{order['id']}")
    assert staff.forms() == {"capture", "cancel-lines", "cancel", "address", "hold", "note"}
    await staff.submit("address", ADDRESS)
    await staff.submit("capture")
    await staff.wait_for_text("being prepared for shipment")
    await staff.submit("cancel-lines", {"reason": "broken"}, 422)
    assert "Choose at least one item" in staff.text("[role=alert]")
    assert staff.page.select("details[open] #cancel-lines")
    await staff.submit("cancel-lines", {"pieces:pot": 1})

    await staff.submit("ship", PARCEL)
    assert "on its way with Post" in staff.text("#waits")
    assert not staff.forms() & {"ship", "cancel", "address"}
    await staff.submit("lose-1", {"pieces:cup": 1, "reason": "a hole"})
    await staff.submit("take-back-1", {"reason": "nobody at home"})
    await staff.submit("ship", PARCEL)
    await staff.submit("deliver-2")

    for _ in range(2):
        await staff.submit("return", {"pieces:cup": 2, "reason": "too small"})
    assert "return" not in staff.forms()
    await staff.submit("reject-2", {"note": "no"})
    await staff.submit("approve-1", {"note": "yes"})
    await staff.submit("receive-1", {"pieces:cup": 1, "note": "one came"})
    await staff.submit("close-1", {"note": "the other one did not"})
    await staff.submit("refund", {"amount": "1,000", "reason": "late"}, 422)
    await staff.submit("refund", {"amount": "2,5"})
    await staff.wait_for_text("Total €90.00 Paid €90.00 Refunds approved €55.00 Refunded €55.00", "#sums")
    assert "No action needed" in staff.text("#waits")
    assert await paid_shop.stock_levels("cup") == (6, 0, 0)
    await staff.open("/staff")
    assert "Revenue by hour, less refunds €35.00" in staff.text("#statistics")


async def test_form_is_rejected_if_order_changed_since_page_load(pages: Pages) -> None:
    paid_shop = pages.paid_shop
    staff = await pages.staff()
    order = await paid_shop.place_order()
    await paid_shop.pay(order)
    await paid_shop.wait_for_order(order, payment_status="paid")
    await staff.open(f"/staff/orders/{order['id']}")
    await paid_shop.post_ok(
        paid_shop.staff, f"/v1/orders/{order['id']}/refunds", {"amount": 500, "reason": "in another tab"}
    )
    await staff.submit("refund", {"reduction:cup": "5", "reason": "a scratch"}, 412)
    assert "The order has changed" in staff.text("[role=alert]")
    await staff.submit("refund")
    assert "€5.00" in staff.text("#grant-2")
    assert (await paid_shop.get(f"/v1/orders/{order['id']}/grants/2"))["lines"][0]["sku"] == "cup"


async def test_failed_refund_is_flagged_and_staff_note_stays_private(pages: Pages) -> None:
    customer = await (await pages.customer("ada@example.com")).buy({"cup": 1}, "tok_refund_fails")
    staff = await pages.staff()
    await customer.wait_for_text("Paid €12.50", "#sums")
    await staff.open(f"/staff{customer.url.path}")
    await staff.submit("note", {"text": "She called.\r\nBe kind."})
    await staff.submit("refund", {"reason": "sorry", "everything": "on"})
    await staff.open("/staff")
    await staff.wait_for_text("A refund failed", "#attention")
    await staff.follow_link("#attention a")
    await staff.submit("settle-1", {"note": "by transfer"})
    assert "Be kind" in staff.text("#notes")
    assert "Be kind" not in (await customer.open()).html
    await staff.open("/staff")
    # If a webhook reported the failure, the refund job lingers until its next attempt.
    await staff.wait_for_text("No problems to report")

    number = customer.text("h1").split()[-1]
    for query, should_match in {
        f"q={number.lower()}": True, "q=ada@example.com": True, "q=eve@example.com": False,
        "q=ADA@example.com&state=expired": False, "q=ada@example.com&user_id=1": False, "q=cup": True,
        "q=pot": False, "q=two+words": False, "state=expired": False,
        "from=2001-01-01&to=2999-01-01": True, "to=2001-01-01": False,
    }.items():  # fmt: skip
        assert (number in (await staff.open(f"/staff/orders?{query}")).text("table")) is should_match, query
    assert "This search is not valid" in (await staff.open("/staff/orders?state=odd")).text("[role=alert]")


async def test_order_page_shows_pending_cancellation_or_processing(
    pages: Pages, monkeypatch: pytest.MonkeyPatch
) -> None:
    paid_shop = pages.paid_shop
    staff = await pages.staff()
    refunded = await paid_shop.place_order()
    stuck = await paid_shop.place_order()
    await paid_shop.pay(refunded)
    await paid_shop.wait_for_order(refunded, payment_status="paid")
    await (await staff.open(f"/staff/orders/{refunded['id']}")).submit(
        "refund", {"reason": "all of it", "everything": "on"}
    )
    assert "need to be cancelled" in staff.text("#waits")
    assert staff.forms() & {"ship", "cancel"} == {"cancel"}

    await paid_shop.stop_workers()
    await paid_shop.pay(stuck)
    assert "payment is being processed" in (await staff.open(f"/staff/orders/{stuck['id']}")).text("#waits")
    monkeypatch.setattr(overview, "_OVERDUE_AFTER", timedelta(0))
    assert "Check that a worker is running" in (await staff.open("/staff")).text("#attention")


async def test_only_admins_can_change_an_account(pages: Pages) -> None:
    customer = await pages.customer("ada@example.com")
    staff = await pages.staff()
    admin = await pages.staff(Role.ADMIN)
    await admin.open("/staff/customers?email=ada@example.com")
    await admin.follow_link("tbody a")
    assert (await staff.open(admin.url.path)).forms() == set()
    forged = {**staff.fields("sign-out"), "do": "block", "reason": "none"}
    assert (await staff.request("POST", staff.url, data=forged)).status == 403
    await admin.submit("role", {"role": "staff", "password": PASSWORD}, 409)
    await admin.submit("block", {"reason": "fraud"})
    assert "Account blocked. The change is now in effect." in admin.text()
    await customer.open("/account")
    await customer.wait_for_text("Forgot your password?")
    await admin.submit("unblock")
    await admin.submit("end-sessions")


async def test_overview_shows_unfinished_upgrade(pages: Pages) -> None:
    staff = await pages.staff()
    assert "The upgrade" not in (await staff.open("/staff")).text()
    await pages.store.delete(RELEASE_5_0.approval_key)
    await pages.store.put(MIGRATIONS.position_key, encode(Position(RELEASE_5_0.number - 1)))
    notice = (await staff.open("/staff")).text("#upgrade")
    assert "services users finish-upgrade" in notice
    assert "services orders" not in notice
    await MIGRATIONS.approve(pages.store)
    assert "in the background" in (await staff.open("/staff")).text("#upgrade")


async def test_dead_lettered_jobs_of_both_services_can_be_retried(pages: Pages) -> None:
    staff = await pages.staff()
    await pages.store.txn(success=[jobs.put(service, "unknown", "password-reset/1/ab_c") for service in Service])
    await (await staff.open("/staff")).wait_for_text("Failed jobs: 2", "#attention")
    for service in ("users", "orders"):
        await (await staff.open("/staff/jobs")).submit(f"try-{service}-unknown-password-reset/1/ab_c")
        assert "The job is being retried" in staff.text()


async def test_job_delayed_by_a_wrong_clock_can_be_run(pages: Pages) -> None:
    staff = await pages.staff()
    future_ms = 10**13
    put = jobs.queue_of(Service.ORDERS).write(unstable.Job("refund", "1-1", future_ms, future_ms))
    await pages.store.txn(success=[put])
    await (await staff.open("/staff/jobs?include_misdated=true")).submit("try-orders-refund-1-1")
    assert await pages.store.get(put.key) is None


async def test_failed_emails_name_their_order_and_can_be_discarded(pages: Pages) -> None:
    staff = await pages.staff()
    order = await pages.paid_shop.place_order()
    receipt = f"{order['id']}-2-order-paid-0"
    for service, kind, subject in (
        (Service.ORDERS, "order-mail", receipt),
        (Service.ORDERS, "order-mail", "owner-summary-1"),
        (Service.ORDERS, "refund", "1-1"),
        (Service.USERS, "users.mail", "password-reset/1/ab"),
    ):
        dead_letter = unstable.ParkedJob(unstable.Job(kind, subject, 1, 1), "mail_refused", "", 1)
        await pages.store.put(jobs.queue_of(service).parked_key(kind, subject), encode(dead_letter))
    await staff.open("/staff/jobs")
    assert order["number"] in staff.text(f"#job-orders-order-mail-{receipt}")
    assert "ask your email provider" in staff.text(f"#job-orders-order-mail-{receipt}")
    assert "Order" not in staff.text("#job-orders-order-mail-owner-summary-1")
    assert "Discard" not in staff.text("#job-orders-refund-1-1")
    await staff.submit("discard-users-users.mail-password-reset/1/ab")
    await staff.submit("discard-orders-order-mail-owner-summary-1")
    await (await staff.open(f"/staff/orders/{order['id']}")).submit(f"discard-orders-order-mail-{receipt}")
    assert "Email discarded" in staff.text()
    assert "Failed jobs: 1" in (await staff.open("/staff")).text("#attention")


async def test_audit_logs_of_both_services_are_merged(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    admin = await pages.staff(Role.ADMIN)
    for _ in range(2):
        await (await admin.open("/staff/variant?sku=cup")).submit("save", {"delta": 1, "reason": "found"})
        await (await admin.open("/account/addresses")).submit("add", ADDRESS)

    async def list_actions(query: str) -> list[str]:
        actions = (await admin.open(f"/staff/audit?{query}")).text(".action").split()
        while older := admin.page.select("a[rel=next]"):
            actions += (await admin.open(str(older[0]["href"]))).text(".action").split()
        return [action for action in actions if action != "read_audit"]

    all_actions = await list_actions("")
    assert all_actions[:4] == ["address_added", "adjust_stock"] * 2
    monkeypatch.setattr(audit, "_ENTRIES_PER_PAGE", 3)
    assert await list_actions("") == all_actions
    # Make the user service return empty intermediate pages, which must not hide the order service's entries.
    monkeypatch.setattr(audit_api, "SCANNED_MAX", 1)
    assert await list_actions("action=adjust_stock") == ["adjust_stock"] * all_actions.count("adjust_stock")
    cup = (await admin.open("/staff/variant?sku=cup")).url.name
    assert "→ 1" in (await admin.open(f"/staff/audit?about=products/{cup}")).text("#entries")
    assert "adjust_stock" not in await list_actions("of=users")
    assert "This search is not valid" in (await admin.open("/staff/audit?about=cup")).text("[role=alert]")


async def test_staff_can_record_and_refund_a_bank_transfer(pages: Pages) -> None:
    paid_shop = pages.paid_shop
    order = await paid_shop.place_order()
    staff = await pages.staff()
    await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{order['id']}/payments", {"provider": "bank_transfer"})
    await staff.open(f"/staff/orders/{order['id']}")
    await staff.wait_for_text("The bank transfer has not arrived yet", "#waits")
    await staff.submit("mark-paid-1", {"amount": "24.00", "reference": "statement 7"}, status=409)
    assert "wait for the balance" in staff.text("#actions")
    await staff.submit("mark-paid-1", {"amount": "25.00", "reference": "statement 7"})
    assert "statement 7" in staff.text("#payment-1")
    await staff.submit("cancel", {"reason": "sold out"})
    await staff.wait_for_text("A refund of €25.00 is pending", "#waits")
    await staff.submit("settle-1", {"note": "sent on Monday"})
    await paid_shop.wait_for_order(order, state="cancelled", refunded=2500)
    await staff.submit("mark-failed-1", {"note": "the account is closed"})
    await paid_shop.wait_for_order(order, refunded=0)


async def test_refund_to_store_credit_pays_for_the_next_order(pages: Pages) -> None:
    staff = await pages.staff()
    customer = await pages.customer()
    await customer.buy({"pot": 1})
    await staff.open(f"/staff{customer.url.path}")
    await staff.wait_for_text("Refund to store credit")
    await staff.submit("refund", {"amount": "20.00", "to_credit": "on", "reason": "a scratch"})
    await (await customer.open("/account/credit")).wait_for_text("20.00", "#balances")
    await customer.start_checkout("cup")
    await customer.submit("order", {**ADDRESS, "way": "store_credit"})
    await (await customer.open("/account/credit")).wait_for_text("7.50", "#statement")
    assert "You still have" in (await customer.open("/account/data")).text()
    await customer.start_checkout("cup")
    assert "Your balance is €7.50. Store credit must cover the whole order." in customer.text()
    assert [radio["value"] for radio in customer.page.select("[name=way][disabled]")] == ["store_credit"]


async def test_staff_can_write_off_cash_and_revoke_a_guest_link(pages: Pages) -> None:
    paid_shop = pages.paid_shop
    staff = await pages.staff()
    paid_shop.buyer = await paid_shop.shop.register()
    order = await paid_shop.place_order()
    await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{order['id']}/payments", {"provider": "cash_on_delivery"})
    await paid_shop.wait_for_payment(order, "authorised")
    await (await staff.open(f"/staff/orders/{order['id']}")).submit("ship", PARCEL)
    assert not staff.forms() & {"write-off", "withdraw-link"}
    await staff.submit("deliver-1")
    await staff.submit("write-off", {"reason": "never paid"})
    await paid_shop.wait_for_order(order, state="cancelled", cancel_reason="never paid")

    guest = await pages.guest_with_paid_order("zoe@example.com")
    path = guest.url.path
    link = str(guest.page.select("#link a")[0]["href"])
    attacker = await pages.guest()
    assert "Bell Yard" in (await attacker.open(link)).html
    await (await staff.open(f"/staff{path}")).submit("withdraw-link")
    for address in (path, link):
        assert "Bell Yard" not in (await attacker.open(address)).html


async def test_staff_cannot_accept_late_transfer_for_their_own_order(pages: Pages) -> None:
    buyer = await pages.staff()
    colleague = await pages.staff()
    await buyer.add_to_cart("cup", 2)
    await (await buyer.open("/checkout")).submit("order", {**ADDRESS, "way": "bank_transfer"})
    await buyer.wait_for_text("IBAN")
    address = f"/staff{buyer.url.path}"
    await pages.paid_shop.expire_payment_deadline({"id": buyer.url.name})
    await (await colleague.open(address)).wait_for_text("Accept late payment")
    assert "your own order" in (await buyer.open(address)).text("#own-order")
    assert not {"accept-late-1", "mark-paid-1"} & buyer.forms()
    await colleague.submit("accept-late-1", {"reference": "statement 9"})
    assert "ship" in colleague.forms()
