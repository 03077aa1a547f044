"""`python -m bench large-shop`: the lists and searches of a shop with many products and orders."""
