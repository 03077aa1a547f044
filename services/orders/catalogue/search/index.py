"""An in-memory inverted index of all products. It does no I/O: `search.py` loads it and keeps it up to date.

Each product is assigned a small integer, its slot, and sets of products are compressed bitmaps of slots. Common words
are therefore about as cheap to search for as rare ones, and counting the results is free.

Relevance is summed over the query words. Each word scores once, for the best field that contains it: the name, then a
label (brand, tag, option value, category or part of a SKU), then the description. Whole words outscore prefixes, and an
exact SKU or barcode ranks first. Fuzzy matches have negative relevance, which puts them last in every sort order.

Text analysis dominates indexing time, so a new index is built in two passes: `add` makes a product appear in listings,
and `analyse` later makes it searchable.
"""

from __future__ import annotations

import sys
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, Final, Generic, NamedTuple, TypeVar

from msgspec import Struct
from pyroaring import BitMap
from sortedcontainers import SortedKeyList, SortedList

from services.contracts.catalogue.descriptions import plain_text
from services.contracts.catalogue.product_lists import Sort
from services.contracts.catalogue.products import PRICE_MAX
from services.orders.catalogue.prior_prices import has_unconfirmed_price
from services.orders.catalogue.search.typos import Vocabulary, spelled_like
from services.orders.catalogue.search.words import (
    PART_CHARS_MIN,
    Analyser,
    QueryWord,
    fold_code,
    tokenise,
    without_noun_suffixes,
)
from services.orders.records.compliance import brand_code
from services.orders.records.products import Product, Variant

# Identifies a boundary variant (the cheapest, most expensive or heaviest) as (currency, tax class, kind, value). The
# value is negated where necessary, so that the boundary variant sorts first.
BoundaryKey = tuple[str, str, str, int]
K = TypeVar("K", str, int, BoundaryKey)
SortKey = tuple[int, str, int]  # (numeric key, text key, product id)
Matches = Iterable[tuple[int, BitMap]]  # (weight, slots) for each way in which a word can match

# Applies to the description and to all labels combined. Analysing more would block the process for too long.
TEXT_CHARS_MAX: Final = 5000
# A prefix expands to at most this many words, and as many numbers. For example, all German barcodes start with "4".
EXPANSIONS_MAX: Final = 1000
_DESCRIPTION_PREFIX_MIN: Final = 4  # characters; otherwise `red` would match every mention of "reduced"
_CORRECTED_WORDS_MAX: Final = 3  # per query, because each requires a scan for similar terms
_EXACT_RESULTS_MIN: Final = 4  # similar products are added if the exact matches do not fill one row
_SIMILAR_RESULTS_TARGET: Final = 12  # with this many similar products, skip weaker ones that miss a word
_SIMILAR_WORDS_MAX: Final = 12  # longer queries only match exactly, as each word multiplies the relevance levels
_FUZZY_CHARS_MIN: Final = 5  # shorter words resemble each other by chance: "boot" and "book"
_DIRECT_SORT_LIMIT: Final = 1000  # larger result sets are filtered from the presorted list instead of being sorted
_SORT_CHARS_MAX: Final = 100  # the sort name must fit in a 512-byte cursor
_MAX_CHAR: Final = "\U0010ffff"
# Weights for (whole word, prefix) matches.
_NAME_WEIGHTS: Final = (8, 5)
_LABEL_WEIGHTS: Final = (4, 3)
_DESCRIPTION_WEIGHTS: Final = (2, 1)
_SUFFIX_WEIGHT: Final = 6  # above a prefix, because an "Esstisch" is a table and a "Tischdecke" is not
_WORD_WEIGHT: Final = 1000  # per word matched by a similar product; exceeds all other weights combined
_EXACT_CODE_WEIGHT: Final = 1000  # exceeds the combined weight of all query words


