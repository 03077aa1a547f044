"""Endpoints for importing and exporting the catalogue."""

from __future__ import annotations

import asyncio
import io
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Annotated, BinaryIO, Final, cast
from zipfile import ZIP_DEFLATED, ZipFile

from aiohttp import web
from msgspec import Meta

import kvstore
from services.contracts.catalogue.imports import FILE_BYTES_MAX, ImportBody
from services.contracts.currencies import ACTIVE_CURRENCIES
from services.orders.catalogue.import_export.export import (
    REMARKS_HEADER,
    ImageLocation,
    export,
    export_workbook,
    remark_lines,
)
from services.orders.catalogue.import_export.image_sources import file_name
from services.orders.catalogue.import_export.imports import Import, Imports
from services.orders.catalogue.inputs import KnownCurrency
from services.shared.api.endpoints import Access, Call, Query, get, post
from services.shared.api.uploads import Media, Upload
from services.shared.http.responses import json_response
from services.shared.problems import Problem, parameter_problem
from services.shared.spreadsheets.questions import Answers
from services.shared.spreadsheets.writing import CSV, XLSX
from services.shared.store.ids import Id
from services.shared.store.records import body_of, encode

_ZIP: Final = "application/zip"
_CONCURRENT_FILES_MAX: Final = 2  # per process, because each file is held in memory until it is sent


class AnswersQuery(Query, Answers, frozen=True, forbid_unknown_fields=True):
    """The answers to an import's `questions`. Each takes the `value` of one of the choices."""


class ImportQuery(AnswersQuery, frozen=True):
    """`currency` applies unless the file specifies its own. A dry run only reports what would happen.

    The other parameters answer questions in advance.
    """

    currency: KnownCurrency
    dry_run: bool = False


class CatalogueExportQuery(Query, frozen=True):
    """Images are exported as URLs under `shop_url` if it is set, and otherwise as file names."""

    shop_url: Annotated[str, Meta(max_length=200, pattern=r"\A(https?://[!-~]+)?\Z")] = ""


