"""Order search must accept the many ways of typing a name, postcode, phone number or order number."""

from __future__ import annotations

import phonenumbers
import pytest
from phonenumbers import PhoneNumberFormat, PhoneNumberType

from services.contracts.addresses import PostalAddress
from services.contracts.states import OrderState
from services.orders.records.orders import Order, OrderLine, ShipTo
from services.orders.staff.index import Snapshot, _CachedBlock
from services.orders.staff.search_terms import LINE_BYTES_MAX, Terms, index_line


def line(name: str, code: str, phone: str, email: str, number: str, sku: str = "cup", billed: str = "") -> str:
    order = Order(1, number, 1, OrderState.CONFIRMED, "EUR", (OrderLine(sku, sku, 1, 5, 5),), 5, 0)
    bill_to = PostalAddress(billed, "", "", "99999", "", "", "", "") if billed else None
    ship_to = ShipTo(name, "", "", code, "", "", "", phone, email=email, bill_to=bill_to)
    return index_line(order, ship_to, [f"RM {number[:4]} 77 GB"])


LINES = [
    line("Ada Lovelace", "WC2A 2JR", "+44 20 7946 0018", "a.lovelace+shop@example.com", "0A2C-4E6G-8H01"),
    line("Anne-Marie Müller", "01067", "+49 351 123456", "amm@bücher.de", "0B2C-4E6H-9XYZ", billed="Engines Ltd"),
    line("张伟", "100080", "+86 138 0013 8000", "88123@qq.com", "0C2C-4E6J-2345", "茶/7"),
    line("Seán O'Brien", "1011AB", "+33 6 12 34 56 78", "", "0D2C-4E6K-7777", "MUG-1 XL"),
    line("Ада Schroeder", "100-0001", "+7 916 123-45-67", "x@mail.ru", "0E2C-4E6M-6666"),
]
FOUND_BY = {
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


def test_each_way_finds_its_orders_and_no_others() -> None:
    lines = "".join(f"{one}\n" for one in LINES).encode()
    expected = {typed: places for places, ways in FOUND_BY.items() for typed in ways.split(", ")}
    assert {typed: tuple(Terms(typed, [lines]).matching_lines(lines)) for typed in expected} == expected


async def test_a_phone_number_of_each_country_is_found_however_it_is_typed() -> None:
    missed = []
    for country in sorted(phonenumbers.SUPPORTED_REGIONS):
        for kind in (PhoneNumberType.MOBILE, PhoneNumberType.FIXED_LINE):
            if (number := phonenumbers.example_number_for_type(country, kind)) is None:
                continue
            stored = phonenumbers.format_number(number, PhoneNumberFormat.INTERNATIONAL)
            national = phonenumbers.format_number(number, PhoneNumberFormat.NATIONAL)
            digits, at_home = map(phonenumbers.normalize_digits_only, (stored, national))
            lines = f"{line('Ada', '', stored, '', 'AAAA-AAAA-AAAA')}\n".encode()
            index = Snapshot([0], [_CachedBlock(1, [1], b"\0", lines, ())], True)
            for typed in (stored, national, at_home, f"+{digits}", f"00{digits}", digits[-4:]):
                if not await index.has_match(typed) and not await index.fallback_queries(typed):
                    missed.append((stored, typed))
    assert missed == []


def test_short_terms_check_only_the_lines_that_may_have_them(monkeypatch: pytest.MonkeyPatch) -> None:
    lines = f"{LINES[0]}\n".encode() * 200
    monkeypatch.delattr(Terms, "_matches")
    assert list(Terms("e x 1", [lines]).matching_lines(lines)) == []


def test_the_longest_texts_fit_into_a_line() -> None:
    longest = line("𠀀 " * 100, "1" * 20, "1" * 20, "𠀀" * 254, "0A2C-4E6G-8H01", "x" * 3000, "ü-" * 100)
    assert len(longest.encode()) <= LINE_BYTES_MAX
    assert list(Terms("8h01").matching_lines(f"{longest}\n".encode())) == [0]