class Entry(Struct, frozen=True, gc=False):
    """A product's listing data. Inactive variants are ignored unless all are inactive.

    `sku`, `price` and `former_price` come from the cheapest variant. `counted_skus` is None if any variant's stock is
    untracked.
    """

    id: int
    handle: str
    name: str
    sort_name: str
    currency: str
    sku: str
    price: int
    former_price: int
    highest_price: int
    variants: int
    counted_skus: tuple[str, ...] | None
    picture: str
    is_active: bool
    net_quantity: str
    prior_price: int
    brand: str


_SORT_KEYS: Final[Mapping[Sort, Callable[[Entry], SortKey]]] = {
    Sort.NAME: lambda entry: (0, entry.sort_name, entry.id),
    Sort.PRICE: lambda entry: (entry.price, "", entry.id),
    Sort.PRICE_DESCENDING: lambda entry: (-entry.price, "", entry.id),
    Sort.NEWEST: lambda entry: (0, "", -entry.id),  # ids grow with time
}


class Position(NamedTuple):
    """A position in a sorted listing, which stays valid as products are added and removed."""

    relevance: int
    key: SortKey


class Postings(Generic[K]):
    """Maps keys to slots. Most keys, such as barcodes, have a single slot, which is stored without a bitmap."""

    def __init__(self) -> None:
        self._slots: dict[K, int | BitMap] = {}
        self._keys = SortedList()

    def change(self, slot: int, before: set[K], after: set[K]) -> None:
        """Replace a slot's keys. `before` must be its current keys."""
        slots_by_key = self._slots
        for key in after - before:
            slots = slots_by_key.get(key)
            if isinstance(slots, BitMap):
                slots.add(slot)
            elif slots is not None:
                slots_by_key[key] = BitMap((slots, slot))
            else:
                slots_by_key[key] = slot
                self._add_key(key)
        for key in before - after:
            slots = slots_by_key[key]
            if isinstance(slots, BitMap) and len(slots) > 1:
                slots.remove(slot)
            else:
                del slots_by_key[key]
                self._remove_key(key)

    def _add_key(self, key: K) -> None:
        self._keys.add(key)

    def _remove_key(self, key: K) -> None:
        self._keys.remove(key)

    def lookup(self, keys: Iterable[K]) -> BitMap:
        """Return the slots that match any of the keys."""
        postings = [slots for slots in map(self._slots.get, keys) if slots is not None]
        single = BitMap([slot for slot in postings if isinstance(slot, int)])
        return BitMap.union(single, *[slots for slots in postings if isinstance(slots, BitMap)])

    def counts(self) -> Iterator[tuple[K, int]]:
        return ((key, 1 if isinstance(slots, int) else len(slots)) for key, slots in self._slots.items())

    def between(self, lowest: K | None, highest: K | None) -> Iterator[K]:
        """Iterate over the keys from `lowest` to `highest` inclusive. None means unbounded."""
        keys: Iterator[K] = self._keys.irange(lowest, highest)
        return keys


class Terms(Postings[str]):
    def __init__(self) -> None:
        super().__init__()
        self.vocabulary = Vocabulary()

    def _add_key(self, key: str) -> None:
        super()._add_key(key)
        self.vocabulary.add(key)

    def _remove_key(self, key: str) -> None:
        super()._remove_key(key)
        self.vocabulary.remove(key)

    def with_prefix(self, prefix: str) -> BitMap:
        """Return the slots with a term that starts with `prefix`.

        Terms that continue with a digit are limited separately, so that SKUs like `ts0001` cannot crowd out `tshirt`.
        """
        ranges = (prefix, prefix + "9" + _MAX_CHAR), (prefix + ":", prefix + _MAX_CHAR)  # ":" follows "9"
        return self.lookup(term for bounds in ranges for term in islice(self.between(*bounds), EXPANSIONS_MAX))


