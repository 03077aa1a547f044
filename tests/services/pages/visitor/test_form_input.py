"""Form input survives errors and sign-outs, and is never shown to another user. Pages hide raw API errors."""

from __future__ import annotations

import io
import secrets

import pytest

from services.pages.presentation import wording
from services.pages.visitor import cookie
from services.pages.visitor.backend import Refusal
from services.shared.auth.tokens import Role
from services.shared.http.limits import Limit
from services.shared.problems import PROBLEMS
from tests.services.pages.browsing import ADDRESS, Visitor
from tests.services.pages.conftest import Pages
from tests.support.shop.shop import PASSWORD

pytestmark = pytest.mark.integration

ADA = "ada@example.com"
BOB = "bob@example.com"
SAME_ORIGIN = {"Sec-Fetch-Site": "same-origin"}
# Problem codes that no page can trigger, or that the router handles itself.
INTERNAL_CODES = {
    *("malformed_json", "unsupported_media_type", "method_not_allowed", "precondition_required", "too_many_streams"),
    *("authentication_required", "invalid_token", "token_expired", "invalid_refresh_token", "refresh_token_reused"),
    *("idempotency_key_required", "invalid_idempotency_key", "invalid_webhook", "events_missing", "cursor_expired"),
    *("cursor_unknown", "too_many_subscriptions", "no_webhooks", "shutting_down", "store_unavailable"),
    *("product_has_options", "origin_not_allowed", "sign_in_too_old", "precondition_unsupported", "stock_changed"),
    *("job_not_discardable", "shop_impaired"),
}


def other_tab(visitor: Visitor) -> Visitor:
    return Visitor(visitor.session, visitor.url)


async def test_checkout_form_is_restored_after_sign_in_only_for_its_author(pages: Pages) -> None:
    await pages.customer(BOB)
    ada = await (await pages.customer(ADA)).start_checkout("cup")
    await (await other_tab(ada).open("/")).submit("sign-out")
    await ada.submit("order", ADDRESS, 403)
    assert (ada.forms(), "Bell Yard" in ada.html) == ({"sign-in"}, False)
    await ada.submit("sign-in", {"email": ADA, "password": "a wrong one"}, 403)
    await ada.submit("sign-in", {"email": BOB, "password": PASSWORD}, 403)
    assert (ada.forms(), "Bell Yard" in ada.html) == ({"sign-in"}, False)
    await ada.submit("sign-in", {"email": ADA, "password": PASSWORD})
    assert (ada.fields("order").items() >= ADDRESS.items(), PASSWORD in ada.html) == (True, False)
    assert await pages.paid_shop.stock_levels("cup") == (10, 0, 0)  # nothing has been ordered yet
    assert "Your order has been placed" in (await ada.submit("order")).text()


async def test_form_is_restored_after_sign_out_from_another_device(pages: Pages) -> None:
    ada = await (await pages.customer(ADA)).open("/account/settings")
    await (await (await (await pages.guest()).sign_in(ADA)).open("/account/settings")).submit("end-others")
    await ada.submit("email", {"email": "new@example.com", "password": PASSWORD}, 403)
    await ada.submit("sign-in", {"email": ADA, "password": PASSWORD})
    assert [ada.fields("email")[name] for name in ("email", "password")] == ["new@example.com", ""]


async def test_sign_in_from_another_tab_preserves_form_and_version(pages: Pages) -> None:
    await pages.customer(ADA)
    ada = await (await pages.guest()).start_checkout("cup")
    await other_tab(ada).sign_in(ADA)
    await ada.submit("order", {**ADDRESS, "email": ADA}, 403)
    assert ada.fields("order").items() >= ADDRESS.items()

    await ada.open("/account/settings")
    await (await (await other_tab(ada).sign_in(ADA)).open("/account/settings")).submit("profile", {"name": "First"})
    await ada.submit("profile", {"name": "Second"}, 403)
    await ada.submit("profile", status=412)  # the other tab's change is not silently overwritten
    assert (await ada.submit("profile")).fields("profile")["name"] == "Second"


async def test_attackers_form_input_is_not_shown_to_the_victim(pages: Pages) -> None:
    victim = await pages.customer()
    attacker = await (await pages.guest()).start_checkout("cup")
    await victim.request("POST", attacker.url, data=attacker.fields("order", ADDRESS))
    assert (victim.status, "Bell Yard" in victim.html) == (403, False)


async def test_replayed_form_does_not_receive_the_original_senders_cookie(pages: Pages) -> None:
    ada = await (await pages.customer()).open("/products/cup")
    attacker = await pages.guest(**SAME_ORIGIN)
    url = ada.url
    fields = ada.fields("add")
    await ada.request("POST", url, data=fields)
    await attacker.request("POST", url, data=fields)
    assert (await attacker.open("/account")).url.path == "/sign-in"


