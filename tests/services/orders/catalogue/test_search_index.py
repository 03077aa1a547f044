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


def build_product(number: int, name: str, *variants: Variant, **fields: Any) -> Product:
    variants = variants or (Variant(sku=f"q{number}", price=100),)
    return Product(
        id=number, handle="h", name=name, currency="EUR", variants=variants, created_ms=1, updated_ms=1, **fields
    )


def build_index(*products: Product, language: str = "en") -> SearchIndex:
    index = SearchIndex(Analyser(language))
    for product in products:
        index.change(None, product)
    return index


def search_ids(index: SearchIndex, text: str, sort: Sort = Sort.RELEVANCE) -> list[int]:
    return [entry.id for _, entry in index.iter_sorted(index.find(text, index.all), sort, None)]


@pytest.mark.parametrize(
    ("language", "name", "matching_queries", "unrelated_queries"),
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
def test_common_spellings_match_and_unrelated_queries_do_not(
    language: str, name: str, matching_queries: str, unrelated_queries: str
) -> None:
    index = build_index(build_product(1, name), language=language)

    def matches_exactly(text: str) -> bool:
        results = index.find(text, index.all)
        return bool(results.slots) and not results.demoted

    assert [text for text in matching_queries.split("|") if not matches_exactly(text)] == []
    assert [text for text in unrelated_queries.split("|") if matches_exactly(text)] == []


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
def test_exact_matches_rank_before_approximate_matches(language: str, text: str, expected: str) -> None:
    index = build_index(
        *itertools.starmap(build_product, enumerate(CATALOGUES[language].split("|"))), language=language
    )
    results = index.find(text, index.all, include_similar=True)
    hits = index.iter_sorted(results, Sort.RELEVANCE, None)
    assert "|".join("~" * (place.relevance < 0) + entry.name for place, entry in hits) == expected
    exact = results.slots - results.demoted  # the slots equal the ids
    for sort in Sort:
        assert {entry.id for _, entry in list(index.iter_sorted(results, sort, None))[: len(exact)]} == set(exact)
    assert not exact or index.find(text, index.all).slots == exact


def test_fuzzy_lookup_finds_all_similar_terms_with_few_comparisons(monkeypatch: pytest.MonkeyPatch) -> None:
    terms = ["".join(letters) for length in (3, 4, 5, 6) for letters in itertools.product("abc", repeat=length)]
    vocabulary = Vocabulary()
    for term in (*terms, *(f"k{term}{term}n" for term in terms)):
        vocabulary.add(term)
    for word in terms[::17]:
        assert vocabulary.similar(word) == {term for term in terms if OSA.distance(word, term) <= 1}
    compared_terms: list[str] = []
    monkeypatch.setattr(process, "extract", lambda _, terms, **__: compared_terms.extend(terms) or [])
    vocabulary.similar("kaffeemaschinn")  # 729 terms share its length and its first and last letters
    assert len(compared_terms) < 300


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
def test_names_are_found_in_every_script(query: str, name: str) -> None:
    index = build_index(*(build_product(number, title) for number, title in enumerate(NAMES)))
    assert search_ids(index, query) == [NAMES.index(name)]


def test_matches_are_ranked_by_the_field_they_occur_in() -> None:
    index = build_index(
        build_product(1, "A", description="<p>Soft &amp; <b>olive</b></p><p>reduced</p>"),
        build_product(2, "B", brand="Olive"),
        build_product(3, "C", tags=("olives",)),
        build_product(4, "D", Variant(sku="d", price=1, options=("Olive",))),
        build_product(5, "E", category_ids=(77,)),
        build_product(6, "Olivewood"),
        build_product(7, "The Olives"),
        build_product(8, "Z", Variant(sku="Olive", price=1), Variant(sku="TS 01/红", price=1, barcode="4006381333931")),
        build_product(9, "TS 01 红"),
    )
    index.set_category_names({77: "Food Olives"})
    assert search_ids(index, "olive") == [8, 7, 6, 2, 3, 4, 5, 1]
    assert search_ids(index, "ts 01/红") == [8, 9]
    assert search_ids(index, "4006381333931") == search_ids(index, "400638") == [8]
    assert search_ids(index, "reduc") == [1]
    assert search_ids(index, "red") == search_ids(index, "amp") == []


def test_sku_prefix_matches_do_not_crowd_out_words(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(search_index, "EXPANSIONS_MAX", 3)
    numbered = [build_product(number, "A", Variant(sku=f"ts{number}", price=1)) for number in range(1, 9)]
    index = build_index(*numbered, build_product(9, "A", brand="Tshirt"))
    assert search_ids(index, "ts") == [1, 2, 3, 9]


@pytest.mark.parametrize("sorted_max", [0, 1000])
def test_updated_index_matches_a_rebuilt_index(monkeypatch: pytest.MonkeyPatch, sorted_max: int) -> None:
    """Pagination must also resume from every position, under both sorting strategies."""
    monkeypatch.setattr(search_index, "_DIRECT_SORT_LIMIT", sorted_max)
    rng = random.Random(1)
    words = ("cup", "cups", "cupboard", "blue", "茶杯", "t-shirt")
    index = build_index()
    products = dict[int, Product]()
    for _ in range(200):
        number = rng.randint(1, 20)
        name, description = (" ".join(rng.sample(words, 2)) for _ in range(2))
        after = build_product(number, name, Variant(sku=f"s{number}", price=rng.randint(1, 4)), description=description)
        is_removed = rng.random() < 0.2
        index.change(products.pop(number, None), None if is_removed else after)
        if not is_removed:
            products[number] = after
    rebuilt = build_index(*products.values())
    for sort in Sort:
        for text in words:
            assert search_ids(index, text, sort) == search_ids(rebuilt, text, sort) != []
            results = index.find(text, index.all)
            hits = list(index.iter_sorted(results, sort, None))
            assert len(hits) == len(results.slots)
            for offset, (place, _) in enumerate(hits):
                assert list(index.iter_sorted(results, sort, place)) == hits[offset + 1 :]
    cheap_slots = index.prices.lookup(index.prices.between(None, 2))
    prices = [entry.price for _, entry in index.iter_sorted(Results(cheap_slots, {}), Sort.PRICE, None)]
    assert prices == sorted(
        product.variants[0].price for product in products.values() if product.variants[0].price <= 2
    )


@pytest.mark.parametrize(("query", "first"), [("öl", "Rapsöl"), ("reise", "Reisetasche")])
def test_compound_words_rank_correctly_for_short_and_stemmed_queries(query: str, first: str) -> None:
    index = build_index(
        build_product(1, "Basmatireis"), build_product(2, "Rapsöl"), build_product(3, "Reisetasche"), language="de"
    )
    _, entry = next(index.iter_sorted(index.find(query, index.all), Sort.RELEVANCE, None))
    assert entry.name == first
