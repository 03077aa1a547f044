"""From a cart to an order: carts, placement, and the limits for unpaid orders."""
