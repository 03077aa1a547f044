"""The storefront. A purchase passes through `products.py`, `cart.py`, `checkout.py` and `paying.py`."""
