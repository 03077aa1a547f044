from __future__ import annotations

import csv
import io
import itertools
import re
from contextlib import closing
from typing import get_args
from zipfile import ZIP_BZIP2, ZIP_DEFLATED, ZipFile

import pytest
from babel.dates import get_month_names

from services.contracts.catalogue.imports import REASONS, FieldChange, RemarkCode
from services.orders.catalogue.import_export import entries, sheet, woocommerce
from services.orders.catalogue.import_export.entries import Entry, Refused, Row
from services.orders.catalogue.import_export.export import remark_lines
from services.orders.catalogue.import_export.product_file import ProductFile, check_header
from services.shared import spreadsheets
from services.shared.problems import Problem
from tests.services.orders.catalogue.import_export.files import SIMPLIFIED_CHINESE, TRADITIONAL_CHINESE


def read(content: bytes) -> list[Entry]:
    with closing(ProductFile(io.BytesIO(content), "CNY", "2026-06-01")) as file:
        return [entry for _, entry in file.entries()]


@pytest.mark.parametrize(
    ("text", "encodings"),
    [(SIMPLIFIED_CHINESE, "utf-8 utf-8-sig utf-16 utf-16-be gbk gb18030"), (TRADITIONAL_CHINESE, "utf-8 big5")],
)
def test_chinese_headers_are_recognised_in_every_encoding(text: str, encodings: str) -> None:
    for encoding in encodings.split():
        [entry] = read(text.encode(encoding))
        [variant] = entry.variants
        assert entry.fields["name"][:3] == "紫砂茶", encoding
        assert [remark.value for remark in entry.remarks] == ["茶"] * (text == SIMPLIFIED_CHINESE)  # the parent's SKU
        assert (
            variant.sku,
            variant.stock,
            variant.fields["price"],
            (variant.defaults | variant.fields)["weight_g"],
        ) == (
            "茶 大",
            5,
            8800,
            400,
        )


@pytest.mark.parametrize(
    ("name", "encoding"),
    [("Äpfel, Größe Ü", "cp1252"), ("Café crème 5 €", "cp1252"), ("绿茶礼盒", "gbk"), ("綠茶禮盒", "big5")],
)
def test_encoding_is_detected_from_rows_when_header_is_ascii(name: str, encoding: str) -> None:
    [entry] = read(f'sep=\t\r\nTitle\tURL handle\tPrice\r\n"{name}"\tx\t1\r\n'.encode(encoding))
    assert entry.fields["name"] == name


def test_full_export_in_unknown_language_is_read_by_column_order() -> None:
    header = [f"{'x' * index} (kg)" for index in range(len(woocommerce.COLUMN_ORDER))] + ["a 1", "b 1", "c 1", "d 1"]
    rows = [{"type": "variable", "sku": "a", "name": "Hat"}, {"type": "variation", "parent": "a", "price": "3"}]
    lines = [
        header,
        *([row.get(name, "") for name in woocommerce.COLUMN_ORDER] + ["Size", "S", "", ""] for row in rows),
    ]
    [entry] = read("\n".join(map(",".join, lines)).encode())
    assert (entry.fields["name"], entry.options, entry.variants[0].fields["price"]) == ("Hat", ("Size",), 300)


@pytest.mark.parametrize(
    ("cell", "cents"),
    [
        ("12", 1200), (".5", 50), ("12,5", 1250), ("1,299", 129_900), ("1,299.50", 129_950), ("1.299,50 €", 129_950),
        ("1 299,5", 129_950), ("€3", 300), ("3,-", 300), ("8.403361", 840), ("0,125", 13),
        ("-1", None), ("1e9", None), ("NaN", None), ("1.2.3", None), ("10-20", None), ("9" * 99, None),
    ],
)  # fmt: skip
def test_parse_price(cell: str, cents: int | None) -> None:
    try:
        assert entries.parse_price(Entry([2]), Row(2, {"price": cell}), "price", "EUR") == cents
    except Refused:
        assert cents is None


@pytest.mark.parametrize(
    "cell",
    [
        "Apr 99", "Dez 50", "19. Okt", "Mrz 99", "Apr-99", "févr.-99", "апр.99", "Nis.99", "05/set", "MAY 2026",
        "เม.ย.-99", "19.10.2026", "19.10.", "4/99", "10月19日",
    ],
)  # fmt: skip
def test_number_that_became_a_date_is_not_imported(cell: str) -> None:
    header = "Handle,Title,Variant Price,Variant Inventory Qty,Variant Grams"
    products = read(f"{header}\na,A,{cell},1,1\nb,B,1,{cell},1\nc,C,1,1,{cell}".encode("utf-8-sig"))
    codes = [remark.code for entry in products for remark in entry.remarks]
    assert codes == ["invalid_number", "invalid_number", "value_left_out"]


@pytest.mark.parametrize(
    "cell", ["12 SEK", "Php12", "MOP$12", "NIS 12", "TSh 12", "Rs.12", "12 yen", "12 set", "12 m", "ab 12", "12元"]
)
def test_currencies_and_units_are_not_mistaken_for_months(cell: str) -> None:
    assert entries.parse_number(cell) == 12


def test_months_of_common_languages_are_not_currency_symbols() -> None:
    locales = (
        "af ar az be bg bs ca cs da de de_AT el en es et eu fa fi fr fr_CA gl he hi hr hu hy id is it ka kk lt lv "
        "mk ms nl no pl pt ro ru sk sl sq sr sr_Latn sv th tr uk uz"
    )
    for style in itertools.product(("abbreviated", "wide"), ("format", "stand-alone"), locales.split()):
        for month in get_month_names(*style).values():
            for cell in (f"{month}-99", f"19.{month}"):
                with pytest.raises(Refused):
                    entries.parse_number(cell)


