"""Damages every kind of file in the data directories of real nodes: `make verify NAME=damage`."""
