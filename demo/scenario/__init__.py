"""`python -m demo scenario`: shows what the shop can do, also while the store loses its leader.

Begin with `scenario.py`. `flash_sale.py` is `python -m demo flash-sale`, which the demo's page starts.
"""
