"""The endpoints of import and export."""

from __future__ import annotations

import asyncio
import io
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Annotated, BinaryIO, Final, cast
from zipfile import ZIP_DEFLATED, ZipFile

from aiohttp import web
from msgspec import Meta

import kvstore
from services.contracts.catalogue.imports import FILE_BYTES_MAX, ImportBody
from services.contracts.currencies import MINOR_DIGITS
from services.orders.catalogue.import_export.export import REMARKS_HEADER, export, remark_lines
from services.orders.catalogue.import_export.image_sources import file_name
from services.orders.catalogue.import_export.imports import Import, Imports
from services.orders.catalogue.inputs import KnownCurrency
from services.shared.api.endpoints import Access, Call, Query, get, post
from services.shared.api.uploads import Media, Upload
from services.shared.http.responses import json_response
from services.shared.problems import Problem, parameter_problem
from services.shared.store.ids import Id
from services.shared.store.records import encode

_CSV: Final = "text/csv"
_ZIP: Final = "application/zip"
_FILES_MAX: Final = 2  # that one process makes at a time. Each is in memory until it is sent


class ImportQuery(Query, frozen=True):
    """`currency` is that of the prices, unless the file names one. A dry run only reports what would happen."""

    currency: KnownCurrency
    dry_run: bool = False


class CatalogueExportQuery(Query, frozen=True):
    """With `shop_url`, the file names each image by its address at these pages. Otherwise it has file names."""

    shop_url: Annotated[str, Meta(max_length=200, pattern=r"\A(https?://[!-~]+)?\Z")] = ""


class TransferApi:
    def __init__(self, store: kvstore.Client) -> None:
        self._store = store
        self._imports = Imports(store)
        self._files = 0
        self._making = asyncio.Lock()

    @post(
        "/v1/imports",
        {202: ImportBody},
        access=Access.STAFF,
        upload=Upload((_CSV, _ZIP), FILE_BYTES_MAX),
        problems=("invalid_file", "import_running"),
    )
    async def create_import(self, call: Call, query: ImportQuery, body: bytes) -> web.Response:
        """Import products from a CSV file of Shopify, of WooCommerce, or of this shop.

        A worker does it, while your session lasts. A shop has one import at a time. To import the same file again
        creates no duplicates. Send a large file in a ZIP archive."""
        if query.currency not in MINOR_DIGITS:
            raise parameter_problem("currency", "invalid_value", f"ISO 4217 has no currency {query.currency} today")
        return _response(await self._imports.create(body, query.currency, call.staff, is_dry_run=query.dry_run), 202)

    @get("/v1/imports/latest", {200: ImportBody}, access=Access.STAFF, problems=("not_found",))
    async def read_latest_import(self, call: Call) -> web.Response:
        """Read the progress or the result of the latest import."""
        latest, _ = await self._imports.latest()
        if latest is None:
            raise Problem("not_found", "Nobody has sent a file to import yet")
        return _response(latest)

    @post("/v1/imports/{id}/start", {200: ImportBody}, access=Access.STAFF)
    async def start_import(self, call: Call, id: Id) -> web.Response:
        """Import the file of a finished dry run, or continue a stopped import.

        Any other import stays as it is."""
        return _response(await self._imports.start(id, call.staff))

    @post("/v1/imports/{id}/stop", {200: ImportBody}, access=Access.STAFF)
    async def stop_import(self, call: Call, id: Id) -> web.Response:
        """Stop an import.

        It ends within seconds. The products that it has written stay, and each of them is whole."""
        return _response(await self._imports.stop(id, call.staff))

    @get("/v1/imports/{id}/remarks", {200: Media(_CSV)}, access=Access.STAFF)
    async def read_import_remarks(self, call: Call, id: Id) -> web.Response:
        """Read all refusals and warnings of an import, and its changes, as a CSV file."""
        await self._imports.read(id)
        return await self._file((remark_lines(part) async for part in self._imports.remarks(id)), REMARKS_HEADER)

    @get("/v1/catalogue/export", {200: Media(_CSV)}, access=Access.STAFF)
    async def export_catalogue(self, call: Call, query: CatalogueExportQuery) -> web.Response:
        """Export all products as a CSV file, which an import can read.

        The file is made in memory before it is sent. For a large catalogue, ask for the ZIP archive."""
        return await self._file(self._export(query))

    @get("/v1/catalogue/export.zip", {200: Media(_ZIP)}, access=Access.STAFF)
    async def export_catalogue_as_zip(self, call: Call, query: CatalogueExportQuery) -> web.Response:
        """Stream the export as a ZIP archive, which an import can read.

        After a failure, the archive lacks its directory and cannot be opened."""
        return web.Response(body=self._zipped(self._export(query)), content_type=_ZIP)

    def _export(self, query: CatalogueExportQuery) -> AsyncIterator[bytes]:
        def name_image(image_hash: str) -> str:
            address = f"{query.shop_url.rstrip('/')}/pictures/{image_hash}/large"
            return address if query.shop_url else file_name(image_hash, "large")

        return export(self._store, name_image)

    async def _file(self, parts: AsyncIterator[bytes], header: bytes = b"") -> web.Response:
        """Respond with a whole file. Some proxies end a broken stream normally, so it would look like a shorter one."""
        if self._files >= _FILES_MAX:
            raise Problem("overloaded", "Other files are being made; try again in a moment")
        self._files += 1
        try:
            content = bytearray(header)
            async for part in parts:
                content += part
        finally:
            self._files -= 1
        return web.Response(body=content, content_type=_CSV, charset="utf-8")

    async def _zipped(self, parts: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        """Yield a ZIP archive with one file. `ZipFile` writes in a single pass if its target cannot seek."""
        written = io.BytesIO()
        target = cast(BinaryIO, SimpleNamespace(write=written.write, flush=written.flush))
        with ZipFile(target, "w", ZIP_DEFLATED) as archive, archive.open("products.csv", "w", force_zip64=True) as file:
            while True:
                async with self._making:  # one part at a time, so that downloads cannot crowd out customers
                    if (part := await anext(parts, None)) is None:
                        break
                file.write(part)
                yield written.getvalue()
                written.truncate(written.seek(0))
        yield written.getvalue()


def _response(found: Import, status: int = 200) -> web.Response:
    return json_response(encode(found.body()), status)
