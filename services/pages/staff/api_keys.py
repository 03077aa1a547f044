"""The page where admins create and revoke API keys."""

from __future__ import annotations

from typing import Final

from aiohttp import web

from services.contracts.api_keys import ApiKeyBody
from services.pages.presentation.staff_names import load_names
from services.pages.presentation.wording import N_, SCOPES
from services.pages.serving.rendering import View
from services.pages.serving.routing import Access, Page
from services.pages.visitor.backend import Refusal
from services.pages.visitor.visit import Visit


async def show_keys(visit: Visit) -> View:
    keys = await visit.orders.get("/v1/api-keys", list[ApiKeyBody])
    await load_names(visit, (key.created_by for key in keys))
    return View("staff/api_keys.html", keys=keys)


async def create(visit: Visit) -> web.Response:
    """Create a key and show its secret directly, because a redirect would put it in the cookie or the URL."""
    if not (scopes := [scope for scope in SCOPES if scope in visit.form]):
        raise Refusal("no_scope", 422)
    reply = await visit.command("/v1/api-keys", {"name": visit.text("name"), "scopes": scopes})
    return View("staff/api_key.html", key=reply.decoded(ApiKeyBody)).response(visit, 200)


async def revoke(visit: Visit) -> None:
    await visit.command(f"/v1/api-keys/{visit.number('api_key')}/revoke")
    visit.flash(N_("API key revoked."))


PAGES: Final = [Page("/staff/api-keys", show_keys, Access.STAFF, {"create": create, "revoke": revoke})]
