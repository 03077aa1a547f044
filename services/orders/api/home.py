"""Home page endpoints. Only admins can make changes, and every change is audited."""

from __future__ import annotations

from typing import Annotated, Any, Final

from aiohttp import web
from msgspec import Meta
from msgspec.structs import asdict, replace

import kvstore
from services.contracts.catalogue.products import IMAGE_BYTES_MAX, LINE_PATTERN
from services.contracts.home import (
    CATEGORY_TILES_MAX,
    FEATURED_PRODUCTS_MAX,
    HEADLINE_CHARS_MAX,
    INTRO_CHARS_MAX,
    HomeBody,
    HomeSettings,
)
from services.contracts.shop import logo_hash
from services.orders.catalogue.images import Images
from services.orders.catalogue.search.search import ProductSearch
from services.orders.records.home import BANNER_KEY, HOME_KEY, StoredHome, home_from_record
from services.shared.api.endpoints import Access, Call, Condition, delete, get, put
from services.shared.api.etags import check_match, etag
from services.shared.api.uploads import Media, Upload
from services.shared.http.bodies import RequestBody
from services.shared.http.responses import json_response
from services.shared.problems import Problem
from services.shared.store.audit_log import AuditLog, Change, Fields, diff_fields
from services.shared.store.ids import Id
from services.shared.store.owners import Service
from services.shared.store.records import encode, revision_of

_WEBP_TYPE: Final = "image/webp"


class HomeInput(RequestBody, frozen=True):
    """The home page's text, and its featured products and categories in display order."""

    headline: Annotated[str, Meta(max_length=HEADLINE_CHARS_MAX, pattern=LINE_PATTERN, examples=["Good light"])] = ""
    intro: Annotated[str, Meta(max_length=INTRO_CHARS_MAX, pattern=LINE_PATTERN)] = ""
    product_ids: Annotated[tuple[Id, ...], Meta(max_length=FEATURED_PRODUCTS_MAX)] = ()
    category_ids: Annotated[tuple[Id, ...], Meta(max_length=CATEGORY_TILES_MAX)] = ()


class HomeApi:
    def __init__(self, store: kvstore.Client, search: ProductSearch, images: Images) -> None:
        self._store = store
        self._search = search
        self._images = images
        self._audit = AuditLog(store, Service.ORDERS)

    @get("/v1/shop/home", {200: HomeBody}, reads_token=False, problems=("search_not_ready",), allows_stale=True)
    async def read_home(self, call: Call) -> web.Response:
        """Read the home page

        The ETag covers only `settings`.
        """
        record = await self._store.get(HOME_KEY)
        settings = home_from_record(record)
        featured = await self._search.featured(settings.product_ids, settings.category_ids)
        return json_response(encode(HomeBody(settings, *featured)), headers={"ETag": etag(revision_of(record))})

    @put("/v1/shop/home", {200: HomeSettings}, access=Access.ADMIN, condition=Condition.OPTIONAL)
    async def put_home(self, call: Call, body: HomeInput) -> web.Response:
        """Set the home page's text and featured items

        The banner is unchanged. Unknown products and categories are not shown.
        """
        ids = {name: tuple(dict.fromkeys(getattr(body, name))) for name in ("product_ids", "category_ids")}
        return await self._update(call, [], **asdict(body) | ids)

    @get("/v1/shop/banner", {200: Media(_WEBP_TYPE)}, reads_token=False, problems=("not_found",))
    async def read_banner(self, call: Call) -> web.Response:
        """Read the home page banner"""
        record = await self._store.get(BANNER_KEY)
        if record is None:
            raise Problem("not_found", "The home page has no banner")
        return web.Response(body=record.value, content_type=_WEBP_TYPE)

    @put(
        "/v1/shop/banner",
        {200: HomeSettings},
        access=Access.ADMIN,
        upload=Upload(("image/jpeg", "image/png", _WEBP_TYPE), IMAGE_BYTES_MAX),
        problems=("invalid_picture",),
    )
    async def put_banner(self, call: Call, body: bytes) -> web.Response:
        """Set the home page banner

        The body is a JPEG, PNG or WebP file. It is stripped of metadata, and scaled down to fit 1000 × 1000 pixels.
        """
        file = (await self._images.resize(body)).files["large"]
        return await self._update(call, [kvstore.Put(BANNER_KEY, file)], banner=logo_hash(file))

    @delete("/v1/shop/banner", {200: HomeSettings}, access=Access.ADMIN)
    async def delete_banner(self, call: Call) -> web.Response:
        """Remove the home page banner"""
        return await self._update(call, [kvstore.Delete(BANNER_KEY)], banner="")

    async def _update(self, call: Call, writes: list[kvstore.Operation], **fields: Any) -> web.Response:
        def plan(old: kvstore.Record | None) -> tuple[Change, list[kvstore.Operation]]:
            check_match(call.request, revision_of(old))
            new = replace(home_from_record(old), **fields)
            before, after = diff_fields(home_from_record(old), new, fields)
            put_settings = kvstore.Put(HOME_KEY, encode(StoredHome(**asdict(new))))
            return Change(target="shop/home", before=_audit_fields(before), after=_audit_fields(after)), [
                put_settings,
                *writes,
            ]

        old, revision = await self._audit.update(call.staff, HOME_KEY, plan)
        return json_response(encode(replace(home_from_record(old), **fields)), headers={"ETag": etag(revision)})


def _audit_fields(fields: Fields) -> Fields:
    return {name: " ".join(map(str, value)) if isinstance(value, tuple) else value for name, value in fields.items()}
