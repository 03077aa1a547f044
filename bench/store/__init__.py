"""Load on the store. Begin with `load.py`, which runs the closed-loop `generator.py`. `paced.py` is the open loop."""