class ImportExportApi:
    def __init__(self, store: kvstore.Client, *, is_public: bool) -> None:
        self._store = store
        self._imports = Imports(store, is_public=is_public)
        self._files_in_progress = 0
        self._export_lock = asyncio.Lock()

    @post(
        "/v1/imports",
        {202: ImportBody},
        access=Access.STAFF,
        upload=Upload((XLSX, CSV, _ZIP), FILE_BYTES_MAX),
        problems=("invalid_file", "import_running"),
    )
    async def create_import(self, call: Call, query: ImportQuery, body: bytes) -> web.Response:
        """Import products from a workbook or CSV file, such as an export of Shopify, WooCommerce or this shop

        The import runs in the background for as long as your session is valid, and only one can run at a time.
        Importing the same file again creates no duplicates. Send large CSV files as ZIP archives.

        If the file can be read in more than one way, the import ends as `failed` with `questions`, and changes nothing.
        """
        if query.currency not in ACTIVE_CURRENCIES:
            raise parameter_problem("currency", "invalid_value", f"{query.currency} is not an active ISO 4217 currency")
        answers = body_of(Answers, query)
        created = await self._imports.create(body, query.currency, answers, call.staff, is_dry_run=query.dry_run)
        return _response(created, 202)

    @get("/v1/imports/latest", {200: ImportBody}, access=Access.STAFF, problems=("not_found",))
    async def read_latest_import(self, call: Call) -> web.Response:
        """Read the progress or result of the latest import"""
        latest, _ = await self._imports.latest()
        if latest is None:
            raise Problem("not_found", "No import file has been uploaded yet")
        return _response(latest)

    @post(
        "/v1/imports/{id}/answers",
        {200: ImportBody},
        access=Access.STAFF,
        problems=("import_started",),
    )
    async def answer_import(self, call: Call, id: Id, query: AnswersQuery) -> web.Response:
        """Answer an import's questions

        The import, or its dry run, starts again. An answer can lead to further questions, so repeat the earlier answers
        with the new ones.
        """
        return _response(await self._imports.answer(id, body_of(Answers, query), call.staff))

    @post("/v1/imports/{id}/start", {200: ImportBody}, access=Access.STAFF)
    async def start_import(self, call: Call, id: Id) -> web.Response:
        """Start an import after its dry run, or resume a stopped import

        This has no effect on an import in any other state.
        """
        return _response(await self._imports.start(id, call.staff))

    @post("/v1/imports/{id}/stop", {200: ImportBody}, access=Access.STAFF)
    async def stop_import(self, call: Call, id: Id) -> web.Response:
        """Stop an import

        The import stops within seconds. Products that were already imported are kept, and none is left half-written.
        """
        return _response(await self._imports.stop(id, call.staff))

    @get("/v1/imports/{id}/remarks", {200: Media(CSV)}, access=Access.STAFF)
    async def read_import_remarks(self, call: Call, id: Id) -> web.Response:
        """Download an import's errors, warnings and changes as CSV"""
        await self._imports.read(id)
        return await self._csv_response(
            (remark_lines(part) async for part in self._imports.remarks(id)), REMARKS_HEADER
        )

    @get("/v1/catalogue/export.xlsx", {200: Media(XLSX)}, access=Access.STAFF, problems=("workbook_too_large",))
    async def export_catalogue_as_workbook(self, call: Call, query: CatalogueExportQuery) -> web.Response:
        """Export all products as an importable workbook"""
        with self._file_slot():
            return web.Response(body=await export_workbook(self._store, _image_location(query)), content_type=XLSX)

    @get("/v1/catalogue/export", {200: Media(CSV)}, access=Access.STAFF)
    async def export_catalogue(self, call: Call, query: CatalogueExportQuery) -> web.Response:
        """Export all products as an importable CSV file

        The file is built in memory before it is sent, so use the ZIP export for large catalogues.
        """
        return await self._csv_response(export(self._store, _image_location(query)))

    @get("/v1/catalogue/export.zip", {200: Media(_ZIP)}, access=Access.STAFF)
    async def export_catalogue_as_zip(self, call: Call, query: CatalogueExportQuery) -> web.Response:
        """Stream all products as an importable ZIP archive

        If the export fails partway, the archive has no central directory and cannot be opened.
        """
        return web.Response(body=self._stream_zip(export(self._store, _image_location(query))), content_type=_ZIP)

    @contextmanager
    def _file_slot(self) -> Iterator[None]:
        if self._files_in_progress >= _CONCURRENT_FILES_MAX:
            raise Problem("overloaded", "Too many exports are in progress; try again in a moment")
        self._files_in_progress += 1
        try:
            yield
        finally:
            self._files_in_progress -= 1

    async def _csv_response(self, chunks: AsyncIterator[bytes], header: bytes = b"") -> web.Response:
        """Buffer a CSV file and return it as a response.

        It is not streamed, because some proxies close a broken stream cleanly, which would hide the truncation.
        """
        content = bytearray(header)
        with self._file_slot():
            async for chunk in chunks:
                content += chunk
        return web.Response(body=content, content_type=CSV, charset="utf-8")

    async def _stream_zip(self, chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        """Yield a ZIP archive with one file. `ZipFile` writes in a single pass if its target cannot seek."""
        buffer = io.BytesIO()
        target = cast(BinaryIO, SimpleNamespace(write=buffer.write, flush=buffer.flush))
        with ZipFile(target, "w", ZIP_DEFLATED) as archive, archive.open("products.csv", "w", force_zip64=True) as file:
            while True:
                async with self._export_lock:  # one chunk at a time, so that downloads cannot starve customer requests
                    if (chunk := await anext(chunks, None)) is None:
                        break
                file.write(chunk)
                yield buffer.getvalue()
                buffer.truncate(buffer.seek(0))
        yield buffer.getvalue()


def _image_location(query: CatalogueExportQuery) -> ImageLocation:
    if not query.shop_url:
        return lambda image_hash: file_name(image_hash, "large")
    return lambda image_hash: f"{query.shop_url.rstrip('/')}/pictures/{image_hash}/large"


def _response(product_import: Import, status: int = 200) -> web.Response:
    return json_response(encode(product_import.body()), status)
