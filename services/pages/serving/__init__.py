"""Routing, rendering, caching and admission control for all pages. Start with `routing.py`."""
