"""The commands of `python -m bench`: `core.py`, `http.py`, `sale.py`, `tail.py`, `redis_gateway.py`, `compare.py`, and
`summary.py` for `report`. They print their results with `report.py`, `tables.py` and `plots.py`.
"""
