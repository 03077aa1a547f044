"""Products, their pictures and their stock."""