async def test_restored_refund_form_does_not_refund_twice(pages: Pages) -> None:
    ada = await (await pages.customer()).buy({"pot": 1})
    await ada.wait_for_text("Paid €40.00", "#sums")
    staff = await (await pages.staff()).open(f"/staff{ada.url.path}")
    url = staff.url
    fields = staff.fields("refund", {"amount": "5.00", "reason": "A scratch"})
    await staff.request("POST", url, data=fields)  # succeeds, but the response is lost
    await (await other_tab(staff).open("/")).submit("sign-out")
    await staff.request("POST", url, data=fields | {"reason": "A scratch "})  # bypasses double-click detection
    await staff.submit("sign-in", {"email": "staff-2@example.com", "password": PASSWORD})
    await staff.request("POST", url, data=staff.fields("refund"))
    assert len(await pages.paid_shop.get(f"/v1{ada.url.path}/refunds", pages.paid_shop.staff)) == 1


async def test_browser_that_lost_its_cookie_gets_a_new_one(pages: Pages) -> None:
    guest = await (await pages.guest(**SAME_ORIGIN)).open("/register")
    guest.session.cookie_jar.clear()
    await guest.submit("register", {"name": "Ada", "email": ADA, "password": PASSWORD}, 403)
    assert "Welcome" in (await guest.submit("register", {"password": PASSWORD})).text()


async def test_input_survives_a_vanished_form_and_rate_limiting(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    ada = await (await pages.customer()).start_checkout("cup")
    tab = await other_tab(ada).open()
    await tab.submit("order", ADDRESS)
    await ada.submit("order", ADDRESS | {"line1": "7 Other Road"}, 409)
    assert "7 Other Road" in ada.text("#typed")

    await pages.serve(limit=(limit := Limit("pages", 1)))
    monkeypatch.setattr(cookie, "_PROXY_HEADERS", ())  # otherwise its cookies would need https
    ada.url = ada.url.with_port(pages.server.port)
    ada.session.headers["X-Forwarded-For"] = "192.0.2.1"
    await ada.open("/account/addresses")
    assert limit.wait_s(int(ada.fields("add")["author"].partition(":")[2]))
    await ada.submit("add", ADDRESS, 429)
    assert ada.page.select("main form input[value='12 Bell Yard']")


async def test_very_long_description_survives_sign_out(pages: Pages) -> None:
    staff = await (await pages.staff()).open("/staff/variant?sku=cup")
    text = secrets.token_urlsafe(70_000)
    fields = staff.fields("save", {"description": text})
    await (await other_tab(staff).open("/")).submit("sign-out")
    await staff.request("POST", staff.url, data=fields | {"file": io.BytesIO(b"picture")})
    held_form = staff.fields("continue")
    await other_tab(staff).sign_in("staff-1@example.com")
    await staff.request("POST", staff.url, data=held_form | {"file": io.BytesIO()})
    assert staff.fields("save")["description"] == text


def test_every_problem_code_has_a_user_facing_message() -> None:
    assert set(PROBLEMS) - set(wording.REFUSALS) - INTERNAL_CODES == set()


async def test_every_form_redisplays_invalid_input_without_raw_api_errors(
    pages: Pages, monkeypatch: pytest.MonkeyPatch
) -> None:
    admin = await (await pages.staff(Role.ADMIN)).buy({"pot": 1})
    await admin.wait_for_text("Paid €40.00", "#sums")
    order = admin.url.path
    await admin.add_to_cart("cup")
    api_messages: list[str] = []
    init = Refusal.__init__

    def recording_init(self: Refusal, *arguments: object, **options: object) -> None:
        init(self, *arguments, **options)  # type: ignore[arg-type]
        api_messages.extend(filter(None, [self.detail, *(error.message for error in self.errors)]))
        api_messages.extend([self.code] if "_" in self.code else [])

    monkeypatch.setattr(Refusal, "__init__", recording_init)
    nav_paths = {str(link["href"]) for link in (await admin.open("/staff")).page.select("main nav a[href^='/staff']")}
    other_paths = ["/register", "/checkout", "/account/addresses", "/account/settings", "/staff/new-product"]
    bad_value = "<" + "x" * 2100
    forms_tested = 0
    for path in [*sorted(nav_paths), *other_paths, order, f"/staff{order}"]:
        forms = (await admin.open(path)).page.select("main form[method=post][id]")
        original_html = admin.html
        for form in forms:
            names = [str(field["name"]) for field in form.select("textarea, input[name]:not([type])")]
            if not names:
                continue
            admin.html = original_html
            fields = admin.fields(str(form["id"]))
            api_messages.clear()
            await admin.request("POST", admin.url.with_path(path), data=fields | dict.fromkeys(names, bad_value))
            page_text = admin.text("body")
            case = (path, form["id"])
            assert 400 <= admin.status < 500, case
            assert [message for message in api_messages if message in page_text] == [], case
            assert dict.fromkeys(names, bad_value).items() <= admin.fields(str(form["id"])).items(), case
            forms_tested += 1
    assert forms_tested >= 15
