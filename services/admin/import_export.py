"""`python -m services import` and `export`: transfer the catalogue as a file, using the order service's access key."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Sequence
from contextlib import aclosing, closing
from pathlib import Path
from typing import BinaryIO, Final

import msgspec
from msgspec.structs import asdict
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

import kvstore
from kvstore.unstable import make_private_directory, private_opener
from services.contracts.catalogue.imports import REASONS, Counts, FieldChange, Remark
from services.contracts.catalogue.obstacles import OBSTACLES
from services.contracts.currencies import ACTIVE_CURRENCIES
from services.orders.catalogue.import_export.export import export, export_workbook
from services.orders.catalogue.import_export.image_sources import file_name, image_sources
from services.orders.catalogue.import_export.importer import Importer, Report, open_file
from services.orders.catalogue.resizing import SIDES
from services.orders.exposure import has_public_url, storefront_urls_in_environment
from services.orders.migrations import MIGRATIONS
from services.orders.records.prices import TABLES_KEY, decode_tables
from services.orders.records.products import PRODUCTS, decode_product, image_file_key
from services.shared.events.sending import Networks
from services.shared.spreadsheets.questions import Ambiguous, Answers
from services.shared.store.connecting import connect_command
from services.shared.store.ids import now_ms

_PROGRESS_INTERVAL_ROWS: Final = 5000  # rows between progress messages when the output is not a terminal


async def run_import(
    endpoints: str,
    path: Path,
    *,
    currency: str,
    answers: Answers,
    images: Path | None,
    image_networks: Networks,
    is_dry_run: bool,
    as_json: bool,
) -> Counts:
    """Import a file, printing warnings and rejected rows as they occur.

    Raises `KvError`, `Problem` or `OSError` on failure, and `ValueError` for an unknown or missing currency, or for a
    file that can be read in more than one way.
    """
    report = Report()
    started_ms = now_ms()
    console = Console(stderr=True)
    columns = (TextColumn("rows"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    async with connect_command(endpoints, MIGRATIONS) as store, image_sources(images, image_networks) as sources:
        currency = currency.upper() or await _default_currency(store)
        if currency and currency not in ACTIVE_CURRENCIES:
            raise ValueError(f"Unknown currency {currency}. Use a three-letter code, such as EUR")
        print(f"Reading {path} …", file=sys.stderr)
        try:
            with path.open("rb") as content:
                file = await open_file(content, currency, started_ms, answers)
        except Ambiguous as ambiguous:
            raise ValueError(_describe_questions(ambiguous)) from None
        if not currency and "currency" not in file.header.titles:
            file.close()
            raise ValueError("Neither the shop nor the file has a currency. Choose one with --currency")
        currency_name = currency or "the file's currency"
        format_name = "Shopify" if file.header.is_shopify else "WooCommerce"
        print(
            f"{path}: {file.rows} rows in {format_name} format, prices in {currency_name}",
            file=sys.stderr,
        )
        is_public = has_public_url(storefront_urls_in_environment())
        importer = Importer(store, sources, None, started_ms, is_dry_run=is_dry_run)
        bar = Progress(*columns, console=console, transient=True, redirect_stdout=sys.stdout.isatty())
        try:
            with closing(file), bar:
                task_id = bar.add_task("", total=file.rows)
                async with aclosing(importer.batches(file, is_public=is_public)) as batches:
                    async for batch in batches:
                        previous_rows_done, report = report.counts.rows_done, report.with_batch(batch)
                        rows_done = report.counts.rows_done
                        _print_remarks(batch.remarks if as_json else _remarks_to_print(batch.remarks, report), as_json)
                        _print_changes(batch.changes if is_dry_run else (), as_json)
                        bar.update(task_id, completed=rows_done)
                        if (
                            not console.is_terminal
                            and rows_done // _PROGRESS_INTERVAL_ROWS > previous_rows_done // _PROGRESS_INTERVAL_ROWS
                        ):
                            print(f"Processed {rows_done} of {file.rows} rows", file=sys.stderr)
        finally:  # even after Ctrl-C or a store outage
            _print_summary(report, is_dry_run, as_json)
    return report.counts


def _describe_questions(ambiguous: Ambiguous) -> str:
    lines = [f"{ambiguous}, so nothing was imported. Run the command again with one option from each group:"]
    for question in ambiguous.questions:
        option = "--" + question.topic.replace("_", "-")
        lines += ["", f"Column “{question.column}”:"] if question.column else [""]
        lines += (f"  {f'{option} {shlex.quote(choice.value)}':<34} {choice.sample}" for choice in question.choices)
    return "\n".join(lines)


async def _default_currency(store: kvstore.Client) -> str:
    """Return the shop's shipping currency, falling back to its oldest product's currency and then to ""."""
    tables = await store.get(TABLES_KEY)
    if tables is not None and (rates := decode_tables(tables.value).shipping_rates):
        return rates[0].currency
    oldest = (await store.range(prefix=PRODUCTS, limit=1)).records
    return decode_product(oldest[0].value).currency if oldest else ""


def _remarks_to_print(remarks: Sequence[Remark], report: Report) -> list[Remark]:
    """Return all rejections, but only the first few warnings of each code."""
    reported = set(report.remarks)
    return [remark for remark in remarks if remark.is_refusal or remark in reported]


def _print_remarks(remarks: Sequence[Remark], as_json: bool) -> None:
    for remark in remarks:
        place = ", ".join(filter(None, (f"row {remark.row}", remark.product, remark.column)))
        value = f" {remark.value}" if remark.value else ""
        current = f" (in the shop: {remark.current})" if remark.current else ""
        result = "rejected" if remark.is_refusal else "warning"
        line = f"{place}: {result}: {REASONS[remark.code]}{value}{current} [{remark.code}]"
        print(msgspec.json.encode(remark).decode() if as_json else line, flush=True)


def _print_changes(changes: Sequence[FieldChange], as_json: bool) -> None:
    for change in changes:
        line = (
            f"row {change.row}: change: {change.sku or change.product}: {change.field}: {change.old!r} → {change.new!r}"
        )
        print(msgspec.json.encode(change).decode() if as_json else line, flush=True)


def _print_summary(report: Report, is_dry_run: bool, as_json: bool) -> None:
    counts = report.counts
    survey = report.survey
    if as_json:
        print(msgspec.json.encode(asdict(counts) | {"survey": survey}).decode(), flush=True)
        return
    warning_codes = {remark.code for remark in report.remarks if not remark.is_refusal}
    for code in sorted(warning_codes.intersection(report.more_remarks)):
        print(f"… and {report.more_remarks[code]} more warnings [{code}]. Use --json to see them all")
    imported = counts.rows_done - counts.rows_refused
    print(
        f"{imported} of {counts.rows} rows {'would be' if is_dry_run else 'were'} imported. "
        f"Rejected: {counts.rows_refused}. Warnings: {counts.warnings}.\n"
        f"Products: {counts.created} new, {counts.updated} changed, {counts.unchanged} unchanged.\n"
        f"Variants available to buy: {survey.buyable} of {survey.variants}."
    )
    for obstacle in survey.obstacles:
        details = ", ".join(
            filter(None, (obstacle.value, obstacle.country, f"such as {', '.join(obstacle.skus) or obstacle.sku}"))
        )
        print(f"Variants: {obstacle.variants} ({details}). {OBSTACLES[obstacle.code]} [{obstacle.code}]")
    if is_dry_run:
        print("This was a dry run. Nothing was changed, and no images were downloaded.")
    elif counts.rows_done < counts.rows:
        print(
            "The import was interrupted. No product was left incomplete, and you can run it again without creating "
            "duplicates."
        )


async def run_export(endpoints: str, path: Path, images: Path | None) -> None:
    """Export the catalogue to `path` atomically, and its images to `images`. The suffix `.xlsx` selects a workbook.

    Raises `KvError`, `Problem` or `OSError`.
    """
    temp_path = path.with_name(f"{path.name}.part")
    hashes = set[str]()

    def register_image(image_hash: str) -> str:
        hashes.add(image_hash)
        return file_name(image_hash, "large")

    if images is not None:
        make_private_directory(images)
    async with connect_command(endpoints, MIGRATIONS) as store:
        with _open_private(temp_path) as file:
            if path.suffix.lower() == ".xlsx":
                file.write(await export_workbook(store, register_image))
            else:
                async for chunk in export(store, register_image):
                    file.write(chunk)
        for digest, size in ((digest, size) for digest in hashes for size in SIDES):
            # Staff may have removed the image in the meantime.
            if images is not None and (record := await store.get(image_file_key(digest, size))):
                with _open_private(images / file_name(digest, size)) as file:
                    file.write(record.value)
    temp_path.replace(path)
    print(f"Exported the catalogue to {path}." + (f" Its {len(hashes)} images are in {images}." if images else ""))


def _open_private(path: Path) -> BinaryIO:
    """Open a file for writing with owner-only permissions, because exports include drafts and stock levels."""
    return open(path, "wb", opener=private_opener)
