"""One order: its records, how it is read, and the draft by which it changes."""
