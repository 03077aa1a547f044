"""Products, their images and their stock."""
