"""The numbered queue for buyers, which the storefront and the order API share (docs/shop/pages.md#the-queue)."""
