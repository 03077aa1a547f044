"""The in-memory search index: matching, relevance, sorting and updates."""

from __future__ import annotations

import itertools
import random
from typing import Any

import pytest
from rapidfuzz import process
from rapidfuzz.distance import OSA

from services.contracts.catalogue.product_lists import Sort
from services.orders.catalogue.search import index as search_index
from services.orders.catalogue.search.index import Results, SearchIndex
from services.orders.catalogue.search.typos import Vocabulary
from services.orders.catalogue.search.words import Analyser
from services.orders.records.products import Product, Variant


def product(number: int, name: str, *variants: Variant, **fields: Any) -> Product:
    variants = variants or (Variant(sku=f"q{number}", price=100),)
    return Product(
        id=number, handle="h", name=name, currency="EUR", variants=variants, created_ms=1, updated_ms=1, **fields
    )


def index_of(*products: Product, language: str = "en") -> SearchIndex:
    index = SearchIndex(Analyser(language))
    for one in products:
        index.change(None, one)
    return index


def ids(index: SearchIndex, text: str, sort: Sort = Sort.RELEVANCE) -> list[int]:
    return [entry.id for _, entry in index.iter_sorted(index.find(text, index.all), sort, None)]


@pytest.mark.parametrize(
    ("language", "name", "finds", "misses"),
    [
        ("en", "Hoodie with Zipper", "hoodies|HOOD|zippers hoodie|the hoodies for zip", "oodie|hoodie red|--|the"),
        ("en", "Kitchen Scales", "scale|kitchens|k", "k scale"),
        ("en", "T-Shirt", "tshirt|tshirts|t shirts|shirt|T–Shirt|t-sh", "v-shirt"),
        ("en", "Hot Water Lunch Box", "lunchbox|lunchboxes|hotwater box", "lunchbag|coldwater"),
        ("zh", "苹果iPhone15Pro保护壳", "iphone 15|iphone15|15 pro 保护壳|iphone 15 pro", "iphone 14"),
        ("en", "Tshirt", "t-shirt|t shirts", "shirt"),
        ("en", "T Shirt, 500 ml", "tshirts|t-shirt|500ml", "501"),
        ("en", "Levi's L’Oréal Café™Gold", "levis|levi|levi’s|oreal|loreal|l'oreal|cafe|CAFÉS|gold", "evi"),
        ("en", "Łóżko Smørrebrød Müsli", "lozko|smorrebrod|smoerrebroed|muesli|musli|ＭＵＳＬＩ", "lozka"),
        ("de-AT", "Große Häuser", "haus|grosses haus|haeuser", "maus"),
        ("fr", "Chevaux dorés", "cheval|dorée|dore", "chevre"),
        ("ru", "Красный чайник", "красные чайники|красная", "синий"),
        ("zh", "蓝色陶瓷杯子 Mug", "杯子|蓝色杯子|杯|子|陶瓷 蓝色|蓝杯|蓝色的杯子|mugs|杯子mug", "红色杯子|茶杯"),
        ("zh", "Nokia手机壳，男士T恤", "nokia 手机|nokia手机壳|t恤|男士", "手表"),
        ("ko", "무선 이어폰", "무선이어폰|이어폰", "유선"),
        ("ja", "コーヒーカップ", "こーひー|カップ", "カー"),
    ],
)
def test_what_people_type(language: str, name: str, finds: str, misses: str) -> None:
    index = index_of(product(1, name), language=language)

    def is_found_as_typed(text: str) -> bool:
        found = index.find(text, index.all)
        return bool(found.slots) and not found.demoted

    assert [text for text in finds.split("|") if not is_found_as_typed(text)] == []
    assert [text for text in misses.split("|") if is_found_as_typed(text)] == []


CATALOGUES = {
    "en": "Bread Knife|Oak Shelf|Shelving Unit|Jewellery Box|Blue Mug|Green Rug|Teapot|Rain Boots|Book|Fur Hat|Sun Hat",
    "de": "Kaffeetasse|Tasse|Brotmesser|Regenjacke Damen|Tasche|Esstisch|Tischdecke|Hering|Ohrring|Socken aus Wolle",
    "zh": "记忆枕|枕头套|摄像头|保温杯|热水壶|袜子|跑步鞋|折叠伞",
}


