"""`python -m demo scenario`: shows what the shop can do, also while the store loses its leader."""