class NameTerms(Terms):
    """Terms that also support suffix lookup, through a sorted list of reversed terms."""

    def __init__(self) -> None:
        super().__init__()
        self._reversed = SortedList()

    def _add_key(self, key: str) -> None:
        super()._add_key(key)
        if len(key) >= 2 * PART_CHARS_MIN and key.isalpha():
            self._reversed.add(key[::-1])

    def _remove_key(self, key: str) -> None:
        super()._remove_key(key)
        self._reversed.discard(key[::-1])

    def with_suffix(self, suffix: str) -> BitMap:
        """Return the slots with a compound ending in `suffix`. `ring` finds "Ohrring", but "Hering" is too short."""
        terms = islice(self._reversed.irange(suffix[::-1], suffix[::-1] + _MAX_CHAR), EXPANSIONS_MAX)
        return self.lookup(term[::-1] for term in terms if PART_CHARS_MIN <= len(suffix) <= len(term) - PART_CHARS_MIN)


class Results(NamedTuple):
    """The slots that match a query. `by_relevance` partitions them by score."""

    slots: BitMap
    by_relevance: dict[int, BitMap]

    @property
    def demoted(self) -> BitMap:
        return self.slots & BitMap().union(*(slots for level, slots in self.by_relevance.items() if level < 0))


