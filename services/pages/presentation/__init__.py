"""Prepares data for display in both the storefront and the back office."""