@pytest.mark.parametrize(
    ("language", "text", "expected"),  # all results in order; "~" marks an approximate match
    [
        ("en", "knives", "~Bread Knife"),
        ("en", "shelves", "Shelving Unit|~Oak Shelf"),
        ("en", "jewelry", "~Jewellery Box"),
        ("en", "pot", "~Teapot"),
        ("en", "green knife", "~Bread Knife|~Green Rug"),
        ("en", "bookshelf", "~Oak Shelf|~Book"),
        ("en", "mug", "Blue Mug"),
        ("en", "boot", "Rain Boots"),
        ("en", "fur hat", "Fur Hat"),
        ("en", "laptop", ""),
        ("en", "blue mountain bike", ""),
        ("en", "mug-0042", ""),
        ("de", "tassen", "Tasse|Kaffeetasse"),
        ("de", "messer", "Brotmesser"),
        ("de", "jacke für damen", "Regenjacke Damen"),
        ("de", "tisch", "Esstisch|Tischdecke"),
        ("de", "ring", "Ohrring"),
        ("de", "küchenmesser", "~Brotmesser"),
        ("de", "kafeetase", "~Kaffeetasse"),
        ("de", "wollsocken", "Socken aus Wolle"),
        ("de", "fahrrad aus stahl", ""),
        ("zh", "枕头", "枕头套|~记忆枕"),
        ("zh", "杯子", "~保温杯"),
        ("zh", "水杯", "~保温杯|~热水壶"),
        ("zh", "运动鞋", "~跑步鞋"),
        ("zh", "雨伞", "~折叠伞"),
        ("zh", "桌子", ""),
    ],
)
def test_exact_matches_are_followed_by_the_closest(language: str, text: str, expected: str) -> None:
    index = index_of(*itertools.starmap(product, enumerate(CATALOGUES[language].split("|"))), language=language)
    found = index.find(text, index.all, include_similar=True)
    listed = index.iter_sorted(found, Sort.RELEVANCE, None)
    assert "|".join("~" * (place.relevance < 0) + entry.name for place, entry in listed) == expected
    exact = found.slots - found.demoted  # the slots equal the ids
    for sort in Sort:
        assert {entry.id for _, entry in list(index.iter_sorted(found, sort, None))[: len(exact)]} == set(exact)
    assert not exact or index.find(text, index.all).slots == exact


def test_a_lookup_finds_all_similar_terms_by_comparing_few(monkeypatch: pytest.MonkeyPatch) -> None:
    terms = ["".join(letters) for length in (3, 4, 5, 6) for letters in itertools.product("abc", repeat=length)]
    vocabulary = Vocabulary()
    for term in (*terms, *(f"k{term}{term}n" for term in terms)):
        vocabulary.add(term)
    for word in terms[::17]:
        assert vocabulary.similar(word) == {term for term in terms if OSA.distance(word, term) <= 1}
    compared: list[str] = []
    monkeypatch.setattr(process, "extract", lambda _, terms, **__: compared.extend(terms) or [])
    vocabulary.similar("kaffeemaschinn")  # 729 terms share its length and its first and last letters
    assert len(compared) < 300


NAMES = (
    "Łóżko dębowe", "Smørrebrød", "Levi's 501", "L'Oréal", "T-Shirt", "Müsli", "IŞIK lamba", "Straße", "Đồng hồ",
    "蓝色杯子", "無線イヤホン", "カップ", "무선이어폰", "เสื้อยืดสีขาว", "हिन्दी किताब", "كِتَاب أزرق", "می‌خواهم",
    "Ёлка большая", "ΟΔΟΣ", "ספר כחול", "ＷＩＤＥ screen", "가죽 지갑 세트", "アップル・ウォッチ", "Nokia 手机壳",
    "ג׳ינס", "Col·lecció", "Ål", "कॉफ़ी", "Wi–Fi", "Kaffee™Gold",
)  # fmt: skip


@pytest.mark.parametrize(
    ("query", "name"),
    [
        ("lozko", "Łóżko dębowe"),
        ("łóżko DEB", "Łóżko dębowe"),
        ("smorrebrod", "Smørrebrød"),
        ("smoerrebroed", "Smørrebrød"),
        ("levis", "Levi's 501"),
        ("levi’s", "Levi's 501"),
        ("levi 501", "Levi's 501"),
        ("loreal", "L'Oréal"),
        ("oréal", "L'Oréal"),
        ("tshirt", "T-Shirt"),
        ("t-shirt", "T-Shirt"),
        ("musli", "Müsli"),
        ("muesli", "Müsli"),
        ("isik", "IŞIK lamba"),
        ("ışık", "IŞIK lamba"),
        ("STRASSE", "Straße"),
        ("dong ho", "Đồng hồ"),
        ("杯子", "蓝色杯子"),
        ("イヤホン", "無線イヤホン"),
        ("いやほん", "無線イヤホン"),
        ("ｶｯﾌﾟ", "カップ"),
        ("이어폰", "무선이어폰"),
        ("สีขาว", "เสื้อยืดสีขาว"),
        ("हिन्दी", "हिन्दी किताब"),
        ("हि", "हिन्दी किताब"),
        ("كتاب", "كِتَاب أزرق"),
        ("ازرق", "كِتَاب أزرق"),
        ("میخواهم", "می‌خواهم"),
        ("елка", "Ёлка большая"),
        ("οδός", "ΟΔΟΣ"),
        ("סֵפֶר", "ספר כחול"),
        ("wide", "ＷＩＤＥ screen"),
        ("가죽지갑", "가죽 지갑 세트"),
        ("지갑 세트", "가죽 지갑 세트"),
        ("アップルウォッチ", "アップル・ウォッチ"),
        ("nokia手机", "Nokia 手机壳"),
        ("ג'ינס", "ג׳ינס"),
        ("colleccio", "Col·lecció"),
        ("col·lecció", "Col·lecció"),
        ("aal", "Ål"),
        ("कॉफी", "कॉफ़ी"),
        ("कॉफ़ी", "कॉफ़ी"),
        ("wifi", "Wi–Fi"),
        ("gold", "Kaffee™Gold"),
    ],
)
def test_names_in_all_scripts(typed: str, name: str) -> None:
    index = index_of(*(product(number, each) for number, each in enumerate(NAMES)))
    assert ids(index, typed) == [NAMES.index(name)]