class SearchIndex:
    """The product index. Callers must treat these attributes as read-only:

    - `all`, `active` (for sale) and `unanalysed` (not yet visible to `find`): sets of slots.
    - `goods`: active products that are shipped and therefore need a manufacturer. `brands` covers only these.
    - `unconfirmed_ids`: the ids of products with an unconfirmed prior price.
    """

    def __init__(self, analyser: Analyser) -> None:
        self._analyser = analyser
        self._slots: dict[int, int] = {}  # by product id
        self._entries: dict[int, Entry] = {}  # by slot
        self.all = BitMap()
        self.active = BitMap()
        self.unanalysed = BitMap()
        self._names = NameTerms()
        self._labels = Terms()
        self._descriptions = Terms()
        self._codes = Terms()
        self.currencies = Postings[str]()
        self.categories = Postings[int]()
        self.prices = Postings[int]()
        self.goods = BitMap()
        self.brands = Postings[str]()
        self.unconfirmed_ids = SortedList()
        self._filters: tuple[tuple[Postings[Any], Callable[[Product], set[Any]]], ...] = (
            (self.currencies, lambda product: {product.currency}),
            (self.categories, lambda product: set(product.category_ids)),
            (self.prices, lambda product: {variant.price for variant in _listed_variants(product)}),
            (self.brands, lambda product: {brand_code(product.brand)} if _is_shippable(product) else set()),
        )
        self._boundaries = Postings[BoundaryKey]()
        self._sorted: dict[Sort, SortedKeyList] = {}
        self._category_ids: dict[int, int] = {}  # by category slot, which is separate from product slots
        self._category_terms = Terms()

    def add(self, product: Product) -> None:
        """Add a product to the listings. It is not searchable until passed to `analyse` or `change`."""
        slot = self._slots.setdefault(product.id, len(self._slots))
        self.unanalysed.add(slot)
        self._update_listings(slot, None, product)

    def analyse(self, product: Product) -> None:
        """Index the text of a product passed to `add`, unless `change` has since replaced or removed it."""
        if (slot := self._slots[product.id]) in self.unanalysed:
            self._update_terms(slot, None, product)

    def change(self, before: Product | None, after: Product | None) -> None:
        """Add, replace or remove a product. `before` must be the currently indexed version."""
        product = after or before
        if product is not None:
            slot = self._slots.setdefault(product.id, len(self._slots))
            self._update_terms(slot, None if slot in self.unanalysed else before, after)
            self._update_listings(slot, before, after)

    def _update_terms(self, slot: int, before: Product | None, after: Product | None) -> None:
        self.unanalysed.discard(slot)
        fields: tuple[tuple[Postings[Any], Callable[[Product], set[Any]]], ...] = (
            (self._names, lambda product: self._analyser.name_terms(product.name)),
            (self._labels, self._label_terms),
            (self._descriptions, self._description_terms),
            (self._codes, _codes_of),
            (self._boundaries, lambda product: set(boundary_candidates(product))),
        )
        for postings, keys_of in fields:
            postings.change(slot, keys_of(before) if before else set(), keys_of(after) if after else set())

    def _update_listings(self, slot: int, before: Product | None, after: Product | None) -> None:
        for postings, keys_of in self._filters:
            postings.change(slot, keys_of(before) if before else set(), keys_of(after) if after else set())
        if before is not None:
            for slots in (*self._sorted.values(), self.all, self.active, self.goods):
                slots.discard(slot)
            self.unconfirmed_ids.discard(before.id)
            del self._entries[slot]
        if after is not None:
            entry = self._entries[slot] = _build_entry(after)
            for slots in (*self._sorted.values(), self.all, *([self.active] if entry.is_active else [])):
                slots.add(slot)
            if _is_shippable(after):
                self.goods.add(slot)
            if has_unconfirmed_price(after):
                self.unconfirmed_ids.add(after.id)

    def brand_name(self, code: str) -> str:
        return self._entries[self.brands.lookup([code]).min()].brand

    def set_category_names(self, names: Mapping[int, str]) -> None:
        self._category_ids, self._category_terms = dict(enumerate(names)), Terms()
        for slot, name in enumerate(names.values()):
            self._category_terms.change(slot, set(), self._analyser.terms(name))

    def find(self, text: str, scope: BitMap, *, include_similar: bool = False) -> Results:
        """Return the slots in `scope` that match every word of `text`, or whose SKU or barcode starts with it.

        If nothing matches, retry with typo correction. With `include_similar`, pad a short result with the closest
        products.
        """
        levels = self._match_words(self._analyser.parse_query(text), scope)
        if not levels and not text.isascii():
            levels = self._match_words(self._analyser.parse_query(text, single_characters=True), scope)
        if not levels:
            split_text = self._analyser.split_compounds(text, lambda term: self._names.lookup([term]).intersect(scope))
            levels = self._match_words(self._analyser.parse_query(split_text), scope)
        matched = BitMap().union(*levels.values())
        if code := fold_code(text):
            exact = self._codes.lookup([code]) & scope
            levels = {relevance: slots - exact for relevance, slots in levels.items()}
            # Plain words are not matched as SKU prefixes, or `hat` would find "HATCHET-1".
            prefixed = BitMap() if code.isalpha() else self._codes.with_prefix(code) & scope
            levels |= {_EXACT_CODE_WEIGHT: exact, 0: prefixed - matched - exact}
            matched |= prefixed | exact
        if len(matched) < (_EXACT_RESULTS_MIN if include_similar else 1) and not levels.get(_EXACT_CODE_WEIGHT):
            levels |= self._find_similar(text, scope - matched, has_exact=bool(matched), is_loose=include_similar)
        return Results(BitMap().union(*levels.values()), levels)

    def _find_similar(self, text: str, scope: BitMap, *, has_exact: bool, is_loose: bool) -> dict[int, BitMap]:
        """Return fuzzy matches grouped by negative relevance, which rises with the number of words matched.

        By default every word must match, allowing for typos. With `is_loose`, parts of words also count, and it is
        enough to match a third of the Chinese characters or, if there are no exact results, half of the words.
        """
        query = self._analyser.parse_query(without_noun_suffixes(text) if is_loose else text)
        words = [word for word in query if word.is_required]
        if not 0 < len(words) <= _SIMILAR_WORDS_MAX:
            return {}
        matches = self._match_fuzzy(words, has_exact=has_exact, is_loose=is_loose)
        min_matches = len(words) / (2 if is_loose and not has_exact and len(text.split()) > 1 else 1)
        levels = {0: scope}
        for word in words:
            if is_loose and word.is_ideograph:  # in Chinese, the last character of a word is its head noun
                min_matches = len(words) / 3
                hits = self._names.lookup([word.text]), self._names.with_prefix(word.text)
                matches[word] += zip((_SUFFIX_WEIGHT, _LABEL_WEIGHTS[0]), hits, strict=True)
            factor = 3 if word is words[-1] else 2  # `green mug` is closer to other mugs than to other green things
            weighted = [(_WORD_WEIGHT + factor * weight, slots) for weight, slots in matches[word]]
            levels = _add_scores(levels, [*weighted, (0, scope)])
        closest: dict[int, BitMap] = {}
        for level in sorted(levels, reverse=True):
            count, weight = divmod(level, _WORD_WEIGHT)
            # Matches in the description alone are not enough.
            is_close = count >= min_matches and weight > 3 * count * _DESCRIPTION_WEIGHTS[0]
            if count == len(words) or (is_close and sum(map(len, closest.values())) < _SIMILAR_RESULTS_TARGET):
                closest[level - _WORD_WEIGHT * (len(words) + 1)] = levels[level]
        return closest

    def _match_fuzzy(
        self, words: list[QueryWord], *, has_exact: bool, is_loose: bool
    ) -> dict[QueryWord, list[tuple[int, BitMap]]]:
        """Return each word's matches, with corrections for the words most likely to be misspelt."""
        matches = {word: list(self._match_word(word)) for word in words}
        unknown = [word for word in words if not any(slots for _, slots in matches[word])]
        suspects = [] if has_exact else unknown or words  # a typo may have produced another word
        alphabetic = [word for word in words if word.text.isalpha() and not word.is_ideograph]
        for word in sorted(alphabetic, key=lambda word: (word not in unknown, -len(word.text)))[:_CORRECTED_WORDS_MAX]:
            matches[word] += self._match_typos(word, is_suspect=word in suspects)
            matches[word] += self._match_compounds(word, is_suspect=word in suspects) if is_loose else ()
        return matches

    def _match_typos(self, word: QueryWord, *, is_suspect: bool) -> Matches:
        """Match similar name terms with the same first two letters and, if `is_suspect`, any term one typo away."""
        fields = (self._names, self._labels, self._category_terms, self._descriptions) if is_suspect else ()
        similar = {term for terms in fields for text in word.spellings for term in terms.vocabulary.similar(text)}
        for text in word.spellings:
            if len(text) >= _FUZZY_CHARS_MIN:
                similar |= spelled_like(
                    text, islice(self._names.between(text[:2], text[:2] + _MAX_CHAR), EXPANSIONS_MAX)
                )
        corrected = word._replace(exact=frozenset(similar), prefixes=frozenset())
        return [(weight - 1, slots) for weight, slots in self._match_word(corrected)] if similar - word.exact else ()

    def _match_compounds(self, word: QueryWord, *, is_suspect: bool) -> Matches:
        """Match names that end with the word, or contain both its longest known prefix and suffix.

        If `is_suspect`, either part is enough, so that `teetasse` finds "Kaffeetasse".
        """

        def longest(parts: Iterable[str], match_affix: Callable[[str], BitMap]) -> BitMap:
            for part in parts:
                slots = self._names.lookup([part])
                if slots := slots | match_affix(part) if len(part) >= _FUZZY_CHARS_MIN else slots:
                    return slots
            return BitMap()

        for text in word.spellings:
            cuts = range(PART_CHARS_MIN, len(text) - PART_CHARS_MIN + 1)
            first = longest((text[:cut] for cut in reversed(cuts)), self._names.with_prefix)
            last = longest((text[cut:] for cut in cuts), self._names.with_suffix)
            yield _SUFFIX_WEIGHT, self._names.with_suffix(text) | (first & last)
            if is_suspect:
                yield from zip(_LABEL_WEIGHTS, (last, first), strict=True)

    def demote(self, slots: BitMap, product_ids: Iterable[int]) -> Results:
        """Return the `slots` that still exist, with the given products ranked last."""
        demoted_slots = BitMap(map(self._slots.__getitem__, product_ids))
        return Results(slots & self.all, {0: slots - demoted_slots, -1: demoted_slots})

    def find_in_names(self, text: str, scope: BitMap) -> Results:
        """Return the slots in `scope` whose names contain every word of `text`. Works before `analyse` has run."""
        entries = self._entries
        for word in set(tokenise(text)):
            scope = BitMap([slot for slot in scope if word in entries[slot].sort_name])
        return Results(scope, {0: scope})

    def boundaries(self) -> Iterator[tuple[BoundaryKey, int]]:
        """Yield the lowest `BoundaryKey` and its product id for each currency, tax class and kind."""
        lowest = None
        while key := next(self._boundaries.between(lowest, None), None):
            yield key, self._entries[self._boundaries.lookup([key]).min()].id
            lowest = (*key[:3], PRICE_MAX + 1)

    def iter_sorted(self, results: Results, sort: Sort, after: Position | None) -> Iterator[tuple[Position, Entry]]:
        """Yield the results that follow `after`, in order. The index must not change during iteration."""
        levels = (
            results.by_relevance
            if sort is Sort.RELEVANCE
            else {0: results.slots - results.demoted, -1: results.demoted}
        )
        ordered = self.sorted_by(sort)
        for relevance in sorted(levels, reverse=True):
            if after is not None and relevance > after.relevance:
                continue
            slots = levels[relevance] & results.slots
            is_small = len(slots) <= _DIRECT_SORT_LIMIT
            candidates = sorted(slots, key=ordered.key) if is_small else ordered
            start = 0
            if after is not None and relevance == after.relevance:
                start = bisect_right(candidates, after.key, key=ordered.key)
            for slot in candidates[start:] if is_small else filter(slots.__contains__, ordered.islice(start)):
                yield Position(relevance, ordered.key(slot)), self._entries[slot]

    def for_sale(self, product_ids: Iterable[int]) -> list[Entry]:
        """Return the entries for these products in the given order, skipping missing and inactive ones."""
        slots = (self._slots[product_id] for product_id in product_ids if product_id in self._slots)
        return [self._entries[slot] for slot in slots if slot in self.active]

    def by_age(self, start: int, stop: int) -> list[Entry]:
        """Return a slice of all products, oldest first. Unlike slot order, this is the same in every process."""
        newest = self.sorted_by(Sort.NEWEST)
        slots = newest.islice(max(0, len(newest) - stop), max(0, len(newest) - start), reverse=True)
        return [self._entries[slot] for slot in slots]

    def _match_words(self, words: list[QueryWord], scope: BitMap) -> dict[int, BitMap]:
        """Return the slots that match all required words, grouped by relevance."""
        levels = {0: scope} if words else {}
        for word in words:
            levels = _add_scores(levels, [*self._match_word(word), *([] if word.is_required else [(0, scope)])])
            if not levels:
                break
        return levels

    def _match_word(self, word: QueryWord) -> Matches:
        if self._analyser.forms_compounds and word.is_required:
            for text in word.spellings:  # stems rank lower: the stem of `reise` also matches "Basmatireis"
                yield (
                    _SUFFIX_WEIGHT if len(text) >= len(word.text) else _LABEL_WEIGHTS[0],
                    self._names.with_suffix(text),
                )
        for terms, (word_weight, prefix_weight) in (
            (self._names, _NAME_WEIGHTS),
            (self._labels, _LABEL_WEIGHTS),
            (self._category_terms, _LABEL_WEIGHTS),
            (self._descriptions, _DESCRIPTION_WEIGHTS),
        ):
            matches = [(word_weight, terms.lookup(word.exact))]
            for prefix in word.prefixes:
                is_short = prefix.isascii() and len(prefix) < _DESCRIPTION_PREFIX_MIN
                if not (is_short and terms is self._descriptions):
                    matches.append((prefix_weight, terms.with_prefix(prefix)))
            for weight, slots in matches:
                if terms is self._category_terms:
                    slots = self.categories.lookup(map(self._category_ids.__getitem__, slots))
                yield weight, slots

    def _label_terms(self, product: Product) -> set[str]:
        values = dict.fromkeys(value for variant in _listed_variants(product) for value in variant.options)
        terms = self._analyser.terms(" ".join((product.brand, *values, *product.tags))[:TEXT_CHARS_MAX])
        return terms.union(tokenise(" ".join(variant.sku for variant in product.variants)))

    def _description_terms(self, product: Product) -> set[str]:
        # Markup rarely takes up more than three quarters of a description.
        text = plain_text(product.description[: 4 * TEXT_CHARS_MAX])
        return self._analyser.terms(text[:TEXT_CHARS_MAX])

    def sorted_by(self, sort: Sort) -> SortedKeyList:
        """Return all slots in this order. Sorting on first use is much faster than inserting one at a time."""
        sort = Sort.NAME if sort is Sort.RELEVANCE else sort
        if sort not in self._sorted:
            key = _SORT_KEYS[sort]
            entries = self._entries
            self._sorted[sort] = SortedKeyList(self.all, key=lambda slot: key(entries[slot]))
        return self._sorted[sort]


