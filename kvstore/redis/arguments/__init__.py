"""How commands declare their arguments (`registry.py`), and parsers for patterns, times and the options of scans."""
