"""Clear errors for a misused client: bad arguments (`arguments.py`), `with` in place of `async with` (`blocks.py`),
and use after a fork (`forks.py`).
"""