def test_each_place_is_searched_and_the_better_one_comes_first() -> None:
    index = index_of(
        product(1, "A", description="<p>Soft &amp; <b>olive</b></p><p>reduced</p>"),
        product(2, "B", brand="Olive"),
        product(3, "C", tags=("olives",)),
        product(4, "D", Variant(sku="d", price=1, options=("Olive",))),
        product(5, "E", category_ids=(77,)),
        product(6, "Olivewood"),
        product(7, "The Olives"),
        product(8, "Z", Variant(sku="Olive", price=1), Variant(sku="TS 01/红", price=1, barcode="4006381333931")),
        product(9, "TS 01 红"),
    )
    index.set_category_names({77: "Food Olives"})
    assert ids(index, "olive") == [8, 7, 6, 2, 3, 4, 5, 1]
    assert ids(index, "ts 01/红") == [8, 9]
    assert ids(index, "4006381333931") == ids(index, "400638") == [8]
    assert ids(index, "reduc") == [1]
    assert ids(index, "red") == ids(index, "amp") == []


def test_many_skus_do_not_hide_a_word(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(search_index, "EXPANSIONS_MAX", 3)
    numbered = [product(number, "A", Variant(sku=f"ts{number}", price=1)) for number in range(1, 9)]
    index = index_of(*numbered, product(9, "A", brand="Tshirt"))
    assert ids(index, "ts") == [1, 2, 3, 9]


@pytest.mark.parametrize("sorted_max", [0, 1000])
def test_a_changed_index_is_like_a_new_one(monkeypatch: pytest.MonkeyPatch, sorted_max: int) -> None:
    """Pagination must also resume from every position, under both sorting strategies."""
    monkeypatch.setattr(search_index, "_SORTED_MAX", sorted_max)
    chance, words = random.Random(1), ("cup", "cups", "cupboard", "blue", "茶杯", "t-shirt")
    index, products = index_of(), dict[int, Product]()
    for _ in range(200):
        number = chance.randint(1, 20)
        name, description = (" ".join(chance.sample(words, 2)) for _ in range(2))
        after = product(number, name, Variant(sku=f"s{number}", price=chance.randint(1, 4)), description=description)
        is_removed = chance.random() < 0.2
        index.change(products.pop(number, None), None if is_removed else after)
        if not is_removed:
            products[number] = after
    new = index_of(*products.values())
    for sort in Sort:
        for text in words:
            assert ids(index, text, sort) == ids(new, text, sort) != []
            found = index.find(text, index.all)
            listed = list(index.iter_sorted(found, sort, None))
            assert len(listed) == len(found.slots)
            for at, (place, _) in enumerate(listed):
                assert list(index.iter_sorted(found, sort, place)) == listed[at + 1 :]
    cheap = index.prices.lookup(index.prices.between(None, 2))
    prices = [entry.price for _, entry in index.iter_sorted(Results(cheap, {}), Sort.PRICE, None)]
    assert prices == sorted(one.variants[0].price for one in products.values() if one.variants[0].price <= 2)


@pytest.mark.parametrize(("query", "first"), [("öl", "Rapsöl"), ("reise", "Reisetasche")])
def test_short_and_stemmed_endings(query: str, first: str) -> None:
    index = index_of(product(1, "Basmatireis"), product(2, "Rapsöl"), product(3, "Reisetasche"), language="de")
    _, entry = next(index.iter_sorted(index.find(query, index.all), Sort.RELEVANCE, None))
    assert entry.name == first
