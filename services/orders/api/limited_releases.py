"""Endpoints for places in limited releases."""

from __future__ import annotations

from aiohttp import web

from services.contracts.limited_releases import PLACES_PATH, PlaceBody
from services.contracts.order_inputs import LineItemInput
from services.orders.catalogue.catalogue import Catalogue
from services.orders.limited_releases.eligibility import (
    ELIGIBILITY_PROBLEMS,
    LimitedReleases,
    check_started,
    limited_pay_within_ms,
    limited_release_of,
)
from services.shared.api.endpoints import Access, Call, get, post
from services.shared.http.responses import json_response
from services.shared.problems import Problem
from services.shared.store.ids import Id
from services.shared.store.records import body_of, encode


class LimitedReleaseApi:
    def __init__(self, catalogue: Catalogue, limited_releases: LimitedReleases, pay_within_ms: int) -> None:
        self._catalogue = catalogue
        self._limited_releases = limited_releases
        self._pay_within_s = limited_pay_within_ms(pay_within_ms) // 1000

    @post(
        PLACES_PATH,
        {200: PlaceBody},
        access=Access.SIGNED_IN,
        problems=("not_found", "insufficient_stock", *ELIGIBILITY_PROBLEMS),
    )
    async def take_place(self, call: Call, body: LineItemInput) -> web.Response:
        """Take a place in a limited release

        Call this when the checkout starts. If the place is `held`, its `quantity`, which may be less than you asked
        for, is set aside until `expires_at`. While it is `waiting`, repeat the request every 15 seconds. An account has
        one place per product, so a place for another variant replaces it.
        """
        await self._catalogue.load([body.sku])
        stored = self._catalogue.cached(body.sku)
        release = limited_release_of([stored.item]) if stored and stored.item.is_active else None
        if stored is None or release is None:
            raise Problem("not_found", f"{body.sku} is not on sale as a limited release, so it has no places")
        check_started(body.sku, stored.item.starts_at)
        place = await self._limited_releases.take_place(call.caller, release, body.quantity)
        return json_response(encode(body_of(PlaceBody, place, pay_within_s=self._pay_within_s)))

    @get(PLACES_PATH + "/{product_id}", {200: PlaceBody}, access=Access.SIGNED_IN)
    async def read_place(self, call: Call, product_id: Id) -> web.Response:
        """Read your place in a limited release"""
        place = await self._limited_releases.read_place(call.caller.user_id, product_id)
        if place is None:
            raise Problem("not_found", "You have no place for this product, or it has lapsed")
        return json_response(encode(body_of(PlaceBody, place, pay_within_s=self._pay_within_s)))