@pytest.mark.parametrize("cell", ["=1+1", " @x", "-5", "+", "'", "'=1", "'12", "'Tis", "\tx"])
def test_formula_escaping_round_trips(cell: str) -> None:
    assert exported(cell)[0] == "'"
    assert sheet.from_cell(exported(cell)) == cell


def exported(cell: str) -> str:
    content = remark_lines([FieldChange(row=2, product="cup", sku="", field="name", old="", new=cell)])
    return next(csv.reader(io.StringIO(content.decode(), newline="")))[-1]


def test_formulas_after_a_separator_are_escaped_reversibly() -> None:
    assert exported("a;=1+1") == "a;'=1+1"
    for chars in itertools.product("a1;\t\n '\"=", repeat=4):
        cell = "".join(chars)
        assert not re.search(r'(\A|[;\t\n])[\s"]*=', exported(cell))
        assert sheet.from_cell(exported(cell)) == cell


def test_non_product_files_are_rejected() -> None:
    for content in (b"", b"PK\3\4\0\0", b"First Name,Email\nAda,a@b.c", b'Handle\n"' + b"x" * 2**23):
        with pytest.raises(Problem) as raised:
            read(content)
        assert raised.value.code == "invalid_file"


def test_each_remark_has_a_reason() -> None:
    assert set(get_args(RemarkCode)) == set(REASONS)


@pytest.mark.parametrize(
    ("other_price", "cell", "cents", "codes"),
    [
        ("9,90", "8,403", 840, ["price_rounded"]), ("9,90", "1.299", 129_900, []), ("9.90", "1,299", 129_900, []),
        ("9", "1,299", 129_900, ["price_unclear"]), ("9", "RMB.500", 50_000, []), ("9", "S/.25", 2500, []),
        ("9", "1.2万", None, ["invalid_number"]), ("9", "99¢", None, ["invalid_number"]),
    ],
)  # fmt: skip
def test_ambiguous_price_is_never_guessed_silently(
    other_price: str, cell: str, cents: int | None, codes: list[str]
) -> None:
    entry, _ = read(f"SKU;Name;Regular price\na;A;{cell}\nb;B;{other_price}\n".encode())
    assert [variant.fields["price"] for variant in entry.variants] == ([cents] if cents else [])
    assert [remark.code for remark in entry.remarks] == codes


@pytest.mark.parametrize(
    ("end_date", "regular_price", "cents"),
    [("2020年1月5日", "9", 900), ("43831", "9", 900), ("2020-01-05", "", None), ("2030年1月5日", "9", 500)],
)
def test_sale_price_applies_only_if_end_date_is_clearly_in_future(
    end_date: str, regular_price: str, cents: int | None
) -> None:
    [entry] = read(f"SKU,Sale price,Regular price,Date sale price ends\na,5,{regular_price},{end_date}\n".encode())
    assert entry.variants[0].fields.get("price") == cents


def test_older_export_with_unknown_headers_keeps_its_sale_prices() -> None:
    columns = [name for index, name in enumerate(woocommerce.COLUMN_ORDER) if index != woocommerce.LOW_STOCK_INDEX]
    header = [{"name": "名稱", "price": "原價", "weight": "重量 (kg)"}.get(name, "某") for name in columns]
    row = [{"name": "茶", "sale_price": "5", "price": "9"}.get(name, "") for name in columns]
    [entry] = read(f"{','.join(header)}\n{','.join(row)}\n".encode())
    assert entry.variants[0].fields["price"] == 500


def test_values_without_a_matching_field_are_reported() -> None:
    [entry] = read(
        b"Type,SKU,Name,Description,Regular price,Parent,Attribute 1 name,Attribute 1 value(s),Attribute 2 name,"
        b"Attribute 2 value(s)\nvariable,hat,Hat,,,,Size,S,Cloth,Wool\nvariation,hat-s,,Tight,3,hat,Size,S,,\n"
    )
    assert [(remark.row, remark.value) for remark in entry.remarks] == [(2, "hat"), (2, "Cloth: Wool"), (3, "Tight")]


def build_zip(*names: str, rows: int = 1, method: int = ZIP_DEFLATED) -> bytes:
    with ZipFile(buffer := io.BytesIO(), "w", method) as archive:
        for name in names:
            archive.writestr(name, "SKU,Stock\n" + "a,1\n" * rows)
    return buffer.getvalue()


def test_archive_must_contain_one_csv_file_within_the_size_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spreadsheets, "_UNPACKED_BYTES_MAX", 1000)
    check_header(io.BytesIO(valid_zip := build_zip("shop/Products.CSV", "__MACOSX/shop/._Products.CSV", "notes.txt")))
    for invalid_zip in (
        build_zip("xl/workbook.xml"),
        build_zip("a.csv", "b.csv"),
        build_zip("a.csv", rows=1000),
        build_zip("a.csv", method=ZIP_BZIP2),
        valid_zip[:-30],
        valid_zip[:50] + b"damage" + valid_zip[56:],
    ):
        with pytest.raises(Problem) as raised:
            check_header(io.BytesIO(invalid_zip))
        assert raised.value.code == "invalid_file"


def test_row_length_limit_applies_to_multiline_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spreadsheets, "_ROW_CHARS_MAX", 100)
    assert len([*spreadsheets.read_rows(io.BytesIO(b"a,b\n" * 100), "utf-8")]) == 100
    with pytest.raises(Problem, match="Row 2 is too long"):
        list(spreadsheets.read_rows(io.BytesIO(b"a,b\n" + b'a,"\n",' * 100), "utf-8"))
