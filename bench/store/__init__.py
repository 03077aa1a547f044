"""Load generation for the store. Start with `load.py`, which runs the closed-loop `generator.py`."""
