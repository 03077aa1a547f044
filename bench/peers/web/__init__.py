"""Two services that do the same work as ours, in other technology: orders with FastAPI, asyncpg and PostgreSQL, and
users with Flask and Redis. `orders.py` and `users.py` are the applications. `fastapi.py` and `flask.py` start them
and their stores. For paid sales, `sales.py` and `worker.py` add payments to the orders, and `sale.py` starts them.

They are written to be fast, and do nothing that the work does not need. If ours caches something (verified tokens,
product records), so do they, for the same time and with the same checks.
"""
