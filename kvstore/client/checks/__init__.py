"""Clear errors for a misused client: bad arguments (`arguments.py`), `with` in place of `async with` (`async_with.py`),
and use after a fork (`forks.py`).
"""
