"""Two-factor authentication setup for staff.

The user service returns the secret and recovery codes only once, so the form carries them until setup is confirmed.
"""

from __future__ import annotations

import re
from typing import Final

import pyotp
import segno
from aiohttp import web

from services.contracts.users import AccountBody, EnrolmentBody, SecondFactorBody, SessionBody
from services.pages.presentation.wording import N_
from services.pages.serving.rendering import View
from services.pages.serving.routing import SECOND_FACTOR_PAGE, Page, Who
from services.pages.visitor.visit import Visit

_FACTOR: Final = "/v1/users/me/second-factor"
_SECRET: Final = re.compile(r"[A-Z2-7]{32}")
_LABEL_CHARS_MAX: Final = 64  # longer labels make the QR code hard to scan


async def show(visit: Visit) -> View:
    factor = await visit.users.get(_FACTOR, SecondFactorBody)
    secret = visit.text("secret")
    if not _SECRET.fullmatch(secret) or (visit.refusal is not None and visit.refusal.code == "no_enrolment"):
        return View("shop/second_factor.html", factor=factor)
    email = (await visit.users.get("/v1/users/me", AccountBody)).email
    issuer = visit.shop.shown_name[:_LABEL_CHARS_MAX]
    uri = pyotp.TOTP(secret).provisioning_uri(email[:_LABEL_CHARS_MAX], issuer_name=issuer)
    image = segno.make(uri, micro=False).svg_data_uri(scale=5, light="white")
    return View("shop/second_factor_app.html", secret=secret, image=image, codes=visit.text("codes").split())


async def begin(visit: Visit) -> web.Response:
    body = {"password": visit.password(), "code": visit.text("code") or None}
    begun = (await visit.users.send("POST", _FACTOR, body)).decoded(EnrolmentBody)
    visit.form = {"secret": begun.secret, "codes": " ".join(begun.recovery_codes)}
    return (await show(visit)).response(visit, 200)


async def confirm(visit: Visit) -> str:
    reply = await visit.users.send("POST", f"{_FACTOR}/confirmation", {"code": visit.text("code")})
    visit.take_session(reply.decoded(SessionBody))
    visit.say(N_("Two-factor authentication is on. Your other devices have been signed out."))
    return "/staff"


PAGES: Final = [Page(SECOND_FACTOR_PAGE, show, Who.SIGNED_IN, {"begin": begin, "confirm": confirm})]
