"""Per-visitor state: cookies, locale, forms and service calls. Start with `visit.py`."""
