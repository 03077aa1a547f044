"""A shop built with FastAPI, asyncpg and PostgreSQL, for comparison in `python -m bench sale`.

`sales.py` is the service, `worker.py` its payment worker, and `sale.py` starts both. They are written for speed, and
cache the same data as our services (verified tokens and products), for as long and with the same checks.
"""
