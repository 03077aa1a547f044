"""Order search must accept the many ways of typing a name, postcode, phone number or order number."""

from __future__ import annotations

import phonenumbers
import pytest
from phonenumbers import PhoneNumberFormat, PhoneNumberType

from services.contracts.addresses import PostalAddress
from services.contracts.states import OrderState
from services.orders.records.orders import Order, OrderLine, ShipTo
from services.orders.staff.index import Snapshot, _CachedBlock
from services.orders.staff.search_terms import LINE_BYTES_MAX, index_line
from services.shared.search_terms import Terms, _Interpretation


def build_line(
    name: str, postcode: str, phone: str, email: str, number: str, sku: str = "cup", billing_name: str = ""
) -> str:
    order = Order(1, number, 1, OrderState.CONFIRMED, "EUR", (OrderLine(sku, sku, 1, 5, 5),), 5, 0)
    bill_to = PostalAddress(billing_name, "", "", "99999", "", "", "", "") if billing_name else None
    ship_to = ShipTo(name, "", "", postcode, "", "", "", phone, email=email, bill_to=bill_to)
    return index_line(order, ship_to, [f"RM {number[:4]} 77 GB"])


LINES = [
    build_line("Ada Lovelace", "WC2A 2JR", "+44 20 7946 0018", "a.lovelace+shop@example.com", "0A2C-4E6G-8H01"),
    build_line(
        "Anne-Marie Müller", "01067", "+49 351 123456", "amm@bücher.de", "0B2C-4E6H-9XYZ", billing_name="Engines Ltd"
    ),
    build_line("张伟", "100080", "+86 138 0013 8000", "88123@qq.com", "0C2C-4E6J-2345", "茶/7"),
    build_line("Seán O'Brien", "1011AB", "+33 6 12 34 56 78", "", "0D2C-4E6K-7777", "MUG-1 XL"),
    build_line("Ада Schroeder", "100-0001", "+7 916 123-45-67", "x@mail.ru", "0E2C-4E6M-6666"),
]
QUERIES_BY_RESULT = {
    (0,): "lovelace, LOVELACE Ada, love, wc2a2jr, WC2A 2JR, wc2a, 020 7946 0018, +44 (0)20 7946 0018, 00442079460018, "
    "(020) 7946-0018, 0018, 7946 0018, a.lovelace, a.lovelace+shop@example.com, @example.com, example.com, velac, "
    "8h01, 8HO1, 4E6G-8H01, #8H01, ada 0018, lovelace wc2a 2jr, wc2a 020 7946 0018, RM0A2C77GB, "
    "RM 0A2C 77 GB, ＡＤＡ ８Ｈ０１",
    (1,): "muller, mueller, MÜLLER anne, Müller Anne Marie, annemarie, marie, mül, engines, 99999, 0351 123456, "
    "0351/123456, 01067 3456, bücher.de, amm@, xyz",
    (2,): "张伟, 张, 伟, 伟 张, zhang wei, zhangwei, 13800138000, 138 0013 8000, 张伟8000, 88123, 2345, 茶/7",
    (3,): "sean, obrien, O’Brien, brien, 1011 ab, 06 12 34 56 78, 06.12.34.56.78, mug-1 xl",
    (4,): "Schröder, schroeder, ада schr, 1000001, 8 916 123 45 67, 89161234567",
    (0, 4): "ada",
    (): "ada muller, ovel 9999, rie, mug, 0019, 18, ???, 章伟, =, |",
}


def test_each_query_matches_exactly_the_expected_orders() -> None:
    lines = "".join(f"{line}\n" for line in LINES).encode()
    expected = {query: positions for positions, queries in QUERIES_BY_RESULT.items() for query in queries.split(", ")}
    assert {query: tuple(Terms(query, [lines]).matching_lines(lines)) for query in expected} == expected


async def test_phone_numbers_match_in_every_country_and_format() -> None:
    missed = []
    for country in sorted(phonenumbers.SUPPORTED_REGIONS):
        for kind in (PhoneNumberType.MOBILE, PhoneNumberType.FIXED_LINE):
            if (number := phonenumbers.example_number_for_type(country, kind)) is None:
                continue
            stored = phonenumbers.format_number(number, PhoneNumberFormat.INTERNATIONAL)
            national = phonenumbers.format_number(number, PhoneNumberFormat.NATIONAL)
            digits, national_digits = map(phonenumbers.normalize_digits_only, (stored, national))
            lines = f"{build_line('Ada', '', stored, '', 'AAAA-AAAA-AAAA')}\n".encode()
            index = Snapshot([0], [_CachedBlock(1, [1], b"\0", lines, ())], True)
            for query in (stored, national, national_digits, f"+{digits}", f"00{digits}", digits[-4:]):
                if not await index.has_match(query) and not await index.fallback_queries(query):
                    missed.append((stored, query))
    assert missed == []


@pytest.mark.parametrize("postcode", ["10115", "01067", "114 55", "00-950", "100-0001", "1011 AB", "02134-1234"])
def test_numeric_terms_match_even_if_together_they_resemble_a_phone_number(postcode: str) -> None:
    line = build_line("Ada", postcode, "+44 20 7946 0018", "", "07B5-8W20-0529")
    lines = f"{LINES[2]}\n{line}\n".encode()
    for term in ("0-0529", "0529", "529", "07B5-8W20-0529", "0018", "020 7946 0018"):
        for query in (f"{term} {postcode}", f"{postcode} {term}"):
            assert list(Terms(query, [lines]).matching_lines(lines)) == [1], query


def test_short_terms_skip_lines_that_cannot_match(monkeypatch: pytest.MonkeyPatch) -> None:
    lines = f"{LINES[0]}\n".encode() * 200
    monkeypatch.delattr(_Interpretation, "_matches")
    assert list(Terms("e x 1", [lines]).matching_lines(lines)) == []


def test_longest_fields_fit_in_an_index_line() -> None:
    longest = build_line("𠀀 " * 100, "1" * 20, "1" * 20, "𠀀" * 254, "0A2C-4E6G-8H01", "x" * 3000, "ü-" * 100)
    assert len(longest.encode()) <= LINE_BYTES_MAX
    assert list(Terms("8h01").matching_lines(f"{longest}\n".encode())) == [0]