def _add_scores(levels: dict[int, BitMap], matches: Matches) -> dict[int, BitMap]:
    """Add each slot's best match weight to its relevance, dropping slots that do not match."""
    scored: defaultdict[int, BitMap] = defaultdict(BitMap)
    seen = BitMap()
    for weight, slots in sorted(matches, key=lambda match: -match[0]):
        if new := slots - seen:
            seen |= new
            for relevance, earlier in levels.items():
                if both := earlier & new:
                    scored[relevance + weight] |= both
    return dict(scored)


def boundary_candidates(product: Product) -> dict[BoundaryKey, Variant]:
    """Return the active variants, under keys that sort the cheapest, most expensive and heaviest first."""
    return {
        (product.currency, variant.tax_class, kind, value): variant
        for variant in product.variants
        if product.is_active and variant.is_active
        for kind, value in (
            ("cheap", variant.price),
            ("dear", -variant.price),
            ("heavy", -variant.weight_g * variant.needs_shipping),
        )
    }


def _listed_variants(product: Product) -> tuple[Variant, ...]:
    return tuple(variant for variant in product.variants if variant.is_active) or product.variants


def _is_shippable(product: Product) -> bool:
    return product.is_active and any(variant.is_active and variant.needs_shipping for variant in product.variants)


def _codes_of(product: Product) -> set[str]:
    return {fold_code(code) for variant in product.variants for code in (variant.sku, variant.barcode) if code}


def _build_entry(product: Product) -> Entry:
    variants = _listed_variants(product)
    cheapest = min(variants, key=lambda variant: variant.price)
    return Entry(
        id=product.id,
        handle=product.handle,
        name=product.name,
        sort_name=" ".join(tokenise(product.name))[:_SORT_CHARS_MAX],
        currency=product.currency,
        sku=cheapest.sku,
        price=cheapest.price,
        former_price=cheapest.former_price if cheapest.former_price > cheapest.price else 0,
        highest_price=max(variant.price for variant in variants),
        variants=len(variants),
        counted_skus=tuple(v.sku for v in variants) if all(v.is_counted for v in variants) else None,
        picture=product.pictures[0].hash if product.pictures else "",
        is_active=product.is_active and cheapest.is_active,
        net_quantity=cheapest.net_quantity,
        prior_price=cheapest.prior_price,
        brand=sys.intern(product.brand),
    )
