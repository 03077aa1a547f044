"""Test data: a catalogue and customers (`python -m services seed`). The same seed always gives the same data."""
