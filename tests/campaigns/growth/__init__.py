"""Measures how the work of running a shop grows with its number of orders."""
