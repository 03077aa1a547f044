"""The command registry, and argument parsers for glob patterns, times and scan options."""
