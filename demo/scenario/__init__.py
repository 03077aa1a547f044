"""`python -m demo scenario`: a walkthrough of the shop that includes a leader failover.

Start with `scenario.py`. `flash_sale.py` implements `python -m demo flash-sale`, which the demo page runs.
"""
