"""Tracks each variant's price history to derive its prior price (Art. 6a of Directive 98/6/EC, § 11 PAngV).

A `former_price` above the price announces a reduction. In the EU, the crossed-out price must then be the lowest price
in the 30 days before the reduction, regardless of `former_price`:

- 100, then 150 for a week, then 80: the prior price is 100.
- 100, then 80, then 60 without a break in the sale: it stays 100, because the reduction is progressive.
- 100, then 80, then 100 for a week, then 90: it is 80, so nothing is crossed out.

A price counts only while the variant is for sale. If the history is incomplete, for example after an import, staff must
confirm the prior price. Every price change passes through `with_history`.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from services.orders.records.products import PriceHistory, Product, Variant

_DAY_MS: Final = 24 * 3600 * 1000
LOOKBACK_MS: Final = 30 * _DAY_MS
_ANNOUNCEMENT_GRACE_MS: Final = _DAY_MS  # the price and the former price may be saved in two steps
PAST_PRICES_MAX: Final = 4  # per variant, so that 250 histories take a tenth of the product size limit


def with_history(product: Product, before: Product | None, at_ms: int, *, is_imported: bool) -> Product:
    if before is None:  # an imported or already discounted product was previously sold elsewhere
        new_history = PriceHistory(at_ms)
        histories = [None if is_imported or variant.is_reduced else new_history for variant in product.variants]
    else:  # a new SKU may be a renamed variant, so its history is unknown
        existing = {variant.sku: variant for variant in before.variants if before.currency == product.currency}
        histories = [
            _next_history(before, existing[variant.sku], variant, product.is_active and variant.is_active, at_ms)
            if variant.sku in existing
            else None
            for variant in product.variants
        ]
    variants = (replace(variant, history=history) for variant, history in zip(product.variants, histories, strict=True))
    return replace(product, variants=tuple(variants))


def _history_of(product: Product, variant: Variant) -> PriceHistory:
    return variant.history or PriceHistory(product.updated_ms, known_from_ms=product.updated_ms)


def _next_history(before: Product, old: Variant, new: Variant, is_for_sale: bool, at_ms: int) -> PriceHistory | None:
    was_for_sale = before.is_active and old.is_active
    history = _history_of(before, old)
    is_announced_late = new.is_reduced and not old.is_reduced and at_ms - history.since_ms > _ANNOUNCEMENT_GRACE_MS
    if new.price == old.price and is_for_sale == was_for_sale and not is_announced_late:
        return (
            replace(history, confirmed=0) if history.confirmed and new.former_price != old.former_price else old.history
        )
    past = [entry for entry in history.past if entry[1] > at_ms - LOOKBACK_MS]
    if was_for_sale:  # an earlier price that is not lower can never be the lowest again
        past = [*(entry for entry in past if entry[0] < old.price), (old.price, at_ms)]
    if len(past) > PAST_PRICES_MAX:  # merging entries can only lower the prior price, which is safe
        past[-2:] = [(past[-2][0], at_ms)]
    history = replace(history, since_ms=at_ms, past=tuple(past))
    is_sale_ongoing = was_for_sale and is_for_sale and bool(old.prior_price or old.price_to_confirm)
    if is_sale_ongoing and new.is_reduced and new.price < old.price:
        return history
    is_complete = bool(past) and history.known_from_ms <= at_ms - LOOKBACK_MS
    return replace(history, lowest=past[0][0] if past else None, is_complete=is_complete, confirmed=0)


def has_unconfirmed_price(product: Product) -> bool:
    return product.is_active and any(variant.is_active and variant.price_to_confirm for variant in product.variants)


def with_confirmed_prices(product: Product) -> Product:
    variants = (
        replace(variant, history=replace(_history_of(product, variant), confirmed=variant.price_to_confirm))
        if variant.is_active and variant.price_to_confirm
        else variant
        for variant in product.variants
    )
    return replace(product, variants=tuple(variants))
