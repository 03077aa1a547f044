"""Test data: a catalogue and customers (`python -m demo seed`). The same seed always gives the same data.

Begin with `load.py`. `products.py` and `people.py` make the data, and `drawings.py` the images.
"""
