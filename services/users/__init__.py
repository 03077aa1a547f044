"""The user service. Start with `records.py`, which lists the keys, and `service.py`, which wires it together."""
