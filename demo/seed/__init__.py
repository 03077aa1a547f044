"""Test data: a catalogue and customers (`python -m demo seed`). The same seed always gives the same data."""
