"""A visitor's cookies, language, forms and calls to the services. Begin with `visit.py`."""
