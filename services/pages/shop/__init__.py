"""The pages for customers. A purchase leads through `products.py`, `cart.py`, `checkout.py` and `paying.py`."""
