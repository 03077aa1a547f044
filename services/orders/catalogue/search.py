"""The list of products, oldest first."""

from __future__ import annotations

import kvstore
from services.orders.catalogue.records import PRODUCTS, Product, decode_product
from services.shared.web.paging import Page, PageQuery, page_of


class ProductsQuery(PageQuery, frozen=True):
    """A page of products."""


class ProductSearch:
    """Lists products. One per process."""

    def __init__(self, store: kvstore.Client) -> None:
        self._store = store

    async def page(self, query: ProductsQuery, *, is_staff: bool) -> Page[Product]:
        """Return a page of the products. Customers get only active products."""
        page = await page_of(self._store, PRODUCTS, query)
        products = (decode_product(record.value) for record in page.data)
        return page.showing(product for product in products if product.is_active or is_staff)
