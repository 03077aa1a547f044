"""`python -m bench scale-out`: 1, 2 and 4 throttled processes (`curves.py`), or a throttled leader (`leader.py`)."""
