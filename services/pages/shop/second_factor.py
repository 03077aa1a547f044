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
from services.pages.serving.routing import SECOND_FACTOR_PAGE, Access, Page
from services.pages.visitor.visit import Visit

_SECOND_FACTOR_PATH: Final = "/v1/users/me/second-factor"
_SECRET_PATTERN: Final = re.compile(r"[A-Z2-7]{32}")
_LABEL_CHARS_MAX: Final = 64  # longer labels make the QR code hard to scan


async def show_second_factor(visit: Visit) -> View:
    factor = await visit.users.get(_SECOND_FACTOR_PATH, SecondFactorBody)
    secret = visit.text("secret")
    if not _SECRET_PATTERN.fullmatch(secret) or (visit.refusal is not None and visit.refusal.code == "no_enrolment"):
        return View("shop/second_factor.html", factor=factor)
    email = (await visit.users.get("/v1/users/me", AccountBody)).email
    issuer = visit.shop.shown_name[:_LABEL_CHARS_MAX]
    uri = pyotp.TOTP(secret).provisioning_uri(email[:_LABEL_CHARS_MAX], issuer_name=issuer)
    image = segno.make(uri, micro=False).svg_data_uri(scale=5, light="white")
    return View("shop/second_factor_app.html", secret=secret, image=image, codes=visit.text("codes").split())


async def start_enrolment(visit: Visit) -> web.Response:
    body = {"password": visit.password(), "code": visit.text("code") or None}
    enrolment = (await visit.users.send("POST", _SECOND_FACTOR_PATH, body)).decoded(EnrolmentBody)
    visit.form = {"secret": enrolment.secret, "codes": " ".join(enrolment.recovery_codes)}
    return (await show_second_factor(visit)).response(visit, 200)


async def confirm_enrolment(visit: Visit) -> str:
    reply = await visit.users.send("POST", f"{_SECOND_FACTOR_PATH}/confirmation", {"code": visit.text("code")})
    visit.start_session(reply.decoded(SessionBody))
    visit.flash(N_("Two-factor authentication is on. Your other devices have been signed out."))
    return "/staff"


PAGES: Final = [
    Page(
        SECOND_FACTOR_PAGE,
        show_second_factor,
        Access.SIGNED_IN,
        {"begin": start_enrolment, "confirm": confirm_enrolment},
    )
]
