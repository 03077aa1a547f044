"""Browser-facing endpoints: test card tokenisation and the bank's 3-D Secure page."""

from __future__ import annotations

from html import escape
from typing import Final
from urllib.parse import parse_qsl

from aiohttp import web

from demo.sandbox.acquirer import Acquirer
from demo.sandbox.bodies import CardBody, json_response, read_body
from demo.sandbox.books import Books
from demo.sandbox.failures import CARDS
from demo.sandbox.records import Charge, ChargeStatus, Mode, encode
from demo.sandbox.rules import Refusal
from services.contracts.currencies import format_amount

# Deliberately styled unlike the shop, because it represents a bank's site.
_HEAD: Final = """<!doctype html><html lang="en"><meta charset="utf-8"><title>Sandbox bank</title>
<meta name="viewport" content="width=device-width, initial-scale=1"><link rel="icon" href="data:,">
<style>
:root { color-scheme: light dark; font: 16px/1.5 system-ui, sans-serif; background: Canvas; }
main { max-width: 24rem; margin: 12vh auto; padding: .5rem 1.75rem 1.75rem; border: 1px solid #8888;
  border-top: 6px solid #28449c; border-radius: 10px; overflow-wrap: anywhere; }
button { font: inherit; padding: .55rem 1.4rem; border: 1px solid #888; border-radius: 7px; cursor: pointer;
  background: Canvas; color: CanvasText; }
[value=approve] { background: #28449c; border-color: #28449c; color: #fff; }
</style>"""


class CustomerEndpoints:
    def __init__(self, books: Books, acquirer: Acquirer, shop_url: str) -> None:
        self._books = books
        self._acquirer = acquirer
        self._shop_url = shop_url

    async def create_token(self, request: web.Request) -> web.Response:
        body = await read_body(request, CardBody)
        token = CARDS.get(body.card.replace(" ", ""))
        if token is None:
            raise Refusal(422, "unknown_card", "Not a known test card")
        return json_response(encode({"token": token}), 201)

    async def show_action(self, request: web.Request) -> web.Response:
        return self._render_charge(self._books.charge_for_action(request.match_info["action"]))

    async def decide_action(self, request: web.Request) -> web.Response:
        """Approve or refuse a payment. Only the first decision counts; a second click shows its result."""
        decision = dict(parse_qsl((await request.read()).decode(errors="replace"))).get("decision")
        if decision not in ("approve", "refuse"):
            raise Refusal(422, "invalid_body", "decision must be approve or refuse")
        charge = self._acquirer.decide_action(request.match_info["action"], decision == "approve")
        await self._books.synced()
        if charge.return_url and charge.mode is not Mode.QR:  # a code is usually scanned on another device
            raise web.HTTPSeeOther(charge.return_url)
        return self._render_charge(charge)

    def render_error(self, refusal: Refusal) -> web.Response:
        if refusal.http_status in (401, 404):  # a cut-off link may lead to the API
            text = "This payment link is not valid. Open your order in the shop to pay for it."
        else:
            text = f"The bank could not handle this request: {escape(refusal.message)}."
        return _render_page(f"<p>{text}</p>", self._shop_url, refusal.http_status)

    def _render_charge(self, charge: Charge) -> web.Response:
        text = f"<strong>{format_amount(charge.amount, charge.currency)}</strong> for {escape(charge.reference)}"
        buttons = (
            "<p>Do you want to make this payment? No real money moves.</p>"
            '<form method="post"><button name="decision" value="approve">Approve</button> '
            '<button name="decision" value="refuse">Refuse</button></form>'
            if charge.status is ChargeStatus.REQUIRES_ACTION
            else f"<p>This payment is {charge.status}.</p>"
        )
        return _render_page(f"<p>{text}</p>{buttons}", charge.return_url or self._shop_url)


def _render_page(content: str, back_url: str, status: int = 200) -> web.Response:
    link = f'<p><a href="{escape(back_url)}">Back to the shop</a></p>'
    html = f"{_HEAD}<main><h1>Sandbox bank</h1>{content}{link}</main></html>"
    return web.Response(text=html, status=status, content_type="text/html", headers={"Cache-Control": "no-store"})
